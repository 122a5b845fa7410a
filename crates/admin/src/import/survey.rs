//! The first pass over a file: finds bad records, and the records that a later one with the same key replaces.
//!
//! Memory does not grow with the file. The hashes of the keys are sorted on disk, at 16 bytes a record, and
//! then the indexes of the replaced records.

use std::io;

use xxhash_rust::xxh3::{xxh3_64_with_seed, xxh3_128};

use crate::import::external_sort::{Sorted, Sorter};
use crate::import::item::{Item, ReadError, Scope};

/// A record's index takes the low bits of a sorted number. That leaves 88 bits for its key's hash, so the odds
/// that any two of a billion keys collide are 2 in a billion.
const INDEX_MASK: u128 = (1 << 40) - 1;
/// After this many bad records, the rest of the file cannot change the advice.
const BAD_COUNTED_MAX: u64 = 1000;

/// Why a file is not imported.
#[derive(Debug)]
pub struct Rejection {
    /// The first error, or the one that ended the input.
    pub error: ReadError,
    /// How many records are bad, if a full count shows that skipping them leaves most of the file intact.
    pub isolated: Option<u64>,
}

impl From<ReadError> for Rejection {
    fn from(error: ReadError) -> Self {
        Self { error, isolated: None }
    }
}

/// What the first pass found.
pub struct Survey {
    /// How many good records there are.
    pub records: u64,
    /// A hash of all keys in order, which shows whether the second pass reads the same records.
    digest: u64,
    /// The indexes of the replaced records.
    replaced: Sorted,
}

impl Survey {
    /// Reads all of `items`.
    ///
    /// # Errors
    /// If a record is bad. With `skip_bad`, only if all are, or the input cannot be read to its end.
    pub fn take(
        items: impl Iterator<Item = Result<Item, ReadError>>,
        skip_bad: bool,
    ) -> Result<Self, Rejection> {
        let (mut records, mut digest, mut keys) = (0u64, 0, Sorter::default());
        let (mut bad, mut first_error) = (0, None);
        for item in items {
            match item {
                Ok(item) => {
                    keys.push((xxh3_128(&item.key) & !INDEX_MASK) | u128::from(records)).map_err(no_space)?;
                    digest = xxh3_64_with_seed(&item.key, digest);
                    records += 1;
                }
                Err(error) if skip_bad && !error.is_skippable() => return Err(error.into()),
                Err(error) if !skip_bad && (error.scope != Scope::Record || bad == BAD_COUNTED_MAX) => {
                    return Err(first_error.unwrap_or(error).into());
                }
                Err(error) => {
                    first_error.get_or_insert(error);
                    bad += 1;
                }
            }
        }
        match first_error {
            Some(error) if !skip_bad || records == 0 => {
                Err(Rejection { error, isolated: (bad <= records).then_some(bad) })
            }
            _ => Ok(Self { records, digest, replaced: replaced_indexes(keys).map_err(no_space)? }),
        }
    }

    /// The last record of each key, from the same good records once more. Calls `on_replaced` for the others.
    pub fn latest(
        mut self,
        items: impl Iterator<Item = Result<Item, ReadError>>,
        mut on_replaced: impl FnMut(),
    ) -> impl Iterator<Item = Result<Item, ReadError>> {
        let (mut items, mut index, mut digest) = (items.fuse(), 0, 0);
        std::iter::from_fn(move || {
            for item in items.by_ref() {
                let Ok(item) = item else { return Some(item) };
                digest = xxh3_64_with_seed(&item.key, digest);
                let is_replaced = self.replaced.peek() == Some(index);
                index += 1;
                if !is_replaced {
                    return Some(Ok(item));
                }
                if let Err(error) = self.replaced.pop() {
                    return Some(Err(no_space(error)));
                }
                on_replaced();
            }
            let has_changed = std::mem::replace(&mut digest, self.digest) != self.digest;
            has_changed.then(|| Err(ReadError::new(Scope::Input, "it changed while it was imported")))
        })
    }
}

fn replaced_indexes(keys: Sorter) -> io::Result<Sorted> {
    let (mut keys, mut replaced) = (keys.finish()?, Sorter::default());
    while let Some(entry) = keys.pop()? {
        if keys.peek().is_some_and(|next| next | INDEX_MASK == entry | INDEX_MASK) {
            replaced.push(entry & INDEX_MASK)?;
        }
    }
    replaced.finish()
}

pub(super) fn no_space(error: io::Error) -> ReadError {
    let folder = std::env::temp_dir();
    let problem =
        format!("cannot sort its keys in {}: {error}; set TMPDIR to another folder", folder.display());
    ReadError::new(Scope::Input, problem)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::import::item::Place;

    /// One record for each letter. `?` is a bad record, and `!` ends the input.
    fn items(keys: &str) -> impl Iterator<Item = Result<Item, ReadError>> {
        (1..).zip(keys.chars()).map(|(line, key)| match key {
            '?' => Err(ReadError::at(Scope::Record, Place::line(line), "bad")),
            '!' => Err(ReadError::at(Scope::Input, Place::line(line), "broken")),
            key => Ok(Item {
                ttl_ms: 0,
                place: Place::line(line),
                key: key.to_string().into(),
                value: "".into(),
            }),
        })
    }

    #[test]
    fn only_the_last_record_of_a_key_remains() {
        let mut replaced = 0;
        let latest = Survey::take(items("abacba"), false).unwrap().latest(items("abacba"), || replaced += 1);
        assert_eq!(latest.map(|item| item.unwrap().place.line).collect::<Vec<_>>(), [4, 5, 6]);
        assert_eq!(replaced, 3);
    }

    #[test]
    fn a_file_that_changes_between_the_passes_is_reported() {
        for changed in ["ab", "cba", "abac", ""] {
            let latest = Survey::take(items("aba"), false).unwrap().latest(items(changed), || {});
            let errors: Vec<String> = latest.filter_map(Result::err).map(|error| error.message).collect();
            assert_eq!(errors, ["it changed while it was imported"], "{changed}");
        }
    }

    #[test]
    fn bad_records_are_isolated_only_among_good_ones() {
        for (keys, skip_bad, message, isolated) in [
            ("a?b", false, "line 2: bad", Some(1)),
            ("?ab?c", false, "line 1: bad", Some(2)),
            ("a??", false, "line 2: bad", None),
            ("a?b!", false, "line 2: bad", None),
            ("a?b!", true, "line 4: broken", None),
            ("??", true, "line 1: bad", None),
        ] {
            let rejection = Survey::take(items(keys), skip_bad).err().unwrap();
            assert_eq!((rejection.error.message.as_str(), rejection.isolated), (message, isolated), "{keys}");
        }
    }
}
