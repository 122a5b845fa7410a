//! A network for containers: a namespace for each host, and one for the bridge between them. Unlike the network of
//! the chaos tests, it has no link to this machine, and several can exist at once.

use std::path::{Path, PathBuf};

use super::tools::{answers, command, output, run, unique_name};

const SWITCH: &str = "switch";

/// Dropping it removes the namespaces.
pub struct Bridge {
    name: String,
    hosts: &'static [&'static str],
}

fn address(index: usize) -> String {
    format!("10.0.0.{}", index + 1)
}

impl Bridge {
    pub fn new(hosts: &'static [&'static str]) -> Self {
        assert!(answers("ip", &["-V"]), "this test needs ip: install Debian's package `iproute2`");
        let bridge = Self { name: unique_name(), hosts };
        run(&mut command("ip", ["netns", "add", &bridge.namespace(SWITCH)]));
        bridge.ip(SWITCH, "link add bridge0 up type bridge");
        for (index, host) in hosts.iter().enumerate() {
            let namespace = bridge.namespace(host);
            run(&mut command("ip", ["netns", "add", &namespace]));
            bridge.ip(SWITCH, &format!("link add name {host} type veth peer name eth0 netns {namespace}"));
            bridge.ip(host, &format!("address add {}/24 dev eth0", address(index)));
            bridge.ip(host, "link set eth0 up");
            bridge.ip(host, "link set lo up");
            bridge.connect(host);
        }
        bridge
    }

    fn namespace(&self, host: &str) -> String {
        format!("{}-{host}", self.name)
    }

    fn ip(&self, host: &str, args: &str) {
        run(command("ip", ["-n", &self.namespace(host)]).args(args.split(' ')));
    }

    pub fn namespace_path(&self, host: &str) -> PathBuf {
        Path::new("/var/run/netns").join(self.namespace(host))
    }

    /// The contents of `/etc/hosts`.
    pub fn hosts_file(&self) -> String {
        self.hosts.iter().enumerate().map(|(index, host)| format!("{} {host}\n", address(index))).collect()
    }

    pub fn connect(&self, host: &str) {
        self.ip(SWITCH, &format!("link set dev {host} master bridge0 up"));
    }

    pub fn disconnect(&self, host: &str) {
        self.ip(SWITCH, &format!("link set dev {host} nomaster"));
    }
}

impl Drop for Bridge {
    fn drop(&mut self) {
        for host in self.hosts.iter().chain(&[SWITCH]) {
            output(&mut command("ip", ["netns", "delete", &self.namespace(host)]));
        }
    }
}
