//! `evenkeel list`: records in key order. Each page is printed as it arrives, so memory stays flat.

use std::ffi::OsString;
use std::io::IsTerminal;

use clap::Args;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::records::{insert_bytes, readable, record_json, shown_value};
use evenkeel_admin::output::tables::LongTable;
use evenkeel_admin::output::{is_read, note, print};
use evenkeel_client::{Cursor, ListQuery, RangeQuery};
use evenkeel_protocol::v1::Consistency;
use evenkeel_protocol::v2::Record;
use serde_json::{Map, Value, json};

use super::keys::KeyEncodingArgs;
use super::pages::Pages;

const LIMIT_ON_TERMINAL: u64 = 100;
/// A longer value gets a part of the table to itself, so that other rows are not padded to its width.
const ALIGNED_VALUE_BYTES_MAX: usize = 1024;

#[derive(Args, Debug)]
pub struct ListArgs {
    /// Only keys that begin with this
    #[arg(long, allow_negative_numbers = true)]
    prefix: Option<OsString>,
    /// Only this key and those after it
    #[arg(long, value_name = "KEY", allow_negative_numbers = true)]
    start: Option<OsString>,
    /// Only keys before this one
    #[arg(long, value_name = "KEY", allow_negative_numbers = true)]
    end: Option<OsString>,
    #[command(flatten)]
    keys: KeyEncodingArgs,
    /// At most this many records [default: all, or 100 if they are printed on a terminal]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Only this partition
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u32).range(1..))]
    partition: Option<u32>,
    /// Print only the keys, one on each line
    #[arg(long)]
    keys_only: bool,
    /// Print only the number of records; this reads all their keys
    #[arg(long, conflicts_with_all = ["keys_only", "positions"])]
    count: bool,
    /// Read from any replica, which may lag behind the leader
    #[arg(long)]
    stale: bool,
    /// After the records, print the positions at which they were read, for `evenkeel watch --from`
    #[arg(long, conflicts_with = "stale")]
    positions: bool,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

pub async fn run(args: ListArgs, connection: &Connection) -> Result<(), Failure> {
    let list = ListQuery {
        prefix: args.keys.decode(args.prefix.as_deref().unwrap_or_default())?,
        partition_id: args.partition.unwrap_or(0),
        consistency: if args.stale { Consistency::Stale } else { Consistency::Linearizable },
        ..ListQuery::default()
    };
    let bound = |given: &Option<OsString>| args.keys.decode(given.as_deref().unwrap_or_default());
    let keys_only = args.keys_only || args.count;
    let query = RangeQuery { start: bound(&args.start)?, end: bound(&args.end)?, keys_only, list };
    let client = connection.client().await?;
    let is_limited = !args.count && std::io::stdout().is_terminal();
    let limit = args.limit.unwrap_or(if is_limited { LIMIT_ON_TERMINAL } else { u64::MAX });
    let mut pages = Pages::new(&client, query, limit);
    if args.count {
        let count = pages.count().await?;
        args.output.show(|| count, || json!({"count": count}))?;
    } else {
        print_pages(&args, &mut pages).await?;
    }
    match pages.listed {
        _ if !is_read() => {}
        0 if !args.count => note(nothing_found(&args)),
        listed if pages.has_more => note(format_args!("the first {listed}; there are more: raise --limit")),
        _ => {}
    }
    Ok(())
}

async fn print_pages(args: &ListArgs, pages: &mut Pages<'_>) -> Result<(), Failure> {
    let mut table = LongTable::new(["key", "value", "version", "partition"], &[2, 3]);
    let mut cursor = None;
    while let Some(page) = pages.next().await? {
        if args.positions && cursor.is_none() {
            let missing = "the list has no positions, because the servers are older than this program; upgrade the \
                           servers first";
            cursor = Some(
                Cursor::of_positions(&page.cluster_uuid, &page.positions)
                    .ok_or_else(|| Failure::refused(missing))?,
            );
        }
        let mut records = page.records.iter();
        match args.output {
            _ if page.records.is_empty() => {}
            Output::Table | Output::Wide if args.keys_only => {
                print(records.map(|record| readable(&record.key)).collect::<Vec<_>>().join("\n"))?;
            }
            Output::Table | Output::Wide => {
                let is_abridged = args.output.is_abridged();
                let is_aligned =
                    |record: &Record| is_abridged || record.value.len() <= ALIGNED_VALUE_BYTES_MAX;
                for part in page.records.chunk_by(|one, next| is_aligned(one) && is_aligned(next)) {
                    print(table.part(part.iter().map(|record| row(record, args.output))))?;
                }
            }
            data => records.try_for_each(|record| data.print_one_of_many(to_json(record, args.keys_only)))?,
        }
        if !is_read() {
            return Ok(());
        }
    }
    table.end().map_or(Ok(()), print)?;
    match cursor {
        Some(cursor) if args.output.is_human_readable() => print(format_args!("positions {cursor}")),
        Some(cursor) => args.output.print_one_of_many(json!({"positions": cursor.to_string()})),
        None => Ok(()),
    }
}

fn row(record: &Record, output: Output) -> [String; 4] {
    let value = shown_value(&record.value, output);
    [readable(&record.key), value, record.version.to_string(), record.partition_id.to_string()]
}

fn to_json(record: &Record, keys_only: bool) -> Value {
    if !keys_only {
        return record_json(record).into();
    }
    let mut object = Map::new();
    insert_bytes(&mut object, "key", &record.key);
    object.into()
}

fn nothing_found(args: &ListArgs) -> String {
    let partition = args.partition.map(|id| format!(" in partition {id}")).unwrap_or_default();
    match args.prefix.as_ref().filter(|prefix| !prefix.is_empty()) {
        _ if args.start.is_some() || args.end.is_some() => format!("no records{partition} in this range"),
        Some(prefix) => {
            let hint = args.keys.hint(prefix).unwrap_or_default();
            format!("no records{partition} begin with {}{hint}", readable(prefix.as_encoded_bytes()))
        }
        None if args.partition.is_some() => format!("no records{partition}"),
        None => "no records; write one with `evenkeel put KEY VALUE`".to_owned(),
    }
}
