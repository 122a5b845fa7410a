//! Words advice for people.

use std::collections::BTreeSet;
use std::fmt::{self, Display};

use evenkeel_protocol::{NodeId, PartitionId};

use super::{Action, Advice, KeepCopy, Rebuild};
use crate::words::{brokers_with, listed};

/// The way on that needs no quorum.
pub const SAVE_A_SURVIVOR: &str = "if most machines are gone for good, stop a surviving broker, save its replicas there with `sudo \
    \"$(command -v evenkeel)\" backup disk.jsonl.zst --data-directory /var/lib/evenkeel/broker`, and start over as \
    docs/operations/disaster-recovery.md describes";

/// The same in Kubernetes.
pub const SAVE_A_VOLUME: &str = "if most volumes are gone for good, keep the others, save them with the chart's Jobs \
    NAME-save-N, and start over as docs/operations/kubernetes.md describes";

/// More partitions than this are written as ranges.
const SINGLE_PARTITIONS_MAX: usize = 10;

impl Display for Advice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut steps: Vec<String> =
            self.actions.iter().map(|(action, nodes)| step(*action, nodes)).collect();
        if self.awaits_election {
            steps.push(
                "wait for the election, it takes half a second, and see \
                 docs/runbooks/EvenkeelPartitionLeaderless.md if that lasts"
                    .to_owned(),
            );
        }
        let mut clauses = vec![steps.join(" and ")];
        if self.awaits_founders {
            clauses.push("a cluster bootstraps only with all its founders".to_owned());
        }
        // One command that stops a broker at a time.
        clauses.extend(match (&self.keep_copy, &self.rebuild) {
            (Some(copy), _) if self.uses_chart => Some(copy.with_chart()),
            (Some(copy), _) => Some(copy.to_string()),
            (None, Some(rebuild)) if self.uses_chart => Some(rebuild.with_chart()),
            (None, rebuild) => rebuild.as_ref().map(ToString::to_string),
        });
        if !self.lost.is_empty() {
            let refill = if self.lost.is_subset(&self.keyless) { "" } else { " and refill it from a backup" };
            clauses.push(format!(
                "unless the brokers are just starting, no replica has the data of partition {0}: put their disks back, \
                 or give the data up with `evenkeel cluster accept-loss --partition {0}`{refill}, see \
                 docs/operations/special-recoveries.md",
                ranges(&self.lost)
            ));
        }
        if !self.keyless.is_empty() {
            clauses.push(format!(
                "partition {} owns no key yet, so it loses no write and needs no backup, but watches may end",
                ranges(&self.keyless)
            ));
        }
        clauses.extend(self.only_replica.map(|node| {
            format!(
                "a partition with one replica cannot move, and is unavailable while broker {node} is stopped; \
                 `evenkeel undrain {node}` ends the drain"
            )
        }));
        clauses.retain(|clause| !clause.is_empty());
        f.write_str(&clauses.join("; "))
    }
}

fn step(action: Action, nodes: &BTreeSet<NodeId>) -> String {
    let all = listed(nodes);
    let have = brokers_with(nodes.iter().copied(), "has", "have");
    match action {
        Action::Start => format!("start broker {all}"),
        Action::StartAgain => format!("start broker {all} again once it has stopped"),
        Action::Reconfigure => format!("correct the address, network, settings or volume of broker {all}"),
        Action::RepairDamage => {
            format!("repair broker {all} as docs/runbooks/EvenkeelStateDamaged.md describes")
        }
        Action::RepairDisk => {
            format!("repair the disk of broker {all} as docs/runbooks/EvenkeelDiskHangs.md describes")
        }
        Action::RepairSlowDisk => {
            format!("repair the slow disk of broker {all} as docs/runbooks/EvenkeelSlowFsync.md describes")
        }
        Action::FreeSpace => format!("free space on broker {all}"),
        Action::Undrain => {
            let commands: Vec<String> =
                nodes.iter().map(|node| format!("`evenkeel undrain {node}`")).collect();
            format!("run {}", commands.join(" and "))
        }
        Action::AwaitBootstrap => {
            format!("wait until {have} heard from the others, and check the network if that lasts")
        }
        Action::AwaitCatchUp => format!("wait until {have} caught up"),
    }
}

/// The chart's way to the data that only these brokers have.
fn save_volumes(nodes: &[NodeId]) -> String {
    format!(
        "keep the volume of broker {}, save it with the chart's Job {}, and start over as docs/operations/kubernetes.md \
         describes",
        listed(nodes),
        listed(nodes.iter().map(|node| format!("NAME-save-{node}")))
    )
}

impl Rebuild {
    fn with_chart(&self) -> String {
        let Self { brokers, partitions, rely_on } = self;
        if rely_on.is_empty() {
            return format!(
                "replace the volume of broker {} as docs/operations/kubernetes.md describes",
                listed(brokers)
            );
        }
        format!(
            "only broker {} has the data of partition {}; unless the others are just starting, {}",
            listed(rely_on),
            ranges(partitions),
            save_volumes(rely_on)
        )
    }
}

impl KeepCopy {
    fn with_chart(&self) -> String {
        let partitions = ranges(&self.partitions);
        format!(
            "nothing newer than an old copy of partition {partitions} is left; {}",
            save_volumes(&[self.broker])
        )
    }
}

impl Display for Rebuild {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { brokers, partitions, rely_on } = self;
        if !rely_on.is_empty() {
            write!(f, "only broker {} has the data of partition {}; ", listed(rely_on), ranges(partitions))?;
            f.write_str("unless the others are just starting, ")?;
        }
        write!(f, "stop broker {}, run `evenkeel broker rebuild --config FILE", listed(brokers))?;
        // Never --all, which would discard intact replicas too.
        if partitions.len() > SINGLE_PARTITIONS_MAX {
            write!(f, " --partition {}", ranges(partitions))?;
        } else {
            partitions.iter().try_for_each(|id| write!(f, " --partition {id}"))?;
        }
        for node in rely_on {
            write!(f, " --rely-on {node}")?;
        }
        f.write_str(if brokers.len() == 1 {
            "`, and start it again"
        } else {
            "` on each, and start them again"
        })?;
        if !rely_on.is_empty() {
            f.write_str(
                "; writes that only the lost replicas had are gone, see docs/operations/special-recoveries.md",
            )?;
        }
        Ok(())
    }
}

impl Display for KeepCopy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (broker, partitions) = (self.broker, ranges(&self.partitions));
        write!(
            f,
            "nothing newer than an old copy of partition {partitions} is left; stop broker {broker}, put a newer copy in its \
             place if you have one, or else run `evenkeel broker rebuild --config FILE --partition {partitions} --keep-copy`, and \
             start it again; writes since the copy are gone, see docs/operations/special-recoveries.md"
        )
    }
}

/// `0-12,15`.
pub fn ranges(partitions: &BTreeSet<PartitionId>) -> String {
    let ids: Vec<u32> = partitions.iter().map(|id| id.0).collect();
    let range = |run: &[u32]| match run {
        [first, .., last] => format!("{first}-{last}"),
        single => listed(single),
    };
    ids.chunk_by(|id, next| id + 1 == *next).map(range).collect::<Vec<_>>().join(",")
}
