//! Which chains `--keep` deletes from a directory.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::Duration;

use evenkeel_admin::output::note;

use crate::directory::{self, Chain, Name};
use crate::format::{Summary, Time};
use crate::lineage::still_needed;
use crate::part::shown;
use crate::reverts::header_of;
use crate::source::{Walk, last_summary};

const DAY: Duration = Duration::from_secs(86_400);

/// Deletes the chains that have expired, now that the chain of `written` has been read back, and returns their files.
/// The backup has succeeded by now, so a problem is only a warning.
///
/// The last intact chain before a loss stays, since no later one supersedes it. So does one that cannot be read.
/// The chains of another series neither count nor expire.
pub fn delete_expired(
    path: &Path,
    written: &Name,
    summary: &Summary,
    keep: NonZeroUsize,
    series: Option<&str>,
) -> Vec<PathBuf> {
    let warn = |path: &Path, error: &io::Error| {
        note(format_args!("warning: {}: {error}; delete old backups yourself", shown(path)));
    };
    let mut chains = directory::list(path).inspect_err(|error| warn(path, error)).unwrap_or_default();
    let is_of_another = |full: &Path| match header_of(full) {
        Some(header) => header.series.is_some_and(|its| Some(&*its) != series),
        // Machines that share a directory may have different ids for the same user.
        None => {
            series.is_some()
                && File::open(full).is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
        }
    };
    chains.retain(|chain| {
        chain.last().cluster == written.cluster && !is_of_another(&path.join(chain.full().file_name()))
    });
    let mut deleted = Vec::new();
    for chain in expired(&chains, written, keep, Time::now()) {
        assert!(!chain.last().is_of_chain(written), "the chain that was just read back never expires");
        let needed = match last_summary(path, chain) {
            Ok(old) => still_needed(&old, summary).filter(|_| !has_successor(path, &chains, chain, &old)),
            Err(error) => error.is_unreadable().then(|| format!("it cannot be checked ({error})")),
        };
        if let Some(why) = needed {
            let files = shown(&path.join(chain.last().stem()));
            note(format_args!(
                "keeping {files}*, because {why}; delete it once you have restored what you need"
            ));
            continue;
        }
        // From its end, so that what a crash leaves can be restored.
        let files = chain.files().iter().rev().map(|name| path.join(name.file_name()));
        deleted.extend(
            files.filter(|file| std::fs::remove_file(file).inspect_err(|error| warn(file, error)).is_ok()),
        );
    }
    deleted
}

/// Whether the next intact chain supersedes this one, which ends with `old`.
fn has_successor(path: &Path, chains: &[Chain], chain: &Chain, old: &Summary) -> bool {
    let later = chains.iter().skip_while(|other| *other != chain).skip(1);
    let mut ends = later.filter_map(|later| Walk::of(path, later, None, &mut |_| {}).parts.pop());
    ends.next().is_some_and(|end| still_needed(old, &end.checked.summary).is_none())
}

