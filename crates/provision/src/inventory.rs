//! A folder's `cluster.toml`: the machines, and the jobs that are in progress. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use evenkeel_admin::client::address::with_default_port;
use evenkeel_transport::is_loopback;
use serde::{Deserialize, Serialize};
use toml::Value;

use crate::broker::{self, Ports};
use crate::bundle::{self, Backup, CONFIG_DIRECTORY, DATA_DIRECTORY};
use crate::error::Error;
use crate::settings_file::Keys;

/// The contents of `cluster.toml`. Release 0.4.0 wrote only `name` and `hosts`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Inventory {
    pub name: String,
    /// Every machine that the cluster has had. The index is the node id, so the list only grows.
    pub hosts: Vec<String>,
    /// The first so many hosts bootstrap the cluster, with these partitions and replicas. Later changes of either are
    /// in the cluster map only.
    pub founders: usize,
    pub partitions: u32,
    pub replication_factor: u32,
    /// Gateways that run as processes of their own, as `HOST[:PORT]`.
    #[serde(skip_serializing_if = "is_default")]
    pub gateways: Vec<String>,
    /// The brokers to decommission. Each moves to `left` once the cluster map has released it.
    #[serde(skip_serializing_if = "is_default")]
    pub leaving: BTreeSet<u64>,
    /// The brokers that were decommissioned. Their ids are never used again.
    #[serde(skip_serializing_if = "is_default")]
    pub left: BTreeSet<u64>,
    /// Known once `deploy` has seen the cluster.
    pub uuid: Option<String>,
    /// The `cluster.id` before each start over.
    #[serde(skip_serializing_if = "is_default")]
    pub former_ids: Vec<String>,
    /// The hosts of those clusters' brokers that are not known to be stopped, by `CLUSTER/NODE_ID`.
    #[serde(skip_serializing_if = "is_default")]
    pub unstopped: BTreeMap<String, String>,
    /// Holds the cluster version until an upgrade is finalised.
    pub version_max: Option<String>,
    /// The number of the last `--restart`. A broker that was started with a lower one still has to restart.
    #[serde(skip_serializing_if = "is_default")]
    pub restarts: u64,
    /// Whether that restart is unfinished, so that another `--restart` continues it.
    #[serde(skip_serializing_if = "is_default")]
    pub is_restarting: bool,
    /// Fingerprints of the CAs that were replaced. A machine that still trusts one belongs to this cluster.
    #[serde(skip_serializing_if = "is_default")]
    pub former_cas: BTreeSet<String>,
    /// The token file with which release 0.4.0 installed the machines. Their own edits are found by comparing with it.
    #[serde(skip_serializing_if = "is_default")]
    pub first_tokens: String,
    /// The settings files that git did not track when they were first used. A clone must not take their absence for an edit.
    #[serde(skip_serializing_if = "is_default")]
    pub untracked_settings: BTreeSet<String>,
    /// The name to give to ssh, for each host that has another one there.
    #[serde(skip_serializing_if = "is_default")]
    pub ssh: BTreeMap<String, String>,
    pub new_ca: Option<NewCa>,
    pub backup: Option<Backup>,
    /// The section `[backup]` while backups are off, unless it had only defaults.
    pub disabled_backup: Option<Backup>,
}

/// A replacement of the CA. Machines trust both CAs while it lasts.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct NewCa {
    /// Whether the brokers' certificates in the folder are from the new CA already.
    pub has_issued: bool,
    /// The validity of those certificates, in seconds.
    pub valid_for_s: u64,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Parses a host, and returns it as it is written before a port: in lower case, and an IPv6 address in brackets.
pub fn host(text: &str) -> Result<String, String> {
    let text = text.trim().to_ascii_lowercase();
    let is_name = !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    match text.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(IpAddr::V6(ip)) => Ok(format!("[{ip}]")),
        _ if is_name && !text.starts_with('-') => Ok(text),
        _ => Err("write a name or an address, without a user, a scheme or a port".into()),
    }
}

