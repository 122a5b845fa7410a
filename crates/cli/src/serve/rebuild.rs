//! `evenkeel broker rebuild`: discards replicas of a stopped broker, so that it fetches them from its peers.

use std::collections::BTreeSet;
use std::io;
use std::ops::RangeInclusive;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use clap::Args;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::{note, target};
use evenkeel_broker::{Affected, BrokerError, Others};
use evenkeel_cluster::words::listed;
use evenkeel_protocol::NodeId;
use evenkeel_settings::SettingsArgs;
use rustix::process::{Gid, Uid, geteuid};
use rustix::thread::{set_thread_gid, set_thread_groups, set_thread_uid};

use crate::broker_settings::BrokerSettings;
use crate::partition_range::partitions;
use crate::serve::embedded::failure;
use crate::{runtime, server_settings};

/// Health knows nothing of backups, so it cannot ask for this step.
const LOST_WRITES: &str = "once the cluster is healthy, apply the writes that only a backup has with `evenkeel restore BACKUP --lost-writes`";

/// Which replicas, of which broker.
#[derive(Args, Debug)]
pub struct RebuildArgs {
    /// TOML file with the broker's settings
    #[arg(long, value_name = "FILE", env = "EVENKEEL_CONFIG")]
    config: Option<PathBuf>,
    /// Partition whose replica to fetch from its peers, 0 for the system group; may be repeated, or a list such
    /// as 0-3,7 [default: the damaged ones]
    #[arg(long, value_name = "N", value_delimiter = ',', value_parser = partitions)]
    partition: Vec<RangeInclusive<u32>>,
    /// Every replica of this broker
    #[arg(long, conflicts_with = "partition")]
    all: bool,
    /// Skip checking that the other brokers have the data. Use this only if they have it but are down:
    /// otherwise the partition is lost
    #[arg(long)]
    others_are_whole: bool,
    /// A broker that still has the data, if a majority of replicas is lost permanently; may be repeated.
    /// Writes that only the lost replicas had are gone, and watches must start again from a list
    #[arg(long, value_name = "BROKER", conflicts_with = "others_are_whole")]
    rely_on: Vec<u64>,
    /// Discard nothing, and let this broker's old copy of the partitions serve, because no broker has a newer
    /// one. Writes since the copy was made are gone
    #[arg(long, conflicts_with_all = ["others_are_whole", "rely_on"])]
    keep_copy: bool,
    #[command(flatten)]
    settings: SettingsArgs<BrokerSettings>,
}

pub fn run(args: RebuildArgs) -> Result<(), Failure> {
    let (options, _) = server_settings::load_and_warn(&args.settings, args.config.as_deref())?.split();
    target::announce(Some(&options.cluster.id), &[], None);
    let named = if args.all {
        Affected::All
    } else {
        Affected::Groups(args.partition.into_iter().flatten().collect())
    };
    let directory = options.data.directory.clone();
    if args.keep_copy {
        let kept = as_owner(&directory, || evenkeel_broker::keep_copy(options, named))?;
        note(format_args!("keeping the old copy of partitions {}; 0 is the system group", listed(&kept)));
        note("start the broker, and follow `evenkeel health`");
        note(LOST_WRITES);
        return Ok(());
    }
    let loses_writes = !args.rely_on.is_empty();
    let others = match args.others_are_whole {
        true => Others::Whole,
        false if args.rely_on.is_empty() => Others::Asked,
        false => Others::LostBut(args.rely_on.into_iter().map(NodeId).collect()),
    };
    let forgotten = as_owner(&directory, || evenkeel_broker::rebuild(options, named.clone(), others))?;
    let (done, then) = match forgotten.groups.is_empty() {
        true => ("no replica lost anything; the WAL was rewritten".to_owned(), "start the broker"),
        false => (
            format!(
                "discarded the replicas of partitions {}; 0 is the system group",
                listed(&forgotten.groups)
            ),
            "start the broker: it recovers them from its peers and does not vote in them until then",
        ),
    };
    note(done);
    if let Some(why) = unnamed(&named, &forgotten.groups) {
        note(why);
    }
    for directory in forgotten.kept {
        note(format_args!(
            "the previous data is in {}; delete it once the broker has recovered",
            directory.display()
        ));
    }
    note(then);
    if loses_writes {
        note(LOST_WRITES);
    }
    Ok(())
}

/// Explains why more replicas were discarded than were named.
fn unnamed(named: &Affected, discarded: &BTreeSet<u32>) -> Option<&'static str> {
    matches!(named, Affected::Groups(named) if !named.is_empty() && !discarded.is_subset(named))
        .then_some("those that you did not name were still recovering")
}

/// Runs `work` as the directory's owner, on a thread of its own, since the user is set for each thread.
fn as_owner<T: Send, F: Future<Output = Result<T, BrokerError>>>(
    directory: &str,
    work: impl FnOnce() -> F + Send,
) -> Result<T, Failure> {
    let run = || {
        become_owner(directory).map_err(|error| {
            Failure::failed(format!("data directory {directory}: {error}; run the command as its owner"))
        })?;
        let done = runtime::start(0)?.block_on(work());
        done.map_err(|error| failure(error.is_configuration(), error.to_string()))
    };
    std::thread::scope(|scope| scope.spawn(run).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Makes this thread, and those that it starts, write as the directory's owner. The broker's user often has
/// no shell, so root runs the command, and the broker could not read files that belong to root.
fn become_owner(directory: &str) -> io::Result<()> {
    let owner = match std::fs::metadata(directory) {
        Ok(directory) => directory,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    if !geteuid().is_root() || owner.uid() == 0 {
        return Ok(());
    }
    set_thread_groups(&[])?;
    set_thread_gid(Gid::from_raw(owner.gid()))?;
    Ok(set_thread_uid(Uid::from_raw(owner.uid()))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unnamed_replicas_are_explained() {
        let named = Affected::Groups([7].into());
        assert!(unnamed(&named, &[3, 7].into()).is_some());
        assert_eq!(unnamed(&named, &[7].into()), None);
    }

    #[test]
    fn partitions_are_single_or_a_bounded_range() {
        assert_eq!([partitions("7"), partitions("0-3")], [Ok(7..=7), Ok(0..=3)]);
        for wrong in ["", "3-0", "-1", "1-", "0-4000000000"] {
            assert!(partitions(wrong).is_err(), "{wrong}");
        }
    }
}
