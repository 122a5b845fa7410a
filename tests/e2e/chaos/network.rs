//! A network of namespaces on this machine. Each machine has its own namespace, all of them are on one bridge, and
//! each filters the packets that it receives. What nftables drops leaves no trace, as on a real network.
//!
//! ```text
//!   clients and CLI, 10.77.0.1 ── bridge ──┬── machine 0, 10.77.0.10
//!                                          ├── machine 1, 10.77.0.11
//!                                          └── delay line ── a distant machine
//! ```
//!
//! The bridge and the clients have namespaces too, so that no packet has a route to anywhere else.
//!
//! This needs root, iproute2 and nftables. The next run removes whatever a killed one has left behind.

use std::ffi::OsString;
use std::fs::File;
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::path::Path;
use std::process::{Command, Stdio};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::delay_line::DelayLine;
use super::shape::Shape;

/// Prefix of the names of namespaces. The id of the process that made them follows.
const NAME: &str = "evenkeel-";
const FIRST_MACHINE: u8 = 10;
const FILTER: &str = "table ip chaos { chain in { type filter hook input priority 0; }; }";

/// One end of the network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The workloads and the operator.
    Clients,
    Machine(usize),
}

impl End {
    pub fn address(self) -> Ipv4Addr {
        let last = match self {
            Self::Clients => 1,
            Self::Machine(machine) => FIRST_MACHINE + u8::try_from(machine).unwrap(),
        };
        Ipv4Addr::new(10, 77, 0, last)
    }

    /// Also the name of its port at the bridge.
    fn name(self) -> String {
        match self {
            Self::Clients => "clients".to_owned(),
            Self::Machine(machine) => format!("machine{machine}"),
        }
    }
}

/// Removes itself when dropped.
pub struct Network {
    machines: usize,
    delay_line: Option<DelayLine>,
}

/// Runs a command to completion. An error names the command and says what is wrong.
pub fn run(words: &[&str]) -> Result<(), String> {
    run_with_input(words, "")
}

fn run_with_input(words: &[&str], input: &str) -> Result<(), String> {
    use std::io::Write as _;
    let failed = |error: &dyn std::fmt::Display| format!("{}: {error}", words.join(" "));
    let mut command = Command::new(words[0]);
    command.args(&words[1..]).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(|error| failed(&error))?;
    if let Some(mut stdin) = child.stdin.take() {
        stdin.write_all(input.as_bytes()).map_err(|error| failed(&error))?;
    }
    let output = child.wait_with_output().map_err(|error| failed(&error))?;
    if output.status.success() {
        return Ok(());
    }
    Err(failed(&String::from_utf8_lossy(&output.stderr).trim()))
}

fn namespace(name: &str) -> String {
    format!("{NAME}{}-{name}", std::process::id())
}

fn file_of(namespace: &str) -> String {
    format!("/var/run/netns/{namespace}")
}

/// The option with which `nsenter` enters a namespace. `ip netns exec` and `ip -n` would also copy the mounts: a disk
/// that this run or another unmounts would stay mounted there.
fn entering(namespace: &str) -> String {
    format!("--net={}", file_of(namespace))
}

fn ip(namespace: &str, line: &str) -> Result<(), String> {
    run(&["nsenter", &entering(namespace), "ip"].into_iter().chain(line.split(' ')).collect::<Vec<_>>())
}

fn nft(at: End, script: &str) -> Result<(), String> {
    run_with_input(&["nsenter", &entering(&namespace(&at.name())), "nft", "-f", "-"], script)
}

impl Network {
    /// An error says why this machine cannot have such a network.
    pub fn make(shape: &Shape) -> Result<Self, String> {
        remove_left_behind();
        let mut network = Self { machines: shape.machines(), delay_line: None };
        let switch = namespace("switch");
        run(&["ip", "netns", "add", &switch])?;
        ip(&switch, "link add bridge0 up type bridge")?;
        for end in network.ends() {
            let (port, own) = (end.name(), namespace(&end.name()));
            run(&["ip", "netns", "add", &own])?;
            match shape.distant.filter(|(broker, _)| end == End::Machine(*broker)) {
                Some((_, round_trip)) => {
                    network.delay_line =
                        Some(DelayLine::start(&entering(&switch), [&port, "net0"], round_trip / 2)?);
                    ip(&switch, &format!("link set net0 netns {own}"))?;
                }
                None => {
                    ip(&switch, &format!("link add {port} type veth peer name net0 netns {own}"))?;
                    // Filters must see packets of the size that a wire carries.
                    ip(&own, "link set net0 gso_max_segs 1")?;
                }
            }
            ip(&switch, &format!("link set {port} master bridge0 up"))?;
            ip(&own, "link set lo up")?;
            ip(&own, &format!("address add {}/24 dev net0", end.address()))?;
            ip(&own, "link set net0 up")?;
            nft(end, FILTER)?;
        }
        Ok(network)
    }

    pub fn ends(&self) -> impl Iterator<Item = End> + use<> {
        (0..self.machines).map(End::Machine).chain([End::Clients])
    }

    /// Moves this thread to the clients' end for good, with the threads and processes that it starts from now on.
    pub fn enter(&self) {
        let file = File::open(file_of(&namespace(&End::Clients.name()))).unwrap();
        move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
    }

    /// What must precede a command to run it on this machine.
    pub fn on_machine(&self, machine: usize) -> Vec<OsString> {
        vec!["nsenter".into(), entering(&namespace(&End::Machine(machine).name())).into()]
    }

    /// Drops the packets from one end to the other that match an nftables expression, or all if it is empty. The
    /// opposite direction is not affected.
    pub fn drop_packets(&self, from: End, to: End, matching: &str) {
        nft(to, &format!("add rule ip chaos in ip saddr {} {matching} drop", from.address())).unwrap();
    }

    /// Lets every packet pass again.
    pub fn heal(&self) {
        self.ends().for_each(|end| nft(end, "flush chain ip chaos in").unwrap());
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        drop(self.delay_line.take());
        for name in self.ends().map(End::name).chain(["switch".to_owned()]) {
            let _ = run(&["ip", "netns", "delete", &namespace(&name)]);
        }
    }
}

/// Removes the networks of processes that no longer exist.
fn remove_left_behind() {
    let Ok(output) = Command::new("ip").args(["netns", "list"]).output() else { return };
    for name in String::from_utf8_lossy(&output.stdout).split_whitespace() {
        if dead_owner(name, NAME).is_some() {
            let _ = run(&["ip", "netns", "delete", name]);
        }
    }
}

/// The process id that follows the prefix in a name, if that process no longer exists.
pub fn dead_owner<'a>(name: &'a str, prefix: &str) -> Option<&'a str> {
    let (id, _) = name.strip_prefix(prefix)?.split_once('-')?;
    (id.parse::<u32>().is_ok() && !Path::new("/proc").join(id).exists()).then_some(id)
}