impl Inventory {
    /// Reads `cluster.toml`. An error names its line.
    pub fn parse(text: &str) -> Result<Self, String> {
        let inventory: Self = evenkeel_settings::parse_toml(text).map_err(|error| error.to_string())?;
        inventory.check().map_err(|problem| {
            let key = problem.split([' ', ':']).next().unwrap_or_default().trim_start_matches("backup.");
            let sets_key = |line: &str| {
                line.split('=').next().unwrap_or_default().trim().trim_matches(['[', ']']) == key
            };
            match text.lines().position(sets_key) {
                Some(index) => format!("line {}: {problem}", index + 1),
                None => problem,
            }
        })?;
        Ok(inventory)
    }

    /// Each error begins with the key that it is about.
    fn check(&self) -> Result<(), String> {
        if let Some(wrong) = self.hosts.iter().find(|text| host(text).as_ref() != Ok(*text)) {
            return Err(format!("hosts: {wrong:?} is no host name or address in lower case"));
        }
        let count = self.hosts.len();
        if count == 0
            || self.founders > count
            || self.leaving.union(&self.left).any(|node| *node >= count as u64)
        {
            return Err(
                "hosts: lacks a host that founders, leaving or left refer to; no host may be deleted".into(),
            );
        }
        let mut seen = BTreeSet::new();
        if let Some((_, twice)) = self.present().find(|(_, host)| !seen.insert(*host)) {
            return Err(format!("hosts: has {twice} twice"));
        }
        if self.members().next().is_none() {
            return Err("leaving: no machine would remain".into());
        }
        if let Some(wrong) = self.ssh.values().find(|alias| host(alias).is_err()) {
            return Err(format!("ssh: {wrong:?} is no host name"));
        }
        if let Some(wrong) = self.unstopped.values().find(|text| host(text).is_err()) {
            return Err(format!("unstopped: {wrong:?} is no host name"));
        }
        let is_address = |text: &&String| {
            with_default_port(text)
                .rsplit_once(':')
                .is_some_and(|(name, port)| host(name).is_ok() && port.parse::<u16>().is_ok())
        };
        if let Some(wrong) = self.gateways.iter().find(|text| !is_address(text)) {
            return Err(format!("gateways: {wrong:?} is not HOST or HOST:PORT"));
        }
        self.backup.as_ref().map_or(Ok(()), Backup::check)
    }

    /// The brokers' `cluster.id`. A new one voids their pins, and keeps a broker of the old cluster out.
    pub fn cluster_id(&self) -> String {
        match self.former_ids.len() {
            0 => self.name.clone(),
            earlier => format!("{}-{}", self.name, earlier + 1),
        }
    }

    /// The brokers that have not left.
    pub fn present(&self) -> impl Iterator<Item = (u64, &str)> {
        (0..).zip(self.hosts.iter().map(String::as_str)).filter(|(node, _)| !self.left.contains(node))
    }

    /// The brokers that the cluster should have.
    pub fn members(&self) -> impl Iterator<Item = (u64, &str)> {
        self.present().filter(|(node, _)| !self.leaving.contains(node))
    }

    /// The member that runs the continuous backup. There is only one, since each costs the cluster a watch of all its changes.
    pub fn continuous_backup(&self) -> Option<(u64, &str)> {
        self.members().next().filter(|_| self.backup.as_ref().is_some_and(|backup| backup.follow))
    }

    /// The name under which ssh knows a host.
    pub fn ssh_name<'a>(&'a self, host: &'a str) -> &'a str {
        self.ssh.get(host).map_or(host, String::as_str)
    }

    /// The broker on a host, which may be given by its name for ssh.
    pub fn node_at(&self, host: &str) -> Result<u64, Error> {
        self.present()
            .find(|(_, known)| *known == host || self.ssh_name(known) == host)
            .map(|(node, _)| node)
            .ok_or_else(|| {
                let known: Vec<&str> = self.present().map(|(_, host)| host).collect();
                Error::Invalid(format!(
                    "{host} is no machine of {}; name one of {}",
                    self.name,
                    known.join(", ")
                ))
            })
    }

    /// Makes these hosts the founders of a new cluster.
    pub fn set_founders(&mut self, hosts: &[String]) -> Result<(), Error> {
        self.hosts.clear();
        self.leaving.clear();
        self.left.clear();
        (self.uuid, self.version_max, self.founders) = (None, None, hosts.len());
        self.replication_factor =
            self.replication_factor.max(broker::REPLICATION_FACTOR).min(hosts.len() as u32);
        hosts.iter().try_for_each(|host| self.add(host).map(drop))
    }

