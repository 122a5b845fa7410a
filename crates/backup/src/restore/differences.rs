//! Finds the keys in which two sets of records differ, in bounded memory, and prints them for `--diff`.

use evenkeel_admin::import::external_sort::Sorter;
use evenkeel_admin::import::item::Item;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::records::insert_bytes;
use serde_json::{Map, Value};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::error::Error;
use crate::latest::no_space;

/// What `--diff` calls the cluster, and the files that are restored into it.
pub const CLUSTER: &str = "cluster";
pub const BACKUP: &str = "backup";

/// Prints one side of a key that differs. A side that lacks the key has no line.
pub fn list(side: &str, key: &[u8], value: &[u8], ttl_ms: u64) -> Result<(), Error> {
    let mut fields = Map::new();
    insert_bytes(&mut fields, "key", key);
    fields.insert("in".into(), side.into());
    insert_bytes(&mut fields, "value", value);
    if ttl_ms > 0 {
        fields.insert("ttlMs".into(), ttl_ms.into());
    }
    Ok(Output::Ndjson.print_one_of_many(Value::Object(fields))?)
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Differences {
    /// For each side, how many keys the other lacks.
    pub only: [u64; 2],
    /// How many keys both have, with different values or TTLs.
    pub changed: u64,
    /// The hashes of some keys that differ, ascending.
    remembered: Vec<u64>,
}

impl Differences {
    /// Reads both sides, and remembers at most `keys_max` keys. Each record takes 16 bytes in `TMPDIR`.
    pub fn between(
        sides: [impl Iterator<Item = Result<Item, Error>>; 2],
        keys_max: usize,
    ) -> Result<Self, Error> {
        // A number is the hash of a key, 63 bits of the hash of its content, and the side.
        let mut sorter = Sorter::default();
        for (side, records) in (0..).zip(sides) {
            for record in records {
                let Item { key, value, ttl_ms, .. } = record?;
                let content = xxh3_64_with_seed(&xxh3_64(&value).to_le_bytes(), ttl_ms) & !1 | side;
                sorter.push(u128::from(xxh3_64(&key)) << 64 | u128::from(content)).map_err(no_space)?;
            }
        }
        let mut sorted = sorter.finish().map_err(no_space)?;
        let mut found = Self::default();
        while let Some(first) = sorted.pop().map_err(no_space)? {
            let has_second = sorted.peek().is_some_and(|next| next >> 64 == first >> 64);
            match if has_second { sorted.pop().map_err(no_space)? } else { None } {
                Some(second) if second ^ first == 1 => continue,
                Some(_) => found.changed += 1,
                None => found.only[(first & 1) as usize] += 1,
            }
            if found.remembered.len() < keys_max {
                found.remembered.push((first >> 64) as u64);
            }
        }
        Ok(found)
    }

    pub fn count(&self) -> u64 {
        self.only[0] + self.only[1] + self.changed
    }

    pub fn remembers(&self, key: &[u8]) -> bool {
        self.remembered.binary_search(&xxh3_64(key)).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_admin::import::item::Place;

    use super::*;

    #[test]
    fn keys_differ_by_presence_value_or_ttl() {
        let side = |records: Vec<(&'static str, &'static str, u64)>| {
            records.into_iter().map(|(key, value, ttl_ms)| {
                Ok(Item { place: Place::line(1), key: key.into(), value: value.into(), ttl_ms })
            })
        };
        let first = vec![("same", "1", 0), ("value", "1", 0), ("ttl", "1", 0), ("first", "1", 0)];
        let second = vec![("ttl", "1", 5), ("value", "2", 0), ("same", "1", 0), ("a", "", 0), ("b", "", 0)];
        let found = Differences::between([side(first), side(second)], 9).unwrap();
        assert_eq!((found.only, found.changed), ([1, 2], 2));
        assert!(found.remembers(b"ttl") && found.remembers(b"first") && !found.remembers(b"same"));
    }
}
