//! `evenkeel verify`: has every replica hash its stored records, and reports whether they agree.

use std::collections::BTreeSet;
use std::io::IsTerminal;

use clap::Args;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::client::verify_api::VerifyApi;
use evenkeel_admin::failure::{EXIT_UNHEALTHY, Failure};
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::{bar, note, print, say};
use evenkeel_api::verify::{Verdict, VerifyProgress, VerifyResult};
use evenkeel_protocol::SYSTEM_GROUP;
use serde_json::json;

#[derive(Args, Debug)]
pub struct VerifyArgs {
    /// Only this partition, 0 for the system group; may be repeated [default: all]
    #[arg(long, value_name = "ID", value_delimiter = ',')]
    partition: Vec<u32>,
    /// Output format; ndjson prints each partition as soon as it is done
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

pub async fn run(args: VerifyArgs, connection: &Connection) -> Result<(), Failure> {
    let api = VerifyApi::connect(connection.http()?, connection.apis()).await?;
    let partitions = chosen(&args.partition, api.partitions_count())?;
    let bar = bar("{msg}  {elapsed}");
    let (mut results, mut failed) = (Vec::new(), 0);
    for (done, partition) in partitions.iter().copied().enumerate() {
        let show_progress = |VerifyProgress { records_hashed, records_total, .. }| {
            let step = format!("partition {partition} ({} of {})", done + 1, partitions.len());
            let text = format!("{step}: {records_hashed} of {records_total} records hashed");
            if std::io::stderr().is_terminal() {
                bar.set_message(text);
            } else if records_total > 0 && args.output.is_human_readable() {
                note(text);
            }
        };
        let (verified, raw) =
            api.verify(partition, show_progress).await.inspect_err(|_| bar.finish_and_clear())?;
        failed += usize::from(verified.verdict != Verdict::Consistent);
        match args.output {
            Output::Table | Output::Wide => bar.suspend(|| say(lines(&verified, args.output)))?,
            Output::Ndjson => bar.suspend(|| args.output.print(raw))?,
            Output::Json | Output::Yaml => results.push(raw),
        }
    }
    bar.finish_and_clear();
    match args.output {
        Output::Json | Output::Yaml => {
            args.output.print(json!({"consistent": failed == 0, "partitions": results}))?
        }
        Output::Table | Output::Wide if failed == 0 => print("verified: all replicas agree")?,
        _ => {}
    }
    if failed == 0 {
        return Ok(());
    }
    let message =
        format!("replicas differ or were not verified in {failed} of {} partitions", partitions.len());
    Err(Failure::new(EXIT_UNHEALTHY, message))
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
    fn all_partitions_include_the_system_group() {
        assert_eq!(chosen(&[], 2).unwrap(), BTreeSet::from([0, 1, 2]));
        assert_eq!(chosen(&[2, 0, 2], 2).unwrap(), BTreeSet::from([0, 2]));
        assert!(chosen(&[1, 3], 2).unwrap_err().message.starts_with("partition 3 does not exist"));
    }
}
