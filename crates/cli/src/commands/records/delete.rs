//! `evenkeel delete`: deletes one record, or all under a prefix.

use std::ffi::{OsStr, OsString};

use clap::Args;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::PrintArgs;
use evenkeel_admin::output::records::readable;
use evenkeel_client::{Expect, Revision};
use serde_json::json;

use super::delete_prefix::{IN_FLIGHT, counted, delete_prefix};
use super::fence::FenceArgs;
use super::keys::KeyEncodingArgs;

#[derive(Args, Debug)]
pub struct DeleteArgs {
    /// Key of the record
    #[arg(required_unless_present = "prefix", allow_negative_numbers = true)]
    key: Option<OsString>,
    /// Delete every record whose key begins with this, after showing their number and asking; not atomic
    #[arg(long, conflicts_with_all = ["key", "if_version", "if_revision"], allow_negative_numbers = true)]
    prefix: Option<OsString>,
    /// With --prefix, do not ask
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    keys: KeyEncodingArgs,
    /// Only if the record has this version
    #[arg(long, value_name = "N")]
    if_version: Option<u64>,
    /// Only if the record has this revision, which unlike a version never repeats
    #[arg(long, value_name = "REVISION", conflicts_with = "if_version")]
    if_revision: Option<Revision>,
    #[command(flatten)]
    fence: FenceArgs,
    #[command(flatten)]
    shown: PrintArgs,
}

pub async fn run(args: DeleteArgs, connection: &Connection) -> Result<(), Failure> {
    match &args.prefix {
        Some(prefix) => all(&args, prefix, connection).await,
        None => one(&args, args.key.as_deref().unwrap_or_default(), connection).await,
    }
}

async fn one(args: &DeleteArgs, word: &OsStr, connection: &Connection) -> Result<(), Failure> {
    let key = args.keys.decode(word)?;
    let client = args.fence.on(connection.client().await?);
    let expect = args.if_version.map(Expect::Version).or(args.if_revision.map(Expect::Revision));
    let deleted = match expect {
        Some(expect) => client.delete_if(key, expect).await?,
        None => client.delete(key, None).await?,
    };
    let (partition, position, existed) = (deleted.partition_id, deleted.position, deleted.existed);
    args.shown.output.show(
        || match existed {
            true => format!("partition {partition}, position {position}"),
            false => format!("there was no such record{}", args.keys.hint(word).unwrap_or_default()),
        },
        || json!({"partitionId": partition, "position": position, "existed": existed}),
    )
}

async fn all(args: &DeleteArgs, word: &OsStr, connection: &Connection) -> Result<(), Failure> {
    let prefix = args.keys.decode(word)?;
    // A shell variable that is not set must not empty the cluster.
    if prefix.is_empty() {
        return Err(Failure::usage("--prefix is empty, which would delete every record; give a prefix"));
    }
    let client = args.fence.on(connection.client_for(IN_FLIGHT).await?);
    let deleted = Box::pin(delete_prefix(&client, &prefix, args.yes)).await?;
    args.shown.output.show(
        || match deleted {
            0 => format!(
                "no records begin with {}{}",
                readable(&prefix),
                args.keys.hint(word).unwrap_or_default()
            ),
            _ => format!("deleted {}", counted(deleted)),
        },
        || json!({"deleted": deleted}),
    )
}
