//! The sentence that explains a partition's decision to people: partition, brokers, numbers, remedy.

use std::collections::BTreeSet;

use evenkeel_cluster::words::counted;
use evenkeel_protocol::NodeId;

use super::cluster_view::Ineligible;
use super::constraints::{Constraints, Mobility, Obstacle, highest_priority, obstacle};
use super::decisions::{Decision, Reason};
use super::evaluator::{Evaluator, Loads};
use super::load::{shown, work};
use super::plan_request::Policy;
use crate::planner::PartitionDecision;

impl Evaluator<'_> {
    /// Decides about the `i`th partition. `headroom` is how many more partitions each broker may take as an
    /// alternative target. `projected` has the loads as they would be if the blocked moves succeeded too.
    pub(super) fn decide(
        &self,
        i: usize,
        constraints: &Constraints<'_>,
        headroom: &mut [u32],
        projected: &mut Loads,
    ) -> PartitionDecision {
        let (decision, desired, reason) = self.choose(i, constraints, headroom, projected);
        let (decision, reason) = match decision {
            Decision::Move { .. } if self.paused => (Decision::Skip, Reason::Paused),
            decided => (decided, reason),
        };
        let partition = constraints.partition;
        let replica = partition.replicas.iter().find(|replica| Some(replica.node) == desired);
        let (lag_entries, lag_bytes) = match desired {
            Some(node) if Some(node) == partition.leader => (Some(0), Some(0)),
            _ => replica.map_or((None, None), |replica| (replica.lag_entries, replica.lag_bytes)),
        };
        let explanation = Explanation { evaluator: self, constraints, desired };
        let detail = explanation.sentence(&decision, reason);
        PartitionDecision {
            partition: partition.id,
            current: partition.leader,
            desired,
            lag_entries,
            lag_bytes,
            decision,
            reason,
            blocker: self.blocker(constraints, reason),
            detail,
        }
    }
}

/// What a sentence is based on.
pub(super) struct Explanation<'a, 'b> {
    pub(super) evaluator: &'a Evaluator<'b>,
    pub(super) constraints: &'a Constraints<'a>,
    pub(super) desired: Option<NodeId>,
}

impl Explanation<'_, '_> {
    pub(super) fn sentence(&self, decision: &Decision, reason: Reason) -> String {
        let text = match decision {
            Decision::Move { from, to, .. } => self.moves(*from, *to, reason),
            Decision::Stay => self.stays(reason),
            Decision::Skip => self.skipped(reason),
        };
        format!("partition {}: {text}", self.constraints.partition.id)
    }

    fn moves(&self, from: NodeId, to: NodeId, reason: Reason) -> String {
        let target = self.constraints.partition.replicas.iter().find(|replica| replica.node == to);
        let lag = lag_text(target.map_or((None, None), |target| (target.lag_entries, target.lag_bytes)));
        let takes_over = format!("broker {to}, which lags by {lag}, takes over from broker {from}");
        match reason {
            Reason::Misplaced => {
                format!(
                    "broker {to} has the highest priority, lags by {lag} and takes over from broker {from}"
                )
            }
            Reason::Drained => match self.target_obstacle() {
                Some(obstacle) => {
                    format!(
                        "broker {from} {} and gives it to another; {}",
                        self.condition(from),
                        self.skipped(obstacle)
                    )
                }
                None => format!("broker {from} {}; {takes_over}", self.condition(from)),
            },
            Reason::Override => format!("the request names broker {to}; {takes_over}"),
            _ if self
                .constraints
                .leader
                .is_some_and(|leader| self.constraints.outranked.contains(&leader)) =>
            {
                format!("broker {to} is in a preferred zone; {takes_over}")
            }
            Reason::Uneven | Reason::Overloaded | Reason::Capped => {
                format!("{}; {takes_over}", self.loads_of(from, to, reason))
            }
            _ => format!("{}; {takes_over}, as the next best", self.obstacles(self.preferred()).0),
        }
    }

    /// Why the partition cannot go to the broker that the request names.
    fn target_obstacle(&self) -> Option<Reason> {
        match self.constraints.named(self.constraints.named?, self.evaluator.brokers, self.evaluator.request)
        {
            Mobility::Fixed(obstacle) => Some(obstacle),
            Mobility::Pinned(_) | Mobility::Free => None,
        }
    }

