//! What one machine needs, as a tar archive. It never has the CA's key, and no token but that for backups.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::ops::RangeInclusive;
use std::time::Duration;

use evenkeel_input::parse_duration;
use serde::{Deserialize, Serialize};

use crate::files::{TEXT_BYTES_MAX, digest};
use crate::history::Lineage;

pub const SETTINGS: &str = "broker.toml";
pub const CERTIFICATE: &str = "broker.crt";
pub const KEY: &str = "broker.key";
pub const CA: &str = "ca.crt";
pub const TOKENS: &str = "tokens";
pub const BACKUP_TOKEN: &str = "backup.token";
const MANIFEST: &str = "manifest.json";
/// A bundle of release 0.4.0 has only these.
const REQUIRED: [&str; 5] = [CA, CERTIFICATE, KEY, TOKENS, SETTINGS];
/// Where the settings expect the other files, and the data.
pub const CONFIG_DIRECTORY: &str = "/etc/evenkeel";
pub const DATA_DIRECTORY: &str = "/var/lib/evenkeel/broker";
/// The file with the cluster's UUID, beside the settings. The broker writes it too.
pub const PIN: &str = "cluster.pin";
/// The intervals that `backup --every` accepts.
const EVERY: RangeInclusive<Duration> = Duration::from_secs(10)..=Duration::from_secs(86_400);

#[derive(Clone, Debug)]
pub struct Bundle {
    pub files: BTreeMap<&'static str, String>,
    pub manifest: Manifest,
}

/// What `install` needs besides the files, to tell what it may replace.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Manifest {
    #[serde(flatten)]
    pub lineage: Lineage,
    /// The name under which the others reach this machine.
    pub host: String,
    /// The cluster's UUID, once the folder knows it. It keeps an emptied machine from bootstrapping another cluster.
    pub uuid: Option<String>,
    /// Rises with each rolling restart.
    pub restarts: u64,
    /// The brokers that have left the cluster, and the ids that it had before it started over.
    pub left: BTreeSet<u64>,
    pub former_ids: Vec<String>,
    /// Fingerprints of the CAs that were replaced.
    pub former_cas: BTreeSet<String>,
    /// The token file with which release 0.4.0 installed the machines.
    pub first_tokens: String,
    pub backup: Option<Backup>,
    /// The addresses of all gateways, if this machine runs the continuous backup.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub followed: Vec<String>,
    /// The gateways for scheduled backups, if this machine runs none itself.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub gateways: Vec<String>,
}

impl Manifest {
    /// Whether the cluster takes the place of one that was given up, and is not known to have begun.
    pub fn is_unborn_successor(&self) -> bool {
        !self.former_ids.is_empty() && self.uuid.is_none()
    }
}

/// The section `[backup]`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Backup {
    /// As systemd's `OnCalendar`.
    pub schedule: String,
    pub keep: u32,
    pub directory: String,
    /// Whether the first member runs a continuous backup instead, with a cut `every` so often.
    pub follow: bool,
    pub every: String,
}

impl Default for Backup {
    fn default() -> Self {
        Self {
            schedule: "daily".into(),
            keep: 7,
            directory: "/var/backups/evenkeel".into(),
            follow: false,
            every: "1m".into(),
        }
    }
}

impl Backup {
    /// The values go into unit files, where other characters have meanings.
    pub fn check(&self) -> Result<(), String> {
        let has_only =
            |text: &str, others: &str| text.chars().all(|c| c.is_ascii_alphanumeric() || others.contains(c));
        let Self { schedule, keep, directory, every, .. } = self;
        // An event has a weekday, a date, a time and a zone at most. A line of cron has five fields.
        if !(1..=4).contains(&schedule.split_whitespace().count()) || !has_only(schedule, " *-:,./~_+") {
            return Err(format!(
                "backup.schedule = {schedule:?}: write a calendar event of systemd, such as \"daily\" or \"02:00\", and \
                 not a schedule of cron"
            ));
        }
        if !directory.starts_with('/') || !has_only(directory, "/-_.") {
            return Err(format!(
                "backup.directory = {directory:?}: write an absolute path of letters, digits, '-', '_' and '.'"
            ));
        }
        if !has_only(every, " ") || !parse_duration(every).is_ok_and(|time| EVERY.contains(&time)) {
            return Err(format!("backup.every = {every:?}: write a duration from \"10s\" to \"24h\""));
        }
        if *keep == 0 { Err("backup.keep = 0: keep at least 1".into()) } else { Ok(()) }
    }
}

