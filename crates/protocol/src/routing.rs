//! How a key finds its partition.

use crate::PartitionId;
use crate::internal::v1::{Misrouted, Routing};
use crate::v2::Colocation;

/// The partition that owns `key`: `xxh3_64(key) % partitions + 1`.
///
/// The formula is fixed: changing it would strand every record.
///
/// # Panics
/// If `partitions` is 0. The configuration check rules that out before anything is routed.
#[must_use]
pub fn partition_of(key: &[u8], partitions: u32) -> PartitionId {
    partition_under(&[], key, partitions)
}

/// As [`partition_of`], where some prefixes are co-located.
#[must_use]
pub fn partition_under(rules: &[Colocation], key: &[u8], partitions: u32) -> PartitionId {
    PartitionId((hash_under(rules, key) % u64::from(partitions)) as u32 + 1)
}

/// The hash that decides a key's partition.
#[must_use]
pub fn hash_under(rules: &[Colocation], key: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(rules.iter().find_map(|rule| rule.hashed_part(key)).unwrap_or(key))
}

impl Colocation {
    /// `None` if the rule is not about this key.
    pub fn hashed_part<'a>(&self, key: &'a [u8]) -> Option<&'a [u8]> {
        let rest = key.strip_prefix(self.prefix.as_bytes())?;
        let segments = rest.split(|byte| *byte == b'/').take(self.segments as usize);
        let with_slashes: usize = segments.map(|segment| segment.len() + 1).sum();
        Some(&key[..self.prefix.len() + with_slashes.saturating_sub(1)])
    }
}

impl Routing {
    /// The `segments` of an exemption: a rule that lets one partition delete a misplaced record. No declared rule has
    /// so many.
    pub const WHOLE_KEY: u32 = u32::MAX;

    /// Whether a declaration or a repair is running, so that another version will follow.
    pub fn is_transient(&self) -> bool {
        self.sealed.is_some() || self.rules.iter().any(|rule| rule.segments == Self::WHOLE_KEY)
    }

    pub(crate) fn seals(&self, key: &[u8]) -> bool {
        self.sealed.as_ref().is_some_and(|rule| rule.hashed_part(key).is_some())
    }

    pub(crate) fn colocates(&self, key: &[u8]) -> bool {
        self.rules.iter().any(|rule| rule.hashed_part(key).is_some())
    }

    pub(crate) fn exempts(&self, key: &[u8]) -> bool {
        self.rules.iter().any(|rule| rule.segments == Self::WHOLE_KEY && rule.hashed_part(key).is_some())
    }

    /// Returns a refusal if a partition with these rules does not serve `key`. Only for partitions that have never
    /// split.
    pub fn refuses(&self, partition: u32, key: &[u8]) -> Option<Misrouted> {
        if self.seals(key) {
            return Some(Misrouted { routing: None });
        }
        let hashed = self.rules.iter().find_map(|rule| rule.hashed_part(key))?;
        (partition_of(hashed, self.partitions_count.max(1)).0 != partition)
            .then(|| Misrouted { routing: Some(Box::new(self.clone())) })
    }
}

impl Misrouted {
    /// The detail of the refusal. Gateways route the request again, and do not pass it on.
    pub const REASON: &str = "the partition does not serve this key";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_keeps_its_partition_across_releases() {
        // Computed with Python's xxhash package.
        let golden = [("", 12, 11), ("order-1", 12, 3), ("order-2", 12, 9), ("a", 3, 2)];
        for (key, partitions, expected) in golden {
            assert_eq!(partition_of(key.as_bytes(), partitions), PartitionId(expected), "{key:?}");
        }
    }

    #[test]
    fn keys_spread_over_all_partitions() {
        let mut counts = [0u32; 12];
        for i in 0..12_000 {
            counts[partition_of(format!("key-{i}").as_bytes(), 12).0 as usize - 1] += 1;
        }
        assert!(counts.iter().all(|c| (800..1200).contains(c)), "{counts:?}");
    }

    #[test]
    fn a_rule_hashes_its_prefix_and_so_many_segments() {
        for (segments, key, hashed) in [
            (1, "o/42/lines/1", Some("o/42")),
            (1, "o/42", Some("o/42")),
            (2, "o/42/lines/1", Some("o/42/lines")),
            (2, "o/42", Some("o/42")),
            (0, "o/42/a", Some("o/")),
            (1, "o//a", Some("o/")),
            (1, "other", None),
        ] {
            assert_eq!(
                Colocation { prefix: "o/".into(), segments }.hashed_part(key.as_bytes()),
                hashed.map(str::as_bytes)
            );
        }
    }
}
