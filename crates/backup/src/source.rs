//! Finds the files that restore a time in a directory, and checks that they form a chain.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use evenkeel_cluster::history::has_skipped;

use crate::directory::{self, CLOCK_SKEW_MAX, Chain, Name, UUID_DIGITS, digits};
use crate::error::Error;
use crate::format::{Summary, Time, listed};
use crate::lineage::{Survivor, forks};
use crate::no_cut;
use crate::part::{OnLine, Part, shown};
use crate::reverts::header_of;

/// After this many intervals without a cut, a continuous backup was not running.
const INTERVALS_COVERED: u32 = 3;
const SECOND: Duration = Duration::from_secs(1);
/// Full backups that end in the same second take the names of the next ones.
const NAME_LATE_MAX: Duration = Duration::from_secs(5);

/// Parses `--cluster` into the digits that names have.
pub fn parse_cluster(text: &str) -> Result<String, &'static str> {
    let digits = text.trim().get(..UUID_DIGITS).filter(|it| it.bytes().all(|byte| byte.is_ascii_hexdigit()));
    digits
        .map(str::to_ascii_lowercase)
        .ok_or("give a cluster's UUID, or the 8 digits of it that file names have")
}

/// The intact beginning of a chain.
#[derive(Default)]
pub struct Walk {
    pub parts: Vec<Part>,
    /// Why the next file does not follow, if it was wanted.
    pub problem: Option<String>,
}

impl Walk {
    /// Checks a chain's files and their links, up to the last cut at or before `until`.
    pub fn of(directory: &Path, chain: &Chain, until: Option<Time>, on_line: OnLine<'_>) -> Self {
        let mut walk = Self::default();
        let is_too_late = |time: Time| until.is_some_and(|until| time > until);
        for (number, name) in (0..).zip(chain.links()) {
            if until.is_some() && walk.at() >= until {
                break;
            }
            if name.number != number {
                return Self { problem: Some(missing(directory, name, number)), ..walk };
            }
            if is_too_late(earliest_cut(name)) {
                break;
            }
            let part = match Part::check(directory.join(name.file_name()), on_line) {
                Ok(part) => part,
                Err(error) => return Self { problem: Some(error.to_string()), ..walk },
            };
            let previous = walk.parts.last().map(|part| &part.checked.summary);
            if let Some(problem) = broken_link(chain, previous, &part.checked.summary) {
                return Self { problem: Some(format!("{}: {problem}", part.name)), ..walk };
            }
            if is_too_late(part.at()) {
                break;
            }
            // Only the last file's positions are needed, and a chain has thousands of files.
            if let Some(ending) = walk.parts.last_mut().and_then(|part| part.checked.summary.ending.as_mut())
            {
                ending.positions.clear();
                ending.recoveries.clear();
                ending.epochs.clear();
                ending.timelines.clear();
            }
            walk.parts.push(part);
        }
        walk
    }

    pub fn at(&self) -> Option<Time> {
        self.parts.last().map(Part::at)
    }
}

/// Checks one file of a chain by itself, without its link to the one before it.
fn check_named(directory: &Path, name: &Name) -> Result<Part, Error> {
    Part::check(directory.join(name.file_name()), &mut |_| {})
}

/// What the last readable file of a chain holds. Fails if it has none.
pub fn last_summary(directory: &Path, chain: &Chain) -> Result<Summary, Error> {
    let read = |name: &Name| check_named(directory, name).map(|part| part.checked.summary);
    read(chain.last())
        .or_else(|error| chain.files().iter().rev().skip(1).find_map(|name| read(name).ok()).ok_or(error))
}

/// The cut of the file with this name is not before this time.
fn earliest_cut(name: &Name) -> Time {
    if name.number == 0 { name.time.minus(NAME_LATE_MAX) } else { name.time }
}

fn missing(directory: &Path, next: &Name, number: u32) -> String {
    let stem = shown(&directory.join(next.stem()));
    match number {
        0 => format!("{stem}.jsonl*: the full backup is missing, and its segments need it"),
        _ => format!("{stem}-{number:06}-*: segment {number} is missing"),
    }
}

