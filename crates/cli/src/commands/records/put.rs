//! `evenkeel put`: writes one record.

use std::ffi::OsString;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::{Output, PrintArgs};
use evenkeel_admin::output::note;
use evenkeel_admin::output::records::revision_text;
use evenkeel_admin::process::signals::stopped_early;
use evenkeel_client::{Batch, ClientError, Expect, Operation, Revision};
use evenkeel_gateway::WRITE_BYTES_MAX;
use evenkeel_input::read_bytes;
use evenkeel_protocol::v1::PutResponse;
use evenkeel_protocol::v3::{OperationResult, WriteResponse};
use serde_json::json;
use tonic::Code;

use super::fence::FenceArgs;
use super::keys::KeyEncodingArgs;
use super::operations::ttl;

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
    /// Delete the record after this time, unless it is touched; 1s to 365d
    #[arg(long, value_name = "DURATION", value_parser = ttl)]
    ttl: Option<Duration>,
    /// Change only the value: the record must exist, and expires when it would have
    #[arg(long, conflicts_with_all = ["ttl", "if_absent"])]
    keep_ttl: bool,
    /// Keep the record alive until this command is stopped, and then delete it; exits 5 if it is lost
    #[arg(long, requires = "ttl")]
    ephemeral: bool,
    #[command(flatten)]
    fence: FenceArgs,
    #[command(flatten)]
    shown: PrintArgs,
}

pub async fn run(args: PutArgs, connection: &Connection) -> Result<(), Failure> {
    let key = args.keys.decode(&args.key)?;
    let value =
        Bytes::from(if args.value == "-" { read_value()? } else { args.value.as_encoded_bytes().to_vec() });
    let absent = args.if_absent.then_some(Expect::Absent);
    let expect = absent.or(args.if_version.map(Expect::Version)).or(args.if_revision.map(Expect::Revision));
    let client = args.fence.on(connection.client().await?);
    if args.keep_ttl {
        return show(&args, &client.apply(Batch::new().update(key, value, expect)).await.map_err(refused)?);
    }
    let Some(ttl) = args.ttl else {
        let put = match expect {
            Some(expect) => client.put_if(key, value, expect).await,
            None => client.put(key, value, None).await,
        };
        let PutResponse { partition_id, position, version, revision } = put.map_err(refused)?;
        let results = vec![OperationResult { version, ..OperationResult::default() }];
        return show(&args, &WriteResponse { partition_id, position, results, revision, token: 0 });
    };
    if !args.ephemeral {
        let put = expect.into_iter().fold(Operation::put(key, value, Some(ttl)), Operation::only_if);
        return show(&args, &client.apply(Batch::new().then(put)).await.map_err(refused)?);
    }
    let (stop, session) = (stopped_early()?, client.session(ttl));
    let put = session.put(key, value, expect).await;
    if put.as_ref().is_err_and(ClientError::outcome_is_unknown) {
        note("the outcome is unknown; taking the attempt back");
    }
    if let Err(failure) = put.map_err(refused).and_then(|put| show(&args, &put.into())) {
        // If this fails too, the record expires.
        let _ = session.close().await;
        return Err(failure);
    }
    tokio::select! {
        _ = stop => Ok(session.close().await?),
        () = session.lost() => Err(Failure::timed_out(
            "the record was changed by another writer, or not renewed in time; put it again, or raise --ttl",
        )),
    }
}

fn show(args: &PutArgs, put: &WriteResponse) -> Result<(), Failure> {
    let (partition, position, version) =
        (put.partition_id, put.position, put.results.first().map_or(0, |result| result.version));
    let revision = revision_text(put.revision);
    let mut object =
        json!({"partitionId": partition, "position": position, "version": version, "revision": revision});
    if put.token > 0 {
        object["token"] = json!(put.token);
    }
    let line = format!("partition {partition}, position {position}, version {version}");
    args.shown.output.show(
        || match (args.shown.output, &revision) {
            (Output::Wide, Some(revision)) => format!("{line}, revision {revision}"),
            _ => line,
        },
        || object,
    )
}

/// Reads no more than any gateway can be configured to accept.
fn read_value() -> Result<Vec<u8>, Failure> {
    read_bytes(std::io::stdin().lock(), WRITE_BYTES_MAX.unsigned_abs()).map_err(|error| match error {
        evenkeel_input::Error::TooLarge { .. } => too_large(),
        error => Failure::failed(format!("standard input: {error}")),
    })
}

/// gRPC refuses a message far above the gateway's limits before the gateway sees it, and names its own limit.
fn refused(error: ClientError) -> Failure {
    match error.refusal() {
        Some(refusal) if refusal.code == Code::OutOfRange => too_large(),
        _ => error.into(),
    }
}

fn too_large() -> Failure {
    let most = bytesize::ByteSize(WRITE_BYTES_MAX.unsigned_abs());
    Failure::failed(format!(
        "the value is larger than the gateway's limits.value_bytes_max, so nothing was written; make it \
             smaller or raise that setting, which goes up to {most}"
    ))
}
