//! Which keys `--prefix` and `--partition` select.

use std::collections::BTreeSet;

use bytes::Bytes;
use evenkeel_client::Client;
use evenkeel_cluster::Owners;
use evenkeel_cluster::advice::ranges;
use evenkeel_protocol::PartitionId;
use evenkeel_protocol::v2::Colocation;

use crate::error::Error;
use crate::feed::owners;
use crate::format::{Line, listed};

/// Some of the cluster's partitions, with the keys that they had when the command began.
#[derive(Clone, Debug)]
pub struct Only {
    pub partitions: BTreeSet<u32>,
    owners: Owners,
    /// Whether these are partitions of the files instead, whose keys are spread over those of the cluster.
    pub is_of_files: bool,
}

impl Only {
    /// `None` if no partition is named.
    pub async fn of(partitions: BTreeSet<u32>, client: &Client) -> Result<Option<Self>, Error> {
        if partitions.is_empty() {
            return Ok(None);
        }
        if client.topology().await?.partitions_count == 0 {
            return Err(Error::Refused("the gateway knows no partition yet; see `evenkeel health`".into()));
        }
        Self::among(partitions, owners(client).await?).map(Some)
    }

    /// As [`Self::of`]. If the cluster's partitions are no parts of `out_of`, the numbers are those of the files.
    pub async fn out_of(
        partitions: BTreeSet<u32>,
        out_of: Option<u32>,
        client: &Client,
    ) -> Result<Option<Self>, Error> {
        match out_of {
            Some(count @ 1..) if !owners(client).await?.count().is_multiple_of(count) => {
                Ok(Some(Self { is_of_files: true, ..Self::among(partitions, Owners::fixed(count))? }))
            }
            _ => Self::of(partitions, client).await,
        }
    }

    /// Fails unless these name all keys of the partitions that were meant. Those were `out_of` so many, or else as many as
    /// the files began with. The files end with `at_end`.
    pub fn check_count(&self, out_of: Option<u32>, at_first: u32, at_end: u32) -> Result<(), Error> {
        match out_of {
            Some(count) if self.is_of_files && !count.is_multiple_of(at_end) => Err(Error::Invalid(format!(
                "--out-of {count}: the cluster has never had so many partitions, and the files have {at_end}; give a count \
                 of either"
            ))),
            Some(_) if self.is_of_files => Ok(()),
            Some(count) => self.refuse_unnamed_children(self.earlier_count(count)?),
            None => self.refuse_unnamed_children(at_first),
        }
    }

    /// Whether any selected key can be in this partition, out of so many.
    pub fn overlaps(&self, partition: u32, count: u32) -> bool {
        self.with_waiting_children()
            .iter()
            .any(|id| share_keys((*id, self.owners.count()), (partition, count)))
    }

    /// Fails unless the cluster has these partitions, and they have their keys.
    pub fn among(partitions: BTreeSet<u32>, owners: Owners) -> Result<Self, Error> {
        let count = owners.count();
        for &id in &partitions {
            if !(1..=count).contains(&id) {
                return Err(Error::Invalid(format!(
                    "--partition {id}: records are in partitions 1 to {count}; name those only"
                )));
            }
            if owners.is_waiting(PartitionId(id))
                && let Some(PartitionId(parent)) = owners.parent_of(PartitionId(id))
                && !partitions.contains(&parent)
            {
                return Err(Error::Invalid(format!(
                    "--partition {id}: its keys are still in partition {parent}, whose split is unfinished; give \
                     --partition {parent},{id}"
                )));
            }
        }
        Ok(Self { partitions, owners, is_of_files: false })
    }

    /// Without the children whose keys are still in their parents.
    pub fn serving(&self) -> impl Iterator<Item = u32> {
        self.partitions.iter().copied().filter(|id| !self.owners.is_waiting(PartitionId(*id)))
    }

    /// With the children whose keys are still in these partitions.
    pub fn with_waiting_children(&self) -> BTreeSet<u32> {
        let is_ours = |child: &PartitionId| {
            self.owners.parent_of(*child).is_some_and(|parent| self.partitions.contains(&parent.0))
        };
        self.owners.waiting().filter(is_ours).map(|child| child.0).chain(self.serving()).collect()
    }

    /// Fails unless the cluster has had so many partitions.
    fn earlier_count(&self, count: u32) -> Result<u32, Error> {
        let (first, now) = (self.owners.first_count(), self.owners.count());
        if count.is_multiple_of(first) && now.is_multiple_of(count) {
            return Ok(count);
        }
        Err(Error::Invalid(format!(
            "--out-of {count}: the cluster began with {first} partitions and has {now}; give a count that it has had"
        )))
    }

    /// Fails if other partitions have taken keys from these since there were `had` partitions. A loss before that
    /// split concerns them too.
    fn refuse_unnamed_children(&self, had: u32) -> Result<(), Error> {
        let named: BTreeSet<PartitionId> = self.partitions.iter().copied().map(PartitionId).collect();
        let mut all = named.clone();
        for child in self.owners.serving().filter(|id| id.0 > had) {
            if self.owners.parent_of(child).is_some_and(|parent| all.contains(&parent)) {
                all.insert(child);
            }
        }
        if all == named {
            return Ok(());
        }
        Err(Error::Invalid(format!(
            "partition {} was split from the named ones since there were {had} partitions; nothing was written. If \
             there were more when the records were lost, give that count with --out-of. Otherwise give --partition {}",
            ranges(&(&all - &named)),
            ranges(&all)
        )))
    }

