//! The backups in a directory: their names, which is the newest, and which have expired.
//!
//! A name such as `evenkeel-20261226T020000Z-1a2b3c4d.jsonl.zst` has the time at which the backup began, and the
//! start of its cluster's UUID. After a disaster the schedule backs up the new, empty cluster. Its backups must
//! neither expire those of the lost cluster nor be restored in their place, so clusters are never mixed.

use std::collections::BTreeMap;
use std::io;
use std::num::NonZeroUsize;
use std::path::Path;
use std::time::{Duration, SystemTime};

use clap::ValueEnum;

use super::compression::Compression;
use super::format::Header;

/// How every name begins.
pub const STEM: &str = "evenkeel";
/// The form of a name's time, with a 0 for each digit.
const TIME_FORM: &str = "00000000T000000Z";
const UUID_DIGITS: usize = 8;
/// Clocks of different machines may differ by this much.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(60);

/// The name of a backup. Ordered by time.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name {
    time: String,
    /// A dash and the digits of the UUID; empty for a cluster without one.
    cluster: String,
    suffix: &'static str,
}

impl Name {
    pub fn new(header: &Header, compression: Compression) -> Self {
        let cluster = header.cluster().map(|uuid| format!("-{:.UUID_DIGITS$}", uuid.to_string()));
        Self {
            time: compact(&header.begun_at),
            cluster: cluster.unwrap_or_default(),
            suffix: compression.suffix(),
        }
    }

    /// `None` for anything that [`Name::new`] does not make.
    fn parse(name: &str) -> Option<Self> {
        let mut suffixes = Compression::value_variants().iter().map(|compression| compression.suffix());
        let (rest, suffix) = suffixes.find_map(|suffix| Some((name.strip_suffix(suffix)?, suffix)))?;
        let (time, cluster) =
            rest.strip_prefix(STEM)?.strip_prefix('-')?.split_at_checked(TIME_FORM.len())?;
        let is_time = time.replace(|c: char| c.is_ascii_digit(), "0") == TIME_FORM;
        let is_uuid =
            |digits: &str| digits.len() == UUID_DIGITS && digits.bytes().all(|b| b.is_ascii_hexdigit());
        let is_cluster = cluster.is_empty() || cluster.strip_prefix('-').is_some_and(is_uuid);
        (is_time && is_cluster).then(|| Self { time: time.to_owned(), cluster: cluster.to_owned(), suffix })
    }

    /// Whether the backup began in this second, given in RFC 3339.
    pub fn began_at(&self, time: &str) -> bool {
        self.time == compact(time)
    }

    /// Then a clock was or is wrong, and the backup's age is unknown.
    pub fn is_in_future(&self, now: SystemTime) -> bool {
        self.time > compact(&humantime::format_rfc3339_seconds(now + CLOCK_SKEW_MAX).to_string())
    }

    pub fn file_name(&self) -> String {
        format!("{STEM}-{}{}{}", self.time, self.cluster, self.suffix)
    }
}

/// Without the colons, which some file systems and `scp` do not take.
fn compact(time: &str) -> String {
    time.replace(['-', ':'], "")
}

/// The backups in a directory, oldest first. Links and other files are left out.
pub fn list(directory: &Path) -> io::Result<Vec<Name>> {
    let mut names = Vec::new();
    for entry in directory.read_dir()? {
        let entry = entry?;
        if let Some(name) = entry.file_name().to_str().and_then(Name::parse)
            && entry.file_type()?.is_file()
        {
            names.push(name);
        }
    }
    names.sort();
    Ok(names)
}

/// The newest backup of each cluster among sorted `names`, oldest first.
pub fn newest_of_each_cluster(names: &[Name]) -> Vec<&Name> {
    let by_cluster: BTreeMap<&str, &Name> = names.iter().map(|name| (name.cluster.as_str(), name)).collect();
    let mut newest: Vec<&Name> = by_cluster.into_values().collect();
    newest.sort();
    newest
}

/// What to delete among sorted `names`, so that `keep` backups of the cluster remain, including the one just
/// `written`. Those dated in the future count as the oldest. One that began meanwhile stays, and does not count.
pub fn expired<'a>(names: &'a [Name], written: &Name, keep: NonZeroUsize, now: SystemTime) -> Vec<&'a Name> {
    let others = || names.iter().filter(|name| name.cluster == written.cluster && *name != written);
    let misdated = others().filter(|name| name.time > written.time && name.is_in_future(now));
    misdated.chain(others().filter(|name| name.time < written.time)).rev().skip(keep.get() - 1).collect()
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::ClusterUuid;

    use super::*;

    fn name(day: u32, cluster: char) -> Name {
        let digits = cluster.to_string().repeat(UUID_DIGITS);
        Name::parse(&format!("evenkeel-202612{day:02}T020000Z-{digits}.jsonl.zst")).unwrap()
    }

    #[test]
    fn only_our_own_names_are_backups() {
        let uuid = ClusterUuid::from_wire("1a2b3c4d-0000-4000-8000-000000000000");
        let table = [
            (uuid, Compression::Zstd, "evenkeel-20261226T020000Z-1a2b3c4d.jsonl.zst"),
            (None, Compression::None, "evenkeel-20261226T020000Z.jsonl"),
        ];
        for (cluster, compression, text) in table {
            let name =
                Name::new(&Header::new("2026-12-26T02:00:00Z".into(), Vec::new(), 1, cluster), compression);
            assert_eq!((name.file_name().as_str(), Name::parse(text)), (text, Some(name)));
        }
        for other in [
            "records.jsonl",
            "evenkeel-.jsonl",
            "evenkeel-before-upgrade-1.jsonl",
            "evenkeel-20261226T020000ü.jsonl",
            "evenkeel-20261226T020000Z-keep.jsonl",
            "evenkeel-20261226T020000Z-1a2b3c4d-keep.jsonl.zst",
            "evenkeel-20261226T020000Z-1a2b3c4d.jsonl.zst.sha256",
            "evenkeel.a1B2c3.partial",
        ] {
            assert_eq!(Name::parse(other), None, "{other}");
        }
    }

    #[test]
    fn only_older_backups_of_the_same_cluster_expire() {
        let names = [name(1, 'a'), name(2, 'b'), name(3, 'b'), name(4, 'b'), name(30, 'b')];
        let expired = |keep, now| {
            expired(
                &names,
                &names[3],
                NonZeroUsize::new(keep).unwrap(),
                humantime::parse_rfc3339(now).unwrap(),
            )
        };
        let (before_last, after_last) = ("2026-12-04T03:00:00Z", "2026-12-31T00:00:00Z");
        assert_eq!(expired(1, after_last), [&names[2], &names[1]]);
        assert_eq!(expired(2, after_last), [&names[1]]);
        assert!(expired(3, after_last).is_empty());
        assert_eq!(expired(2, before_last), [&names[1], &names[4]]);
        assert!(expired(4, before_last).is_empty());
    }

    #[test]
    fn each_cluster_has_its_newest_backup() {
        let names = [name(1, 'b'), name(2, 'b'), name(3, 'a')];
        assert_eq!(newest_of_each_cluster(&names), [&names[1], &names[2]]);
    }
}