    fn loads_of(&self, from: NodeId, to: NodeId, reason: Reason) -> String {
        let evaluator = self.evaluator;
        let led =
            |node: NodeId| evaluator.brokers.find(node).map_or(0, |broker| evaluator.before.leaders[broker]);
        let owned =
            |node: NodeId| evaluator.brokers.find(node).map_or(0, |broker| evaluator.before.records[broker]);
        let passed_on = format!("broker {from} passes it on for another that it is given");
        match reason {
            Reason::Uneven if led(from) <= led(to).saturating_add(1) => passed_on,
            Reason::Uneven => {
                format!("broker {from} leads {} and broker {to} {}", counted(led(from), "partition"), led(to))
            }
            Reason::Overloaded if evaluator.request.policy == Policy::Load => {
                let busy =
                    |node| evaluator.brokers.find(node).map_or(0, |broker| evaluator.before.work[broker]);
                if busy(from) <= evaluator.share.mean {
                    return passed_on;
                }
                format!(
                    "it has a load of {}, broker {from} of {} and broker {to} of {}, where the mean is {}",
                    shown(work(self.constraints.partition)),
                    shown(busy(from)),
                    shown(busy(to)),
                    shown(evaluator.share.mean)
                )
            }
            Reason::Overloaded if owned(from) <= evaluator.records_optimal => passed_on,
            Reason::Overloaded => format!(
                "broker {from} owns {} records and broker {to} {}, where {} are optimal",
                owned(from),
                owned(to),
                evaluator.records_optimal
            ),
            _ => format!("no broker may lead more than {}", counted(self.cap(), "partition")),
        }
    }

    fn stays(&self, reason: Reason) -> String {
        let evaluator = self.evaluator;
        let Some(leader) = self.constraints.leader else { return String::new() };
        let node = evaluator.brokers.at(leader).node;
        let (leaders, records) = (evaluator.after.leaders[leader], evaluator.after.records[leader]);
        let load = match evaluator.request.policy {
            Policy::Records => {
                format!("owns {records} records, where {} are optimal", evaluator.records_optimal)
            }
            Policy::Load => format!(
                "leads a load of {}, where the mean is {}",
                shown(evaluator.after.work[leader]),
                shown(evaluator.share.mean)
            ),
            _ => format!(
                "leads {}, where the fewest of any broker are {}",
                counted(leaders, "partition"),
                evaluator.least_led()
            ),
        };
        match reason {
            Reason::Drained => {
                let preferred = evaluator.ineligible_preferred(self.constraints).unwrap_or(node);
                format!(
                    "its preferred leader, broker {preferred}, {}, and broker {node} is the next best",
                    self.condition(preferred)
                )
            }
            Reason::Capped => format!(
                "broker {node} keeps it, since no better broker may lead more than {}; raise the cap to \
                 change that",
                counted(self.cap(), "partition")
            ),
            Reason::EvenAlready => format!("broker {node} keeps it: it {load}"),
            Reason::NoCandidate if evaluator.request.policy == Policy::Load => format!(
                "broker {node} keeps it: with a load of {}, it is too hot for any broker, where the mean is {}",
                shown(work(self.constraints.partition)),
                shown(evaluator.share.mean)
            ),
            Reason::NoCandidate => format!(
                "broker {node} keeps it: it {load}, but nothing that its replicas allow now makes this more even"
            ),
            _ => format!("broker {node} leads it, as wanted"),
        }
    }

    fn skipped(&self, reason: Reason) -> String {
        let partition = self.constraints.partition;
        let desired = self.desired.map_or_else(|| "none".to_owned(), |node| node.to_string());
        match (reason, partition.leader) {
            (Reason::Paused, _) => {
                format!("ownership is paused, so broker {desired} does not get it; resume ownership to go on")
            }
            (Reason::Splitting, _) => {
                "it is being split, so its leader stays; the doubling ends with a rebalance".to_owned()
            }
            (Reason::Filtered, _) => "not among the requested partitions".to_owned(),
            (Reason::NoLeader, Some(leader)) => {
                format!(
                    "broker {leader} leads it but does not respond; if that lasts, `evenkeel health` names the remedy"
                )
            }
            (Reason::NoLeader, None) => {
                "nobody leads it; if that lasts, `evenkeel health` names the remedy".to_owned()
            }
            (Reason::PriorityElectionDisabled, _) => {
                "priority election is switched off; set raft.priority_election = true to rebalance".to_owned()
            }
            (Reason::NoPrimary, _) => match highest_priority(partition, self.evaluator.brokers)[..] {
                [] => {
                    "it has no replicas that anybody reports; `evenkeel health` names the remedy".to_owned()
                }
                ref top => format!(
                    "brokers {} share the highest priority, so it has no preferred leader; raise one's with \
                     `evenkeel cluster set-priority`",
                    list(top.iter().copied())
                ),
            },
            (Reason::NotMember, _) => format!(
                "broker {desired} holds no replica of it; name one of {}",
                list(partition.replicas.iter().map(|replica| replica.node))
            ),
            (Reason::Capped, Some(leader)) if self.desired == Some(leader) => format!(
                "broker {leader} leads more than {}, and no other broker that could lead this one is below the cap; \
                 raise the cap",
                counted(self.cap(), "partition")
            ),
            (Reason::Capped, _) => format!(
                "broker {desired} should lead it, but may not lead more than {}; raise the cap",
                counted(self.cap(), "partition")
            ),
            (Reason::Drained, _) => {
                let remedy = match self.cause(self.desired) {
                    Ineligible::Drained => "undrain it or name another broker",
                    Ineligible::Stopping | Ineligible::Leaving => "name another broker",
                    Ineligible::Damaged | Ineligible::SlowDisk => {
                        "follow `evenkeel health` or name another broker"
                    }
                };
                format!("broker {desired} {} and is given nothing; {remedy}", self.condition(self.desired))
            }
            (Reason::NoCandidate, _) => {
                let leader = partition.leader;
                let others = partition.replicas.iter().map(|r| r.node).filter(|node| Some(*node) != leader);
                let others: Vec<NodeId> = others.collect();
                let condition = self.condition(leader);
                let leader = leader.map_or_else(String::new, |node| node.to_string());
                if others.is_empty() {
                    return format!(
                        "broker {leader} {condition} but holds the only replica, so it keeps leading"
                    );
                }
                format!("broker {leader} {condition} but nobody can take over: {}", self.with_remedy(others))
            }
            _ => self.with_remedy(self.desired),
        }
    }