/// Why a file is not the one that follows `previous` in this chain.
fn broken_link(chain: &Chain, previous: Option<&Summary>, file: &Summary) -> Option<&'static str> {
    let is_foreign = match previous {
        Some(previous) => previous.header.cluster() != file.header.cluster(),
        None => chain.last().number > 0 && digits(file.header.cluster()) != chain.last().cluster,
    };
    if is_foreign {
        Some("it is of another cluster")
    } else if !file.header.only.is_empty() {
        Some("it has only some partitions, under the name of a full backup")
    } else if file.header.previous.as_ref() == previous.map(|previous| &previous.checksum) {
        None
    } else if previous.is_some() {
        Some("it does not continue the file before it, and belongs to another chain or place")
    } else {
        Some("it is a segment, under the name of a full backup")
    }
}

/// Fails for a segment that was named as a file.
pub fn refuse_segment(name: &str, summary: &Summary, command: &str) -> Result<(), Error> {
    match summary.header.previous {
        None => Ok(()),
        Some(_) => Err(Error::Invalid(format!(
            "{name}: a segment has only changes; name its directory, as in `evenkeel {command} DIRECTORY`. Its cut is at {}",
            summary.at()
        ))),
    }
}

/// A loss of these partitions, with the index and the last cut of the newest chain before it.
pub struct Loss {
    pub chain: usize,
    pub before: Time,
    pub partitions: BTreeSet<u32>,
}

/// A directory with at least one chain.
#[derive(Clone)]
pub struct Directory {
    pub path: PathBuf,
    /// Oldest first.
    pub chains: Vec<Chain>,
}

impl Directory {
    /// With `cluster`, only that one's chains count.
    pub fn open(path: &Path, cluster: Option<&str>) -> Result<Self, Error> {
        let chains =
            directory::list(path).map_err(|error| Error::Invalid(format!("{}: {error}", shown(path))))?;
        no_cut::mention_newer(path, &chains);
        let mut directory = Self { path: path.to_owned(), chains };
        if directory.chains.is_empty() {
            return Err(directory
                .refusal("a directory without a file from `evenkeel backup --directory`; name the file"));
        }
        if let Some(cluster) = cluster {
            if !directory.clusters().contains_key(cluster) {
                let problem =
                    format!("it has no backup of cluster {cluster}, only:\n{}", directory.newest_of_each());
                return Err(directory.refusal(&problem));
            }
            directory.keep_only(cluster);
        }
        Ok(directory)
    }

    /// The newest chain of each cluster, by the digits of its UUID.
    pub fn clusters(&self) -> BTreeMap<&str, &Chain> {
        self.chains.iter().map(|chain| (chain.last().cluster.as_str(), chain)).collect()
    }

    pub fn keep_only(&mut self, cluster: &str) {
        self.chains.retain(|chain| chain.last().cluster == cluster);
        assert!(!self.chains.is_empty(), "only a cluster that has chains is chosen");
    }

    /// Whether no file of this cluster has a record or a change.
    pub fn is_blank(&self, cluster: &str) -> bool {
        let mut names = self.chains.iter().flat_map(Chain::links).filter(|name| name.cluster == cluster);
        names.all(|name| check_named(&self.path, name).is_ok_and(|part| part.checked.lines == 0))
    }

    pub fn refuse_several_clusters(&self) -> Result<(), Error> {
        match self.clusters().len() {
            1 => Ok(()),
            count => Err(self.refusal(&format!(
                "it has backups of {count} clusters; choose one with --cluster, or name one file. `evenkeel backup \
                 verify` shows what each holds. The newest file of each cluster:\n{}",
                self.newest_of_each()
            ))),
        }
    }

    /// Fails if a wrong clock hides which backup is the newest.
    pub fn refuse_future(&self) -> Result<(), Error> {
        let (now, mut files) = (Time::now(), self.chains.iter().rev().map(Chain::last));
        let Some(newest) = files.next().filter(|newest| newest.is_in_future(now) && self.chains.len() > 1)
        else {
            return Ok(());
        };
        let example = self.chains.iter().rev().map(Chain::full).find(|name| !name.is_in_future(now));
        let example = example.map(|name| format!(", such as {}", self.shown(&name)));
        Err(self.refusal(&format!(
            "{} is dated in the future, so the newest backup is unknown; check this machine's clock, or name one file{}",
            newest.file_name(),
            example.unwrap_or_default()
        )))
    }

