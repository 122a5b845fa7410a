//! The chains in a directory, and the names of their files.
//!
//! A full backup such as `evenkeel-20261226T020000Z-1a2b3c4d.jsonl.zst` has the time of its cut, and the start of its
//! cluster's UUID. Its segments add their number and their own time. Names only say where to look: checksums link the
//! files.
//!
//! After a disaster the schedule backs up the new, empty cluster. Its backups must neither expire those of the lost
//! cluster nor be restored in their place, so clusters are never mixed.

use std::io;
use std::path::Path;
use std::time::Duration;

use clap::ValueEnum;
use evenkeel_protocol::ClusterUuid;

use crate::compression::Compression;
use crate::format::{Summary, Time};

/// How every name begins.
pub const STEM: &str = "evenkeel";
pub const UUID_DIGITS: usize = 8;
/// Clocks of different machines may differ by this much.
pub const CLOCK_SKEW_MAX: Duration = Duration::from_secs(60);

/// The name of a full backup or a segment. Ordered by chain, and within it by number.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name {
    /// The time of the chain's full backup.
    pub chain: Time,
    /// As [`digits`] returns them.
    pub cluster: String,
    /// 0 for the full backup.
    pub number: u32,
    /// In whole seconds.
    pub time: Time,
    suffix: &'static str,
}

impl Name {
    pub fn of_full(at: Time, cluster: Option<ClusterUuid>, compression: Compression) -> Self {
        let time = at.whole_second();
        Self { chain: time, cluster: digits(cluster), number: 0, time, suffix: compression.suffix() }
    }

    /// The name of the segment that follows this file.
    pub fn next(&self, at: Time, compression: Compression) -> Self {
        Self {
            number: self.number + 1,
            time: at.whole_second(),
            suffix: compression.suffix(),
            ..self.clone()
        }
    }

    /// `None` for anything that [`Name::file_name`] does not return.
    pub fn parse(text: &str) -> Option<Self> {
        let parts: Vec<&str> = text.split_once('.')?.0.split('-').collect();
        let (chain, cluster, number, time) = match parts[..] {
            [STEM, time] => (time, "", 0, time),
            [STEM, time, cluster] => (time, cluster, 0, time),
            [STEM, chain, cluster, number, time] => (chain, cluster, number.parse().ok()?, time),
            _ => return None,
        };
        let is_uuid = cluster.len() == UUID_DIGITS && cluster.bytes().all(|byte| byte.is_ascii_hexdigit());
        let (chain, time) = (from_compact(chain)?, from_compact(time)?);
        let mut names = Compression::value_variants().iter().map(|compression| Self {
            chain,
            cluster: cluster.to_owned(),
            number,
            time,
            suffix: compression.suffix(),
        });
        names.find(|name| (is_uuid || cluster.is_empty()) && name.file_name() == text)
    }

    pub fn is_of_chain(&self, other: &Self) -> bool {
        (self.chain, &self.cluster) == (other.chain, &other.cluster)
    }

    /// Then a clock was or is wrong, and the file's age is unknown.
    pub fn is_in_future(&self, now: Time) -> bool {
        self.time > now.plus(CLOCK_SKEW_MAX)
    }

    /// How the names of all files of its chain begin.
    pub fn stem(&self) -> String {
        let dash = if self.cluster.is_empty() { "" } else { "-" };
        format!("{STEM}-{}{dash}{}", compact(self.chain), self.cluster)
    }

    pub fn file_name(&self) -> String {
        match self.number {
            0 => format!("{}.jsonl{}", self.stem(), self.suffix),
            number => format!("{}-{number:06}-{}.segment{}", self.stem(), compact(self.time), self.suffix),
        }
    }
}

/// What names have of a cluster's UUID; empty for a cluster without one.
pub fn digits(cluster: Option<ClusterUuid>) -> String {
    ClusterUuid::to_wire(cluster).chars().take(UUID_DIGITS).collect()
}

/// Without the colons, which some file systems and `scp` do not take.
pub fn compact(time: Time) -> String {
    time.to_string().replace(".000", "").replace(['-', ':'], "")
}

fn from_compact(text: &str) -> Option<Time> {
    let part = |start: usize, end: usize| text.get(start..end);
    let (date, clock) =
        ([part(0, 4)?, part(4, 6)?, part(6, 8)?], [part(9, 11)?, part(11, 13)?, part(13, 15)?]);
    format!("{}T{}Z", date.join("-"), clock.join(":")).parse().ok()
}

/// The files of a full backup and its segments, as far as they exist: at least one, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chain(Vec<Name>);