    fn cause(&self, node: Option<NodeId>) -> Ineligible {
        let brokers = self.evaluator.brokers;
        node.and_then(|node| brokers.at(brokers.find(node)?).ineligible).unwrap_or(Ineligible::Drained)
    }

    /// What to say of a broker that should lead nothing.
    fn condition(&self, node: impl Into<Option<NodeId>>) -> &'static str {
        match self.cause(node.into()) {
            Ineligible::Drained => "is drained",
            Ineligible::Stopping => "is stopping",
            Ineligible::Leaving => "is leaving the cluster",
            Ineligible::Damaged => "has a damaged state database",
            Ineligible::SlowDisk => "has a slow disk",
        }
    }

    fn cap(&self) -> u32 {
        self.evaluator.request.leaders_per_broker_max.unwrap_or(u32::MAX)
    }

    fn preferred(&self) -> Option<NodeId> {
        match self.constraints.mobility {
            Mobility::Free => self.constraints.preferred(self.evaluator.brokers).map(|replica| replica.node),
            _ => self.desired,
        }
    }

    /// Each replica's obstacle, and the remedy.
    fn with_remedy(&self, nodes: impl IntoIterator<Item = NodeId>) -> String {
        let (obstacles, best_remedy) = self.obstacles(nodes);
        let remedy = match best_remedy {
            Remedy::LessLag => {
                "wait until atomix_non_replicated_entries falls, or raise replicationLagThreshold"
            }
            Remedy::Time => "wait until it takes entries from the leader, then ask again",
            Remedy::Repair => "`evenkeel health` names the remedy",
            Remedy::Undrain => "undrain one",
        };
        format!("{obstacles}; {remedy}")
    }

    /// Each replica's obstacle, and the easiest remedy.
    fn obstacles(&self, nodes: impl IntoIterator<Item = NodeId>) -> (String, Remedy) {
        let lag_bytes_max = self.evaluator.request.replication_lag_bytes_max;
        let mut text = Vec::new();
        let mut best_remedy = None;
        for node in nodes.into_iter().collect::<BTreeSet<_>>() {
            let Some(replica) = self.constraints.partition.replicas.iter().find(|r| r.node == node) else {
                continue;
            };
            let lag = (replica.lag_entries, replica.lag_bytes);
            let (what, best) = match obstacle(replica, self.evaluator.brokers, lag_bytes_max) {
                None => continue,
                Some(Obstacle::Unreachable) => ("is unreachable".to_owned(), Remedy::Repair),
                Some(Obstacle::Ineligible) => {
                    let is_drained = self.cause(Some(node)) == Ineligible::Drained;
                    (
                        self.condition(node).to_owned(),
                        if is_drained { Remedy::Undrain } else { Remedy::Repair },
                    )
                }
                Some(Obstacle::NotReplicating) => {
                    ("has not responded to this leader yet".to_owned(), Remedy::Time)
                }
                Some(Obstacle::Lag) => {
                    (format!("lags by {} (at most {lag_bytes_max})", lag_text(lag)), Remedy::LessLag)
                }
            };
            best_remedy = best_remedy.max(Some(best));
            text.push(format!("broker {node} (priority {}) {what}", replica.priority));
        }
        (text.join(", "), best_remedy.unwrap_or(Remedy::Repair))
    }
}

/// What would make a replica eligible. Later variants are easier.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Remedy {
    Undrain,
    Repair,
    Time,
    LessLag,
}

fn lag_text(lag: (Option<u64>, Option<u64>)) -> String {
    match lag {
        (Some(0), None | Some(0)) => "nothing".to_owned(),
        (Some(entries), Some(bytes)) => format!("{entries} entries, {bytes} bytes"),
        (Some(entries), None) => format!("{entries} entries, of unknown size"),
        (None, Some(bytes)) => format!("{bytes} bytes"),
        (None, None) => "an unknown amount".to_owned(),
    }
}

fn list(nodes: impl IntoIterator<Item = NodeId>) -> String {
    evenkeel_cluster::words::listed(BTreeSet::from_iter(nodes))
}