    /// Returns the node id. A machine that is still leaving stays instead.
    pub fn add(&mut self, host: &str) -> Result<u64, Error> {
        if let Ok(node) = self.node_at(host) {
            if self.leaving.remove(&node) {
                return Ok(node);
            }
            return Err(Error::Invalid(format!("{host} is broker {node} already; name each machine once")));
        }
        if let Some(first) = self.hosts.first().filter(|first| is_loopback(first) != is_loopback(host)) {
            return Err(Error::Invalid(format!(
                "{first} and {host} cannot reach each other, since one is a loopback address; name each machine as the others reach it"
            )));
        }
        self.hosts.push(host.to_owned());
        Ok(self.hosts.len() as u64 - 1)
    }

    /// Marks a machine as leaving. After an error, the inventory is invalid and must not be saved.
    pub fn remove(&mut self, host: &str) -> Result<(), Error> {
        self.leaving.insert(self.node_at(host)?);
        match self.members().next() {
            Some(_) => Ok(()),
            None => Err(Error::Invalid(format!(
                "{host} is the last machine; run `evenkeel uninstall` there instead"
            ))),
        }
    }

    /// Warns if too few machines remain. It is no error, because only the cluster knows its present replication factor.
    pub fn lack_of_machines(&self) -> Option<String> {
        let count = self.members().count();
        let factor = self.replication_factor;
        (count < factor as usize).then(|| {
            format!(
                "warning: the {count} remaining machines cannot hold {factor} replicas of each partition; the cluster refuses \
                 this unless you add a machine or have lowered its replication factor"
            )
        })
    }

    /// Whether a deployment that leaves out these machines installs a member on this host.
    pub fn installs_on(&self, host: &str, skipped: &[String]) -> bool {
        self.members().any(|(_, member)| member == host) && !self.is_among(host, skipped)
    }

    /// Whether one of the names stands for this host.
    pub fn is_among(&self, host: &str, names: &[String]) -> bool {
        names.iter().any(|name| name == host || name == self.ssh_name(host))
    }

    /// Warns of the machines on which a cluster that was given up may return, and take writes that this one never sees.
    pub fn warning_of_unstopped(&self, skipped: &[String]) -> Option<String> {
        let hosts: BTreeSet<_> =
            self.unstopped.values().filter(|host| !self.installs_on(host, skipped)).collect();
        (!hosts.is_empty()).then(|| {
            format!(
                "warning: the cluster that was given up may return on {}, and acknowledge writes that this one never sees. \
                 Take those names away from all applications. Each deployment tries to stop their brokers; for a machine \
                 that is gone for good, delete its line under [unstopped] in cluster.toml",
                evenkeel_cluster::words::listed(&hosts)
            )
        })
    }

    /// The brokers of given-up clusters, with their hosts, whose place no member takes.
    pub fn former_brokers(&self) -> Vec<(String, String)> {
        self.unstopped.clone().into_iter().filter(|(_, host)| !self.installs_on(host, &[])).collect()
    }

    /// Records that the cluster map has released this broker.
    pub fn mark_left(&mut self, node: u64) {
        assert!((node as usize) < self.hosts.len(), "only a listed broker can leave");
        self.leaving.remove(&node);
        self.left.insert(node);
    }

