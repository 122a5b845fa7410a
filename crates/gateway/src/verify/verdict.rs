//! Decides from their hashes whether the replicas of a partition agree. Pure.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use evenkeel_api::verify::Verdict;
use evenkeel_cluster::Quorum;
use evenkeel_protocol::{NodeId, PartitionId};

/// A replica's records as of one log position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Hashed {
    pub(crate) position: u64,
    pub(crate) records: u64,
    pub(crate) hash: u64,
}

/// Why a replica has no hash that can be compared. Reads as the end of "broker 1 …".
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NotVerified {
    #[error("cannot be reached; follow `evenkeel health`, and verify again")]
    Unreachable,
    #[error("has a quarantined replica")]
    Quarantined,
    #[error("did not get the marker: {0}")]
    NoMarker(String),
    #[error("hashed another position than the others; verify again")]
    OtherPosition,
    #[error("failed: {0}; see its log, and verify again")]
    Failed(String),
}

/// What each broker of the replica set reported.
pub(crate) type Hashes = BTreeMap<NodeId, Result<Hashed, NotVerified>>;

#[derive(Debug)]
pub(crate) struct Comparison {
    pub(crate) partition: PartitionId,
    pub(crate) verdict: Verdict,
    /// The log position that was compared.
    pub(crate) position: Option<u64>,
    pub(crate) replicas: Hashes,
    /// Brokers with equal records, the largest group first.
    pub(crate) groups: Vec<Vec<NodeId>>,
}

/// Compares the replicas at the position that most of them hashed. A marker that was sent twice may have
/// reached a replica at another position, and that says nothing about its records.
pub(crate) fn compare(partition: PartitionId, mut replicas: Hashes) -> Comparison {
    let positions = || replicas.values().flatten().map(|hashed| hashed.position);
    let position = positions().max_by_key(|one| positions().filter(|other| other == one).count());
    let mut by_hash: BTreeMap<(u64, u64), Vec<NodeId>> = BTreeMap::new();
    for (node, replica) in &mut replicas {
        match replica {
            Ok(hashed) if Some(hashed.position) == position => {
                by_hash.entry((hashed.hash, hashed.records)).or_default().push(*node);
            }
            Ok(_) => *replica = Err(NotVerified::OtherPosition),
            Err(_) => {}
        }
    }
    let mut groups: Vec<Vec<NodeId>> = by_hash.into_values().collect();
    groups.sort_by_key(|group| (Reverse(group.len()), group.first().copied()));
    let quorum = Quorum::of(replicas.keys().copied());
    let verdict = match &groups[..] {
        [all] if all.len() == replicas.len() => Verdict::Consistent,
        [] | [_] => Verdict::Incomplete,
        [largest, ..] if quorum.is_met(|node| largest.contains(&node)) => Verdict::Diverged,
        _ => Verdict::Disputed,
    };
    Comparison { partition, verdict, position, replicas, groups }
}

impl Comparison {
    /// The brokers whose replicas differ from a majority, and have to be quarantined.
    pub(crate) fn outvoted(&self) -> Vec<NodeId> {
        match self.verdict {
            Verdict::Diverged => self.groups[1..].concat(),
            Verdict::Consistent | Verdict::Incomplete | Verdict::Disputed | Verdict::Misplaced => Vec::new(),
        }
    }

    /// One sentence for each problem, with its remedy. Empty if the replicas are consistent.
    pub(crate) fn problems(&self) -> Vec<String> {
        let partition = self.partition;
        let rebuild = |node: &dyn std::fmt::Display| {
            format!(
                "stop broker {node}, run `evenkeel broker rebuild --config FILE --partition {partition}`, and start it"
            )
        };
        let mut problems = Vec::new();
        for node in self.outvoted() {
            let majority = brokers(&self.groups[0]);
            problems.push(format!(
                "the records on broker {node} differ from those on {majority}; {}",
                rebuild(&node)
            ));
        }
        if self.verdict == Verdict::Disputed {
            let groups: Vec<String> = self.groups.iter().map(|group| brokers(group)).collect();
            problems.push(format!(
                "the records differ and no majority agrees: {}; verify again once every replica is active, or decide \
                 which group is right and, for each other broker N, {}",
                groups.join(" against "),
                rebuild(&"N")
            ));
        }
        for (node, replica) in &self.replicas {
            match replica {
                Ok(_) => {}
                Err(why @ NotVerified::Quarantined) => {
                    problems.push(format!("broker {node} {why}; {}", rebuild(node)));
                }
                Err(why) => problems.push(format!("broker {node} {why}")),
            }
        }
        problems
    }
}

/// `broker 1`, or `brokers 0, 2`.
fn brokers(nodes: &[NodeId]) -> String {
    let ids: Vec<String> = nodes.iter().map(NodeId::to_string).collect();
    format!("broker{} {}", if ids.len() == 1 { "" } else { "s" }, ids.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One letter for each broker: its hash, in upper case at another position, or `-` if it is down.
    fn compared(letters: &str) -> Comparison {
        let replica = |letter: u8| match letter {
            b'-' => Err(NotVerified::Unreachable),
            _ => {
                let position = if letter.is_ascii_uppercase() { 9 } else { 7 };
                Ok(Hashed { position, records: 1, hash: letter.into() })
            }
        };
        compare(PartitionId(4), (0..).map(NodeId).zip(letters.bytes().map(replica)).collect())
    }

    #[test]
    fn only_a_majority_of_the_replica_set_outvotes() {
        let table: [(&str, Verdict, &[u64]); 13] = [
            ("a", Verdict::Consistent, &[]),
            ("aaa", Verdict::Consistent, &[]),
            ("aa-", Verdict::Incomplete, &[]),
            ("---", Verdict::Incomplete, &[]),
            ("aaB", Verdict::Incomplete, &[]),
            ("baa", Verdict::Diverged, &[0]),
            ("aabac", Verdict::Diverged, &[2, 4]),
            ("a-aab", Verdict::Diverged, &[4]),
            ("ab", Verdict::Disputed, &[]),
            ("ab-", Verdict::Disputed, &[]),
            ("abc", Verdict::Disputed, &[]),
            ("aabb", Verdict::Disputed, &[]),
            ("aab--", Verdict::Disputed, &[]),
        ];
        for (letters, verdict, outvoted) in table {
            let comparison = compared(letters);
            let outvoted: Vec<NodeId> = outvoted.iter().copied().map(NodeId).collect();
            assert_eq!((comparison.verdict, comparison.outvoted()), (verdict, outvoted), "{letters}");
            assert_eq!(comparison.problems().is_empty(), verdict == Verdict::Consistent, "{letters}");
        }
    }

    #[test]
    fn problems_name_brokers_and_the_remedy() {
        let expected = "the records on broker 1 differ from those on brokers 0, 2; stop broker 1, run \
                        `evenkeel broker rebuild --config FILE --partition 4`, and start it";
        assert_eq!(compared("aba").problems(), [expected]);
        let disputed = compared("abb--").problems();
        assert!(disputed[0].contains("brokers 1, 2 against broker 0"), "{disputed:?}");
        assert!(disputed[1].starts_with("broker 3 cannot be reached"), "{disputed:?}");
    }
}
