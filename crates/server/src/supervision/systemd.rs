//! The sd_notify(3) protocol: datagrams of `NAME=VALUE` lines, sent to the socket that systemd names.
//!
//! The `sd-notify` crate does not fit. Its version 0.5 cannot reach an abstract socket, and its send blocks while the
//! supervisor does not read, which would stall a thread of the runtime.
//!
//! Watchdog messages depend on actual progress, not just on a timer: see [`Progress`].

use std::ffi::OsString;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Arc;
use std::time::Duration;

use crate::supervision::progress::Progress;

/// How many pings to send within the time that systemd allows between two, so that one may be lost or late.
const PINGS_PER_TIMEOUT: u32 = 3;
/// How soon a stall, or the end of one, is reported if there is no watchdog.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The systemd that started this process. Cheap handle.
#[derive(Clone, Debug)]
pub struct Systemd(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    socket: UnixDatagram,
    address: SocketAddr,
    watchdog_timeout: Option<Duration>,
}

impl Systemd {
    /// Reads the environment. `None` if nobody wants to be notified.
    #[must_use]
    pub fn from_environment() -> Option<Self> {
        let socket = std::env::var_os("NOTIFY_SOCKET").filter(|path| !path.is_empty())?;
        let number = |name| std::env::var(name).ok()?.parse::<u64>().ok();
        let ours = number("WATCHDOG_PID").is_none_or(|pid| pid == u64::from(std::process::id()));
        let watchdog_timeout =
            number("WATCHDOG_USEC").filter(|us| ours && *us > 0).map(Duration::from_micros);
        match Self::at(&socket, watchdog_timeout) {
            Ok(systemd) => Some(systemd),
            Err(error) => {
                tracing::warn!(
                    "environment variable NOTIFY_SOCKET = {socket:?}: {error}; systemd is not notified"
                );
                None
            }
        }
    }

    /// `socket` is a path, or an abstract name after an `@`.
    fn at(socket: &OsString, watchdog_timeout: Option<Duration>) -> io::Result<Self> {
        let address = match socket.as_bytes().strip_prefix(b"@") {
            Some(name) => SocketAddr::from_abstract_name(name)?,
            None => SocketAddr::from_pathname(socket)?,
        };
        let socket = UnixDatagram::unbound()?;
        // A supervisor that does not read must not block us.
        socket.set_nonblocking(true)?;
        Ok(Self(Arc::new(Inner { socket, address, watchdog_timeout })))
    }

    /// Reports when the process has started, and then periodically that it makes progress, for as long as it
    /// does.
    pub async fn report(self, progress: Progress) {
        self.notify("STATUS=starting: replaying what is on disk");
        progress.started().await;
        self.notify("READY=1\nSTATUS=serving");
        let interval = self.0.watchdog_timeout.map_or(POLL_INTERVAL, |timeout| timeout / PINGS_PER_TIMEOUT);
        let mut stalled = false;
        loop {
            match (progress.is_alive(), stalled) {
                (true, false) => self.ping(),
                (true, true) => {
                    self.ping();
                    self.notify("STATUS=serving");
                }
                (false, _) => {
                    let seconds = progress.silence().as_secs();
                    self.notify(&format!("STATUS=stalled: no progress for {seconds} s"));
                }
            }
            stalled = !progress.is_alive();
            tokio::time::sleep(interval).await;
        }
    }

    /// Reports that the process was asked to stop, and how long this may take. If systemd's own timeout is
    /// shorter, it is extended.
    pub fn stopping(&self, at_most: Duration) {
        let extended = at_most.as_micros();
        self.notify(&format!(
            "STOPPING=1\nEXTEND_TIMEOUT_USEC={extended}\nSTATUS=stopping: finishing requests in flight"
        ));
    }

    fn ping(&self) {
        if self.0.watchdog_timeout.is_some() {
            self.notify("WATCHDOG=1");
        }
    }

    fn notify(&self, lines: &str) {
        if let Err(error) = self.0.socket.send_to_addr(lines.as_bytes(), &self.0.address) {
            tracing::debug!(%error, lines, "notifying systemd failed");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::supervision::STALLED_AFTER;

    const TIMEOUT: Duration = Duration::from_secs(3);

    /// Systemd's end of the socket, and ours.
    fn pair(dir: &tempfile::TempDir) -> (UnixDatagram, Systemd) {
        let path = dir.path().join("notify");
        let listener = UnixDatagram::bind(&path).unwrap();
        listener.set_nonblocking(true).unwrap();
        (listener, Systemd::at(&path.into(), Some(TIMEOUT)).unwrap())
    }

    /// Everything received since the last call.
    fn received(listener: &UnixDatagram) -> Vec<String> {
        let mut buffer = [0; 256];
        std::iter::from_fn(|| {
            let count = listener.recv(&mut buffer).ok()?;
            Some(String::from_utf8_lossy(&buffer[..count]).into_owned())
        })
        .collect()
    }

    async fn pass(time: Duration) {
        // Lets tasks run before and after.
        tokio::task::yield_now().await;
        tokio::time::advance(time).await;
        tokio::task::yield_now().await;
    }

    #[tokio::test(start_paused = true)]
    async fn systemd_is_notified_of_start_progress_stall_and_stop() {
        let dir = tempfile::tempdir().unwrap();
        let (listener, systemd) = pair(&dir);
        let progress = Progress::new();
        let reporting = tokio::spawn(systemd.clone().report(progress.clone()));
        pass(Duration::ZERO).await;
        assert_eq!(received(&listener), ["STATUS=starting: replaying what is on disk"]);

        progress.start();
        pass(Duration::ZERO).await;
        assert_eq!(received(&listener), ["READY=1\nSTATUS=serving", "WATCHDOG=1"]);
        progress.beat();
        pass(Duration::from_secs(1)).await;
        assert_eq!(received(&listener), ["WATCHDOG=1"]);

        // The runtime still runs this task, but the main loop is stuck: no ping.
        pass(STALLED_AFTER).await;
        assert_eq!(received(&listener), ["STATUS=stalled: no progress for 11 s"]);
        progress.beat();
        pass(Duration::from_secs(1)).await;
        assert_eq!(received(&listener), ["WATCHDOG=1", "STATUS=serving"]);

        systemd.stopping(Duration::from_secs(80));
        assert!(received(&listener)[0].starts_with("STOPPING=1\nEXTEND_TIMEOUT_USEC=80000000\n"));
        reporting.abort();
    }

    #[tokio::test]
    async fn abstract_names_are_understood() {
        let name = format!("evenkeel-test-{}", std::process::id());
        let address = SocketAddr::from_abstract_name(&name).unwrap();
        let listener = UnixDatagram::bind_addr(&address).unwrap();
        listener.set_nonblocking(true).unwrap();
        Systemd::at(&format!("@{name}").into(), None).unwrap().stopping(Duration::ZERO);
        assert!(received(&listener)[0].starts_with("STOPPING=1\n"));
    }
}
