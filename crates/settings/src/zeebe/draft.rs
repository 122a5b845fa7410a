//! Collects Zeebe's settings one by one, and assembles ours from them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use evenkeel_input::{Expected, invisible_character, parse_bool, parse_duration, same_name};
use toml::{Table, Value};

use super::names::{Connections, Counterpart, FixedField, Form, counterpart};
use super::{Conversion, Server};
use crate::error::one_line;
use crate::keys::set;

/// Zeebe's default port between brokers, and ours.
const ZEEBE_PORT: u16 = 26502;
const BROKER_PORT: u16 = 26501;
/// A larger cluster is a typing error, and each broker costs a line.
const BROKERS_MAX: usize = 1_024;

#[derive(Default)]
pub(super) struct Draft {
    server: Server,
    values: BTreeMap<&'static str, Value>,
    size: Option<usize>,
    contacts: BTreeMap<usize, String>,
    fixed: BTreeMap<usize, FixedEntry>,
    tls: BTreeMap<Connections, bool>,
    /// The settings whose last value could not be read. Neither an overridden value nor Zeebe's default stands in for it.
    unreadable: Vec<Counterpart>,
    result: Conversion,
}

#[derive(Default)]
struct FixedEntry {
    partition: Option<u32>,
    /// Node id and priority, by index.
    nodes: BTreeMap<usize, (u32, Option<u32>)>,
}

impl Draft {
    pub(super) fn new(server: Server) -> Self {
        Self { server, ..Self::default() }
    }

    pub(super) fn leave_out(&mut self, name: &str, reason: impl ToString) {
        self.result.left_out.push((one_line(name), reason.to_string()));
    }

    pub(super) fn assume(&mut self, assumption: impl Into<String>) {
        self.result.assumptions.push(assumption.into());
    }

    /// Takes one setting. It replaces an earlier one with the same counterpart.
    pub(super) fn take(&mut self, name: &str, value: &str) {
        let reason = match (counterpart(name, self.server), self.server) {
            (Some(Counterpart::Manual(reason)), _) => reason.to_owned(),
            (Some(found), _) => match self.store(found, value) {
                Ok(()) => return self.unreadable.retain(|other| *other != found),
                Err(expected) => {
                    let reason = invisible_character(value).unwrap_or_else(|| expected.to_string());
                    return self.take_unreadable(name, reason);
                }
            },
            (None, Server::Broker) if counterpart(name, Server::Gateway).is_some() => {
                "it is a gateway's; convert it with --for gateway".to_owned()
            }
            (None, Server::Gateway) if counterpart(name, Server::Broker).is_some() => {
                "it is a broker's".to_owned()
            }
            (None, _) => "no counterpart is known".to_owned(),
        };
        self.leave_out(name, reason);
    }

    /// Takes a setting whose value is unknown.
    pub(super) fn take_unreadable(&mut self, name: &str, reason: impl ToString) {
        self.unreadable.extend(counterpart(name, self.server));
        self.leave_out(name, reason);
    }

    fn store(&mut self, counterpart: Counterpart, text: &str) -> Result<(), Expected> {
        match counterpart {
            Counterpart::Key(key, form) => drop(self.values.insert(key, value(form, text)?)),
            Counterpart::ClusterSize => {
                let size = text.parse().ok().filter(|size| (1..=BROKERS_MAX).contains(size));
                self.size = Some(size.ok_or(Expected("1 to 1024 brokers"))?);
            }
            Counterpart::ContactPoints(None) => {
                let points = text.split(',').map(str::trim).filter(|point| !point.is_empty());
                self.contacts = points.map(str::to_owned).enumerate().collect();
            }
            Counterpart::ContactPoints(Some(index)) => drop(self.contacts.insert(index, text.to_owned())),
            Counterpart::Fixed(index, field) => {
                let (number, entry) = (number(text)?, self.fixed.entry(index).or_default());
                match field {
                    FixedField::PartitionId => entry.partition = Some(number),
                    FixedField::NodeId(node) => entry.nodes.entry(node).or_default().0 = number,
                    FixedField::Priority(node) => entry.nodes.entry(node).or_default().1 = Some(number),
                }
            }
            Counterpart::Tls(connections) => drop(self.tls.insert(connections, parse_bool(text)?)),
            Counterpart::Manual(_) => {}
        }
        Ok(())
    }