    /// A broker's settings, before the operator's. `ports` has those of every host, by node id.
    pub fn settings(&self, node: u64, ports: &[Ports]) -> Keys {
        let host = &self.hosts[node as usize];
        let address = |node: usize| format!("{}:{}", self.hosts[node], ports[node].broker);
        let everywhere = if host.starts_with('[') { "::" } else { "0.0.0.0" };
        let file = |name: &str| Value::from(format!("{CONFIG_DIRECTORY}/{name}"));
        let mut keys: Vec<(&str, Value)> = vec![
            ("cluster.id", self.cluster_id().into()),
            ("cluster.node_id", (node as i64).into()),
            ("cluster.pin_file", file(bundle::PIN)),
            ("network.host", if is_loopback(host) { host } else { everywhere }.into()),
            ("network.advertised_address", host.as_str().into()),
            ("gateway.enable", true.into()),
            // HAProxy fails the calls that it is about to send when GOAWAY arrives, so its checks must notice first.
            ("gateway.leave_delay", "2s".into()),
            ("tls.certificate_file", file(bundle::CERTIFICATE)),
            ("tls.key_file", file(bundle::KEY)),
            ("tls.ca_file", file(bundle::CA)),
            ("auth.tokens_file", file(bundle::TOKENS)),
            ("data.directory", DATA_DIRECTORY.into()),
        ];
        if (node as usize) < self.founders {
            let brokers: Vec<String> =
                (0..self.founders).map(|node| format!("{node}={}", address(node))).collect();
            keys.push(("cluster.brokers", brokers.into()));
            keys.push(("cluster.partitions", self.partitions.into()));
            keys.push(("cluster.replication_factor", self.replication_factor.into()));
        } else {
            // Later brokers may not run yet, but the earlier ones may all have left.
            let contacts =
                self.present().filter(|(other, _)| *other < node || *other > node && !self.left.is_empty());
            let mut join: Vec<String> = contacts.map(|(other, _)| address(other as usize)).collect();
            if join.is_empty() {
                join.push(address(0));
            }
            keys.push(("cluster.join", join.into()));
        }
        keys.extend(self.version_max.as_deref().map(|version| ("cluster.version_max", version.into())));
        keys.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_free_once_its_broker_has_left() {
        let mut inventory = Inventory::default();
        inventory.set_founders(&["a".into(), "b".into()]).unwrap();
        assert_eq!(inventory.lack_of_machines(), None);
        inventory.remove("a").unwrap();
        assert!(inventory.lack_of_machines().unwrap().contains("cannot hold 2 replicas"));
        assert_eq!(inventory.add("a").unwrap(), 0, "the removal is taken back");
        assert!(inventory.add("a").is_err());
        inventory.mark_left(0);
        assert_eq!(inventory.add("a").unwrap(), 2);
        assert_eq!(inventory.settings(2, &[Ports::DEFAULT; 3])["cluster.join"], Value::from(vec!["b:26501"]));
        inventory.remove("a").unwrap();
        assert!(inventory.remove("b").unwrap_err().to_string().contains("last machine"));
    }

    #[test]
    fn the_continuous_backup_moves_once_the_first_leaves() {
        let mut inventory = Inventory { backup: Some(Backup::default()), ..Inventory::default() };
        inventory.set_founders(&["a".into(), "b".into()]).unwrap();
        assert_eq!(inventory.continuous_backup(), None);
        inventory.backup = Some(Backup { follow: true, ..Backup::default() });
        assert_eq!(inventory.continuous_backup(), Some((0, "a")));
        inventory.remove("a").unwrap();
        assert_eq!(inventory.continuous_backup(), Some((1, "b")));
    }

    #[test]
    fn values_may_be_spelled_as_in_settings() {
        let text = "hosts = ['a']\nfounders = '1'\n[backup]\nkeep = '30'\nfollow = 'yes'\nevery = 'PT5M'";
        let inventory = Inventory::parse(text).unwrap();
        let backup = Backup { keep: 30, follow: true, every: "PT5M".into(), ..Backup::default() };
        assert_eq!((inventory.founders, inventory.backup), (1, Some(backup)));
    }

    #[test]
    fn errors_name_their_line() {
        for (rest, expected) in [
            ("partitons = 3", "line 3: partitons: not a known setting; did you mean partitions?"),
            ("<<<<<<< HEAD", "line 3: "),
            ("[backup]\nkeep = 0", "line 4: backup.keep"),
            ("[backup]\nkeep = 'a week'", "line 4: invalid value"),
            ("[backup]\nschedule = '0 2 * * *'", "line 4: backup.schedule"),
            ("founders = 2", "line 2: hosts"),
            ("gateways = ['a b']", "line 3: gateways"),
            ("[ssh]\na = '-oproxycommand'", "line 3: ssh"),
        ] {
            let problem = Inventory::parse(&format!("name = 'prod'\nhosts = ['a']\n{rest}")).unwrap_err();
            assert!(problem.starts_with(expected), "{problem}");
        }
    }

    #[test]
    fn a_host_is_never_an_option_or_a_command() {
        for text in ["-oproxycommand", "a;b", "$(a)", "me@a", "a:22", ""] {
            assert!(host(text).is_err(), "{text}");
        }
    }
}