    fn has(&self, rules: &[Colocation], key: &[u8]) -> bool {
        self.partitions.contains(&self.owners.of_key(rules, key).0)
    }
}

/// The flags that select exactly the keys of these partitions of a file, in a cluster that has `now` partitions. The file
/// began with `at_first`, and ends with `at_end`.
pub fn flags_for(partitions: &BTreeSet<u32>, at_first: u32, at_end: u32, now: u32) -> String {
    let count = if now.is_multiple_of(at_end) { now } else { at_end };
    let selected = (1..=count).filter(|id| partitions.contains(&((id - 1) % at_end + 1))).collect();
    let out_of = if count == now && now == at_first { String::new() } else { format!(" --out-of {count}") };
    format!("--partition {}{out_of}", listed(&selected))
}

/// Whether two partitions, each with the number of partitions that it is one of, can have a key in common.
pub fn share_keys((one, one_count): (u32, u32), (other, other_count): (u32, u32)) -> bool {
    let (mut divisor, mut rest) = (one_count, other_count);
    while rest > 0 {
        (divisor, rest) = (rest, divisor % rest);
    }
    one.abs_diff(other).is_multiple_of(divisor)
}

/// Which keys are restored.
#[derive(Clone)]
pub struct Wanted {
    pub prefix: Bytes,
    pub only: Option<Only>,
    /// Those of the cluster, once it has the backup's.
    pub rules: Vec<Colocation>,
}

impl Wanted {
    pub fn filter<I: Iterator<Item = Result<Line, Error>>>(self, lines: I) -> impl Iterator<Item = I::Item> {
        lines.filter(move |line| line.as_ref().ok().is_none_or(|line| self.has(&line.key)))
    }

    pub fn has(&self, key: &[u8]) -> bool {
        key.starts_with(&self.prefix) && self.only.as_ref().is_none_or(|only| only.has(&self.rules, key))
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::partition_of;

    use super::*;

    #[test]
    fn children_since_the_backup_must_be_named() {
        let check = |named: &[u32], owners: &Owners, had: u32| {
            Only::among(named.iter().copied().collect(), owners.clone()).unwrap().refuse_unnamed_children(had)
        };
        let grown = Owners::new(2, 8, [PartitionId(6)]);
        assert!(check(&[1], &grown, 2).unwrap_err().to_string().ends_with("give --partition 1,3,5,7"));
        check(&[1, 5], &grown, 4).unwrap();
        check(&[2], &grown, 4).unwrap();
        check(&[1], &grown, 8).unwrap();
        check(&[1], &Owners::fixed(8), 2).unwrap();
    }

    #[test]
    fn partitions_share_keys_exactly_if_some_key_has_both() {
        for (one_count, other_count) in [(4, 4), (2, 8), (4, 6), (3, 4)] {
            let homes = |key: [u8; 4]| (partition_of(&key, one_count).0, partition_of(&key, other_count).0);
            let found: BTreeSet<_> = (0..500u32).map(u32::to_be_bytes).map(homes).collect();
            for (one, other) in
                (1..=one_count).flat_map(|one| (1..=other_count).map(move |other| (one, other)))
            {
                assert_eq!(share_keys((one, one_count), (other, other_count)), found.contains(&(one, other)));
            }
        }
    }

    #[test]
    fn a_files_partitions_are_named_in_any_cluster() {
        for (now, expected) in [(4, "2"), (8, "2,6 --out-of 8"), (2, "2 --out-of 4"), (3, "2 --out-of 4")] {
            assert_eq!(flags_for(&[2].into(), 4, 4, now), format!("--partition {expected}"));
        }
    }

    #[test]
    fn only_a_count_that_the_cluster_has_had_is_taken() {
        let only = Only::among([1].into(), Owners::new(3, 12, [])).unwrap();
        let taken: Vec<u32> = (0..50).filter_map(|count| only.earlier_count(count).ok()).collect();
        assert_eq!(taken, [3, 6, 12]);
    }

    #[test]
    fn a_parent_has_the_keys_of_its_waiting_child() {
        let only =
            |named: &[u32]| Only::among(named.iter().copied().collect(), Owners::new(2, 4, [PartitionId(3)]));
        for (named, expected) in [(&[1][..], &[1, 3][..]), (&[1, 3], &[1, 3]), (&[2], &[2]), (&[4], &[4])] {
            let only = only(named).unwrap();
            assert!(only.with_waiting_children().iter().eq(expected), "{named:?}");
            for key in (0..50u32).map(u32::to_be_bytes) {
                assert_eq!(only.has(&[], &key), expected.contains(&partition_of(&key, 4).0), "{named:?}");
            }
        }
        assert!(only(&[3]).unwrap_err().to_string().ends_with("give --partition 1,3"));
    }
}
