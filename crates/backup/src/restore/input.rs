//! The files that a restore reads, and their first pass.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_admin::output::note;
use evenkeel_admin::output::records::quoted;
use evenkeel_cluster::restore_source::RestoreSource;
use evenkeel_protocol::v2::Colocation;

use super::survivors::{Combined, Source, Survivors};
use crate::directory::{CLOCK_SKEW_MAX, compact, digits, segments_after};
use crate::error::Error;
use crate::format::{Line, Summary, Time, UNREPAIRED, listed};
use crate::latest::ChangedKeys;
use crate::mark;
use crate::part::{OnLine, Part, Unchecked, shown, warn_of_lacking_writes};
use crate::preflight::Plan;
use crate::progress::Progress;
use crate::selection::Only;
use crate::source::{Directory, Loss, refuse_segment};
use crate::until;

/// A daily schedule explains this much between a time and its backup.
const AGE_EXPECTED_MAX: Duration = Duration::from_secs(26 * 3600);

/// What a restore knows of the cluster that it writes to.
#[derive(Clone, Copy)]
pub enum Target<'a> {
    /// Only a part of it is restored.
    Repaired,
    /// It has the mark of this restore.
    HalfRestored(&'a RestoreSource),
    Empty,
    MayHaveRecords,
}

/// What the command line names, before the first pass.
pub struct Input {
    pub files: Files,
    /// As it was typed, and what it means.
    pub until: Option<(String, Time)>,
    pub survivors: Survivors,
}

pub enum Files {
    One(Unchecked),
    Directory(Directory),
}

impl Input {
    pub fn open(path: &Path, cluster: Option<&str>, until: Option<&str>) -> Result<Self, Error> {
        let files = match (path.as_os_str() != "-" && path.is_dir(), cluster) {
            (true, _) => Files::Directory(Directory::open(path, cluster)?),
            (false, None) => {
                if let segments @ 1.. = segments_after(path) {
                    note(format_args!(
                        "warning: this leaves out the {segments} segment(s) that follow the file; for later times, name its directory"
                    ));
                }
                Files::One(Unchecked::open(path)?)
            }
            (false, Some(_)) => {
                return Err(Error::Invalid("--cluster chooses within a directory; name one".into()));
            }
        };
        let Some(text) = until else {
            return Ok(Self { files, until: None, survivors: Survivors::default() });
        };
        let now = Time::now();
        let problem = match until::parse(text, now) {
            Ok(time) if time > now.plus(CLOCK_SKEW_MAX) => format!("{time} is in the future; check its zone"),
            Ok(time) => {
                return Ok(Self {
                    files,
                    until: Some((text.to_owned(), time)),
                    survivors: Survivors::default(),
                });
            }
            Err(problem) => problem,
        };
        let problem = format!("--until {}: {problem}", quoted(text.as_bytes()));
        Err(match files {
            Files::Directory(directory) => directory.outside(&problem),
            Files::One(_) => Error::Invalid(problem),
        })
    }

    /// Among the backups of several clusters, a part is repaired from the target's own. A cluster that replaces a lost
    /// one wants the other's, although its own continuous backup may have written there since.
    pub fn choose_cluster(&mut self, target: &str, state: Target<'_>) -> Result<(), Error> {
        let Files::Directory(directory) = &mut self.files else { return Ok(()) };
        let clusters: Vec<String> = directory.clusters().into_keys().map(str::to_owned).collect();
        let (own, others): (Vec<_>, Vec<_>) = clusters.iter().partition(|cluster| *cluster == target);
        let chosen = match (state, &own[..], &others[..]) {
            (Target::Repaired, [own], [_, ..]) => Some(*own),
            (Target::HalfRestored(RestoreSource { cluster: Some(marked), .. }), ..) => {
                clusters.iter().find(|cluster| *cluster == marked && clusters.len() > 1)
            }
            (Target::HalfRestored(_), [_], [other]) => Some(*other),
            // One that has had records is no replacement.
            (Target::Empty, [_], [other]) if directory.is_blank(target) => Some(*other),
            _ => None,
        };
        if let Some(chosen) = chosen {
            note(format_args!("taking the backups of cluster {chosen}; --cluster chooses another"));
            directory.keep_only(chosen);
        }
        directory.refuse_several_clusters()
    }

