//! `evenkeel restore --lost-writes`: gives a cluster back the writes that a backup has, and that it has lost since.
//!
//! A saved disk counts as a backup of the partitions that it has.
//!
//! A survivor's committed log and a backup are two prefixes of one history. If the survivor's was the longer, nothing
//! is written. Nor is anything if a later file has [repaired](crate::repairs) the partition. Otherwise it gets a [`Repair`].
//! A directory may have backups between several losses. Each loss is then repaired from the last backup before it,
//! beginning with the latest.

use std::collections::BTreeSet;

use bytes::Bytes;
use evenkeel_admin::import::writers::Existing;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::note;
use evenkeel_client::Client;
use evenkeel_cluster::chain::Positions;
use serde_json::json;

use super::command_line;
use super::distance::{Goal, closer};
use super::input::{Backup, Files, Input, Target};
use super::overwrite::{GETS_IN_FLIGHT_MAX, replaces};
use super::prepared::Prepared;
use super::present::{Present, has_recovered_twice};
use super::repair::{Counts, Repair};
use super::survivors::Survivors;
use crate::directory::digits;
use crate::error::Error;
use crate::format::{Summary, Time, listed};
use crate::key_set::KeySetBuilder;
use crate::lineage::{Survivor, ever_lost};
use crate::losses::{Losses, abandon_command};
use crate::repairs::Repairs;
use crate::selection::Only;
use crate::source::Directory;

const AFTER_A_RESTORE: &str = "If the loss came soon after a restore, repeat that restore with --keep-existing, and with --cluster for a directory";

#[derive(Clone, Copy)]
pub struct LostWrites<'a> {
    pub client: &'a Client,
    /// Writes and deletes the records.
    pub writer: &'a Client,
    /// Only these partitions; empty for all.
    pub partitions: &'a BTreeSet<u32>,
    /// `Keep` writes missing records even if they may have been deleted since the recovery. Replacing undoes every
    /// change since then.
    pub existing: Existing,
    pub in_flight: usize,
    pub dry_run: bool,
    /// In a dry run, prints the keys that stay different, and no summary.
    pub lists: bool,
}

/// What the cluster says of its partitions before the command changes any.
struct Known<'a> {
    present: &'a Present,
    losses: &'a Losses,
    repairs: Repairs,
}

impl Known<'_> {
    fn last_recovery(&self, partition: u32) -> u64 {
        self.repairs.last_recovery(&self.present.now, partition)
    }
}

/// What one backup has given back.
struct Repaired {
    at: Time,
    /// The result of [`partitions_behind`], without the `overtaken` ones.
    behind: Positions,
    /// The partitions that a later file has repaired.
    overtaken: BTreeSet<u32>,
    counts: Counts,
    /// The partitions that awaited their lost writes, and need no other backup.
    settled: BTreeSet<u32>,
    /// The partitions with keys that were changed since the recovery, and stay different from the backup.
    differing: BTreeSet<u32>,
}

impl Repaired {
    fn lines(&self, is_dry_run: bool) -> Vec<String> {
        let Self { at, behind, overtaken, counts, .. } = self;
        let mut lines = Vec::new();
        if !behind.is_empty() {
            let dry_run = if is_dry_run { "dry run, which has changed nothing: " } else { "" };
            let partitions = listed(&behind.keys().copied().collect());
            lines.push(format!("{dry_run}partition {partitions} was behind the backup as of {at}: {counts}"));
        }
        if !overtaken.is_empty() {
            lines.push(format!(
                "partition {} was repaired from a file that has a later state of it, and stays as it is",
                listed(overtaken)
            ));
        }
        if lines.is_empty() {
            lines.push(format!("the survivor lacks no write of the backup as of {at}; nothing was changed"));
        }
        lines
    }

    /// Whether one recovery has put a partition `behind` both this backup and an earlier one. Its records then do
    /// not show which of them were written between the two.
    fn shares_recovery(&self, behind: &Positions, present: &Present) -> bool {
        behind.iter().any(|(id, earlier)| {
            let since = |position| present.recoveries_after(*id, position);
            self.behind.get(id).is_some_and(|later| since(*later) == since(*earlier))
        })
    }
}

