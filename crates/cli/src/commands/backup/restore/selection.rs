//! Which keys `--prefix` and `--partition` select.

use std::collections::BTreeSet;

use bytes::Bytes;
use evenkeel_admin::backup::Line;
use evenkeel_admin::failure::Failure;
use evenkeel_client::Client;
use evenkeel_cluster::Owners;
use evenkeel_protocol::PartitionId;
use evenkeel_protocol::v2::Colocation;

use crate::commands::backup::feed::owners;

/// Some of the cluster's partitions, with the keys that they had when the restore began.
#[derive(Clone, Debug)]
pub struct Only {
    pub partitions: BTreeSet<u32>,
    owners: Owners,
}

impl Only {
    /// `None` if no partition is named.
    pub async fn of(partitions: BTreeSet<u32>, client: &Client) -> Result<Option<Self>, Failure> {
        if partitions.is_empty() {
            return Ok(None);
        }
        let partitions_count = client.topology().await?.partitions_count;
        if partitions_count == 0 {
            return Err(Failure::refused("the gateway knows no partition yet; see `evenkeel health`"));
        }
        Self::among(partitions, owners(client, partitions_count).await?).map(Some)
    }

    fn among(partitions: BTreeSet<u32>, owners: Owners) -> Result<Self, Failure> {
        let count = owners.count();
        for &id in &partitions {
            if !(1..=count).contains(&id) {
                return Err(Failure::usage(format!(
                    "--partition {id}: records are in partitions 1 to {count}; name those only"
                )));
            }
            if owners.is_waiting(PartitionId(id))
                && let Some(PartitionId(parent)) = owners.parent_of(PartitionId(id))
                && !partitions.contains(&parent)
            {
                return Err(Failure::usage(format!(
                    "--partition {id}: its keys are still in partition {parent}, whose split is unfinished; give \
                     --partition {parent},{id}"
                )));
            }
        }
        Ok(Self { partitions, owners })
    }

    fn has(&self, rules: &[Colocation], key: &[u8]) -> bool {
        self.partitions.contains(&self.owners.of_key(rules, key).0)
    }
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
    pub fn filter<I: Iterator<Item = Result<Line, Failure>>>(
        self,
        lines: I,
    ) -> impl Iterator<Item = I::Item> {
        lines.filter(move |line| {
            line.as_ref().ok().is_none_or(|Line { key, .. }| {
                key.starts_with(&self.prefix)
                    && self.only.as_ref().is_none_or(|only| only.has(&self.rules, key))
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::partition_of;

    use super::*;

    #[test]
    fn a_parent_has_the_keys_of_its_waiting_child() {
        let only =
            |named: &[u32]| Only::among(named.iter().copied().collect(), Owners::new(2, 4, [PartitionId(3)]));
        for (named, expected) in [(&[1][..], &[1, 3][..]), (&[1, 3], &[1, 3]), (&[2], &[2]), (&[4], &[4])] {
            let only = only(named).unwrap();
            for key in (0..50u32).map(u32::to_be_bytes) {
                assert_eq!(only.has(&[], &key), expected.contains(&partition_of(&key, 4).0), "{named:?}");
            }
        }
        assert!(only(&[3]).unwrap_err().message.ends_with("give --partition 1,3"));
    }
}