    /// The first pass. If the same command has left this mark, it takes the same files, whatever has been added since.
    pub fn check(mut self, mark: Option<&RestoreSource>) -> Result<Backup, Error> {
        let until = self.until.as_ref().map(|(typed, time)| (typed.trim(), *time));
        let typed = mark::hash(self.until.as_ref().map(|(typed, _)| typed.as_str()));
        let (progress, mut changed) = (Progress::of_lines("checked"), ChangedKeys::default());
        let on_line = &mut |key: Option<&[u8]>| {
            changed.extend(key);
            progress.bar.inc(1);
        };
        let (parts, directory) = match self.files {
            Files::Directory(directory) => {
                let continued = mark.filter(|mark| mark.until == typed).and_then(|mark| {
                    let parts = directory.find(Some(mark.at.parse().ok()?), on_line).ok()?;
                    mark.checksum.starts_with(&parts.last()?.checked.summary.checksum).then_some(parts)
                });
                (continued.map_or_else(|| find(&directory, until, on_line), Ok)?, Some(directory))
            }
            Files::One(file) => (vec![check_file(file, until, on_line)?], None),
        };
        assert!(
            parts.first().is_some_and(|full| full.checked.summary.header.previous.is_none()),
            "a restore begins with a full backup"
        );
        let parts: Arc<[Part]> = parts.into();
        let name = directory.as_ref().map_or_else(|| parts[0].name.clone(), |it| shown(&it.path));
        let last = &parts[parts.len() - 1].checked.summary;
        let mut arguments = self.survivors.typed(0);
        if directory.is_some() {
            arguments.extend(last.header.cluster().map(|uuid| format!(" --cluster {}", digits(Some(uuid)))));
            arguments += &format!(" --until {}", last.at());
        }
        let mut sources = vec![Source { name, arguments, parts: Arc::clone(&parts) }];
        // The command that continues a restore has --until only to find the same backup.
        let is_continued = mark.is_some_and(|mark| mark.checksum.starts_with(&last.checksum));
        for part in self.survivors.check(on_line)? {
            if let Some((_, time)) = until.filter(|(_, time)| part.at() > *time && !is_continued) {
                note(format_args!(
                    "note: --until {time} chooses only the backup, so the later writes and deletes of {} are restored too",
                    part.name
                ));
            }
            let arguments = self.survivors.typed(sources.len());
            sources.push(Source { name: part.name.clone(), arguments, parts: Arc::new([part]) });
        }
        drop(progress);
        // Also of a file that gives nothing: what its disk has lost may be later than the others.
        for source in &sources {
            // Another file may repair a loss, so that is judged once they are combined.
            let damage = source.last().may_lack().into_iter().filter(|(_, why)| why != UNREPAIRED);
            warn_of_lacking_writes(&source.name, damage);
        }
        let combined = self.survivors.combine(sources, &changed)?;
        Ok(Backup { parts, combined, changed, directory })
    }
}

/// The files that `--until`, as it was typed and parsed, selects in a directory.
fn find(directory: &Directory, until: Option<(&str, Time)>, on_line: OnLine<'_>) -> Result<Vec<Part>, Error> {
    let named = until.filter(|(typed, time)| typed.eq_ignore_ascii_case(&compact(*time)));
    let named = named.and_then(|(_, time)| directory.cut_named(time));
    let time = named.or(until.map(|(_, time)| time));
    let parts = directory.find(time, on_line)?;
    let Some(last) = parts.last() else { return Ok(parts) };
    if let Some((_, time)) = until.filter(|(typed, _)| typed.contains(':') && !typed.contains('.')) {
        directory.refuse_ambiguous(time, &last.checked.summary)?;
    }
    let age = time.unwrap_or_else(Time::now).since(last.at());
    if age > AGE_EXPECTED_MAX {
        note(format_args!(
            "warning: the last backup here is from {} hours before {}; look for a later one on other machines",
            age.as_secs() / 3600,
            time.map_or_else(|| "now".to_owned(), |time| time.to_string())
        ));
    }
    Ok(parts)
}

fn check_file(file: Unchecked, until: Option<(&str, Time)>, on_line: OnLine<'_>) -> Result<Part, Error> {
    let part = file.check(on_line)?;
    let (name, at, summary) = (&part.name, part.at(), &part.checked.summary);
    refuse_segment(name, summary, "restore")?;
    // The times in its name and in its first line stand for the file too.
    let is_its_own = |time: Time| time == at.whole_second() || summary.header.begun_at.parse() == Ok(time);
    match until {
        Some((_, until)) if until < at && !is_its_own(until) => {
            Err(Error::Invalid(format!("--until {until} is before {name}, which restores only {at}")))
        }
        _ => Ok(part),
    }
}