    /// A service of Compose runs Zeebe even without settings, so then the defaults are the result.
    pub(super) fn finish(mut self, is_of_a_service: bool) -> Conversion {
        if !is_of_a_service
            && self.values.is_empty()
            && self.size.is_none()
            && self.contacts.is_empty()
            && self.fixed.is_empty()
            && self.tls.is_empty()
        {
            return self.result;
        }
        self.add_brokers();
        if self.server == Server::Broker {
            self.add_defaults();
            self.add_fixed();
            self.note_separate_gateways();
        }
        self.remove_unreadable();
        self.add_tls();
        for (key, value) in self.values {
            set(&mut self.result.settings, key, value);
        }
        self.result
    }

    fn remove_unreadable(&mut self) {
        let keys: BTreeSet<&str> = self.unreadable.iter().flat_map(|found| found.key()).collect();
        for key in keys {
            self.values.remove(key);
            self.assume(format!("set {key} yourself, since a value for it could not be read"));
        }
    }

    /// Zeebe's certificates lack the roles that ours need. Naming files that are yet to be made keeps the server from
    /// starting without TLS.
    fn add_tls(&mut self) {
        if !self.tls.values().any(|is_enabled| *is_enabled) {
            return;
        }
        let holder = if self.server == Server::Broker { "broker" } else { "gateway" };
        self.values.extend([
            ("tls.certificate_file", format!("/etc/evenkeel/{holder}.crt").into()),
            ("tls.key_file", format!("/etc/evenkeel/{holder}.key").into()),
            ("tls.ca_file", "/etc/evenkeel/ca.crt".into()),
        ]);
        self.assume("[tls] covers all ports, and all brokers and gateways need it; make its files with `evenkeel tls init`");
    }

    /// Writes Zeebe's defaults where ours would change the cluster's shape, or not fit a converted value.
    fn add_defaults(&mut self) {
        let mut defaults = vec![
            ("cluster.partitions", Value::from(1)),
            ("cluster.replication_factor", 1.into()),
            ("gateway.enable", true.into()),
        ];
        if ["raft.heartbeat_interval", "raft.lease"].iter().any(|key| self.values.contains_key(key)) {
            defaults.extend([("raft.heartbeat_interval", "250ms".into()), ("raft.lease", "2500ms".into())]);
            self.assume(
                "raft.lease is Zeebe's election timeout; without both raft timings, failovers are faster",
            );
        }
        for (key, default) in defaults {
            if !self.values.contains_key(key) && !self.unreadable.iter().any(|found| found.key() == Ok(key)) {
                self.assume(format!("{key} = {default} is Zeebe's default"));
                self.values.insert(key, default);
            }
        }
    }

    fn note_separate_gateways(&mut self) {
        let is_embedded = self.values.get("gateway.enable").and_then(Value::as_bool) == Some(true);
        if !is_embedded && self.values.keys().any(|key| key.starts_with("gateway.rebalance.")) {
            self.assume(
                "[gateway.rebalance] needs gateway.enable; give separate gateways its keys under [rebalance]",
            );
        }
    }