impl Chain {
    /// The name of its full backup, even if that is missing.
    pub fn full(&self) -> Name {
        let first = &self.0[0];
        Name { number: 0, time: first.chain, ..first.clone() }
    }

    pub fn has_full(&self) -> bool {
        self.0[0].number == 0
    }

    pub fn last(&self) -> &Name {
        &self.0[self.0.len() - 1]
    }

    pub fn files(&self) -> &[Name] {
        &self.0
    }

    /// One file for each number. A copy may have two, if a continuous backup has written a lost one again; the later counts.
    pub fn links(&self) -> impl Iterator<Item = &Name> {
        self.0.chunk_by(|one, other| one.number == other.number).filter_map(<[Name]>::last)
    }

    /// Whether no file before the last one is missing.
    pub fn is_complete(&self) -> bool {
        self.links().count() as u64 == u64::from(self.last().number) + 1
    }
}

/// The chains in a directory, by the time of their last files, oldest first. Links and other files are left out.
pub fn list(directory: &Path) -> io::Result<Vec<Chain>> {
    let mut names = Vec::new();
    for entry in directory.read_dir()? {
        let entry = entry?;
        if let Some(name) = entry.file_name().to_str().and_then(Name::parse)
            && entry.file_type()?.is_file()
        {
            names.push(name);
        }
    }
    Ok(chains(names))
}

/// How many segments beside this file continue it, if it is a full backup with one of our names.
pub fn segments_after(file: &Path) -> usize {
    let name = file.file_name().and_then(|name| Name::parse(name.to_str()?)).filter(|name| name.number == 0);
    let Some(name) = name else { return 0 };
    let chains = list(&file.with_file_name(".")).unwrap_or_default();
    chains.iter().flat_map(Chain::links).filter(|other| other.number > 0 && other.is_of_chain(&name)).count()
}

/// Groups names by their chains, in the order of [`list`].
pub fn chains(mut names: Vec<Name>) -> Vec<Chain> {
    names.sort();
    let mut chains: Vec<Chain> =
        names.chunk_by(Name::is_of_chain).map(|files| Chain(files.to_vec())).collect();
    chains.sort_by_key(|chain| chain.last().time);
    chains
}

/// The name for a new full backup. It takes a later second than its own if another has ended in that one.
pub fn free_name(directory: &Path, summary: &Summary, compression: Compression) -> io::Result<Name> {
    let (chains, cluster) = (list(directory)?, summary.header.cluster());
    let mut name = Name::of_full(summary.at(), cluster, compression);
    while chains.iter().any(|chain| chain.last().is_of_chain(&name)) {
        name = Name::of_full(name.time.plus(Duration::from_secs(1)), cluster, compression);
    }
    Ok(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(day: u32, cluster: char) -> Name {
        let digits = cluster.to_string().repeat(UUID_DIGITS);
        Name::parse(&format!("evenkeel-202612{day:02}T020000Z-{digits}.jsonl.zst")).unwrap()
    }

    #[test]
    fn a_full_backup_finds_the_segments_beside_it() {
        let (folder, full, other) = (tempfile::tempdir().unwrap(), name(1, 'a'), name(2, 'a'));
        let path = |name: &Name| folder.path().join(name.file_name());
        let segment = full.next(other.time, Compression::Zstd);
        [&full, &segment, &other].into_iter().for_each(|name| std::fs::write(path(name), "").unwrap());
        assert_eq!([&full, &segment, &other].map(|name| segments_after(&path(name))), [1, 0, 0]);
    }

    #[test]
    fn only_our_own_names_are_backups() {
        let uuid = ClusterUuid::from_wire("1a2b3c4d-0000-4000-8000-000000000000");
        let at: Time = "2026-12-26T02:00:00.999Z".parse().unwrap();
        let full = Name::of_full(at, uuid, Compression::Zstd);
        let table = [
            (
                full.next(at.plus(Duration::from_secs(60)), Compression::Gzip),
                "evenkeel-20261226T020000Z-1a2b3c4d-000001-20261226T020100Z.segment.gz",
            ),
            (full, "evenkeel-20261226T020000Z-1a2b3c4d.jsonl.zst"),
            (Name::of_full(at, None, Compression::None), "evenkeel-20261226T020000Z.jsonl"),
        ];
        for (name, text) in table {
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
            "evenkeel-20261226T020000Z-1a2b3c4d-000001-20261226T020100Z.segment.zst.5f3a.partial",
            "evenkeel.a1B2c3.partial",
        ] {
            assert_eq!(Name::parse(other), None, "{other}");
        }
    }
}
