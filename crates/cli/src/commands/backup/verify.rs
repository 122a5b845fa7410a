//! `evenkeel backup verify`: makes the check with which a restore begins, without a cluster.

use std::path::PathBuf;

use clap::Args;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::Output;
use evenkeel_input::escape;
use serde_json::json;

use super::format::Summary;
use super::record::record;
use super::source::{Source, check};

#[derive(Args, Debug)]
pub struct VerifyArgs {
    /// File that `evenkeel backup` wrote; - reads standard input, and a directory stands for its newest backup
    file: PathBuf,
    /// If it is intact, connect to its cluster and record it as a successful backup; for one that went through
    /// a pipe
    #[arg(long)]
    record: bool,
    /// Output format of the summary
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

pub async fn run(args: VerifyArgs, connection: &Connection) -> Result<(), Failure> {
    let Source { name, file } = Source::open(&args.file)?;
    let summary = check(&name, file)?.summary;
    if args.record {
        let recorded = async { record(&connection.client().await?, &summary).await };
        recorded.await.map_err(|Failure { code, message }| {
            Failure::new(code, format!("{name} is intact, but was not recorded: {message}"))
        })?;
    }
    let Summary { header, counts } = summary;
    let cluster = header.cluster().map(|uuid| uuid.to_string());
    let origin = cluster.as_ref().map_or_else(|| header.brokers.join(", "), |uuid| format!("cluster {uuid}"));
    args.output.show(
        || {
            format!(
                "{name} is intact: {counts}\nbegun at {} on {}",
                escape(&header.begun_at),
                escape(&origin)
            )
        },
        || {
            json!({
                "file": name, "records": counts.listed, "changes": counts.changes, "begunAt": header.begun_at,
                "clusterUuid": cluster, "brokers": header.brokers, "partitions": header.partitions,
                "recorded": args.record,
            })
        },
    )
}
