//! Combines a backup with the files of `--survivors`: the keys of each partition come from the one that is latest there.
//!
//! A partition is taken whole, so its deletes count too. Where [`crate::precedence`] does not know, and the records
//! differ, the operator chooses with `--prefer`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use evenkeel_admin::import::item::Item;
use evenkeel_admin::output::note;
use evenkeel_admin::output::records::shortened;
use evenkeel_input::shell_command;
use evenkeel_protocol::partition_under;
use evenkeel_protocol::v2::Colocation;

use super::command_line;
use super::differences::{Differences, list};
use crate::error::Error;
use crate::format::{Header, Line, Summary, listed};
use crate::latest::{ChangedKeys, Latest};
use crate::part::{OnLine, Part, Unchecked, shown};
use crate::precedence::{is_before_loss, latest, odd_part};
use crate::selection::{flags_for, share_keys};
use crate::source::refuse_segment;

/// How many differing keys a refusal shows.
const EXAMPLES_MAX: usize = 5;
/// How many `--diff` lists of two files. Each takes 8 bytes.
const LISTED_MAX: usize = 1_000_000;

/// What the command line adds to the backup.
#[derive(Default)]
pub struct Survivors {
    files: Vec<Unchecked>,
    /// The backup and then `files`, as they were typed.
    paths: Vec<PathBuf>,
    /// Indexes into `paths`, the most wanted first.
    preferred: Vec<usize>,
    lists_differences: bool,
}

impl Survivors {
    pub fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    pub fn open(
        backup: &Path,
        survivors: &[PathBuf],
        prefer: &[PathBuf],
        lists_differences: bool,
    ) -> Result<Self, Error> {
        let paths: Vec<PathBuf> =
            std::iter::once(backup.to_owned()).chain(survivors.iter().cloned()).collect();
        if paths.iter().filter(|path| path.as_os_str() == "-").count() > 1 {
            return Err(Error::Invalid("standard input has only one file; name the others".into()));
        }
        let index = |wanted: &PathBuf| {
            let real = wanted.canonicalize().ok();
            let is_same =
                |path: &PathBuf| path == wanted || real.is_some() && path.canonicalize().ok() == real;
            paths.iter().position(is_same).ok_or_else(|| {
                Error::Invalid(format!(
                    "--prefer {}: name the backup, or a file of --survivors",
                    shown(wanted)
                ))
            })
        };
        let preferred = prefer.iter().map(index).collect::<Result<_, _>>()?;
        let files = survivors.iter().map(|path| Unchecked::open(path)).collect::<Result<_, _>>()?;
        Ok(Self { files, paths, preferred, lists_differences })
    }

    /// The backup for 0, and otherwise a file of `--survivors`, as it was typed and quoted for a shell.
    pub fn typed(&self, source: usize) -> String {
        shell_command(self.paths.get(source).map(|path| path.as_os_str().as_encoded_bytes()))
    }

    /// The first pass over these files.
    pub fn check(&mut self, on_line: OnLine<'_>) -> Result<Vec<Part>, Error> {
        let mut parts = Vec::new();
        for file in self.files.drain(..) {
            let part = file.check(on_line)?;
            refuse_segment(&part.name, &part.checked.summary, "restore")?;
            parts.push(part);
        }
        Ok(parts)
    }

