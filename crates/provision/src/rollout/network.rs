//! Tries the connections that a deployment will need, before any broker depends on them: between the brokers, and from
//! here to a gateway.

use std::collections::BTreeMap;
use std::net::IpAddr;

use evenkeel_admin::client::connection::Connection;
use futures::future::{join_all, try_join_all};

use super::observed::Reports;
use super::remote::{Probe, Remote};
use crate::broker::Listeners;
use crate::error::Error;
use crate::inventory::Inventory;
use crate::machine::report::Report;
use crate::probe::{Outcome, connect_all};

#[derive(Default)]
pub struct Findings {
    /// Connections without which the deployment cannot succeed.
    pub broken: Vec<String>,
    /// Connections for which there is another way.
    pub warnings: Vec<String>,
}

/// A machine during the trial.
struct Target<'a> {
    host: &'a str,
    report: &'a Report,
    listeners: &'a Listeners,
    /// The ports on which the probe listens. The broker holds the others.
    opened: Vec<u16>,
}

impl Target<'_> {
    fn address(&self, port: u16) -> String {
        format!("{}:{port}", self.host)
    }

    /// Why an attempt to connect to this port shows a problem, with the remedy.
    fn judge(&self, port: u16, outcome: &Outcome) -> Option<String> {
        let firewall = format!("open port {port} in the firewall of {}", self.host);
        match outcome {
            // The running broker has answered, on an address that it is about to give up.
            Outcome::Connected(found) if found.is_loopback() && self.listeners.host.parse().is_ok_and(|own: IpAddr| !own.is_unspecified() && own != *found) => {
                Some(format!("the name leads to {found}, which is not network.host; correct one of the two"))
            }
            Outcome::Connected(_) => None,
            // The broker that held the port may have exited since, or may still listen on its old address.
            Outcome::Refused(_) if !self.opened.contains(&port) && !self.report.listens_as_wanted() => None,
            Outcome::Refused(address) if address.starts_with("127.") => {
                Some(format!("the name leads to {address} there; give it the machine's address in that /etc/hosts, or remove network.host"))
            }
            Outcome::Refused(address) if address.starts_with('[') && self.listeners.host == "0.0.0.0" => {
                Some(format!("{address} refuses the connection; for IPv6, set network.host = \"::\" in settings.toml"))
            }
            Outcome::Refused(address) => Some(format!("{address} refuses the connection; check that this is the machine's address, and {firewall}")),
            Outcome::Unresolved => Some("the name has no address; add it to DNS or /etc/hosts, or give `evenkeel init` the machine's address instead".into()),
            Outcome::Failed(error) => Some(format!("{error}; {firewall}")),
        }
    }
}

/// Has all machines listen and connect as their brokers will. Does nothing if every broker already listens where it
/// should.
pub async fn check(
    inventory: &Inventory,
    remotes: &BTreeMap<u64, Remote<'_>>,
    reports: &Reports,
    connection: &Connection,
) -> Result<Findings, Error> {
    if reports.values().all(Report::listens_as_wanted) {
        return Ok(Findings::default());
    }
    let mut targets: Vec<Target<'_>> = reports
        .iter()
        .map(|(node, report)| Target {
            host: remotes[node].host(),
            report,
            listeners: &report.listeners,
            opened: Vec::new(),
        })
        .collect();
    let mut probes = reports.keys().map(|node| remotes[node].probe()).collect::<Result<Vec<_>, _>>()?;
    let opened =
        try_join_all(probes.iter_mut().zip(&targets).map(|(probe, target)| probe.ask(target.listeners)))
            .await?;
    targets.iter_mut().zip(opened).for_each(|(target, opened)| target.opened = opened);
    let (between, findings) = tokio::join!(
        between_brokers(inventory, &mut probes, &targets),
        to_gateways(inventory, &targets, connection)
    );
    join_all(probes.into_iter().map(Probe::close)).await;
    let mut findings = findings?;
    let Findings { broken, warnings } = between?;
    findings.broken.extend(broken);
    findings.warnings.extend(warnings);
    Ok(findings)
}