impl Bundle {
    pub fn pack(&self) -> io::Result<Vec<u8>> {
        // First, so that a bundle which is cut short does not pass for one of release 0.4.0.
        let manifest = serde_json::to_string_pretty(&self.manifest)?;
        archive(
            [(MANIFEST, &*manifest)]
                .into_iter()
                .chain(self.files.iter().map(|(name, text)| (*name, &**text))),
        )
    }

    pub fn unpack(input: impl Read) -> io::Result<Self> {
        let mut files = BTreeMap::new();
        for entry in tar::Archive::new(input.take(TEXT_BYTES_MAX)).entries()? {
            let entry = entry.map_err(|_| io::Error::other("it is no tar archive, or was cut short"))?;
            let path = entry.path()?.into_owned();
            let size = entry.size();
            let mut names = REQUIRED.into_iter().chain([MANIFEST, BACKUP_TOKEN]);
            let known = names.find(|name| path.as_os_str() == *name && entry.header().entry_type().is_file());
            let name =
                known.ok_or_else(|| io::Error::other(format!("{path:?} does not belong in a bundle")))?;
            let text = io::read_to_string(entry)?;
            if text.len() as u64 != size {
                return Err(io::Error::other("it was cut short"));
            }
            files.insert(name, text);
        }
        if let Some(name) = REQUIRED.into_iter().find(|name| !files.contains_key(name)) {
            return Err(io::Error::other(format!("it lacks {name}")));
        }
        let manifest: Manifest = match files.remove(MANIFEST) {
            Some(text) => serde_json::from_str(&text)?,
            None => Manifest { first_tokens: files[TOKENS].clone(), ..Manifest::default() },
        };
        manifest.backup.as_ref().map_or(Ok(()), Backup::check).map_err(io::Error::other)?;
        Ok(Self { files, manifest })
    }
}

fn archive<'a>(files: impl IntoIterator<Item = (&'a str, &'a str)>) -> io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    for (name, text) in files {
        let mut header = tar::Header::new_ustar();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        archive.append_data(&mut header, name, text.as_bytes())?;
    }
    archive.into_inner()
}

/// The fingerprint of each certificate of a PEM file.
pub fn fingerprints(pem: &str) -> impl Iterator<Item = String> {
    certificates(pem).map(|(fingerprint, _)| fingerprint)
}

/// Each certificate of a PEM file: its fingerprint, and its text.
pub fn certificates(pem: &str) -> impl Iterator<Item = (String, String)> {
    const END: &str = "-----END CERTIFICATE-----";
    pem.split_inclusive(END).filter(|part| part.ends_with(END)).filter_map(|part| {
        let text = &part[part.find("-----BEGIN CERTIFICATE-----")?..];
        Some((digest(text.split_whitespace().collect::<String>()), format!("{text}\n")))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_continuous_backup_gets_only_an_interval_that_it_takes() {
        for (every, is_valid) in
            [("10s", true), ("1m 30s", true), ("9s", false), ("25h", false), ("60", false), ("1m\n", false)]
        {
            assert_eq!(
                Backup { every: every.into(), ..Backup::default() }.check().is_ok(),
                is_valid,
                "{every}"
            );
        }
    }

    #[test]
    fn only_a_whole_bundle_is_accepted() {
        let of = |names: &[&str]| archive(names.iter().map(|name| (*name, "text"))).unwrap();
        assert_eq!(Bundle::unpack(&of(&REQUIRED)[..]).unwrap().files[KEY], "text");
        for (archive, expected) in [
            (of(&REQUIRED[1..]), "lacks ca.crt"),
            (of(&["etc/tokens"]), "does not belong"),
            (of(&REQUIRED)[..9 * 512 + 2].to_vec(), "cut short"),
            (vec![b'x'; 600], "no tar archive"),
        ] {
            let error = Bundle::unpack(&archive[..]).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