    /// Fails if a partition that `is_wanted` has lost writes of an earlier chain: the newest one cannot refill it.
    pub fn refuse_after_loss(&self, is_wanted: impl Fn(u32) -> bool) -> Result<(), Error> {
        let is_lost = |id, survivor| is_wanted(id) && matches!(survivor, Survivor::Behind { .. });
        if let Some(newest) = self.chains.iter().rev().find_map(|chain| last_summary(&self.path, chain).ok())
            && let Some(Loss { before, partitions, .. }) = self.last_loss(&newest, is_lost)?
        {
            return Err(self.refusal(&format!(
                "partition {} has lost data, and the newest backups lack what it had; nothing was written. \
                 For the last time before that, add --until {before}. For the newest, add --until {}",
                listed(&partitions),
                newest.at()
            )));
        }
        Ok(())
    }

    /// The last loss that `counts` between a chain and the `later` state. Fails if a newer chain cannot be read,
    /// because that may be the one.
    pub fn last_loss(
        &self,
        later: &Summary,
        counts: impl Fn(u32, Survivor) -> bool,
    ) -> Result<Option<Loss>, Error> {
        let has_any =
            later.positions().is_some_and(|all| all.values().any(|position| has_skipped(0, *position)));
        for (chain, files) in self.chains.iter().enumerate().rev().filter(|_| has_any) {
            let last = last_summary(&self.path, files)?;
            let mut forks = forks(&last, later);
            forks.retain(|id, survivor| counts(*id, *survivor));
            if !forks.is_empty() {
                return Ok(Some(Loss { chain, before: last.at(), partitions: forks.into_keys().collect() }));
            }
        }
        Ok(None)
    }

    /// The cut of the file that has this time in its name, which lacks the milliseconds.
    pub fn cut_named(&self, time: Time) -> Option<Time> {
        let named = self.chains.iter().flat_map(Chain::links).filter(|name| name.time == time);
        // For a damaged file it is the end of that second, so that the search meets the damage.
        let end = time.plus(SECOND - Duration::from_millis(1));
        named.map(|name| check_named(&self.path, name).map_or(end, |part| part.at())).max()
    }

    /// Fails if a scheduled backup began or ended in the second `until`, and the one before it was `found`. Whoever
    /// gives that time may mean either, and they may be a day apart.
    pub fn refuse_ambiguous(&self, until: Time, found: &Summary) -> Result<(), Error> {
        let next = self.chains.iter().map(Chain::full).filter(|name| name.time >= until).min();
        let Some(next) = next.filter(|_| found.every_ms().is_none() && found.at() < until) else {
            return Ok(());
        };
        let begun_at = || header_of(&self.path.join(next.file_name()))?.begun_at.parse::<Time>().ok();
        if next.time != until && begun_at() != Some(until) {
            return Ok(());
        }
        Err(self.refusal(&format!(
            "{} was being taken at {until}, and has later writes; nothing was written. For that backup, give \
             --until {}. For the one before it, give --until {}",
            next.file_name(),
            directory::compact(next.time),
            found.at()
        )))
    }

    /// The files of the last cut at or before `until`, or else of the very last. It never takes an earlier cut in
    /// place of one that is missing or damaged.
    pub fn find(&self, until: Option<Time>, on_line: OnLine<'_>) -> Result<Vec<Part>, Error> {
        self.refuse_several_clusters()?;
        if until.is_none() {
            self.refuse_future()?;
        }
        let latest_name = |chain: &Chain| {
            let may_fit = |name: &&Name| until.is_none_or(|until| earliest_cut(name) <= until);
            chain.links().filter(may_fit).map(|name| name.time).max()
        };
        let mut candidates: Vec<(Time, &Chain)> =
            self.chains.iter().rev().filter_map(|chain| Some((latest_name(chain)?, chain))).collect();
        candidates.sort_by_key(|(time, _)| Reverse(*time));
        let (mut best, mut problem) = (Walk::default(), None);
        for (second, chain) in candidates {
            if best.at() >= Some(second.plus(SECOND)) {
                break;
            }
            let mut walk = Walk::of(&self.path, chain, until, on_line);
            problem = problem.or(walk.problem.take());
            if walk.at() > best.at() {
                best = walk;
            }
        }
        let advice = match best.at() {
            Some(at) => format!("nothing was written; the latest time that works is --until {at}"),
            None => "nothing was written, and no earlier backup here is intact".to_owned(),
        };
        match (problem, until, best.parts.last()) {
            (_, Some(until), Some(last)) if last.at() == until => Ok(best.parts),
            (Some(problem), ..) => Err(Error::BrokenChain(format!("{problem}\n{advice}"))),
            (None, Some(until), None) => Err(self.outside(&format!("--until {until} is before the first backup"))),
            (None, Some(until), Some(last)) if !covers(&last.checked.summary, until) => Err(self.refusal(&format!(
                "no chain reaches --until {until}: the continuous backup did not run then, or its later files are not here\n{advice}"
            ))),
            (None, ..) => Ok(best.parts),
        }
    }