    fn add_brokers(&mut self) {
        let points: Vec<(String, u16)> = self.contacts.values().map(|point| address(point)).collect();
        let size = self.size.unwrap_or(1).max(points.len());
        if points.is_empty() && size == 1 {
            return;
        }
        // Pods of a StatefulSet carry their node id in their name.
        let ordinals = points.iter().filter_map(|(host, _)| ordinal(host)).filter(|id| *id < size);
        let ids: Vec<usize> = match ordinals.collect::<Vec<_>>() {
            ids if ids.iter().collect::<BTreeSet<_>>().len() == points.len() => ids,
            _ => (0..points.len()).collect(),
        };
        let known: BTreeMap<usize, (String, u16)> = ids.into_iter().zip(points).collect();
        if !known.is_empty() {
            self.assume(format!(
                "contact points have no node ids, so those in cluster.brokers are guessed; port {ZEEBE_PORT} \
                 becomes {BROKER_PORT}"
            ));
        }
        if known.len() < size {
            self.assume(
                "brokers without a contact point are called broker-N in cluster.brokers; put in their hosts",
            );
        }
        let own = self.values.get("cluster.node_id").and_then(Value::as_integer).unwrap_or(0);
        if let Some((_, port)) = usize::try_from(own).ok().and_then(|own| known.get(&own))
            && *port != BROKER_PORT
            && self.server == Server::Broker
        {
            self.values.insert("network.port", i64::from(*port).into());
        }
        let broker = |id| match known.get(&id) {
            Some((host, port)) => format!("{id}={host}:{port}"),
            None => format!("{id}=broker-{id}:{BROKER_PORT}"),
        };
        self.values.insert("cluster.brokers", (0..size).map(broker).collect::<Vec<_>>().into());
    }

    fn add_fixed(&mut self) {
        if self.fixed.is_empty() {
            return;
        }
        if self.values.get("partitioning.scheme").and_then(Value::as_str) != Some("fixed") {
            return self.leave_out("partitioning.fixed", "it has no effect unless the scheme is FIXED");
        }
        let entry = |entry: &FixedEntry| {
            let has_priorities = entry.nodes.values().any(|(_, priority)| priority.is_some());
            let node = |(id, priority): &(u32, Option<u32>)| match has_priorities {
                true => format!("{id}={}", priority.unwrap_or(1)),
                false => id.to_string(),
            };
            Table::from_iter([
                ("partition_id".to_owned(), i64::from(entry.partition.unwrap_or(1)).into()),
                ("nodes".to_owned(), entry.nodes.values().map(node).collect::<Vec<_>>().into()),
            ])
        };
        let entries = self.fixed.values().map(entry).map(Value::Table).collect();
        self.values.insert("partitioning.fixed", Value::Array(entries));
    }
}

fn value(form: Form, text: &str) -> Result<Value, Expected> {
    Ok(match form {
        Form::Number => i64::from(number(text)?).into(),
        Form::Switch => parse_bool(text)?.into(),
        Form::Text => text.into(),
        Form::Duration => {
            // Spring reads a bare number as milliseconds.
            let duration = text.parse().map(Duration::from_millis).or_else(|_| parse_duration(text))?;
            format!("{}ms", duration.as_millis()).into()
        }
        Form::Size => spring_size(text).ok_or(Expected("a size such as 8MB"))?.into(),
        Form::Scheme => {
            let scheme = ["round-robin", "fixed"].into_iter().find(|scheme| same_name(scheme, text));
            scheme
                .ok_or(Expected("ROUND_ROBIN or FIXED; list a zone-aware layout in partitioning.fixed"))?
                .into()
        }
    })
}

/// In bytes. For Spring, `KB` and its like are powers of 1,024; for us they are powers of 1,000.
fn spring_size(text: &str) -> Option<i64> {
    let (count, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let unit = if unit.is_empty() { "B" } else { unit.trim() };
    let power = ["B", "KB", "MB", "GB", "TB"].iter().position(|known| known.eq_ignore_ascii_case(unit))?;
    count.parse::<i64>().ok()?.checked_mul(1 << (10 * power))
}

fn number(text: &str) -> Result<u32, Expected> {
    text.parse().map_err(|_| Expected("a whole number"))
}

/// A contact point's host, and the port that a broker gets there.
fn address(point: &str) -> (String, u16) {
    let split = point.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let (host, port) = split.unwrap_or((point, ZEEBE_PORT));
    (host.to_owned(), if port == ZEEBE_PORT { BROKER_PORT } else { port })
}

/// `zeebe-2.zeebe.svc` → 2.
fn ordinal(host: &str) -> Option<usize> {
    host.split('.').next()?.rsplit_once('-')?.1.parse().ok()
}
