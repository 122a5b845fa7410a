//! Ports of this machine that nobody listens on.
//!
//! The processes bind their ports themselves, so a port can only be found free, not reserved. A broker that
//! is killed must find its port free again. So ports that the system uses for outgoing connections are
//! avoided, and all below them, among which `evenkeel dev` and benchmarks choose theirs.

use std::collections::VecDeque;
use std::net::{Ipv4Addr, TcpListener};
use std::sync::{LazyLock, Mutex};

const ATTEMPTS_MAX: usize = 10_000;
/// A port is given out again only after so many others, when its cluster is long gone.
const RESERVED_MAX: usize = 3_500;
const PORTS_MIN: u16 = 4_000;
/// The last port that Linux uses for outgoing connections, unless told otherwise.
const OUTGOING_TO_DEFAULT: u16 = 60_999;

/// The last ports given out in this process, so that clusters that run side by side do not collide.
static RESERVED: Mutex<VecDeque<u16>> = Mutex::new(VecDeque::new());

static OUTGOING_TO: LazyLock<u16> = LazyLock::new(|| {
    let range = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
    let last = range.split_whitespace().next_back().and_then(|port| port.parse().ok());
    last.filter(|port| *port <= u16::MAX - PORTS_MIN).unwrap_or(OUTGOING_TO_DEFAULT)
});

/// A port for one listener.
pub fn reserve_port() -> u16 {
    let mut given = RESERVED.lock().unwrap();
    for _ in 0..ATTEMPTS_MAX {
        let port = rand::random_range(*OUTGOING_TO + 1..=u16::MAX);
        if !given.contains(&port) && TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok() {
            given.push_front(port);
            given.truncate(RESERVED_MAX);
            return port;
        }
    }
    panic!("no free port found in {ATTEMPTS_MAX} attempts");
}

/// `N` different ports.
pub fn reserve_ports<const N: usize>() -> [u16; N] {
    std::array::from_fn(|_| reserve_port())
}