impl LostWrites<'_> {
    pub async fn run(self, mut input: Input, output: Output) -> Result<(), Error> {
        // First, so that no loss is settled that the repair has not seen.
        let losses = &Losses::read(self.client).await?;
        let present = Present::read(self.client, Vec::new()).await?;
        let repairs = Repairs::read(self.client, present.owners.first_count()).await?;
        let known = &Known { present: &present, losses, repairs };
        Only::among(self.partitions.clone(), present.owners.clone())?;
        let (ours, has_until) = (present.cluster.origin.cluster, input.until.is_some());
        input.choose_cluster(&digits(ours), Target::Repaired)?;
        if let (Files::Directory(directory), false) = (&mut input.files, has_until) {
            let found = self.go_back(directory, &present.state());
            found.map_err(|error| error.context("", "; or choose an earlier backup with --until"))?;
        }
        let mut backup = input.check(None)?;
        if backup.last().header.cluster() != ours {
            return Err(Error::Conflict(format!(
                "the backup is of another cluster, and --lost-writes repairs only its own; check the gateway's address, \
                 or leave the flag out to fill a new cluster. {AFTER_A_RESTORE}"
            )));
        }
        if !has_until && backup.parts.iter().all(|part| part.checked.lines == 0) {
            return Err(Error::Conflict(format!(
                "the backup as of {0} has no record, so it may be from before a restore; nothing was written. \
                 {AFTER_A_RESTORE}. Otherwise confirm this backup with --until {0}",
                backup.last().at()
            )));
        }
        let directory = backup.directory.take().filter(|_| !has_until);
        let last = backup.last().clone();
        if let Some(directory) = &directory {
            self.refuse_undoing_a_repair(directory, &last)?;
        }
        let closer = Box::pin(closer(self.client, &last, directory.as_ref(), Goal::BeforeLoss)).await;
        // A second repair would take the writes of this one for those of clients, and keep them.
        if let (Ok(Some(closer)), false) = (&closer, has_until)
            && !partitions_behind(&backup, &present, |id| self.wants(id))?.is_empty()
        {
            let accepted = command_line::with_until(last.at());
            return Err(Error::Conflict(format!(
                "nothing was written, because the cluster {closer}. If it is lost, run `{accepted}`"
            )));
        }
        let mut done = vec![Box::pin(self.repair(backup, known, &[])).await?];
        let mut is_complete = true;
        if let Some(directory) = directory {
            is_complete = match Box::pin(self.repair_earlier(directory, last.clone(), known, &mut done)).await
            {
                Err(error @ (Error::Damaged { .. } | Error::BrokenChain(_))) => {
                    note(format_args!(
                        "warning: earlier losses, if there were any, were not repaired: {error}"
                    ));
                    false
                }
                other => other?,
            };
        }
        if !is_complete {
            self.show(&done, output)?;
            let way_on = (!losses.is_empty()).then(|| {
                format!(". If you have already repaired that loss, run `{}`", losses.abandon_command())
            });
            return Err(Error::Conflict(format!(
                "this covers the last loss, but not an earlier one; follow the warning above{}",
                way_on.unwrap_or_default()
            )));
        }
        // With --until, the operator has said that the better backup is lost.
        let kind = if has_until { "note" } else { "warning" };
        closer.iter().flatten().for_each(|closer| note(format_args!("{kind}: the cluster {closer}")));
        let is_best = matches!(closer, Ok(None));
        // These refuse applications, so an earlier restore has probably made the changes. But a gateway of release 0.8.0
        // serves them, and so did any gateway before a second loss. Only the operator knows which state is right.
        let disputed = losses.filter(|id, _| {
            done.iter().find(|of| of.behind.contains_key(&id)).is_some_and(|of| of.differing.contains(&id))
        });
        let settled = losses
            .without(&disputed)
            .filter(|id, _| is_best && done.iter().any(|of| of.settled.contains(&id)));
        self.show(&done, output)?;
        if self.dry_run {
            losses.without(&settled).report(&Losses::default());
        } else {
            let mut repairs = Repairs::none(present.owners.first_count());
            let unfinished = disputed.partitions();
            for id in done[0].behind.keys().filter(|id| !unfinished.contains(id)) {
                repairs.add(*id, known.last_recovery(*id), &last);
            }
            Box::pin(settled.end(self.client, &repairs)).await?;
            losses.without(&disputed).report(&settled);
            if !disputed.is_empty() {
                return Err(Error::Conflict(format!(
                    "partition {0} stays closed, because keys that were written since its recovery differ from this \
                     backup. If a restore of an older backup has written them, repeat this command for --partition {0} \
                     with --overwrite. If applications have, accept the records as they are with `{1}`",
                    listed(&disputed.partitions()),
                    disputed.abandon_command()
                )));
            }
        }
        Ok(())
    }

    /// Drops the chains since the last loss before the `later` state, and returns the partitions of that loss.
    fn go_back(self, directory: &mut Directory, later: &Summary) -> Result<Option<BTreeSet<u32>>, Error> {
        let Some(loss) = directory.last_loss(later, |id, _| self.wants(id))? else { return Ok(None) };
        directory.chains.truncate(loss.chain + 1);
        Ok(Some(loss.partitions))
    }

    /// A backup between two losses may lack what the repair of the first has given back. Overwriting would undo that.
    fn refuse_undoing_a_repair(self, directory: &Directory, last: &Summary) -> Result<(), Error> {
        if !replaces(self.existing) {
            return Ok(());
        }
        let at = last.at();
        self.go_back(&mut directory.clone(), last)?.map_or(Ok(()), |lost| {
            Err(Error::Conflict(format!(
                "partition {} had lost data before the backup as of {at}, and --overwrite may undo the repair of \
                 that; nothing was written. To go back to this backup all the same, add --until {at}",
                listed(&lost)
            )))
        })
    }

    fn wants(self, partition: u32) -> bool {
        self.partitions.is_empty() || self.partitions.contains(&partition)
    }

    /// Repairs the losses before the directory's last chain, which ends in the `later` state. They may have been
    /// repaired long ago, so no flag forces them, and one that cannot be repaired safely is left with a warning. Returns
    /// whether all were repaired.
    async fn repair_earlier(
        self,
        mut directory: Directory,
        mut later: Summary,
        known: &Known<'_>,
        done: &mut Vec<Repaired>,
    ) -> Result<bool, Error> {
        let mut is_complete = true;
        while directory.chains.pop().is_some()
            && let Some(lost) = self.go_back(&mut directory, &later)?
        {
            let backup = Input {
                files: Files::Directory(directory.clone()),
                until: None,
                survivors: Survivors::default(),
            }
            .check(None)?;
            later = backup.last().clone();
            let (at, unforced) =
                (backup.last().at(), LostWrites { partitions: &lost, existing: Existing::Fail, ..self });
            let repaired = Box::pin(unforced.repair(backup, known, done)).await;
            is_complete &= repaired.is_ok();
            match repaired {
                Err(Error::Conflict(why)) => note(format_args!(
                    "warning: partition {0} had an earlier loss. Unless you have repaired that, repeat this with \
                     --partition {0} --until {at}, and mind that {why}",
                    listed(&lost)
                )),
                repaired => done.push(repaired?),
            }
        }
        Ok(is_complete)
    }

    /// Repairs one loss. Those that are `done` came after it.
    async fn repair(self, backup: Backup, known: &Known<'_>, done: &[Repaired]) -> Result<Repaired, Error> {
        let (client, at) = (self.client, backup.last().at());
        let Known { present, losses, repairs } = known;
        let mut behind = partitions_behind(&backup, present, |id| self.wants(id))?;
        let has_later =
            |id: &u32, _: &mut u64| repairs.has_later(*id, known.last_recovery(*id), backup.last());
        let overtaken = behind.extract_if(.., has_later).map(|(id, _)| id).collect();
        let count = present.owners.count();
        let settled =
            losses.filter(|id, recovery| self.wants(id) && backup.combined.can_repair(id, count, recovery));
        let settled = settled.partitions();
        if behind.is_empty() {
            return Ok(Repaired {
                at,
                behind,
                overtaken,
                counts: Counts::default(),
                settled,
                differing: BTreeSet::new(),
            });
        }
        let only = Only::among(behind.keys().copied().collect(), present.owners.clone())?;
        let plan = backup.plan(b"").for_cluster(client, true).await?;
        let prepared = Prepared::select(backup, plan, Bytes::new(), Some(only))?;
        prepared.plan.check_rights(client, prepared.records()).await?;

        let mut changed = KeySetBuilder::default();
        let mut knows_deletes =
            done.iter().all(|later| behind.keys().all(|id| !later.behind.contains_key(id)));
        for (partition, backed_up) in &behind {
            knows_deletes &= !has_recovered_twice(*backed_up, present.now.positions[partition]);
            knows_deletes &= present.recoveries_after(*partition, *backed_up) < 2;
            knows_deletes &= Box::pin(present.changed_since_recovery(*partition, &mut changed)).await?;
        }
        let mut changed = changed.finish()?;
        let overwrite = replaces(self.existing);
        let in_flight = self.in_flight.min(GETS_IN_FLIGHT_MAX);
        let repair = Repair {
            client,
            writer: self.writer,
            prepared: &prepared,
            behind: &behind,
            owners: &present.owners,
            overwrite,
            in_flight,
            dry_run: self.dry_run,
            lists: self.lists,
        };
        if overwrite || !knows_deletes && self.existing == Existing::Fail {
            let (Counts { written, updated, deleted, kept }, _) =
                Repair { overwrite: false, dry_run: true, lists: false, ..repair }.run(&mut changed).await?;
            if overwrite {
                note(format_args!(
                    "warning: --overwrite undoes the changes of {kept} keys since the recovery"
                ));
            } else if let differing @ 1.. = written + updated + deleted + kept
                && done.iter().any(|later| later.shares_recovery(&behind, present))
            {
                return Err(Error::Conflict(format!(
                    "{differing} keys differ from that backup, and nothing shows whether they were lost then or \
                     written since. To go back to it for all of them, also add --overwrite"
                )));
            } else if written > 0 {
                return Err(Error::Conflict(format!(
                    "{written} records of the backup are missing, and the brokers no longer know whether clients have \
                     deleted them since the recovery; none was written. To write them, add --keep-existing"
                )));
            }
        }
        let (counts, differing) = repair
            .run(&mut changed)
            .await
            .map_err(|error| error.context("", "; the same command continues it"))?;
        Ok(Repaired { at, behind, overtaken, counts, settled, differing })
    }

    fn show(self, done: &[Repaired], output: Output) -> Result<(), Error> {
        let sum = |count: fn(&Counts) -> u64| done.iter().map(|of| count(&of.counts)).sum::<u64>();
        let partitions: BTreeSet<u32> = done.iter().flat_map(|of| of.behind.keys()).copied().collect();
        let data = json!({
            "dryRun": self.dry_run, "partitions": partitions, "at": done.first().map(|latest| latest.at),
            "written": sum(|of| of.written), "updated": sum(|of| of.updated), "deleted": sum(|of| of.deleted),
            "kept": sum(|of| of.kept),
        });
        let text = done.iter().flat_map(|of| of.lines(self.dry_run)).collect::<Vec<_>>().join("\n");
        if self.lists {
            note(text);
            return Ok(());
        }
        output.show(|| text, || data)?;
        if let kept @ 1.. = sum(|of| of.kept) {
            // A backup before an earlier loss always differs in what was written between the two.
            let way_back = if done.len() == 1 {
                " If a restore of an older backup has, add --overwrite, which undoes every change since the recovery in \
                 these partitions, also those of clients"
            } else {
                ""
            };
            note(format_args!(
                "note: {kept} keys still differ from the backup, and `{}` lists them. That is right if clients have \
                 changed them.{way_back}",
                command_line::with_diff()
            ));
        }
        Ok(())
    }
}

