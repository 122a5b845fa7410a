//! Tries whether the broker will be able to listen on its ports.

use std::io::ErrorKind;
use std::net::TcpListener;
use std::time::Duration;

use evenkeel_transport::is_loopback;

use super::systemd::Service;
use crate::broker::Listeners;

/// A broker that keeps exiting holds its ports for a moment each time, and may be gone before it is recognised.
const ATTEMPTS: usize = 4;
const PAUSE: Duration = Duration::from_millis(100);
/// The state of a listening socket in `/proc/net/tcp`.
const LISTEN: &str = "0A";

/// Why the broker cannot listen, with remedies. The others reach broker `node` under `name`.
pub fn problems(Listeners { host, ports }: &Listeners, node: u64, name: &str) -> Vec<String> {
    let unusable = match TcpListener::bind((host.as_str(), 0)).and_then(|listener| listener.local_addr()) {
        Ok(bound) if bound.ip().is_loopback() && !name.is_empty() && !is_loopback(name) => {
            Some(format!("no other machine reaches {}", bound.ip()))
        }
        Ok(_) => None,
        Err(error) => Some(error.to_string()),
    };
    if let Some(problem) = unusable {
        return vec![format!(
            "network.host = {host:?}: {problem}; set an address of this machine, or remove the setting"
        )];
    }
    let first_allowed = std::fs::read_to_string("/proc/sys/net/ipv4/ip_unprivileged_port_start");
    let first_allowed = first_allowed.ok().and_then(|text| text.trim().parse().ok()).unwrap_or(1024);
    let problem = |(key, port)| {
        if port < first_allowed && !is_held_by_broker(port) {
            return Some(format!(
                "{key} = {port}: the broker does not run as root; choose a port from {first_allowed}"
            ));
        }
        is_taken(host, port).then(|| {
            format!("port {port} is in use by another program; stop that, or set {key} to a free port in settings.toml, or for this machine alone in settings-{node}.toml")
        })
    };
    ports.open().into_iter().filter_map(problem).collect()
}

fn is_taken(host: &str, port: u16) -> bool {
    (0..ATTEMPTS).all(|attempt| {
        if attempt > 0 {
            std::thread::sleep(PAUSE);
        }
        TcpListener::bind((host, port)).is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
            && !is_held_by_broker(port)
    })
}

/// Whether the service's present process listens on the port.
fn is_held_by_broker(port: u16) -> bool {
    let Ok(Service { pid, .. }) = Service::query() else { return false };
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"]
        .map(|path| std::fs::read_to_string(path).unwrap_or_default())
        .concat();
    let listening = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [_, address, _, LISTEN, _, _, _, _, _, inode, ..] if address.ends_with(&format!(":{port:04X}")) => {
            Some(format!("socket:[{inode}]"))
        }
        _ => None,
    };
    let sockets: Vec<String> = tables.lines().filter_map(listening).collect();
    let descriptors = std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    descriptors
        .flat_map(|entry| entry.path().read_link())
        .any(|target| sockets.iter().any(|socket| target.as_os_str() == socket.as_str()))
}
