// Holds a pod's namespaces open until it is killed.
#include <unistd.h>

int main(void) {
    for (;;) pause();
}
