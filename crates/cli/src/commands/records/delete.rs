//! `evenkeel delete`: deletes one record.

use clap::Args;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::PrintArgs;
use evenkeel_client::{Expect, Revision};
use serde_json::json;

#[derive(Args, Debug)]
pub struct DeleteArgs {
    /// Key of the record
    key: String,
    /// Only if the record has this version
    #[arg(long, value_name = "N")]
    if_version: Option<u64>,
    /// Only if the record has this revision, which unlike a version never repeats
    #[arg(long, value_name = "REVISION", conflicts_with = "if_version")]
    if_revision: Option<Revision>,
    #[command(flatten)]
    shown: PrintArgs,
}

pub async fn run(args: DeleteArgs, connection: &Connection) -> Result<(), Failure> {
    let client = connection.client().await?;
    let deleted = match args.if_version.map(Expect::Version).or(args.if_revision.map(Expect::Revision)) {
        Some(expect) => client.delete_if(args.key, expect).await?,
        None => client.delete(args.key, None).await?,
    };
    let (partition, position, existed) = (deleted.partition_id, deleted.position, deleted.existed);
    args.shown.output.show(
        || match existed {
            true => format!("partition {partition}, position {position}"),
            false => "there was no such record".to_owned(),
        },
        || json!({"partitionId": partition, "position": position, "existed": existed}),
    )
}
