//! `evenkeel list`: records in key order.

use clap::Args;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::records::{readable, record_json, shortened};
use evenkeel_admin::output::tables::{right_align, table};
use evenkeel_admin::output::{is_read, note, print};
use evenkeel_client::{Cursor, ListQuery};
use evenkeel_protocol::v1::{Consistency, Record};
use serde_json::{Value, json};

const PAGE_RECORDS_MAX: u32 = 1000;

#[derive(Args, Debug)]
pub struct ListArgs {
    /// Only keys that begin with this
    #[arg(long, default_value = "", hide_default_value = true)]
    prefix: String,
    /// At most this many records
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..))]
    limit: u64,
    /// Only this partition
    #[arg(long, value_name = "ID", value_parser = clap::value_parser!(u32).range(1..))]
    partition: Option<u32>,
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
    let client = connection.client().await?;
    let mut query = ListQuery {
        prefix: args.prefix.into(),
        partition_id: args.partition.unwrap_or(0),
        consistency: if args.stale { Consistency::Stale } else { Consistency::Linearizable },
        ..ListQuery::default()
    };
    let mut rows = table(["key", "value", "version", "partition"]);
    let mut remaining = args.limit;
    let mut cursor = None;
    loop {
        query.page_size = remaining.min(u64::from(PAGE_RECORDS_MAX)) as u32;
        let page = client.list(query.clone()).await?;
        if args.positions && cursor.is_none() {
            let missing = "the list has no positions, because a broker or the gateway runs release 0.1; upgrade it, \
                           or leave out --positions";
            cursor = Some(Cursor::of_list(&page).ok_or_else(|| Failure::refused(missing))?);
        }
        for record in page.records.iter().take(remaining as usize) {
            if args.output.is_human_readable() {
                rows.add_row(row(record, args.output));
            } else {
                args.output.print_one_of_many(Value::Object(record_json(record)))?;
            }
        }
        if !is_read() {
            return Ok(());
        }
        remaining = remaining.saturating_sub(page.records.len() as u64);
        query.page_token = page.next_page_token;
        if remaining == 0 || query.page_token.is_empty() {
            break;
        }
    }
    let listed = args.limit - remaining;
    if args.output.is_human_readable() && listed > 0 {
        right_align(&mut rows, &[2, 3]);
        print(rows)?;
    }
    match cursor {
        Some(cursor) if args.output.is_human_readable() => print(format_args!("positions {cursor}"))?,
        Some(cursor) => args.output.print_one_of_many(json!({"positions": cursor.to_string()}))?,
        None => {}
    }
    match (listed, query.page_token.is_empty()) {
        (0, _) => note("no records; write one with `evenkeel put KEY VALUE`"),
        (_, false) => note(format_args!("the first {listed}; there are more: raise --limit")),
        _ => {}
    }
    Ok(())
}

fn row(record: &Record, output: Output) -> [String; 4] {
    let value = if output == Output::Wide { readable(&record.value) } else { shortened(&record.value) };
    [readable(&record.key), value, record.version.to_string(), record.partition_id.to_string()]
}