/// The chains of one cluster beyond `keep`, which counts that of `written`. Pure.
///
/// Without segments, the newest stay. With segments, a bulk load begins many chains within minutes, which must not
/// cost all history. So these stay, in this order:
///
/// 1. The chain that has just been replaced, even if `keep` is 1. It undoes a mistake of a moment ago.
/// 2. The longest chain of each day, from the newest day back.
/// 3. The newest of the others.
///
/// A chain that is dated in the future, or has no full backup, comes last.
fn expired<'a>(chains: &'a [Chain], written: &Name, keep: NonZeroUsize, now: Time) -> Vec<&'a Chain> {
    // Another command may have finished a backup meanwhile.
    let is_newer = |chain: &Chain| chain.full().time > written.time && !chain.last().is_in_future(now);
    let is_usable = |chain: &Chain| chain.has_full() && !chain.last().is_in_future(now);
    let mut others: Vec<&Chain> =
        chains.iter().filter(|chain| !chain.last().is_of_chain(written) && !is_newer(chain)).collect();
    let continuous = others.iter().copied().rfind(|chain| is_usable(chain) && chain.last().number > 0);
    let replaced = continuous.filter(|chain| now.since(chain.last().time) <= DAY);

    let day = |chain: &Chain| chain.full().time.unix_ms() / DAY.as_millis() as u64;
    let mut by_length: Vec<&Chain> = others.iter().copied().filter(|chain| is_usable(chain)).collect();
    by_length.sort_by_key(|chain| chain.last().time.since(chain.full().time));
    let longest: BTreeMap<u64, &Chain> = by_length.into_iter().map(|chain| (day(chain), chain)).collect();

    others.sort_by_cached_key(|chain| {
        let stands_for_day = continuous.is_some() && longest.get(&day(chain)) == Some(chain);
        Reverse((is_usable(chain), replaced == Some(chain), stands_for_day, chain.last().time))
    });
    let kept = (keep.get() - 1).max(usize::from(replaced.is_some()));
    others.split_off(kept.min(others.len()))
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::ClusterUuid;
    use proptest::prelude::*;

    use super::*;
    use crate::compression::Compression;
    use crate::format::{BackupWriter, Ending, Header};
    use crate::source::tests::{LOST_AT, chain, minute};

    const DAY_MINUTES: u64 = 1_440;

    /// The beginnings of those chains, each from one minute to another, that stay when one more is written `now`.
    fn kept(spans: &[(u64, u64)], now: u64, keep: usize) -> Vec<u64> {
        let full = |at| Name::of_full(minute(at), None, Compression::Zstd);
        let segments = spans
            .iter()
            .filter(|(from, to)| to > from)
            .map(|(from, to)| full(*from).next(minute(*to), Compression::Zstd));
        let beginnings = || spans.iter().map(|(from, _)| *from);
        let chains = directory::chains(beginnings().chain([now]).map(full).chain(segments).collect());
        let expired = expired(&chains, &full(now), NonZeroUsize::new(keep).unwrap(), minute(now));
        beginnings().filter(|from| expired.iter().all(|chain| chain.full() != full(*from))).collect()
    }

    #[test]
    fn the_newest_scheduled_backups_stay_and_a_misdated_one_goes_first() {
        let backups = [1, 2_000, 2_001, 9_000].map(|at| (at, at));
        assert!(kept(&backups, 2_002, 1).is_empty());
        assert_eq!(kept(&backups, 2_002, 3), [2_000, 2_001]);
        assert_eq!(kept(&backups, 2_002, 4), [1, 2_000, 2_001]);
    }

    #[test]
    fn a_burst_of_chains_keeps_the_earlier_days() {
        let chains =
            [(0, 1_440), (1_440, 2_880), (2_880, 3_000), (3_000, 3_002), (3_002, 3_004), (3_004, 3_007)];
        assert_eq!(kept(&chains, 3_006, 1), [3_004]);
        assert_eq!(kept(&chains, 3_006, 4), [1_440, 2_880, 3_004]);
        assert_eq!(kept(&chains, 3_006, 6), [0, 1_440, 2_880, 3_002, 3_004]);
        assert!(kept(&chains, 9_000, 1).is_empty());
    }

    proptest! {
        #[test]
        fn no_more_chains_stay_than_were_asked_for(lengths in prop::collection::vec(0..DAY_MINUTES, 0..20), keep in 1..9_usize) {
            let (mut spans, mut now) = (Vec::new(), 0);
            for length in lengths {
                spans.push((now, now + length));
                now += length + 1;
            }
            let count = kept(&spans, now, keep).len() + 1;
            prop_assert!((keep.min(spans.len() + 1)..=keep.max(2)).contains(&count));
        }
    }

    #[test]
    fn three_schedules_in_one_directory_each_keep_their_days() {
        let (folder, keep) = (tempfile::tempdir().unwrap(), NonZeroUsize::new(7).unwrap());
        for (day, machine) in (0..10).flat_map(|day| (0..3).map(move |machine| (day, machine))) {
            let at = minute(day * DAY_MINUTES + machine);
            let (name, mut header) = (
                Name::of_full(at, None, Compression::None),
                Header::new(at.to_string(), Vec::new(), 1, None),
            );
            // The first day's are from a release that names no series.
            header.series = (day > 0).then(|| machine.to_string());
            let file = File::create(folder.path().join(name.file_name())).unwrap();
            let ending = Ending { at, positions: [(1, 7)].into(), ..Ending::default() };
            let summary = BackupWriter::begin(file, &header).unwrap().end(ending).unwrap();
            delete_expired(folder.path(), &name, &summary, keep, header.series.as_deref());
        }
        let left = directory::list(folder.path()).unwrap();
        assert_eq!((left.len(), left[0].full().time), (21, minute(3 * DAY_MINUTES).whole_second()));
    }

    #[test]
    fn other_clusters_and_the_last_intact_backup_before_a_loss_stay() {
        let (folder, ours) = (tempfile::tempdir().unwrap(), ClusterUuid::random());
        let path = folder.path();
        let (foreign, unreadable) = (chain(path, ClusterUuid::random(), &[0]), chain(path, ours, &[0]));
        std::fs::write(&unreadable[0], r#"{"evenkeelBackup":99}"#).unwrap();
        let files = [1, 2, 3, LOST_AT + 1, LOST_AT + 2].map(|at| chain(path, ours, &[at]).remove(0));
        std::fs::write(&files[2], "damaged").unwrap();
        let newest = directory::list(path).unwrap().pop().unwrap();
        for _ in 0..2 {
            delete_expired(
                path,
                newest.last(),
                &last_summary(path, &newest).unwrap(),
                NonZeroUsize::MIN,
                None,
            );
            assert_eq!(files.each_ref().map(|file| file.exists()), [false, true, false, false, true]);
        }
        assert!(foreign[0].exists() && unreadable[0].exists());
    }
}
