//! Finds the host behind an alias in the user's ssh configuration.

use std::net::{IpAddr, ToSocketAddrs};
use std::process::{Command, Stdio};

use evenkeel_transport::is_loopback;

use crate::inventory::host;

/// The `HostName` of a name that only ssh knows. Brokers and clients need that one, since they do not read ssh's
/// configuration. A loopback address is the near end of a tunnel, and so is not the machine's.
pub fn host_behind(name: &str) -> Option<String> {
    if name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok() {
        return None;
    }
    let printed = Command::new("ssh").args(["-G", name]).stdin(Stdio::null()).output().ok()?.stdout;
    let behind =
        host(String::from_utf8_lossy(&printed).lines().find_map(|line| line.strip_prefix("hostname "))?)
            .ok()?;
    (behind != name && !is_loopback(&behind) && (name, 0).to_socket_addrs().is_err()).then_some(behind)
}