/// Tries each link with at least one end that starts, or listens elsewhere than before. That includes the link from a
/// gateway to its own broker, which also goes by the machine's name.
async fn between_brokers(
    inventory: &Inventory,
    probes: &mut [Probe<'_>],
    targets: &[Target<'_>],
) -> Result<Findings, Error> {
    let tried = probes.iter_mut().zip(targets).map(async |(probe, source)| {
        let is_new_link = |peer: &&Target<'_>| {
            (peer.host != source.host || source.listeners.ports.has_gateway)
                && !(peer.report.listens_as_wanted() && source.report.listens_as_wanted())
        };
        let peers: Vec<&Target<'_>> = targets.iter().filter(is_new_link).collect();
        let addresses: Vec<String> =
            peers.iter().map(|peer| peer.address(peer.listeners.ports.broker)).collect();
        let outcomes: Vec<Outcome> = probe.ask(&addresses).await?;
        let judged = peers.iter().zip(addresses).zip(outcomes).filter_map(|((peer, address), outcome)| {
            // A founder's gateway knows the other founders, which relay its calls.
            let founders = || inventory.members().filter(|(node, _)| (*node as usize) < inventory.founders);
            let is_relayed = peer.host == source.host
                && founders().count() > 1
                && founders().any(|(_, host)| host == source.host);
            Some((
                source.host,
                is_relayed,
                format!("{address}: {}", peer.judge(peer.listeners.ports.broker, &outcome)?),
            ))
        });
        Ok::<Vec<_>, Error>(judged.collect())
    });
    let mut sources = BTreeMap::<String, Vec<&str>>::new();
    let mut warnings = Vec::new();
    for (source, is_relayed, problem) in try_join_all(tried).await?.into_iter().flatten() {
        if is_relayed {
            warnings
                .push(format!("the gateway on {source} needs another broker to reach its own at {problem}"));
        } else {
            sources.entry(problem).or_default().push(source);
        }
    }
    // These ports were free a moment ago, so another probe has them.
    let doubled = targets.iter().filter(|target| {
        target.report.present_listeners.is_none() && target.opened.len() < target.listeners.ports.open().len()
    });
    let doubled = doubled.map(|target| {
        format!(
            "{} seems to be another name for one of the other machines; name each machine once",
            target.host
        )
    });
    let cut =
        sources.iter().map(|(problem, sources)| format!("{} cannot reach {problem}", sources.join(", ")));
    Ok(Findings { broken: cut.chain(doubled).collect(), warnings })
}

/// `deploy` needs the API of one gateway that will run afterwards.
async fn to_gateways(
    inventory: &Inventory,
    targets: &[Target<'_>],
    connection: &Connection,
) -> Result<Findings, Error> {
    let embedded = targets.iter().filter(|target| target.listeners.ports.has_gateway);
    let ports: Vec<(&Target<'_>, u16)> = embedded
        .flat_map(|target| [(target, target.listeners.ports.api), (target, target.listeners.ports.gateway)])
        .collect();
    let is_embedded = |address: &String| {
        targets.iter().any(|target| {
            let mut now_or_later = target.report.present_listeners.iter().chain([target.listeners]);
            now_or_later.any(|listeners| {
                listeners.ports.has_gateway && target.address(listeners.ports.api) == *address
            })
        })
    };
    let separate =
        connection.apis().into_iter().map(|url| address_of(&url)).filter(|address| !is_embedded(address));
    let addresses: Vec<String> =
        ports.iter().map(|(target, port)| target.address(*port)).chain(separate).collect();
    let outcomes =
        tokio::task::spawn_blocking(move || connect_all(&addresses)).await.map_err(std::io::Error::other)?;

    let mut has_api = outcomes[ports.len()..].iter().any(|outcome| matches!(outcome, Outcome::Connected(_)));
    let mut problems = Vec::new();
    for ((target, port), outcome) in ports.iter().zip(&outcomes) {
        match target.judge(*port, outcome) {
            Some(problem) => {
                problems.push(format!("this machine cannot reach {}: {problem}", target.address(*port)))
            }
            None => has_api |= *port == target.listeners.ports.api,
        }
    }
    let has_gateway_now = |target: &Target<'_>| {
        target.report.present_listeners.as_ref().is_none_or(|present| present.ports.has_gateway)
    };
    // Backups know only the gateways of the folder, and not those of the user's context.
    let strands_backups =
        inventory.backup.is_some() && inventory.gateways.is_empty() && targets.iter().any(has_gateway_now);
    if ports.is_empty() && (!has_api || strands_backups) {
        let problem = "gateway.enable = false would leave the cluster without a gateway; first start a separate one, and list it in \
                       cluster.toml as gateways = [\"HOST\"]";
        return Ok(Findings { broken: vec![problem.into()], warnings: Vec::new() });
    }
    if has_api {
        return Ok(Findings { broken: Vec::new(), warnings: problems });
    }
    problems.push("`deploy` needs a gateway to check the cluster; if these ports must stay closed to this machine, run it from one that reaches them".into());
    Ok(Findings { broken: problems, warnings: Vec::new() })
}

/// The `HOST:PORT` of an API's URL.
fn address_of(url: &str) -> String {
    let address = url.split_once("://").map_or(url, |(_, rest)| rest).split('/').next().unwrap_or_default();
    let has_port = address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    if has_port { address.to_owned() } else { format!("{address}:443") }
}
