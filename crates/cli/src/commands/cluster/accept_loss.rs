//! `evenkeel cluster accept-loss`: lets partitions that have lost all replicas begin again, empty.

use std::ops::RangeInclusive;

use clap::Args;
use evenkeel_admin::client::cluster_api::ClusterApi;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::polling::{EXTRAS_TIMEOUT, with_timeout};
use evenkeel_api::changes::{AcceptLossRequest, Map};
use evenkeel_cluster::advice::ranges;
use evenkeel_protocol::{PartitionId, SYSTEM_GROUP};
use serde_json::json;

use crate::commands::confirmation;
use crate::partition_range::partitions;

#[derive(Args, Debug)]
pub struct AcceptLossArgs {
    /// Partition that has lost all replicas, 0 for the system group; may be repeated, or a list such as 0-3,7
    #[arg(long, required = true, value_name = "N", value_delimiter = ',', value_parser = partitions)]
    partition: Vec<RangeInclusive<u32>>,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

pub async fn run(args: AcceptLossArgs, api: &ClusterApi) -> Result<(), Failure> {
    let request = AcceptLossRequest { partitions: args.partition.into_iter().flatten().collect() };
    let lost = listed(&request.partitions);
    if !args.yes {
        api.accept_loss(&request, true).await?;
        let question = format!("give up all data of partition {lost} for good?");
        if !confirmation::ask(&question, "nothing was changed")? {
            return Err(Failure::usage(format!(
                "partition {lost} is lost, but there is no terminal to ask on; add --yes to give up its data for good"
            )));
        }
    }
    let accepted = api.accept_loss(&request, false).await?;
    let affected: Vec<u32> = accepted
        .partitions
        .iter()
        .chain(&accepted.also_restore)
        .copied()
        .filter(|id| *id != SYSTEM_GROUP.0)
        .collect();
    let map = with_timeout(EXTRAS_TIMEOUT, Box::pin(api.map())).await.unwrap_or_default();
    let (keyless, with_records): (Vec<u32>, Vec<u32>) =
        affected.iter().copied().partition(|id| is_keyless(*id, &affected, &map));
    let mut text = format!("partition {lost} begins again, empty");
    if !accepted.also_restore.is_empty() {
        text += &format!(
            "; an unfinished split shares its keys with partition {}",
            listed(&accepted.also_restore)
        );
    }
    if !keyless.is_empty() {
        text += &format!(
            "\npartition {} owned no key yet, and needs no restore; open watches may end, and a continuous backup \
             may begin a new chain",
            listed(&keyless)
        );
    }
    if !with_records.is_empty() {
        let refill = listed(&with_records);
        let what = if keyless.is_empty() { "it" } else { "the others" };
        // The loss is of the keys that they have now, and another doubling may precede the restore.
        let count = map.partitions.len().saturating_sub(1);
        let only =
            if map.first_partitions_count.is_some() { format!(" --out-of {count}") } else { String::new() };
        text += &format!(
            "\nrefill {what} with `evenkeel restore BACKUP --partition {refill} --keep-existing{only}`, or, once every \
             partition has a leader, repair all losses with `evenkeel restore BACKUP --lost-writes`. Without a backup, let \
             applications in with `evenkeel restore --abandon --partition {refill}`"
        );
    }
    args.output.show(|| &text, || json!(accepted))?;
    if accepted.leaderless.is_empty() {
        return Ok(());
    }
    Err(Failure::timed_out(format!(
        "partition {} has no leader yet; see `evenkeel health`",
        listed(&accepted.leaderless)
    )))
}

/// Whether this is a child whose parent still has all its records. A parent that may have given them up is `affected`.
fn is_keyless(id: u32, affected: &[u32], map: &Map) -> bool {
    let count = map.partitions.iter().map(|group| group.partition_id).max().unwrap_or(0);
    map.unfinished_splits.contains(&id) && !affected.contains(&id.saturating_sub(count / 2))
}

fn listed(ids: &[u32]) -> String {
    ranges(&ids.iter().copied().map(PartitionId).collect())
}

#[cfg(test)]
mod tests {
    use evenkeel_api::changes::MapPartition;

    use super::*;

    #[test]
    fn a_waiting_child_is_restored_only_with_its_parent() {
        let partitions =
            (0..=4).map(|partition_id| MapPartition { partition_id, ..MapPartition::default() }).collect();
        let map = Map { partitions, unfinished_splits: vec![3], ..Map::default() };
        assert!(is_keyless(3, &[2, 3], &map));
        assert!(!is_keyless(3, &[1, 3], &map));
        assert!(!is_keyless(4, &[4], &map));
    }
}