    /// Decides where each partition comes from. The first source is the backup.
    pub fn combine(&self, sources: Vec<Source>, changed: &ChangedKeys) -> Result<Combined, Error> {
        // A cluster keeps each rule for good, so the longest list is the latest.
        let rules = sources.iter().map(|it| it.last().colocations()).max_by_key(|rules| rules.len());
        let rules = rules.unwrap_or_default().to_vec();
        let count = sources.iter().map(|it| it.last().partitions_at_end()).max().unwrap_or(1);
        let (taken, preferred, overruled) = (BTreeMap::new(), self.preferred.clone(), BTreeMap::new());
        let mut combined = Combined { sources, rules, count, taken, preferred, overruled };
        if combined.sources.len() == 1 {
            return Ok(combined);
        }
        refuse_other_clusters(&combined.sources)?;
        let states: Vec<&Summary> = combined.sources.iter().map(Source::last).collect();
        let mut by_candidates = BTreeMap::<Vec<usize>, BTreeSet<u32>>::new();
        for partition in 1..=count {
            by_candidates.entry(latest(&states, partition)).or_default().insert(partition);
        }
        let mut taken = BTreeMap::<usize, BTreeSet<u32>>::new();
        let mut overruled = BTreeMap::<usize, BTreeSet<u32>>::new();
        let mut disagreements = Vec::new();
        for (candidates, partitions) in by_candidates {
            let preferred = self.preferred.iter().copied().find(|it| candidates.contains(it));
            let Some(chosen) = preferred.or(candidates.first().copied()) else { continue };
            for rival in candidates.into_iter().filter(|it| *it != chosen) {
                let pair = [chosen.min(rival), chosen.max(rival)];
                let Some(found) = self.compare(&combined, pair, &partitions, changed)? else { continue };
                if preferred.is_some() {
                    note(format_args!("note: {found}"));
                    overruled.entry(rival).or_default().extend(&partitions);
                } else {
                    disagreements.push((found, pair));
                }
            }
            taken.entry(chosen).or_default().extend(partitions);
        }
        if !disagreements.is_empty() {
            return Err(self.refusal(disagreements));
        }
        for (source, partitions) in &taken {
            note(format_args!(
                "partition {} comes from {}",
                listed(partitions),
                combined.sources[*source].name
            ));
        }
        combined.taken = taken;
        combined.overruled = overruled;
        Ok(combined)
    }

    /// Says how two sources differ in these partitions. `None` if they have the same records.
    fn compare(
        &self,
        combined: &Combined,
        pair: [usize; 2],
        partitions: &BTreeSet<u32>,
        changed: &ChangedKeys,
    ) -> Result<Option<String>, Error> {
        let sources = pair.map(|at| &combined.sources[at]);
        let lines = |side: usize| combined.lines_of(pair[side], partitions.clone());
        let latest = [Latest::find(lines(0), changed)?, Latest::find(lines(1), changed)?];
        let records = |side: usize| latest[side].records(lines(side));
        let keys_max = if self.lists_differences { LISTED_MAX } else { EXAMPLES_MAX };
        let found = Differences::between([records(0), records(1)], keys_max)?;
        if found.count() == 0 {
            return Ok(None);
        }
        let mut examples = BTreeMap::<Bytes, [Option<String>; 2]>::new();
        for (side, source) in sources.into_iter().enumerate() {
            for record in records(side) {
                let Item { key, value, ttl_ms, .. } = record?;
                match found.remembers(&key) {
                    true if self.lists_differences => list(&source.name, &key, &value, ttl_ms)?,
                    true => {
                        examples.entry(key).or_default()[side] = Some(format!("\"{}\"", shortened(&value)))
                    }
                    false => {}
                }
            }
        }
        let [first, second] = sources.map(|source| &source.name);
        let mut text = format!(
            "nothing shows whether {first} or {second} has the later state of partition {}: {}. They differ in {} keys:",
            listed(partitions),
            cause(sources, partitions),
            found.count()
        );
        for (source, only) in sources.into_iter().zip(found.only) {
            text += &format!("\n  {only} are only in {}, which is as of {}", source.name, source.last().at());
        }
        text += &format!("\n  {} have different values", found.changed);
        for (key, values) in examples {
            let [one, other] = values.map(|value| value.unwrap_or_else(|| "missing".to_owned()));
            text += &format!("\n  \"{}\" is {one} in {first}, and {other} in {second}", shortened(&key));
        }
        Ok(Some(text))
    }