    /// The refusal of a time, with the range that the directory has. It reads only the first file and the last.
    pub fn outside(&self, problem: &str) -> Error {
        let at = |name: &Name| Some(check_named(&self.path, name).ok()?.at());
        let mut fulls: Vec<Name> = self.chains.iter().map(Chain::full).collect();
        fulls.sort();
        let first = fulls.iter().find_map(at);
        let last = self.chains.iter().rev().map(Chain::last).find_map(at);
        Error::Invalid(match first.zip(last) {
            Some((first, last)) => {
                format!("{problem}; {} has the times from {first} to {last}", shown(&self.path))
            }
            None => problem.to_owned(),
        })
    }

    pub fn shown(&self, name: &Name) -> String {
        shown(&self.path.join(name.file_name()))
    }

    fn newest_of_each(&self) -> String {
        let line = |(cluster, chain): (&str, &Chain)| match cluster {
            "" => self.shown(chain.last()),
            _ => format!("--cluster {cluster}: {}", self.shown(chain.last())),
        };
        self.clusters().into_iter().map(line).collect::<Vec<_>>().join("\n")
    }

    fn refusal(&self, problem: &str) -> Error {
        Error::Invalid(format!("{}: {problem}", shown(&self.path)))
    }
}

/// Whether this file is what a user expects for a later time. A scheduled backup stands until the next.
fn covers(summary: &Summary, until: Time) -> bool {
    let every = summary.every_ms().map(Duration::from_millis);
    every.is_none_or(|every| until.since(summary.at()) <= (every * INTERVALS_COVERED).max(CLOCK_SKEW_MAX))
}

#[cfg(test)]
pub mod tests {
    use std::fs::File;

    use evenkeel_cluster::map::Refounding;
    use evenkeel_protocol::ClusterUuid;

    use super::*;
    use crate::compression::Compression;
    use crate::format::{BackupWriter, Ending, Header};

    /// The minute after which the partition has begun again.
    pub const LOST_AT: u64 = 1_000;

    /// Half a second after this minute of some day.
    pub fn minute(minute: u64) -> Time {
        "2020-01-05T00:00:00.500Z".parse::<Time>().unwrap().plus(Duration::from_secs(minute * 60))
    }

    /// Writes a chain with cuts at these minutes. A single one is a scheduled backup.
    pub fn chain(directory: &Path, cluster: ClusterUuid, minutes: &[u64]) -> Vec<PathBuf> {
        let mut previous: Option<(Name, Summary)> = None;
        let write = |at: Time| {
            let (name, header) = match &previous {
                Some((name, summary)) => (name.next(at, Compression::None), Header::after(summary)),
                None => (
                    Name::of_full(at, Some(cluster), Compression::None),
                    Header::new(at.to_string(), Vec::new(), 1, Some(cluster)),
                ),
            };
            let path = directory.join(name.file_name());
            let every_ms = (minutes.len() > 1).then_some(60_000);
            let writer = BackupWriter::begin(File::create(&path).unwrap(), &header).unwrap();
            let positions = [(1, if at > minute(LOST_AT) { Refounding::INDEX_STEP } else { 7 })].into();
            previous =
                Some((name, writer.end(Ending { at, every_ms, positions, ..Ending::default() }).unwrap()));
            path
        };
        minutes.iter().copied().map(minute).map(write).collect()
    }

    fn found(directory: &Path, until: Option<Time>) -> Result<Vec<Time>, String> {
        let parts = Directory::open(directory, None).and_then(|directory| directory.find(until, &mut |_| {}));
        parts.map(|parts| parts.iter().map(Part::at).collect()).map_err(|error| error.to_string())
    }

