//! JSON files whose last field is a CRC-32C of the bytes before it.
//!
//! Releases before 0.4.0 ignore the field, and write files without it. Those are accepted, and get their checksum
//! when the directory is opened.

use std::io;
use std::path::Path;

use evenkeel_protocol::has_bug;
use serde::Serialize;
use serde::de::{DeserializeOwned, Error as _};

use crate::disk::files::{read_if_present, write_atomically};

const KEY: &str = "\"checksum\":";

/// What follows the last field of the content.
fn trailer(content: &[u8]) -> String {
    format!(",\n  {KEY} \"{:08x}\"\n}}\n", crc32c::crc32c(content))
}

fn has_checksum(json: &[u8]) -> bool {
    json.windows(KEY.len()).any(|window| window == KEY.as_bytes())
}

/// `object` is a JSON object with at least one field.
fn with_checksum(object: &[u8]) -> Vec<u8> {
    let content = object.trim_ascii_end().strip_suffix(b"}").expect("it is an object").trim_ascii_end();
    [content, trailer(content).as_bytes()].concat()
}

pub(super) fn parse<T: DeserializeOwned>(json: &[u8]) -> serde_json::Result<T> {
    if has_bug!(TrustDamagedFiles) {
        return serde_json::from_slice(json);
    }
    let (content, found) = json.split_at(json.len().saturating_sub(trailer(&[]).len()));
    if found != trailer(content).as_bytes() && has_checksum(json) {
        return Err(serde_json::Error::custom("its checksum is wrong"));
    }
    serde_json::from_slice(json)
}

pub(super) fn write(dir: &Path, name: &str, content: &impl Serialize) -> io::Result<()> {
    write_atomically(dir, name, &with_checksum(&serde_json::to_vec_pretty(content)?))
}

/// Adds the checksum to a file of an earlier release. A malformed one is left for its reader to report.
pub(super) fn migrate(dir: &Path, name: &str) -> io::Result<()> {
    let Some(json) = read_if_present(&dir.join(name))? else { return Ok(()) };
    let is_object = || parse::<serde_json::Map<_, _>>(&json).is_ok_and(|fields| !fields.is_empty());
    if !has_checksum(&json) && is_object() {
        write_atomically(dir, name, &with_checksum(&json))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, serde::Deserialize)]
    struct Content {
        since: u64,
    }

    const OF_0_3_0: &[u8] = b"{\n  \"since\": 17\n}\n";

    #[test]
    fn no_changed_byte_changes_what_is_read() {
        let intact = with_checksum(OF_0_3_0);
        for (at, byte) in (0..intact.len()).flat_map(|at| (0..=u8::MAX).map(move |byte| (at, byte))) {
            let mut changed = intact.clone();
            changed[at] = byte;
            match parse::<Content>(&changed) {
                Ok(read) => assert_eq!(read.since, 17, "byte {at} as {byte}"),
                Err(_) => assert_ne!(changed, intact),
            }
        }
    }

    #[test]
    fn an_old_file_gains_a_checksum_and_stays_readable_for_its_release() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("file"), OF_0_3_0).unwrap();
        for _ in 0..2 {
            migrate(dir.path(), "file").unwrap();
            let json = std::fs::read_to_string(dir.path().join("file")).unwrap();
            assert_eq!(json.matches(KEY).count(), 1);
            assert_eq!(parse::<Content>(json.as_bytes()).unwrap(), serde_json::from_str(&json).unwrap());
            assert!(parse::<Content>(json.replacen("17", "19", 1).as_bytes()).is_err());
        }
    }
}
