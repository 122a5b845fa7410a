//! `evenkeel put`: writes one record.

use std::ffi::OsString;

use bytes::Bytes;
use clap::Args;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::{Output, PrintArgs};
use evenkeel_admin::output::records::revision_text;
use evenkeel_client::{ClientError, Expect, Revision};
use evenkeel_gateway::WRITE_BYTES_MAX;
use evenkeel_input::read_bytes;
use serde_json::json;
use tonic::Code;

use super::fence::FenceArgs;
use super::keys::KeyEncodingArgs;

#[derive(Args, Debug)]
pub struct PutArgs {
    /// Key of the record
    #[arg(allow_negative_numbers = true)]
    key: OsString,
    /// Value; - reads it from standard input. Put -- before one that is also a flag of this command, such as -h
    #[arg(allow_hyphen_values = true)]
    value: OsString,
    #[command(flatten)]
    keys: KeyEncodingArgs,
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
    fence: FenceArgs,
    #[command(flatten)]
    shown: PrintArgs,
}

pub async fn run(args: PutArgs, connection: &Connection) -> Result<(), Failure> {
    let key = args.keys.decode(&args.key)?;
    let value = Bytes::from(if args.value == "-" { read_value()? } else { args.value.into_encoded_bytes() });
    let absent = args.if_absent.then_some(Expect::Absent);
    let expect = absent.or(args.if_version.map(Expect::Version)).or(args.if_revision.map(Expect::Revision));
    let client = connection.client().await?;
    let put = args.fence.put(&client, key, value, expect).await.map_err(refused)?;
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

/// Reads no more than any gateway can be configured to accept.
fn read_value() -> Result<Vec<u8>, Failure> {
    read_bytes(std::io::stdin().lock(), WRITE_BYTES_MAX.unsigned_abs()).map_err(|error| match error {
        evenkeel_input::Error::TooLarge { .. } => too_large(),
        error => Failure::new(1, format!("standard input: {error}")),
    })
}

/// gRPC refuses a message far above the gateway's limits before the gateway sees it, and names its own limit.
fn refused(error: ClientError) -> Failure {
    match error.refusal() {
        Some(refusal) if refusal.code == Code::OutOfRange && refusal.reason.is_empty() => too_large(),
        _ => error.into(),
    }
}

fn too_large() -> Failure {
    let most = bytesize::ByteSize(WRITE_BYTES_MAX.unsigned_abs());
    Failure::new(
        1,
        format!(
            "the value is larger than the gateway's limits.value_bytes_max, so nothing was written; make it \
             smaller or raise that setting, which goes up to {most}"
        ),
    )
}
