//! Refuses an input that has several values for one key, which often means that `--key` names the wrong field.
//!
//! The first keys are kept in memory, so that most such inputs are refused at the second value, before a pipe writes it.
//! Any other duplicate shows at the end, when the hashes of all keys have been sorted on disk.

use std::collections::HashMap;
use std::io;

use xxhash_rust::xxh3::{xxh3_64_with_seed, xxh3_128};

use crate::import::external_sort::Sorter;
use crate::import::item::{Item, Place, ReadError, Scope};
use crate::import::survey::no_space;
use crate::output::records::shortened;

/// About 6 MiB.
const KEYS_IN_MEMORY_MAX: usize = 100_000;
/// A sorted number has 72 bits of the key's hash, then 32 of the line, and then these of the value's hash.
const VALUE_BITS: u32 = 24;
const KEY_SHIFT: u32 = VALUE_BITS + u32::BITS;
const REMEDY: &str = "correct that or --key, or pass --keep-last to import the last value of each key; from a pipe, add --overwrite";

/// Passes `items` on, and ends with an error if a key has two values. With `keep_last`, it checks nothing.
pub fn checked(
    items: impl Iterator<Item = Result<Item, ReadError>>,
    keep_last: bool,
) -> impl Iterator<Item = Result<Item, ReadError>> {
    let mut items = items.fuse();
    let mut seen = (!keep_last).then(Seen::default);
    std::iter::from_fn(move || match items.next() {
        Some(Ok(item)) => Some(seen.as_mut().map_or(Ok(()), |seen| seen.add(&item)).map(|()| item)),
        None => seen.take()?.finish().err().map(Err),
        error => error,
    })
}

#[derive(Default)]
struct Seen {
    /// The hash of the value and the place, by the hash of the key.
    first: HashMap<u128, (u64, Place)>,
    /// The records of all other keys.
    others: Sorter,
}

impl Seen {
    fn add(&mut self, item: &Item) -> Result<(), ReadError> {
        let key = xxh3_128(&item.key);
        let value = xxh3_64_with_seed(&item.value, item.ttl_ms);
        match self.first.get(&key).copied() {
            Some((known, _)) if known == value => Ok(()),
            Some((_, place)) => {
                let problem =
                    format!("the key {} has another value in {place}; {REMEDY}", shortened(&item.key));
                Err(ReadError::at(Scope::Input, item.place, problem))
            }
            None if self.first.len() < KEYS_IN_MEMORY_MAX => {
                self.first.insert(key, (value, item.place));
                Ok(())
            }
            None => {
                let line = u128::from(u32::try_from(item.place.line).unwrap_or(u32::MAX));
                let value = u128::from(value >> (u64::BITS - VALUE_BITS));
                self.others.push((key << KEY_SHIFT) | (line << VALUE_BITS) | value).map_err(no_space)
            }
        }
    }

    fn finish(self) -> Result<(), ReadError> {
        let Some([earlier, later]) = conflicting_lines(self.others).map_err(no_space)? else { return Ok(()) };
        let problem = format!("a key has another value in line {earlier}; {REMEDY}");
        Err(ReadError::at(Scope::Input, Place::line(later.into()), problem))
    }
}

fn conflicting_lines(records: Sorter) -> io::Result<Option<[u32; 2]>> {
    let value = |record: u128| record & ((1 << VALUE_BITS) - 1);
    let mut records = records.finish()?;
    while let (Some(record), Some(next)) = (records.pop()?, records.peek()) {
        if record >> KEY_SHIFT == next >> KEY_SHIFT && value(record) != value(next) {
            return Ok(Some([record, next].map(|record| (record >> VALUE_BITS) as u32)));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The errors of an input with so many other keys, and then one key with these values.
    fn errors(others: usize, values: &[&'static str], keep_last: bool) -> Vec<String> {
        let others = (0..others).map(|number| (number.to_string(), ""));
        let pairs = others.chain(values.iter().map(|value| ("k".to_owned(), *value)));
        let items = (1..).zip(pairs).map(|(line, (key, value))| {
            Ok(Item { place: Place::line(line), key: key.into(), value: value.into(), ttl_ms: 0 })
        });
        checked(items, keep_last).filter_map(Result::err).map(|error| error.message).collect()
    }

    #[test]
    fn only_a_second_value_needs_the_flag() {
        for others in [0, KEYS_IN_MEMORY_MAX] {
            assert!(errors(others, &["a", "a"], false).is_empty());
            assert!(errors(others, &["a", "b"], true).is_empty());
            let [error] = errors(others, &["a", "b"], false).try_into().unwrap();
            assert!(error.starts_with(&format!("line {}: ", others + 2)), "{error}");
            assert!(error.ends_with(&format!("in line {}; {REMEDY}", others + 1)), "{error}");
        }
    }
}
