//! Compares the tokens and CAs of the processes that run. Pure.
//!
//! Open connections outlive a change of certificates, so a disagreement shows only at the next restart. During a
//! rotation in the right order, files differ but all processes accept each other, and every token in use is known
//! everywhere. That is a warning, and no reason against a restart.

use std::collections::{BTreeMap, BTreeSet};

use evenkeel_api::health::{Finding, FindingKind, State};
use evenkeel_protocol::NodeId;
use evenkeel_protocol::internal::v1::{BrokerStatus, CredentialsSummary, TokenSummary, Vitals};

use crate::topology::Topology;
use crate::words::shortened;

const NAMED_MAX: usize = 4;
const COPY_TOKENS: &str = "give every process the newest auth.tokens_file, as `evenkeel deploy` does";
const COPY_CAS: &str = "give every process a tls.ca_file with all CAs in use, as `evenkeel deploy` does";

struct Process<'a> {
    /// `None` for a separate gateway.
    node: Option<NodeId>,
    summary: &'a CredentialsSummary,
}

impl Process<'_> {
    fn name(&self) -> String {
        match self.node {
            Some(node) => format!("broker {node}"),
            None => format!("gateway {}", self.summary.gateway.escape_debug()),
        }
    }

    /// Gateways do not connect to each other.
    fn rejects(&self, other: &Self) -> bool {
        let (trusted, issuers) = (&self.summary.trusted, &other.summary.issuers);
        self.node.or(other.node).is_some()
            && !trusted.is_empty()
            && !issuers.is_empty()
            && !issuers.iter().any(|issuer| trusted.contains(issuer))
    }

    /// Whether it certainly lists no token like that.
    fn lacks(&self, is_like: impl Fn(&TokenSummary) -> bool) -> bool {
        let CredentialsSummary { tokens_digest, tokens_truncated, tokens, .. } = self.summary;
        tokens_digest.is_some() && !tokens_truncated && !tokens.iter().any(is_like)
    }
}

/// Whether a broker has to report a gateway. One that agrees with it adds nothing to the comparison.
pub fn differs(broker: &CredentialsSummary, gateway: &CredentialsSummary) -> bool {
    (&broker.issuers, &broker.trusted, broker.tokens_digest)
        != (&gateway.issuers, &gateway.trusted, gateway.tokens_digest)
        || !gateway.revoked_but_listed.is_empty()
}

/// The brokers, and then each gateway that one of them reports.
fn processes<'a>(brokers: impl Iterator<Item = (NodeId, &'a Vitals)>) -> Vec<Process<'a>> {
    let (mut found, mut gateways) = (Vec::new(), BTreeMap::new());
    for (node, vitals) in brokers {
        found.extend(vitals.credentials.iter().map(|summary| Process { node: Some(node), summary }));
        gateways.extend(vitals.differing_gateways.iter().map(|summary| (&summary.gateway, summary)));
    }
    found.extend(gateways.into_values().map(|summary| Process { node: None, summary }));
    found
}

fn names<'a, 'b: 'a>(processes: impl Iterator<Item = &'a Process<'b>>) -> String {
    shortened(processes.map(Process::name), NAMED_MAX)
}

pub(super) fn findings(topology: &Topology) -> Vec<Finding> {
    let reachable = topology.brokers.iter().filter(|broker| broker.reachable);
    let all = processes(reachable.map(|broker| (broker.node, &broker.vitals)));
    let trust = rejection(&all, |_| true).or_else(|| different_cas(&all));
    [trust, different_tokens(&all), outdated_files(&all)].into_iter().flatten().collect()
}

/// The first process whose certificate is rejected, among the pairs in which one `is_concerned`.
fn rejection(all: &[Process<'_>], is_concerned: impl Fn(&Process<'_>) -> bool) -> Option<Finding> {
    all.iter().find_map(|holder| {
        let rejecting = names(
            all.iter().filter(|other| other.rejects(holder) && (is_concerned(holder) || is_concerned(other))),
        );
        (!rejecting.is_empty()).then(|| {
            let what = format!(
                "the certificate of {} is not trusted by {rejecting}, so they cannot connect again",
                holder.name()
            );
            Finding::new(FindingKind::Trust, State::Degraded, what, COPY_CAS)
        })
    })
}

