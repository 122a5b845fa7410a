//! Chooses the key of each write.

use bytes::Bytes;
use clap::ValueEnum;
use evenkeel_protocol::partition_of;

use super::skew::Skew;

/// Hot keys that a client has in each partition.
const KEYS_PER_PARTITION: usize = 4;

/// Which keys a load writes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum Keys {
    /// Overwrite a few keys, which stay in memory
    #[default]
    Hot,
    /// Write each value to a new, randomly placed key, so that the data grows
    New,
}

/// The keys of one client. No other client writes them.
#[derive(Debug)]
pub(super) enum KeySource {
    /// Index 0 is partition 1.
    Hot(Vec<Vec<Bytes>>),
    New {
        prefix: String,
        partitions: u32,
    },
}

impl KeySource {
    pub(super) fn new(keys: Keys, prefix: &str, client: usize, partitions: u32) -> Self {
        match keys {
            Keys::Hot => Self::Hot(keys_by_partition(&format!("{prefix}{client}-"), partitions)),
            Keys::New => Self::New { prefix: prefix.to_owned(), partitions },
        }
    }

    /// The next key, and the index of its partition. Without a skew, all partitions are equally likely.
    pub(super) fn choose(&self, skew: Option<&Skew>) -> (Bytes, usize) {
        let wanted = skew.map(Skew::choose);
        match self {
            Self::Hot(keys) => {
                let partition = wanted.unwrap_or_else(|| rand::random_range(0..keys.len()));
                (keys[partition][rand::random_range(0..keys[partition].len())].clone(), partition)
            }
            // A key's hash decides its partition, so a skew costs as many tries as there are partitions.
            Self::New { prefix, partitions } => loop {
                let key = format!("{prefix}{:016x}", rand::random::<u64>());
                let partition = partition_of(key.as_bytes(), *partitions).0 as usize - 1;
                if wanted.is_none_or(|wanted| wanted == partition) {
                    break (key.into(), partition);
                }
            },
        }
    }
}

/// Keys that begin with `prefix`, some for each partition; index 0 is partition 1.
pub fn keys_by_partition(prefix: &str, partitions: u32) -> Vec<Vec<Bytes>> {
    let mut keys = vec![Vec::with_capacity(KEYS_PER_PARTITION); partitions as usize];
    let mut lacking = keys.len();
    for number in 0u64.. {
        if lacking == 0 {
            break;
        }
        let key = format!("{prefix}{number}");
        let of_partition = &mut keys[partition_of(key.as_bytes(), partitions).0 as usize - 1];
        if of_partition.len() < KEYS_PER_PARTITION {
            of_partition.push(Bytes::from(key));
            lacking -= usize::from(of_partition.len() == KEYS_PER_PARTITION);
        }
    }
    keys
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_partition_gets_its_keys() {
        let keys = keys_by_partition("p-", 7);
        assert_eq!(keys.len(), 7);
        for (index, keys) in keys.iter().enumerate() {
            assert_eq!(keys.len(), KEYS_PER_PARTITION);
            assert!(keys.iter().all(|key| partition_of(key, 7).0 as usize == index + 1));
        }
    }

    #[test]
    fn a_skew_favours_the_first_partition() {
        for keys in [Keys::Hot, Keys::New] {
            let (source, skew) = (KeySource::new(keys, "p-", 0, 3), Skew::new(10.0, 3));
            let chosen = (0..200).map(|_| source.choose(Some(&skew)));
            let first = chosen.filter(|(key, index)| *index == 0 && partition_of(key, 3).0 == 1).count();
            assert!(first > 150, "{first} of 200");
        }
    }

    #[test]
    fn only_hot_keys_repeat() {
        for (keys, distinct) in [(Keys::Hot, 3 * KEYS_PER_PARTITION), (Keys::New, 2_000)] {
            let source = KeySource::new(keys, "p-", 0, 3);
            let chosen: BTreeSet<_> = (0..2_000).map(|_| source.choose(None)).collect();
            assert_eq!(chosen.len(), distinct);
            for (key, partition) in chosen {
                assert!(key.starts_with(b"p-"));
                assert_eq!(partition_of(&key, 3).0 as usize, partition + 1);
            }
        }
    }
}