/// An intact full backup, and the segments that follow it.
pub struct Backup {
    /// At least one, and each continues the one before it.
    pub parts: Arc<[Part]>,
    /// With the files of `--survivors`.
    pub combined: Combined,
    pub changed: ChangedKeys,
    /// Where `parts` were found.
    pub directory: Option<Directory>,
}

impl Backup {
    /// The end of the chain.
    pub fn last(&self) -> &Summary {
        &self.parts[self.parts.len() - 1].checked.summary
    }

    /// The latest file that gives any records.
    pub fn newest(&self) -> &Summary {
        self.combined.used().map(Source::last).max_by_key(|file| file.at()).unwrap_or_else(|| self.last())
    }

    /// That of the first file that gives any records.
    pub fn name(&self) -> &str {
        &self.combined.used().next().map_or(&self.parts, |source| &source.parts)[0].name
    }

    /// Whether all records are of one cut.
    pub fn is_consistent(&self) -> bool {
        self.combined.used().count() == 1 && self.newest().is_consistent()
    }

    /// Identifies all files. It begins with the checksum of [`Self::last`].
    pub fn checksum(&self) -> String {
        self.combined.checksum()
    }

    /// What the files say that they may lack, by partition.
    pub fn may_lack(&self) -> BTreeMap<u32, String> {
        let mut all = BTreeMap::<u32, Vec<String>>::new();
        let unrestored = self.combined.unrestored();
        for source in &self.combined.sources {
            for (partition, why) in source.last().may_lack() {
                if why != UNREPAIRED || unrestored.contains(&partition) {
                    // The file need not be the one that gives the partition.
                    let why = if self.combined.sources.len() > 1 {
                        format!("in {}, {why}", source.name)
                    } else {
                        why
                    };
                    all.entry(partition).or_default().push(why);
                }
            }
        }
        all.into_iter().map(|(partition, causes)| (partition, causes.join("; "))).collect()
    }

    pub fn lacks_partitions(&self) -> bool {
        !self.combined.missing().is_empty()
    }

    /// Whether the files lack a partition, or say that they may lack writes.
    pub fn is_incomplete(&self) -> bool {
        self.lacks_partitions() || !self.may_lack().is_empty()
    }

    /// Warns if these files may lack records that the operator expects of these partitions, or of all.
    pub fn warn_if_incomplete(&self, only: Option<&Only>) {
        let last = self.last();
        let is_wanted = |id: u32| only.is_none_or(|only| only.overlaps(id, self.combined.count));
        let unrepaired =
            self.may_lack().into_iter().filter(|(id, why)| is_wanted(*id) && why.contains(UNREPAIRED));
        warn_of_lacking_writes("this backup", unrepaired);
        let mut missing = self.combined.missing();
        missing.retain(|id| is_wanted(*id));
        if !missing.is_empty() {
            note(format_args!(
                "warning: no file has partition {}, and this deletes nothing that an older backup has restored; \
                 `evenkeel restore BACKUP --survivors FILE` combines a backup with any number of files exactly, in an empty cluster",
                listed(&missing)
            ));
        }
        if let Some(Ok(Some(Loss { before, partitions, .. }))) = self
            .directory
            .as_ref()
            .map(|it| it.last_loss(last, |id, _| is_wanted(id) && self.combined.is_from_backup(id)))
        {
            note(format_args!(
                "warning: partition {} lost data before this backup. Unless that was restored in time, only the \
                 backup of --until {before} has it",
                listed(&partitions)
            ));
        }
    }

    /// What the keys with this prefix need of an empty cluster.
    pub fn plan(&self, prefix: &[u8]) -> Plan {
        let applies = |rule: &&Colocation| {
            rule.prefix.as_bytes().starts_with(prefix) || prefix.starts_with(rule.prefix.as_bytes())
        };
        let parts = || self.combined.sources.iter().flat_map(|source| source.parts.iter());
        Plan {
            missing: self.combined.rules.iter().filter(applies).cloned().collect(),
            token_floor: parts().filter_map(|part| part.checked.summary.token_floor()).max(),
            ..Plan::default()
        }
    }

    /// Begins another pass.
    pub fn lines(&self) -> impl Iterator<Item = Result<Line, Error>> + Send + use<> {
        self.combined.lines()
    }
}
