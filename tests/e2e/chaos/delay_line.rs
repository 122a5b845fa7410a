//! A long cable between two tap devices. Not every kernel has netem, and opening a tap takes an `ioctl`, so it is in C.

use std::io::Read;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use tempfile::TempDir;

const SOURCE: &str = r#"
#include <fcntl.h>
#include <linux/if.h>
#include <linux/if_tun.h>
#include <poll.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <time.h>
#include <unistd.h>

#define FRAMES 8192
static struct frame { long due; int to, length; char bytes[1600]; } queue[FRAMES];

static long now_ms(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000 + now.tv_nsec / 1000000;
}

static int tap(const char *name) {
    struct ifreq request = {.ifr_flags = IFF_TAP | IFF_NO_PI};
    strncpy(request.ifr_name, name, IFNAMSIZ - 1);
    int fd = open("/dev/net/tun", O_RDWR | O_NONBLOCK);
    if (fd < 0 || ioctl(fd, TUNSETIFF, &request) < 0) exit(1);
    return fd;
}

/* Takes two names and milliseconds. Writes a byte once the devices exist, and ends with its input. */
int main(int count, char **words) {
    struct pollfd ends[] = {{tap(words[1]), POLLIN}, {tap(words[2]), POLLIN}, {0, POLLIN}};
    long delay = atol(words[3]), first = 0, next = 0;
    write(1, "\n", 1);
    while (!ends[2].revents) {
        long wait = first == next ? 1000 : queue[first % FRAMES].due - now_ms();
        poll(ends, 3, wait < 0 ? 0 : wait);
        for (int end = 0; end < 2; end++) {
            for (; next - first < FRAMES; next++) {
                struct frame *frame = &queue[next % FRAMES];
                frame->length = read(ends[end].fd, frame->bytes, sizeof frame->bytes);
                if (frame->length <= 0) break;
                frame->due = now_ms() + delay;
                frame->to = ends[1 - end].fd;
            }
        }
        for (; first < next && queue[first % FRAMES].due <= now_ms(); first++) {
            struct frame *frame = &queue[first % FRAMES];
            write(frame->to, frame->bytes, frame->length);
        }
    }
}
"#;

/// Its devices vanish when it is dropped.
pub struct DelayLine {
    process: Child,
    _folder: TempDir,
}

impl DelayLine {
    /// Creates both devices in the namespace that this option of `nsenter` names. Each frame that leaves through one
    /// arrives at the other after `delay`.
    pub fn start(entering: &str, devices: [&str; 2], delay: Duration) -> Result<Self, String> {
        let folder = tempfile::tempdir().unwrap();
        let (source, program) = (folder.path().join("delay.c"), folder.path().join("delay"));
        std::fs::write(&source, SOURCE).unwrap();
        let compiled = Command::new("cc").arg("-o").arg(&program).arg(&source).output().unwrap();
        assert!(compiled.status.success(), "{}", String::from_utf8_lossy(&compiled.stderr));
        let mut command = Command::new("nsenter");
        command.arg(entering).arg(&program).args(devices).arg(delay.as_millis().to_string());
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut line = Self { process: command.spawn().map_err(|error| error.to_string())?, _folder: folder };
        let ready = line.process.stdout.take().unwrap().read_exact(&mut [0]);
        ready.map(|()| line).map_err(|_| "cannot create tap devices with /dev/net/tun".to_owned())
    }
}

impl Drop for DelayLine {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
