//! `evenkeel pools`, `lock` and `elect`: pools and locks without any code, and the operator's view of them.

mod descendants;
pub mod elect;
pub mod guard;
mod interventions;
mod job;
pub mod lock;
mod member;
mod run;
mod waiting;

use std::collections::BTreeMap;

use clap::{Args, Subcommand};
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::{EXIT_TRANSFERS_FAILED, Failure};
use evenkeel_admin::output::format::{Output, PrintArgs};
use evenkeel_admin::output::tables::{Table, right_align, table};
use evenkeel_api::ownership::{OwnerCounts, OwnershipRebalance};
use evenkeel_api::pools::{Pool, PoolMember};
use evenkeel_cluster::words::listed;
use serde_json::json;

/// Only `--output wide` shows more ranges of a member's shards.
const RANGES_MAX: usize = 8;

#[derive(Debug, Subcommand)]
pub enum Part {
    /// Join a pool, and keep one process of the command running for each shard owned; it gets EVENKEEL_SHARD,
    /// EVENKEEL_SHARDS, EVENKEEL_FENCE_TOKEN and EVENKEEL_FENCE
    Run(run::RunArgs),
    /// List the pools and locks
    List(PrintArgs),
    /// Show a pool's members, and the shards that each owns
    Describe(PoolArgs),
    /// Move shards from the members that own too many; exits 6 if some were declined
    Rebalance {
        #[command(flatten)]
        pool: PoolArgs,
        /// Show what members would be asked, without asking them
        #[arg(long)]
        dry_run: bool,
    },
    #[command(flatten)]
    Intervene(interventions::Intervention),
    /// Delete a pool or lock that has no members
    Delete(PoolArgs),
}

#[derive(Args, Debug)]
pub struct PoolArgs {
    /// Name of the pool
    #[arg(value_parser = pool_name)]
    name: String,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

fn pool_name(text: &str) -> Result<String, String> {
    match evenkeel_protocol::is_pool_name(text) {
        true => Ok(text.to_owned()),
        false => Err(format!(
            "give 1 to {} ASCII letters, digits and characters of -_.: that begin with a letter or digit; write : in place of /",
            evenkeel_protocol::POOL_NAME_BYTES_MAX
        )),
    }
}

pub async fn run(part: Part, connection: &Connection) -> Result<(), Failure> {
    match part {
        Part::Run(args) => Box::pin(run::run(args, connection)).await,
        Part::Intervene(intervention) => interventions::run(intervention, connection).await,
        Part::List(PrintArgs { output }) => {
            let pools = connection.cluster_api()?.pools().await?;
            let text = || {
                if pools.is_empty() {
                    "there are no pools".to_owned()
                } else {
                    pools_table(&pools).to_string()
                }
            };
            output.show(text, || json!(pools))
        }
        Part::Describe(PoolArgs { name, output }) => {
            let pool = connection.cluster_api()?.pool(&name).await?;
            output.show(|| pool_text(&pool, output), || json!(pool))
        }
        Part::Rebalance { pool: PoolArgs { name, output }, dry_run } => report_rebalance(
            &connection.cluster_api()?.rebalance_pool(&name, dry_run).await?,
            dry_run,
            output,
        ),
        Part::Delete(PoolArgs { name, output }) => {
            connection.cluster_api()?.delete_pool(&name).await?;
            output.show(|| format!("deleted the pool {name}"), || json!({"deleted": name}))
        }
    }
}

fn pools_table(pools: &[Pool]) -> Table {
    let mut rows = table(["pool", "shards", "members", "unowned", "rebalances"]);
    for pool in pools {
        rows.add_row([
            pool.name.clone(),
            pool.shards.to_string(),
            pool.members.len().to_string(),
            pool.unowned.to_string(),
            if pool.automatic { "automatic" } else { "on request" }.to_owned(),
        ]);
    }
    right_align(&mut rows, &[1, 2, 3]);
    rows
}

fn pool_text(pool: &Pool, output: Output) -> String {
    const HEADER: [&str; 7] = ["member", "state", "owns", "shards", "id", "timeout", "info"];
    let is_wide = output == Output::Wide;
    let columns = if is_wide { HEADER.len() } else { 4 };
    let mut rows = table(HEADER.into_iter().take(columns));
    for member in &pool.members {
        let row = [
            member.name.clone(),
            state(member),
            member.owns.len().to_string(),
            ranges(
                member.owns.iter().map(|grant| grant.shard),
                if output.is_abridged() { RANGES_MAX } else { usize::MAX },
            ),
            member.member_id.clone(),
            format!("{} ms", member.timeout_ms),
            member.info.clone(),
        ];
        rows.add_row(&row[..columns]);
    }
    right_align(&mut rows, &[2]);
    let Pool { name, shards, unowned, members, .. } = pool;
    let mut summary = format!("pool {name}: shards {shards}, unowned {unowned}, members {}", members.len());
    if !pool.failing.is_empty() {
        let mut failing = table(["failing shard", "failures", "last error"]);
        for shard in &pool.failing {
            failing.add_row([shard.shard.to_string(), shard.failures.to_string(), shard.error.clone()]);
        }
        summary = format!("{summary}, failing {}\n\n{failing}", pool.failing.len());
    }
    if members.is_empty() { summary } else { format!("{rows}\n{summary}") }
}

fn state(member: &PoolMember) -> String {
    match member.unloading.len() {
        _ if member.leaving => "leaving".to_owned(),
        _ if !matches!(member.state.as_str(), "" | "active") => member.state.clone(),
        0 => "active".to_owned(),
        shards => format!("unloading {shards}"),
    }
}

/// Ascending numbers as `0-3, 7`.
fn ranges(numbers: impl Iterator<Item = u32>, ranges_max: usize) -> String {
    let numbers: Vec<u32> = numbers.collect();
    let mut ranges =
        numbers.chunk_by(|number, next| next.checked_sub(1) == Some(*number)).map(|run| match run {
            [first, .., last] => format!("{first}-{last}"),
            single => listed(single),
        });
    let shown: Vec<String> = ranges.by_ref().take(ranges_max).collect();
    listed(shown.into_iter().chain(ranges.next().map(|_| "…".to_owned())))
}

fn report_rebalance(result: &OwnershipRebalance, dry_run: bool, output: Output) -> Result<(), Failure> {
    let OwnershipRebalance::Moved(members) = result else {
        return output.show(|| "balanced: nothing to move", || json!(result));
    };
    let requested: u64 = members.values().map(|counts| counts.requested_unload_count).sum();
    let accepted: u64 = members.values().map(|counts| counts.accepted_unload_count).sum();
    let summary = match dry_run {
        true => format!("dry run: members would be asked to release {requested}; nothing was changed"),
        false => format!("members released {accepted} of the {requested} that they were asked for"),
    };
    output.show(|| format!("{}\n{summary}", counts_table(members)), || json!(result))?;
    if accepted < requested && !dry_run {
        return Err(Failure::new(
            EXIT_TRANSFERS_FAILED,
            "some shards were declined, or not released in time; another rebalance asks for others",
        ));
    }
    Ok(())
}

fn counts_table(members: &BTreeMap<String, OwnerCounts>) -> Table {
    let mut rows = table(["member", "before", "asked for", "released", "after"]);
    for (name, counts) in members {
        let counts = [
            counts.previous_configs_count,
            counts.requested_unload_count,
            counts.accepted_unload_count,
            counts.current_configs_count,
        ];
        rows.add_row(std::iter::once(name.clone()).chain(counts.map(|count| count.to_string())));
    }
    right_align(&mut rows, &[1, 2, 3, 4]);
    rows
}

#[cfg(test)]
mod tests {
    use evenkeel_api::pools::Grant;

