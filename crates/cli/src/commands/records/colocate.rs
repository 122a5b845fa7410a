//! `evenkeel colocate`: keeps related keys in one partition.

use clap::{Args, Subcommand};
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::PrintArgs;
use evenkeel_admin::output::tables::table;
use serde_json::json;

#[derive(Args, Debug)]
pub struct ColocateArgs {
    #[command(subcommand)]
    part: Part,
}

#[derive(Debug, Subcommand)]
enum Part {
    /// Declare a prefix for good; no record may have it yet
    Add {
        /// Such as orders/
        prefix: String,
        /// Keys share a partition if they also agree in this many parts between slashes after the prefix
        #[arg(long, value_name = "N", default_value_t = 1)]
        segments: u32,
        #[command(flatten)]
        shown: PrintArgs,
    },
    /// List the declared prefixes
    List(PrintArgs),
}

pub async fn run(args: ColocateArgs, connection: &Connection) -> Result<(), Failure> {
    let client = connection.client().await?;
    let (rules, shown) = match args.part {
        Part::Add { prefix, segments, shown } => (client.colocate(prefix, segments).await?, shown),
        Part::List(shown) => (client.keyspace().await?.colocations, shown),
    };
    let mut rows = table(["prefix", "segments"]);
    for rule in &rules {
        rows.add_row([rule.prefix.clone(), rule.segments.to_string()]);
    }
    shown.output.show(
        || if rules.is_empty() { "no prefix is co-located".to_owned() } else { rows.to_string() },
        || json!({"colocations": rules}),
    )
}
