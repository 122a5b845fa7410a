//! The keys that every system is sent.

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

const HOT_KEYS_PER_CLIENT: u64 = 1_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Keys {
    /// Each client overwrites the same thousand.
    Hot,
    /// Every write goes to a new, randomly placed key.
    New,
}

/// The endless keys of one client.
#[derive(Debug)]
pub struct ClientKeys {
    keys: Keys,
    client: usize,
    number: u64,
}

impl ClientKeys {
    pub fn new(keys: Keys, client: usize) -> Self {
        Self { keys, client, number: 0 }
    }

    pub fn take(&mut self) -> String {
        self.number += 1;
        match self.keys {
            Keys::Hot => format!("k{}-{}", self.client, self.number % HOT_KEYS_PER_CLIENT),
            Keys::New => format!("{:016x}", rand::random::<u64>()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn only_hot_keys_repeat() {
        for (keys, distinct) in [(Keys::Hot, 1_000), (Keys::New, 3_000)] {
            let mut keys = ClientKeys::new(keys, 7);
            assert_eq!((0..3_000).map(|_| keys.take()).collect::<BTreeSet<_>>().len(), distinct);
        }
    }
}