/// Only among brokers: a gateway may also trust the CA of its clients.
fn different_cas(all: &[Process<'_>]) -> Option<Finding> {
    let mut brokers =
        all.iter().filter(|process| process.node.is_some() && !process.summary.trusted.is_empty());
    let first = brokers.next()?;
    let others = names(brokers.filter(|other| other.summary.trusted != first.summary.trusted));
    (!others.is_empty()).then(|| {
        let what = format!("{} trusts other CAs than {others}", first.name());
        Finding::warning(FindingKind::Trust, what, COPY_CAS)
    })
}

fn different_tokens(all: &[Process<'_>]) -> Option<Finding> {
    let with_tokens = || all.iter().filter(|process| process.summary.tokens_digest.is_some());
    let first = with_tokens().next()?;
    let other = with_tokens().find(|other| other.summary.tokens_digest != first.summary.tokens_digest)?;
    let example = |one: &Process<'_>, other: &Process<'_>| {
        let token =
            one.summary.tokens.iter().find(|token| other.lacks(|known| known.rights == token.rights))?;
        let (name, lacking) = (
            token.name.escape_debug(),
            names(all.iter().filter(|process| process.lacks(|known| known.id == token.id))),
        );
        Some(if lacking.is_empty() {
            format!("the token {name} has other rights on {} than on {}", one.name(), other.name())
        } else {
            format!("the token {name} is accepted by {}, but not by {lacking}", one.name())
        })
    };
    let what = example(first, other).or_else(|| example(other, first));
    let what = what.unwrap_or_else(|| format!("{} accepts other tokens than {}", first.name(), other.name()));
    Some(Finding::warning(FindingKind::Tokens, what, COPY_TOKENS))
}

fn outdated_files(all: &[Process<'_>]) -> Option<Finding> {
    let outdated = || all.iter().filter(|process| !process.summary.revoked_but_listed.is_empty());
    let tokens: BTreeSet<&String> =
        outdated().flat_map(|process| &process.summary.revoked_but_listed).collect();
    (!tokens.is_empty()).then(|| {
        let tokens = shortened(tokens.iter().map(|name| name.escape_debug()), NAMED_MAX);
        let what = format!("the revoked token {tokens} is refused, but still listed on {}", names(outdated()));
        let fix = "comment out its line there, as `evenkeel deploy` does; a revocation is final, so make a new token if it is needed";
        Finding::warning(FindingKind::Tokens, what, fix)
    })
}

/// What credentials mean for the restart of a broker.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum RestartConcern {
    /// It would not rejoin, or its clients would be refused elsewhere.
    Objection(String),
    /// Processes differ, but the restart does no harm.
    Remark(String),
}

/// `statuses` are those of the brokers that respond.
pub(crate) fn restart_concern(node: NodeId, statuses: &[BrokerStatus]) -> Option<RestartConcern> {
    let roster = statuses.iter().find(|status| status.node_id == node.0)?.roster.as_ref();
    // A broker that has left may run on with old files.
    let members =
        statuses.iter().filter(|status| roster.is_none_or(|roster| roster.members.contains(&status.node_id)));
    let all = processes(members.filter_map(|status| Some((NodeId(status.node_id), status.vitals.as_ref()?))));
    let own = all.iter().find(|process| process.node == Some(node))?;
    let text = |found: Finding| format!("{}: {}", found.what, found.fix);
    let objection =
        rejection(&all, |process| process.node == own.node).map(text).or_else(|| stranded_clients(own, &all));
    let remark =
        || rejection(&all, |_| true).or_else(|| different_cas(&all)).or_else(|| different_tokens(&all));
    objection.map(RestartConcern::Objection).or_else(|| Some(RestartConcern::Remark(remark()?.what)))
}

fn stranded_clients(own: &Process<'_>, all: &[Process<'_>]) -> Option<String> {
    // A process that knows other revocations may lack the token for that reason. They converge within seconds.
    let comparable = || all.iter().filter(|other| other.summary.revoked_digest == own.summary.revoked_digest);
    own.summary.tokens.iter().filter(|token| token.in_use).find_map(|token| {
        let lacking = names(comparable().filter(|other| other.lacks(|known| known.id == token.id)));
        let name = token.name.escape_debug();
        (!lacking.is_empty())
            .then(|| format!("its clients use the token {name}, which {lacking} would refuse: {COPY_TOKENS}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topology::BrokerView;

    /// `ISSUER/TRUSTED/TOKENS`, with a letter for each CA and token. A capital token is in use.
    fn summary(text: &str) -> CredentialsSummary {
        let [issuers, trusted, tokens]: [&str; 3] = text.split('/').collect::<Vec<_>>().try_into().unwrap();
        let token = |letter: char| {
            let name = letter.to_ascii_lowercase();
            TokenSummary { id: name.into(), rights: name.into(), name: name.into(), in_use: name != letter }
        };
        let tokens: Vec<TokenSummary> = tokens.chars().map(token).collect();
        CredentialsSummary {
            gateway: "g:1".to_owned(),
            issuers: issuers.bytes().map(u64::from).collect(),
            trusted: trusted.bytes().map(u64::from).collect(),
            tokens_digest: Some(tokens.iter().map(|token| token.rights).sum()),
            tokens,
            ..CredentialsSummary::default()
        }
    }

    fn vitals(brokers: &str, gateway: Option<&str>) -> Vec<Vitals> {
        let vitals = |own: CredentialsSummary| Vitals {
            differing_gateways: gateway
                .map(summary)
                .into_iter()
                .filter(|gateway| differs(&own, gateway))
                .collect(),
            credentials: Some(own),
            ..Vitals::default()
        };
        brokers.split(' ').map(summary).map(vitals).collect()
    }

    /// The findings, and the brokers that must not restart.
    fn judged(vitals: Vec<Vitals>) -> (Vec<(State, String)>, Vec<u64>) {
        let numbered = || (0..).zip(vitals.clone());
        let brokers = numbered().map(|(node, vitals)| BrokerView { vitals, ..BrokerView::reachable(node) });
        let found = findings(&Topology { brokers: brokers.collect(), ..Topology::default() });
        let status = |(node_id, vitals)| BrokerStatus { node_id, vitals: Some(vitals), ..Default::default() };
        let statuses: Vec<BrokerStatus> = numbered().map(status).collect();
        let is_unsafe = |node: &u64| {
            matches!(restart_concern(NodeId(*node), &statuses), Some(RestartConcern::Objection(_)))
        };
        (
            found.into_iter().map(|found| (found.state, found.what)).collect(),
            (0..3).filter(is_unsafe).collect(),
        )
    }

    #[test]
    fn a_rotation_in_the_right_order_blocks_no_restart() {
        let steps = ["o/o/A", "o/no/A", "n/no/A", "n/n/A", "n/n/Ab"];
        for pair in steps.windows(2) {
            for done in 0..=4 {
                let at = |machine| pair[usize::from(machine < done)];
                let (found, blocked) = judged(vitals(&[at(0), at(1), at(2)].join(" "), Some(at(3))));
                assert!(
                    blocked.is_empty() && found.iter().all(|(state, _)| *state == State::Healthy),
                    "{pair:?} {found:?}"
                );
                assert!(found.is_empty() || (1..4).contains(&done), "{pair:?} {found:?}");
            }
        }
    }

    #[test]
    fn disagreements_are_named_and_block_the_restarts_that_would_hurt() {
        use State::{Degraded, Healthy};
        for (brokers, gateway, state, what, blocked) in [
            (
                "o/no/a o/o/a o/o/a",
                None,
                Healthy,
                "broker 0 trusts other CAs than broker 1, broker 2",
                &[][..],
            ),
            ("n/no/a o/no/a o/o/a", None, Degraded, "of broker 0 is not trusted by broker 2,", &[0, 2]),
            ("n/no/a o/no/a o/no/a", Some("o/o/a"), Degraded, "broker 0 is not trusted by gateway g:1", &[0]),
            (
                "o/o/a o/o/ab o/o/a",
                None,
                Healthy,
                "token b is accepted by broker 1, but not by broker 0, broker 2",
                &[],
            ),
            (
                "o/o/aB o/o/ab o/o/a",
                None,
                Healthy,
                "token b is accepted by broker 0, but not by broker 2",
                &[0],
            ),
            ("o/o/ab o/o/ab o/o/ab", Some("o/o/a"), Healthy, "but not by gateway g:1", &[]),
        ] {
            let found = judged(vitals(brokers, gateway));
            assert!(matches!(&found.0[..], [(is, text)] if *is == state && text.contains(what)), "{found:?}");
            assert_eq!(found.1, blocked, "{brokers}");
        }
    }

    #[test]
    fn what_is_unknown_blocks_nothing() {
        type Change = fn(&mut Option<CredentialsSummary>);
        let changes: [Change; 4] = [
            |older_release| *older_release = None,
            |long| long.as_mut().unwrap().tokens_truncated = true,
            |without_file| without_file.as_mut().unwrap().tokens_digest = None,
            |revoking| revoking.as_mut().unwrap().revoked_digest = 1,
        ];
        for change in changes {
            let mut vitals = vitals("o/o/aB o/o/ab o/o/a", None);
            change(&mut vitals[2].credentials);
            assert_eq!(judged(vitals).1, [0; 0]);
        }
    }
}