/// The partitions that lack writes of the backup, each with the position that the backup has for its keys.
fn partitions_behind(
    backup: &Backup,
    present: &Present,
    is_wanted: impl Fn(u32) -> bool,
) -> Result<Positions, Error> {
    const FALLBACK: &str = "nothing was written. In place of --lost-writes, --diff lists the records that differ, --keep-existing adds those that are missing, including deleted ones, and --overwrite also replaces those that differ, even where the cluster's are later";
    let last = backup.last();
    let Some(ending) = last.ending.as_ref() else {
        return Err(Error::Conflict(format!(
            "--lost-writes needs a backup by release 0.5.0 or later; {FALLBACK}"
        )));
    };
    let mut forks = present.forks(last);
    forks.retain(|id, _| is_wanted(*id));
    let with = |is_unknown: bool| -> BTreeSet<u32> {
        forks.iter().filter(|(_, it)| (**it == Survivor::Unknown) == is_unknown).map(|(id, _)| *id).collect()
    };
    let (unknown, known) = (with(true), with(false));
    if !unknown.is_empty() {
        let others =
            (!known.is_empty()).then(|| format!(" --partition {} repairs the others.", listed(&known)));
        return Err(Error::Conflict(format!(
            "nothing shows that the survivor of partition {} only lagged behind the backup as of {}. It may have other \
             writes after a revert to snapshots, be a very old copy, or have recovered under a release before 0.6.0, or \
             the file may be the disk of a deposed leader or of a diverged replica; {FALLBACK}.{} To accept the records \
             as they are, run `{}`",
            listed(&unknown),
            last.at(),
            others.unwrap_or_default(),
            abandon_command(&unknown)
        )));
    }
    if forks.is_empty() {
        let earlier = ever_lost(&ending.positions, present.owners.first_count());
        let remedy = if earlier.is_empty() {
            "To undo a delete, or after all disks were put back to a snapshot, give --keep-existing or \
             --overwrite instead, and --until a time before that"
                .to_owned()
        } else {
            format!(
                "Partition {} had one before it: name an earlier backup. If there is none, accept the records as they are with `{}`",
                listed(&earlier),
                abandon_command(&earlier)
            )
        };
        let missing = last.header.missing();
        let which = if missing.is_empty() {
            String::new()
        } else {
            format!("the file lacks partition {}, and of the others, ", listed(&missing))
        };
        return Err(Error::Conflict(format!(
            "{which}no partition has recovered from a loss since the backup as of {}; nothing was written. {remedy}",
            last.at()
        )));
    }
    let behind = forks.into_iter().filter_map(|(id, survivor)| match survivor {
        Survivor::Behind { backed_up } => Some((id, backed_up)),
        Survivor::Ahead | Survivor::Unknown => None,
    });
    Ok(behind.collect())
}

#[cfg(test)]
mod tests {
    use evenkeel_admin::testing::FakeGateway;
    use evenkeel_protocol::ClusterUuid;

    use super::*;
    use crate::source::last_summary;
    use crate::source::tests::{LOST_AT, chain};

    #[tokio::test]
    async fn a_backup_after_an_earlier_loss_overwrites_nothing_unasked() {
        let (folder, cluster) = (tempfile::tempdir().unwrap(), ClusterUuid::random());
        let (client, partitions) = (&FakeGateway::default().client().await, &BTreeSet::new());
        for (minute, is_refused) in [(1, false), (LOST_AT + 1, true)] {
            chain(folder.path(), cluster, &[minute]);
            let directory = Directory::open(folder.path(), None).unwrap();
            let last = last_summary(folder.path(), directory.chains.last().unwrap()).unwrap();
            let refused = [Existing::Fail, Existing::ReplaceUnlessLocked].map(|existing| {
                let lost = LostWrites {
                    client,
                    writer: client,
                    partitions,
                    existing,
                    in_flight: 1,
                    dry_run: false,
                    lists: false,
                };
                lost.refuse_undoing_a_repair(&directory, &last).is_err()
            });
            assert_eq!(refused, [false, is_refused]);
        }
    }
}