    #[test]
    fn a_time_finds_the_last_cut_before_it_among_chains_and_scheduled_backups() {
        let (folder, cluster) = (tempfile::tempdir().unwrap(), ClusterUuid::random());
        for minutes in [&[1][..], &[100, 101, 103, 104], &[102], &[200, 201]] {
            chain(folder.path(), cluster, minutes);
        }
        let just_before = |at| minute(at).minus(Duration::from_millis(1));
        for (until, minutes) in [
            (None, &[200, 201][..]),
            (Some(minute(203)), &[200, 201]),
            (Some(minute(103)), &[100, 101, 103]),
            (Some(just_before(103)), &[102]),
            (Some(just_before(102)), &[100, 101]),
            (Some(just_before(100)), &[1]),
        ] {
            let expected = minutes.iter().copied().map(minute).collect();
            assert_eq!(found(folder.path(), until), Ok(expected), "{until:?}");
        }
        for (until, problem) in [
            (just_before(1), format!("from {} to {}", minute(1), minute(201))),
            (minute(150), format!("works is --until {}", minute(104))),
            (minute(300), format!("works is --until {}", minute(201))),
        ] {
            let refused = found(folder.path(), Some(until)).unwrap_err();
            assert!(refused.contains(&problem), "{until}: {refused}");
        }
    }

    #[test]
    fn a_lost_partition_is_not_refilled_from_after_its_loss() {
        let (folder, cluster) = (tempfile::tempdir().unwrap(), ClusterUuid::random());
        let refill = || Directory::open(folder.path(), None).unwrap().refuse_after_loss(|id| id == 1);
        chain(folder.path(), cluster, &[998, 999]);
        refill().unwrap();
        chain(folder.path(), cluster, &[1_001, 1_002]);
        let refusal = refill().unwrap_err().to_string();
        assert!(refusal.contains(&format!("before that, add --until {}", minute(999))), "{refusal}");
    }

    #[test]
    fn a_broken_chain_names_its_file_and_a_time_that_works() {
        let (cluster, others) = (ClusterUuid::random(), tempfile::tempdir().unwrap());
        let foreign = chain(others.path(), ClusterUuid::random(), &[10, 11, 12]);
        let fork = chain(others.path(), cluster, &[9, 11, 12]);
        let read = |path: &PathBuf| Some(std::fs::read(path).unwrap());
        for (index, content, problem, works) in [
            (2, None, "segment 2 is missing", 11),
            (2, read(&fork[2]).map(|whole| whole[..whole.len() - 9].to_vec()), "cut short", 11),
            (2, read(&foreign[2]), "of another cluster", 11),
            (2, read(&fork[2]), "does not continue", 11),
            (0, None, "the full backup is missing", 2),
            (0, read(&foreign[0]), "of another cluster", 2),
        ] {
            let folder = tempfile::tempdir().unwrap();
            chain(folder.path(), cluster, &[1, 2]);
            let file = &chain(folder.path(), cluster, &[10, 11, 12, 13])[index];
            content
                .map_or_else(|| std::fs::remove_file(file), |content| std::fs::write(file, content))
                .unwrap();
            for until in [None, Some(minute(13))] {
                let refused = found(folder.path(), until).unwrap_err();
                let advice = format!("--until {}", minute(works));
                assert!(refused.contains(problem) && refused.ends_with(&advice), "{problem}: {refused}");
            }
            assert_eq!(found(folder.path(), Some(minute(works))).unwrap().last(), Some(&minute(works)));
        }
    }

    #[test]
    fn a_backup_with_the_name_of_a_later_second_is_found_by_its_own_time() {
        let (folder, cluster) = (tempfile::tempdir().unwrap(), ClusterUuid::random());
        let late = Name::of_full(minute(1).plus(SECOND), Some(cluster), Compression::None);
        std::fs::rename(&chain(folder.path(), cluster, &[1])[0], folder.path().join(late.file_name()))
            .unwrap();
        assert_eq!(found(folder.path(), Some(minute(1))), Ok(vec![minute(1)]));
    }

    #[test]
    fn clusters_are_never_mixed() {
        let (folder, ours) = (tempfile::tempdir().unwrap(), ClusterUuid::random());
        chain(folder.path(), ours, &[1, 2]);
        chain(folder.path(), ClusterUuid::random(), &[3]);
        assert!(found(folder.path(), None).unwrap_err().contains("backups of 2 clusters"));
        let chosen =
            Directory::open(folder.path(), Some(&parse_cluster(&ours.to_string()).unwrap())).unwrap();
        assert_eq!(chosen.find(None, &mut |_| {}).unwrap().last().map(Part::at), Some(minute(2)));
    }
}
