//! The files that a restore reads, and their first pass.

use std::path::Path;
use std::sync::Arc;

use evenkeel_admin::output::note;
use evenkeel_protocol::v2::Colocation;

use crate::directory::{CLOCK_SKEW_MAX, segments_after};
use crate::error::Error;
use crate::format::{Line, Summary, Time};
use crate::latest::ChangedKeys;
use crate::mark::Mark;
use crate::part::{Part, Unchecked};
use crate::preflight::Plan;
use crate::progress::Progress;
use crate::source::{Directory, refuse_segment};
use crate::until;

/// What a restore knows of the cluster that it writes to.
#[derive(Clone, Copy)]
pub enum Target {
    /// Only a part of it is restored.
    Repaired,
    HalfRestored,
    Empty,
    MayHaveRecords,
}

/// What the command line names, before the first pass.
pub struct Input {
    pub files: Files,
    /// As it was typed, and what it means.
    pub until: Option<(String, Time)>,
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
        let Some(text) = until else { return Ok(Self { files, until: None }) };
        let now = Time::now();
        let problem = match until::parse(text, now) {
            Ok(time) if time > now.plus(CLOCK_SKEW_MAX) => format!("{time} is in the future; check its zone"),
            Ok(time) => return Ok(Self { files, until: Some((text.to_owned(), time)) }),
            Err(problem) => problem,
        };
        let problem = format!("--until {text:?}: {problem}");
        Err(match files {
            Files::Directory(directory) => directory.outside(&problem),
            Files::One(_) => Error::Invalid(problem),
        })
    }

    /// Among the backups of several clusters, a part is repaired from the target's own. A cluster that replaces a lost
    /// one wants the other's, although its own follower may have written there since.
    pub fn choose_cluster(&mut self, target: &str, state: Target) -> Result<(), Error> {
        let Files::Directory(directory) = &mut self.files else { return Ok(()) };
        let clusters: Vec<String> = directory.clusters().into_keys().map(str::to_owned).collect();
        let (own, others): (Vec<_>, Vec<_>) = clusters.iter().partition(|cluster| *cluster == target);
        let chosen = match (state, &own[..], &others[..]) {
            (Target::Repaired, [own], [_, ..]) => Some(own),
            (Target::HalfRestored, [_], [other]) => Some(other),
            // One that has had records is no replacement.
            (Target::Empty, [_], [other]) if directory.is_blank(target) => Some(other),
            _ => None,
        };
        if let Some(chosen) = chosen {
            note(format_args!("taking the backups of cluster {chosen}; --cluster chooses another"));
            directory.keep_only(chosen);
        }
        directory.refuse_several_clusters()
    }

    /// The first pass. If the same command has left this mark, it takes the same files, whatever has been added since.
    pub fn check(self, mark: Option<&Mark>) -> Result<Backup, Error> {
        let (typed, until) = self.until.unzip();
        let (progress, mut changed) = (Progress::of_lines("checked"), ChangedKeys::default());
        let on_line = &mut |key: Option<&[u8]>| {
            changed.extend(key);
            progress.bar.inc(1);
        };
        let parts = match self.files {
            Files::Directory(directory) => {
                let continued = mark.filter(|mark| mark.has_until(typed.as_deref())).and_then(|mark| {
                    let parts = directory.find(Some(mark.at), on_line).ok()?;
                    mark.is_of(&parts.last()?.checked.summary).then_some(parts)
                });
                continued.map_or_else(|| directory.find(until, on_line), Ok)?
            }
            Files::One(file) => {
                let part = file.check(on_line)?;
                refuse_segment(&part.name, &part.checked.summary, "restore")?;
                if let Some(until) = until.filter(|until| *until < part.at()) {
                    let (name, at) = (&part.name, part.at());
                    return Err(Error::Invalid(format!(
                        "--until {until} is before {name}, which restores only {at}"
                    )));
                }
                vec![part]
            }
        };
        assert!(!parts.is_empty(), "a restore begins with a full backup");
        Ok(Backup { parts: parts.into(), changed })
    }
}

/// An intact full backup, and the segments that follow it.
pub struct Backup {
    pub parts: Arc<[Part]>,
    pub changed: ChangedKeys,
}

impl Backup {
    pub fn last(&self) -> &Summary {
        &self.parts[self.parts.len() - 1].checked.summary
    }

    /// What the keys with this prefix need of an empty cluster.
    pub fn plan(&self, prefix: &[u8]) -> Plan {
        let applies = |rule: &&Colocation| {
            rule.prefix.as_bytes().starts_with(prefix) || prefix.starts_with(rule.prefix.as_bytes())
        };
        Plan {
            declared: Vec::new(),
            missing: self.last().colocations().iter().filter(applies).cloned().collect(),
            token_floor: self.parts.iter().filter_map(|part| part.checked.summary.token_floor()).max(),
            has_ttls: self.parts.iter().any(|part| part.checked.has_ttls),
        }
    }

    /// Begins another pass.
    pub fn lines(&self) -> impl Iterator<Item = Result<Line, Error>> + Send + use<> {
        let parts = Arc::clone(&self.parts);
        (0..parts.len()).flat_map(move |index| parts[index].lines())
    }
}
