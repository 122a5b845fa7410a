//! Lets a partition delete keys that its rules of co-location make it refuse. Pure.
//!
//! An *exemption* is a rule that hashes a whole key, as if it were not co-located. It precedes the declared rules, and
//! travels in the command that deletes the key.
//!
//! A version with exemptions is for one partition only. The next version has the same rules without them.

use evenkeel_cluster::Owners;
use evenkeel_protocol::PartitionId;
use evenkeel_protocol::internal::v1::Routing;
use evenkeel_protocol::v2::Colocation;

/// The next version, in which `partition` accepts those of the keys that hash to it. `None` if it refuses none.
pub(super) fn grant<'a>(
    routing: &Routing,
    owners: &Owners,
    partition: PartitionId,
    keys: impl Iterator<Item = &'a [u8]>,
) -> Option<Routing> {
    let exemption = |key: &[u8]| Colocation {
        // A rule's prefix must be UTF-8, so take the key's valid part. That is no shorter than the declared prefix.
        prefix: key.utf8_chunks().next().map_or("", |chunk| chunk.valid()).to_owned(),
        segments: Routing::WHOLE_KEY,
    };
    // A partition that has split refuses all keys of others, and not only co-located ones.
    let is_refused = |key: &[u8]| match owners.doublings(partition) {
        0 => routing.refuses(partition.0, key).is_some(),
        _ => owners.of_key(&routing.rules, key) != partition,
    };
    let mut rules: Vec<_> = keys.filter(|key| is_refused(key)).map(exemption).collect();
    if rules.is_empty() {
        return None;
    }
    rules.extend_from_slice(&routing.rules);
    Some(Routing { version: routing.version + 1, rules, ..routing.clone() })
}

/// The version that ends the exemptions of this one, or this one if it has none. Gateways route only by these.
pub(super) fn revoke(mut routing: Routing) -> Routing {
    let before = routing.rules.len();
    routing.rules.retain(|rule| rule.segments != Routing::WHOLE_KEY);
    routing.version += u64::from(routing.rules.len() < before);
    routing
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::{partition_of, partition_under};

    use super::*;

    const PARTITIONS: u32 = 4;

    fn declared() -> Routing {
        let rules = vec![Colocation { prefix: "orders/".into(), segments: 1 }];
        Routing { version: 2, partitions_count: PARTITIONS, rules, sealed: None }
    }

    /// Keys with this ending that hash to partition 1, and belong elsewhere.
    fn misplaced(ending: &[u8]) -> impl Iterator<Item = Vec<u8>> {
        let keys = (0..).map(move |order| [format!("orders/{order}/").as_bytes(), ending].concat());
        keys.filter(|key| partition_of(key, PARTITIONS).0 == 1 && declared().refuses(1, key).is_some())
    }

    #[test]
    fn an_exemption_admits_its_key_and_no_other() {
        for ending in [&b"total"[..], b"lines/1/", b"\xff/x"] {
            let key = misplaced(ending).next().unwrap();
            let exempting =
                grant(&declared(), &Owners::fixed(PARTITIONS), PartitionId(1), [&key[..]].into_iter())
                    .unwrap();
            assert_eq!(exempting.refuses(1, &key), None);
            let others = (0..200).map(|order| [format!("orders/{order}/").as_bytes(), ending].concat());
            for other in others.filter(|other| *other != key) {
                let is_own = partition_under(&declared().rules, &other, PARTITIONS).0 == 1;
                assert_eq!(exempting.refuses(1, &other).is_none(), is_own, "{}", other.escape_ascii());
            }
        }
    }

    #[test]
    fn the_next_version_has_the_declared_rules() {
        let key = misplaced(b"total").next().unwrap();
        let exempting =
            grant(&declared(), &Owners::fixed(PARTITIONS), PartitionId(1), [&key[..]].into_iter()).unwrap();
        assert_eq!(exempting.version, 3);
        assert_eq!(revoke(exempting), Routing { version: 4, ..declared() });
        assert_eq!(revoke(declared()), declared());
    }

    #[test]
    fn keys_without_a_rule_need_no_exemption() {
        assert_eq!(
            grant(&declared(), &Owners::fixed(PARTITIONS), PartitionId(1), [&b"other"[..]].into_iter()),
            None
        );
    }
}
