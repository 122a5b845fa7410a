// Preloaded into each broker. A sync takes 0.7 s while the file in SLOW_WHILE_THERE_IS exists.
// Otherwise it does nothing: no row loses the page cache, and the machine's own disk must not be a fault.
#include <stdlib.h>
#include <unistd.h>

int fsync(int file) {
    (void)file;
    if (access(getenv("SLOW_WHILE_THERE_IS"), F_OK) == 0) usleep(700000);
    return 0;
}

int fdatasync(int file) { return fsync(file); }
