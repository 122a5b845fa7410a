//! What one machine needs, as a tar archive. It never has the CA's key or a token itself.

use std::collections::BTreeMap;
use std::io::{self, Read};

pub const SETTINGS: &str = "broker.toml";
pub const KEY: &str = "broker.key";
pub const CA: &str = "ca.crt";
pub const NAMES: [&str; 5] = [CA, "broker.crt", KEY, "tokens", SETTINGS];
/// Where the settings expect the other files, and the data.
pub const CONFIG_DIRECTORY: &str = "/etc/evenkeel";
pub const DATA_DIRECTORY: &str = "/var/lib/evenkeel/broker";
/// Beside the settings. The broker writes it.
pub const PIN: &str = "cluster.pin";
const BYTES_MAX: u64 = 16 << 20;

/// The text of each of [`NAMES`].
pub type Bundle = BTreeMap<&'static str, String>;

pub fn pack<'a>(files: impl IntoIterator<Item = (&'a str, String)>) -> io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    for (name, text) in files {
        let mut header = tar::Header::new_ustar();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        archive.append_data(&mut header, name, text.as_bytes())?;
    }
    archive.into_inner()
}

pub fn unpack(input: impl Read) -> io::Result<Bundle> {
    let mut files = Bundle::new();
    for entry in tar::Archive::new(input.take(BYTES_MAX)).entries()? {
        let entry = entry.map_err(|_| io::Error::other("it is no tar archive, or was cut short"))?;
        let (path, size) = (entry.path()?.into_owned(), entry.size());
        let known =
            NAMES.into_iter().find(|name| path.as_os_str() == *name && entry.header().entry_type().is_file());
        let name = known.ok_or_else(|| io::Error::other(format!("{path:?} does not belong in a bundle")))?;
        let text = io::read_to_string(entry)?;
        if text.len() as u64 != size {
            return Err(io::Error::other("it was cut short"));
        }
        files.insert(name, text);
    }
    match NAMES.into_iter().find(|name| !files.contains_key(name)) {
        Some(name) => Err(io::Error::other(format!("it lacks {name}"))),
        None => Ok(files),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_bundle_is_accepted() {
        let of = |names: &[&str]| pack(names.iter().map(|name| (*name, "text".to_owned()))).unwrap();
        assert_eq!(unpack(&of(&NAMES)[..]).unwrap()[KEY], "text");
        for (archive, expected) in [
            (of(&NAMES[1..]), "lacks ca.crt"),
            (of(&["etc/tokens"]), "does not belong"),
            (of(&NAMES)[..9 * 512 + 2].to_vec(), "cut short"),
            (vec![b'x'; 600], "no tar archive"),
        ] {
            let error = unpack(&archive[..]).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
