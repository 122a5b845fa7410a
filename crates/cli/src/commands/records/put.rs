//! `evenkeel put`: writes one record.

use std::io::Read;

use bytes::Bytes;
use clap::Args;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::{Output, PrintArgs};
use evenkeel_admin::output::records::revision_text;
use evenkeel_client::{Expect, Revision};
use serde_json::json;

#[derive(Args, Debug)]
pub struct PutArgs {
    /// Key of the record
    key: String,
    /// Value; - reads it from standard input
    value: String,
    /// Only if the record does not exist
    #[arg(long, conflicts_with = "if_version")]
    if_absent: bool,
    /// Only if the record has this version
    #[arg(long, value_name = "N")]
    if_version: Option<u64>,
    /// Only if the record has this revision, which unlike a version never repeats
    #[arg(long, value_name = "REVISION", conflicts_with_all = ["if_absent", "if_version"])]
    if_revision: Option<Revision>,
    #[command(flatten)]
    shown: PrintArgs,
}

pub async fn run(args: PutArgs, connection: &Connection) -> Result<(), Failure> {
    let value = match args.value.as_str() {
        "-" => {
            let mut bytes = Vec::new();
            let read = std::io::stdin().lock().read_to_end(&mut bytes);
            read.map_err(|error| Failure::new(1, format!("standard input: {error}")))?;
            Bytes::from(bytes)
        }
        _ => Bytes::from(args.value),
    };
    let absent = args.if_absent.then_some(Expect::Absent);
    let expect = absent.or(args.if_version.map(Expect::Version)).or(args.if_revision.map(Expect::Revision));
    let client = connection.client().await?;
    let put = match expect {
        Some(expect) => client.put_if(args.key, value, expect).await?,
        None => client.put(args.key, value, None).await?,
    };
    let (partition, position, version) = (put.partition_id, put.position, put.version);
    let revision = revision_text(put.revision);
    let line = format!("partition {partition}, position {position}, version {version}");
    args.shown.output.show(
        || match (args.shown.output, &revision) {
            (Output::Wide, Some(revision)) => format!("{line}, revision {revision}"),
            _ => line,
        },
        || json!({"partitionId": partition, "position": position, "version": version, "revision": revision}),
    )
}
