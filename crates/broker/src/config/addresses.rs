//! The settings that say where brokers are: this one, its peers, and those through which it joins.

use std::collections::BTreeMap;
use std::net::IpAddr;

use evenkeel_protocol::{NodeId, parse_broker};
use evenkeel_transport::is_loopback;

use super::error::{quoted, refuse};
use super::{ClusterOptions, Options, OptionsError};

/// Where a broker is reached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BrokerAddress {
    /// Host name or address; IPv6 addresses in brackets.
    pub host: String,
    /// gRPC port.
    pub port: u16,
}

impl std::fmt::Display for BrokerAddress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

impl BrokerAddress {
    /// Parses `HOST:PORT`, if it can be dialled.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (_, host, port) = parse_broker(&format!("0={text}"))?;
        let address = Self { host, port };
        let authority = address.to_string().parse::<http::uri::Authority>().ok()?;
        (authority.host() == address.host && !address.host.contains('=')).then_some(address)
    }

    fn ip(&self) -> Option<IpAddr> {
        self.host.trim_matches(['[', ']']).parse().ok()
    }

    fn is_wildcard(&self) -> bool {
        self.ip().is_some_and(|ip| ip.is_unspecified())
    }
}

impl Options {
    /// `cluster.brokers`. A joiner needs none, and may list any.
    pub(super) fn broker_addresses(&self) -> Result<BTreeMap<NodeId, BrokerAddress>, OptionsError> {
        const KEY: &str = "cluster.brokers";
        const SHAPE: &str = "write each broker as NODE_ID=HOST:PORT, such as 0=127.0.0.1:26501";
        let size = self.cluster.brokers.len();
        let founds = self.cluster.join.is_empty();
        if !founds && self.cluster.brokers == ClusterOptions::default().brokers {
            return Ok(BTreeMap::new());
        }
        if founds && size == 0 {
            return Err(refuse(KEY, "[]", "names no broker", SHAPE));
        }
        let mut brokers: BTreeMap<NodeId, BrokerAddress> = BTreeMap::new();
        for text in &self.cluster.brokers {
            let Some((node, host, port)) = parse_broker(text) else {
                return Err(refuse(KEY, quoted(text), "is not a broker's id and address", SHAPE));
            };
            let address = BrokerAddress { host, port };
            if founds && node.0 >= size as u64 {
                let problem = format!("has an id outside 0..={} in a cluster of {size}", size - 1);
                return Err(refuse(
                    KEY,
                    quoted(text),
                    problem,
                    "number the brokers from 0 without gaps, or set cluster.join if the cluster exists",
                ));
            }
            if let Some(other) = brokers.get(&node) {
                let problem = format!("repeats node id {node} of \"{node}={other}\"");
                return Err(refuse(KEY, quoted(text), problem, "give every broker its own id"));
            }
            if let Some((other, _)) = brokers.iter().find(|(_, known)| **known == address) {
                let problem = format!("repeats the address of broker {other}");
                return Err(refuse(KEY, quoted(text), problem, "give every broker its own address"));
            }
            brokers.insert(node, address);
        }
        Ok(brokers)
    }

    pub(super) fn join_addresses(&self) -> Result<Vec<BrokerAddress>, OptionsError> {
        let parse = |text: &String| {
            let remedy = "write HOST:PORT without a node id or a scheme, such as 127.0.0.1:26501";
            BrokerAddress::parse(text)
                .ok_or_else(|| refuse("cluster.join", quoted(text), "is not a broker's address", remedy))
        };
        self.cluster.join.iter().map(parse).collect()
    }

    /// Where others reach this broker. `listed` is its entry in `cluster.brokers`.
    pub(super) fn advertised_address(
        &self,
        listed: Option<&BrokerAddress>,
        join: &[BrokerAddress],
    ) -> Result<BrokerAddress, OptionsError> {
        const KEY: &str = "network.advertised_address";
        const REMEDY: &str =
            "set network.advertised_address to the HOST or HOST:PORT at which they reach this broker";
        let (given, port) = (self.network.advertised_address.trim(), self.network.port);
        let with_port = |host: &str| match host.parse() {
            Ok(IpAddr::V6(ip)) => BrokerAddress::parse(&format!("[{ip}]:{port}")),
            _ => BrokerAddress::parse(&format!("{host}:{port}")),
        };
        if !given.is_empty() {
            let address = BrokerAddress::parse(given).or_else(|| with_port(given));
            let refused =
                || refuse(KEY, quoted(given), "is no address that other brokers could dial", REMEDY);
            return address.filter(|address| !address.is_wildcard()).ok_or_else(refused);
        }
        if let Some(listed) = listed {
            return Ok(listed.clone());
        }
        let host = &self.network.host;
        let Some(listener) = with_port(host).filter(|address| !address.is_wildcard()) else {
            return Err(refuse(
                "network.host",
                quoted(host),
                "is no address that other brokers could dial",
                REMEDY,
            ));
        };
        if is_loopback(host) && join.iter().all(|seed| seed.ip().is_some_and(|ip| !ip.is_loopback())) {
            let problem = "cannot be reached from the machines in cluster.join";
            return Err(refuse("network.host", quoted(host), problem, "set it to this machine's address"));
        }
        Ok(listener)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_joiner_advertises_its_listener_unless_told_otherwise() {
        let table = [
            ("a:1", "127.0.0.1", "", "127.0.0.1:26501"),
            ("a:1", "::1", "", "[::1]:26501"),
            ("a:1", "0.0.0.0", "b", "b:26501"),
            ("a:1", "0.0.0.0", "b:7", "b:7"),
            (
                "a:1",
                "0.0.0.0",
                "",
                "network.host = \"0.0.0.0\": is no address that other brokers could dial; set network.adv",
            ),
            ("a:1", "[::]", "", "network.host = \"[::]\": is no address"),
            ("a:1", "127.0.0.1", "0.0.0.0:7", "network.advertised_address = \"0.0.0.0:7\": is no address"),
            ("a:1", "127.0.0.1", "http://b:7", "network.advertised_address = \"http://b:7\": is no address"),
            ("10.0.0.1:1", "127.0.0.1", "", "network.host = \"127.0.0.1\": cannot be reached from"),
            (
                "0=a:1",
                "127.0.0.1",
                "",
                "cluster.join = \"0=a:1\": is not a broker's address; write HOST:PORT",
            ),
            ("a", "127.0.0.1", "", "cluster.join = \"a\": is not"),
        ];
        for (join, host, advertised, expected) in table {
            let mut options = Options::default();
            (options.cluster.node_id, options.cluster.join) = (7, vec![join.into()]);
            (options.network.host, options.network.advertised_address) = (host.into(), advertised.into());
            options.network.insecure = true;
            let found =
                options.validate().map_or_else(|error| error.to_string(), |valid| valid.address.to_string());
            assert!(found.starts_with(expected), "{found}");
        }
    }
}