    fn refusal(&self, disagreements: Vec<(String, [usize; 2])>) -> Error {
        let (texts, pairs): (Vec<String>, Vec<[usize; 2]>) = disagreements.into_iter().unzip();
        let candidates: BTreeSet<usize> = pairs.into_iter().flatten().collect();
        let way = |at: usize| format!("`--prefer {}`", self.typed(at));
        Error::Conflict(format!(
            "{}\nNothing was written. `{}` lists those keys. To take those partitions from one of the files, add {}",
            texts.join("\n"),
            command_line::with_diff(),
            candidates.into_iter().map(way).collect::<Vec<_>>().join(" or ")
        ))
    }
}

/// Why neither of two sources is known to be the later.
fn cause([first, second]: [&Source; 2], partitions: &BTreeSet<u32>) -> String {
    for (earlier, later) in [(first, second), (second, first)] {
        let mut lost = partitions.clone();
        lost.retain(|id| is_before_loss(earlier.last(), later.last(), *id));
        if !lost.is_empty() {
            return format!(
                "{} is from before partition {} lost data, and {} may have writes since then",
                earlier.name,
                listed(&lost),
                later.name
            );
        }
    }
    "a revert to snapshots may lie between them, or a file lacks the history that would tell".to_owned()
}

/// The partitions of different clusters need not have the same keys.
fn refuse_other_clusters(sources: &[Source]) -> Result<(), Error> {
    let are_related = |one: &Summary, other: &Summary| {
        one.header.cluster().zip(other.header.cluster()).is_none_or(|(one, other)| one == other)
            && odd_part(one.header.partitions) == odd_part(other.header.partitions)
    };
    let mut pairs = sources.iter().flat_map(|one| sources.iter().map(move |other| (one, other)));
    pairs.find(|(one, other)| !are_related(one.last(), other.last())).map_or(Ok(()), |(one, other)| {
        Err(Error::Conflict(format!(
            "{} and {} are of different clusters, so neither continues the other; nothing was written. Restore the one \
             whose values are to stay, and then the other with --keep-existing, which counts the records that differ",
            one.name, other.name
        )))
    })
}

/// A full backup with its segments, or a file of `--survivors`.
pub struct Source {
    /// What messages call it.
    pub name: String,
    /// The words after `evenkeel restore` that select it, quoted for a shell.
    pub arguments: String,
    /// At least one, and each continues the one before it.
    pub parts: Arc<[Part]>,
}

impl Source {
    pub fn last(&self) -> &Summary {
        &self.parts[self.parts.len() - 1].checked.summary
    }

    fn lines(&self) -> impl Iterator<Item = Result<Line, Error>> + Send + use<> {
        let parts = Arc::clone(&self.parts);
        (0..parts.len()).flat_map(move |index| parts[index].lines())
    }
}

/// All files of a restore, and which keys each gives.
pub struct Combined {
    /// The backup, and then the files of `--survivors`.
    pub sources: Vec<Source>,
    pub rules: Vec<Colocation>,
    /// The most partitions that any source has. Those of `taken` are out of so many.
    pub count: u32,
    /// The partitions that each source gives. Empty if there is only one source.
    taken: BTreeMap<usize, BTreeSet<u32>>,
    preferred: Vec<usize>,
    /// The partitions in which each source has other records than the one that was preferred to it.
    overruled: BTreeMap<usize, BTreeSet<u32>>,
}

impl Combined {
    /// Says how to add records of the sources that `--prefer` has overruled, to a cluster with so many partitions. Only
    /// the disputed partitions are selected, because those sources are known to be earlier in the others.
    pub fn explain_overruled(&self, cluster_count: u32) {
        for (at, partitions) in &self.overruled {
            let source = &self.sources[*at];
            let flags = flags_for(partitions, source.last().header.partitions, self.count, cluster_count);
            note(format_args!(
                "note: {} may have later records of partition {}. `evenkeel restore {} {flags} --diff` lists them. To take \
                 some, give --prefix with --overwrite or --keep-existing in place of --diff",
                source.name,
                listed(partitions),
                source.arguments
            ));
        }
    }

    /// The sources that give any partition.
    pub fn used(&self) -> impl Iterator<Item = &Source> {
        let is_used = |(at, _): &(usize, &Source)| self.taken.is_empty() || self.taken.contains_key(at);
        self.sources.iter().enumerate().filter(is_used).map(|(_, source)| source)
    }

