//! `evenkeel touch`, `increment` and `batch`.

use std::ffi::OsString;
use std::fs::File;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::PrintArgs;
use evenkeel_admin::output::records::shown_value;
use evenkeel_admin::output::tables::table;
use evenkeel_admin::polling::parse_duration_in;
use evenkeel_client::{Batch, Operation};
use evenkeel_gateway::{WRITE_BYTES_MAX, batch_json};
use evenkeel_input::read_bytes;
use evenkeel_protocol::TTL_MS;
use serde_json::json;

use super::fence::FenceArgs;
use super::keys::KeyEncodingArgs;

pub fn ttl(text: &str) -> Result<Duration, String> {
    // A fraction of a millisecond is dropped.
    let range = Duration::from_millis(*TTL_MS.start())..Duration::from_millis(TTL_MS.end() + 1);
    parse_duration_in(text, range, "1s to 365d")
}

#[derive(Args, Debug)]
struct KeyArgs {
    /// Key of the record
    #[arg(allow_negative_numbers = true)]
    key: OsString,
    #[command(flatten)]
    keys: KeyEncodingArgs,
    #[command(flatten)]
    fence: FenceArgs,
    #[command(flatten)]
    shown: PrintArgs,
}

#[derive(Args, Debug)]
pub struct TouchArgs {
    #[command(flatten)]
    record: KeyArgs,
    /// Give the record this TTL instead of its own, and keep its value
    #[arg(long, value_name = "DURATION", value_parser = ttl)]
    ttl: Option<Duration>,
    /// Take its TTL away, and keep its value
    #[arg(long, conflicts_with = "ttl")]
    permanent: bool,
}

#[derive(Args, Debug)]
pub struct IncrementArgs {
    #[command(flatten)]
    record: KeyArgs,
    /// What to add; may be negative
    #[arg(long, value_name = "N", default_value_t = 1, allow_negative_numbers = true)]
    by: i64,
    /// If this creates the record, delete it after this time
    #[arg(long, value_name = "DURATION", value_parser = ttl)]
    ttl: Option<Duration>,
}

#[derive(Args, Debug)]
pub struct BatchArgs {
    /// JSON as for POST /v2/batch; - reads standard input
    file: PathBuf,
    #[command(flatten)]
    fence: FenceArgs,
    #[command(flatten)]
    shown: PrintArgs,
}

pub async fn touch(args: TouchArgs, connection: &Connection) -> Result<(), Failure> {
    let KeyArgs { key, keys, fence, shown } = args.record;
    let key = keys.decode(&key)?;
    let touch = if args.ttl.is_some() || args.permanent {
        Batch::new().set_ttl(key, args.ttl, None)
    } else {
        Batch::new().then(Operation::touch(key))
    };
    let touched = batch_json::applied(fence.on(connection.client().await?).apply(touch).await?);
    shown.output.show(|| "touched", || json!(touched))
}

pub async fn increment(args: IncrementArgs, connection: &Connection) -> Result<(), Failure> {
    let KeyArgs { key, keys, fence, shown } = args.record;
    let increment = Operation::increment(keys.decode(&key)?, args.by, args.ttl);
    let applied = batch_json::applied(fence.on(connection.client().await?).write([increment]).await?);
    shown.output.show(
        || applied.results.iter().filter_map(|result| result.value.clone()).collect::<String>(),
        || json!(applied),
    )
}

pub async fn batch(
    BatchArgs { file, fence, shown }: BatchArgs,
    connection: &Connection,
) -> Result<(), Failure> {
    let unusable = |problem: String| Failure::usage(format!("{file:?}: {problem}"));
    let bytes_max = 2 * WRITE_BYTES_MAX.unsigned_abs();
    let body = match file.to_str() {
        Some("-") => read_bytes(std::io::stdin().lock(), bytes_max),
        _ => read_bytes(File::open(&file).map_err(|error| unusable(error.to_string()))?, bytes_max),
    };
    let operations =
        batch_json::parse(&body.map_err(|error| unusable(error.to_string()))?).map_err(unusable)?;
    let written = match fence.on(connection.client().await?).apply(operations.into()).await {
        // The gateway's message says which operation it was.
        Err(error) if error.is_precondition_failed() => {
            return Err(Failure::failed(format!("{error}; nothing was written")));
        }
        written => written?,
    };
    let mut rows = table(["operation", "existed", "version", "value"]);
    for (index, result) in written.results.iter().enumerate() {
        let found = result.record.as_ref().map(|record| shown_value(&record.value, shown.output));
        rows.add_row([
            index.to_string(),
            result.existed.to_string(),
            result.version.to_string(),
            found.or(result.value.map(|sum| sum.to_string())).unwrap_or_default(),
        ]);
    }
    let applied = batch_json::applied(written);
    shown.output.show(
        || format!("{rows}\npartition {}, position {}", applied.partition_id, applied.position),
        || json!(applied),
    )
}