    use super::*;

    #[test]
    fn a_member_is_a_row_whatever_its_name() {
        let owns = [0, 1, 2, 5, 7, 8].map(|shard| Grant { shard, token: 1 }).into();
        let member = PoolMember { name: "a\nb".into(), owns, unloading: vec![5], ..PoolMember::default() };
        let pool =
            Pool { name: "jobs".into(), shards: 9, unowned: 3, members: vec![member], ..Pool::default() };
        let expected = "\
╭────────┬─────────────┬──────┬─────────────╮
│ member ┆ state       ┆ owns ┆ shards      │
╞════════╪═════════════╪══════╪═════════════╡
│ a\\nb   ┆ unloading 1 ┆    6 ┆ 0-2, 5, 7-8 │
╰────────┴─────────────┴──────┴─────────────╯
pool jobs: shards 9, unowned 3, members 1";
        assert_eq!(pool_text(&pool, Output::Table), expected);
        assert_eq!(ranges([1, 3, 5].into_iter(), 2), "1, 3, …");
    }

    #[test]
    fn a_declined_shard_exits_with_6() {
        let code = |accepted_unload_count| {
            let counts =
                OwnerCounts { requested_unload_count: 2, accepted_unload_count, ..Default::default() };
            let result = OwnershipRebalance::Moved([("a".to_owned(), counts)].into());
            report_rebalance(&result, false, Output::Json).map_err(|failure| failure.code)
        };
        assert_eq!([code(2), code(1)], [Ok(()), Err(6)]);
    }

    #[test]
    fn a_name_cannot_change_the_path_of_a_request() {
        assert!(["", "..", "a/b", "a?dryRun=true"].iter().all(|name| pool_name(name).is_err()));
    }
}