    /// Identifies the files and the choice among them. It begins with the checksum of the backup's last file.
    pub fn checksum(&self) -> String {
        let files = self.sources.iter().map(|source| source.last().checksum.clone());
        files.chain(self.preferred.iter().map(|at| format!("+{at}"))).collect()
    }

    /// The partitions that no source has.
    pub fn missing(&self) -> BTreeSet<u32> {
        let headers = || self.sources.iter().map(|source| &source.last().header);
        let finest = headers().max_by_key(|header| header.partitions);
        let mut missing = finest.map(Header::missing).unwrap_or_default();
        missing.retain(|id| headers().all(|header| !header.has(*id)));
        missing
    }

    /// The partitions that every source has only as its cluster refused to serve them.
    pub fn unrestored(&self) -> BTreeSet<u32> {
        let is_unrestored = |id: &u32| {
            let mut having = self.sources.iter().map(Source::last).filter(|it| it.header.has(*id)).peekable();
            having.peek().is_some() && having.all(|it| it.is_unrestored(*id))
        };
        let named = self
            .sources
            .iter()
            .any(|it| it.last().ending.as_ref().is_some_and(|it| !it.unrestored.is_empty()));
        (1..=self.count).take_while(|_| named).filter(is_unrestored).collect()
    }

    /// Whether the files can repair this recovery of one of a cluster's `count` partitions: they have all its keys, from
    /// before that recovery, and do not say that they may lack writes.
    pub fn can_repair(&self, partition: u32, count: u32, recovery_id: u64) -> bool {
        let is_later = |file: &Summary| {
            file.ending.iter().flat_map(|it| it.recoveries_of(partition)).any(|it| it.id == recovery_id)
        };
        self.sharing(partition, count)
            .all(|id| self.giver(id).is_some_and(|file| !file.may_lack_in(id) && !is_later(file)))
    }

    /// The end of the source that gives the first keys of one of a cluster's `count` partitions.
    pub fn giver_to(&self, partition: u32, count: u32) -> Option<&Summary> {
        self.giver(self.sharing(partition, count).next()?)
    }

    /// The partitions of these files that share keys with one of a cluster's `count`.
    fn sharing(&self, partition: u32, count: u32) -> impl Iterator<Item = u32> {
        (1..=self.count).filter(move |id| share_keys((*id, self.count), (partition, count)))
    }

    /// Whether the backup gives any keys of this partition of its own.
    pub fn is_from_backup(&self, partition: u32) -> bool {
        let mut sharing = self.sharing(partition, self.sources[0].last().partitions_at_end());
        self.taken.is_empty() || self.taken.get(&0).is_some_and(|taken| sharing.any(|id| taken.contains(&id)))
    }

    /// The end of the source that gives this partition.
    fn giver(&self, partition: u32) -> Option<&Summary> {
        let taken = self.taken.iter().find(|(_, ids)| ids.contains(&partition));
        Some(self.sources[taken.map_or(0, |(at, _)| *at)].last()).filter(|file| file.header.has(partition))
    }

    /// Begins another pass.
    pub fn lines(&self) -> Box<dyn Iterator<Item = Result<Line, Error>> + Send> {
        if self.taken.is_empty() {
            return Box::new(self.sources[0].lines());
        }
        let each: Vec<_> = self.taken.iter().map(|(at, ids)| self.lines_of(*at, ids.clone())).collect();
        Box::new(each.into_iter().flatten())
    }

    fn lines_of(
        &self,
        source: usize,
        partitions: BTreeSet<u32>,
    ) -> impl Iterator<Item = Result<Line, Error>> + Send + use<> {
        let (rules, count) = (self.rules.clone(), self.count);
        self.sources[source].lines().filter(move |line| {
            line.as_ref()
                .ok()
                .is_none_or(|it| partitions.contains(&partition_under(&rules, &it.key, count).0))
        })
    }
}
