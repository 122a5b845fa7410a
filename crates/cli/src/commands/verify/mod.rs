//! `evenkeel verify`: has every replica hash its stored records, and reports whether they agree and are
//! in the right partition.

mod repair;

use std::collections::BTreeSet;
use std::io::IsTerminal;

use clap::Args;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::client::verify_api::VerifyApi;
use evenkeel_admin::failure::{EXIT_UNHEALTHY, Failure};
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::{bar, note, print, say};
use evenkeel_api::Open;
use evenkeel_api::verify::{Verdict, VerifyProgress, VerifyResult};
use evenkeel_protocol::SYSTEM_GROUP;
use serde_json::{Value, json};

use crate::commands::records::fence::FenceArgs;

#[derive(Args, Debug)]
pub struct VerifyArgs {
    /// Only this partition, 0 for the system group; may be repeated [default: all]
    #[arg(long, value_name = "ID", value_delimiter = ',')]
    partition: Vec<u32>,
    /// Move misplaced records to their own partitions; where the key exists there, print and drop the misplaced one
    #[arg(long)]
    repair: bool,
    /// Output format; ndjson prints each partition as soon as it is done
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

pub async fn run(args: VerifyArgs, connection: &Connection) -> Result<(), Failure> {
    if args.repair && matches!(args.output, Output::Json | Output::Yaml) {
        return Err(Failure::usage(
            "--repair prints each record before it drops it, so it cannot print one document; use --output ndjson",
        ));
    }
    let api = VerifyApi::connect(connection.http()?, &connection.cluster_api()?).await?;
    let partitions = chosen(&args.partition, api.partitions_count())?;
    let mut results = Vec::new();
    let mut verdicts = Vec::new();
    for (done, partition) in partitions.iter().copied().enumerate() {
        let step = format!("partition {partition} ({} of {})", done + 1, partitions.len());
        let (mut verified, mut raw) = verify(&api, partition, &step, args.output).await?;
        if args.repair && verified.misplaced.as_ref().is_some_and(|found| found.count > 0) {
            FenceArgs::of_job()?.check(connection).await?;
            note(format_args!(
                "repairing partition {partition}: watches, mirrors and exporters see a delete for each misplaced record, so \
                 start them again from a list afterwards"
            ));
            repair::run(&api, partition, args.output).await?;
            (verified, raw) = verify(&api, partition, &step, args.output).await?;
        }
        match args.output {
            Output::Table | Output::Wide => show(&verified, args.output)?,
            Output::Ndjson => args.output.print(raw)?,
            Output::Json | Output::Yaml => results.push(raw),
        }
        verdicts.push(verified.verdict);
    }
    let problem = problem(&verdicts);
    match args.output {
        Output::Json | Output::Yaml => {
            args.output.print(json!({"consistent": problem.is_none(), "partitions": results}))?
        }
        Output::Table | Output::Wide if problem.is_none() => print("verified: all replicas agree")?,
        _ => {}
    }
    problem.map_or(Ok(()), |message| Err(Failure::new(EXIT_UNHEALTHY, message)))
}

/// Verifies one partition, and shows the progress.
async fn verify(
    api: &VerifyApi,
    partition: u32,
    step: &str,
    output: Output,
) -> Result<(VerifyResult, Value), Failure> {
    let bar = bar("{msg}  {elapsed}");
    let show_progress = |VerifyProgress { records_hashed, records_total, records_scanned, .. }| {
        let text = match records_scanned {
            0 => format!("{step}: {records_hashed} of {records_total} records hashed"),
            _ => format!("{step}: {records_scanned} records searched for misplaced ones"),
        };
        if std::io::stderr().is_terminal() {
            bar.set_message(text);
        } else if records_total > 0 && output.is_human_readable() {
            note(text);
        }
    };
    let verified = api.verify(partition, show_progress).await;
    bar.finish_and_clear();
    verified
}

/// Why the command fails, if it does.
fn problem(verdicts: &[Open<Verdict>]) -> Option<String> {
    let count = |wanted| verdicts.iter().filter(|verdict| **verdict == wanted).count();
    let (all, misplaced) = (verdicts.len(), count(Verdict::Misplaced));
    match (all - count(Verdict::Consistent) - misplaced, misplaced) {
        (0, 0) => None,
        (0, _) => Some(format!(
            "records are misplaced in {misplaced} of {all} partitions; run `evenkeel verify --repair`"
        )),
        (failed, _) => Some(format!("replicas differ or were not verified in {failed} of {all} partitions")),
    }
}

fn show(verified: &VerifyResult, output: Output) -> Result<(), Failure> {
    say(lines(verified, output))?;
    // Not through `say`, which would complete a key that looks like a command.
    let mut examples = verified.misplaced.iter().flat_map(|found| &found.examples);
    examples.try_for_each(|record| print(format_args!("  misplaced: {}", repair::key_of(record))))
}

/// Checks every id before any replica starts to hash.
fn chosen(given: &[u32], partitions_count: u32) -> Result<BTreeSet<u32>, Failure> {
    if given.is_empty() {
        return Ok((SYSTEM_GROUP.0..=partitions_count).collect());
    }
    match given.iter().find(|id| **id > partitions_count) {
        Some(id) => Err(Failure::not_found(format!(
            "partition {id} does not exist; give --partition 1 to {partitions_count}, or 0 for the system group"
        ))),
        None => Ok(given.iter().copied().collect()),
    }
}

/// A line for the partition, and an indented one for each problem.
fn lines(verified: &VerifyResult, output: Output) -> String {
    let VerifyResult { partition_id, verdict, position, replicas, quarantined, problems, .. } = verified;
    let system = if *partition_id == SYSTEM_GROUP.0 { " (system group)" } else { "" };
    let hashed = replicas.iter().filter(|replica| replica.hash.is_some()).count();
    let at = position.map(|position| format!(" at position {position}")).unwrap_or_default();
    let verdict = verdict.to_string().to_lowercase();
    let mut lines = vec![format!(
        "partition {partition_id}{system}: {verdict}, {hashed} of {} replicas hashed{at}",
        replicas.len()
    )];
    for replica in replicas.iter().filter(|_| output == Output::Wide) {
        if let (Some(records), Some(hash)) = (replica.records, &replica.hash) {
            lines.push(format!("broker {}: {records} records, hash {hash}", replica.node_id));
        }
    }
    lines.extend(problems.iter().cloned());
    lines.extend(quarantined.iter().map(|node| format!("the replica on broker {node} is now quarantined")));
    lines.join("\n  ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repair_is_suggested_once_the_replicas_agree() {
        use Verdict::{Consistent, Diverged, Misplaced};
        let of = |verdicts: [Verdict; 2]| problem(&verdicts.map(Open::from));
        assert_eq!(of([Consistent, Consistent]), None);
        assert!(
            of([Consistent, Misplaced])
                .unwrap()
                .ends_with("1 of 2 partitions; run `evenkeel verify --repair`")
        );
        assert!(of([Diverged, Misplaced]).unwrap().starts_with("replicas differ"));
    }

    #[test]
    fn all_partitions_include_the_system_group() {
        assert_eq!(chosen(&[], 2).unwrap(), BTreeSet::from([0, 1, 2]));
        assert_eq!(chosen(&[2, 0, 2], 2).unwrap(), BTreeSet::from([0, 2]));
        assert!(chosen(&[1, 3], 2).unwrap_err().message.starts_with("partition 3 does not exist"));
    }
}
