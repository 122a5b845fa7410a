//! `evenkeel brokers`: each broker's address, version, state, leaders, round trips and disk.

use bytesize::ByteSize;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::{Output, PrintArgs};
use evenkeel_admin::output::tables::{Table, right_align, table};
use evenkeel_api::brokers::{Broker, DiskUse};
use serde_json::json;

/// The columns, of which only `--output wide` shows the last three.
const HEADER: [&str; 13] = [
    "broker",
    "address",
    "version",
    "state",
    "leaders",
    "round trip",
    "disk free",
    "records",
    "changes",
    "WAL",
    "preferred for",
    "replicas",
    "records led",
];
const NARROW_COLUMNS: usize = 10;

pub async fn run(PrintArgs { output }: PrintArgs, connection: &Connection) -> Result<(), Failure> {
    let brokers = connection.cluster_api()?.brokers().await?;
    output.show(|| to_table(&brokers, output), || json!(brokers))
}

fn to_table(brokers: &[Broker], output: Output) -> Table {
    let columns = if output == Output::Wide { HEADER.len() } else { NARROW_COLUMNS };
    let mut rows = table(HEADER.into_iter().take(columns));
    for broker in brokers {
        let used = |part: fn(DiskUse) -> u64| {
            broker.disk_use.map_or_else(|| "?".to_owned(), |used| ByteSize(part(used)).to_string())
        };
        let row = [
            broker.node_id.to_string(),
            address(broker),
            if broker.version.is_empty() { "?".to_owned() } else { broker.version.clone() },
            broker.describe(),
            broker.leaders.to_string(),
            round_trip(broker),
            disk(broker),
            used(|used| used.records_bytes),
            used(|used| used.changes_bytes),
            used(|used| used.wal_bytes),
            broker.primaries.to_string(),
            broker.replicas.to_string(),
            broker.records.to_string(),
        ];
        rows.add_row(&row[..columns]);
    }
    right_align(&mut rows, &[0, 4, 5, 6, 7, 8, 9, 10, 11, 12]);
    rows
}

fn address(Broker { host, port, .. }: &Broker) -> String {
    let is_bare_ipv6 = host.contains(':') && !host.starts_with('[');
    if is_bare_ipv6 { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// To the nearest other broker and to the farthest.
fn round_trip(broker: &Broker) -> String {
    let all = || broker.round_trips_ms.values();
    match all().min().zip(all().max()) {
        Some((nearest, farthest)) if nearest < farthest => format!("{nearest}-{farthest} ms"),
        Some((only, _)) => format!("{only} ms"),
        None => "?".to_owned(),
    }
}

/// What a broker that is down last reported may be long out of date.
fn disk(broker: &Broker) -> String {
    match broker.disk_free_bytes.zip(broker.disk_size_bytes).filter(|_| broker.reachable) {
        Some((free, size)) => format!("{} of {}", ByteSize(free), ByteSize(size)),
        None => "?".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_broker_is_a_row() {
        let up = Broker {
            host: "broker-0".into(),
            port: 26501,
            version: "0.2.0".into(),
            reachable: true,
            leaders: 12,
            disk_free_bytes: Some(3 << 30),
            disk_size_bytes: Some(8 << 30),
            round_trips_ms: [("1".to_owned(), 1), ("2".to_owned(), 70)].into(),
            ..Broker::default()
        };
        let down = Broker {
            node_id: 1,
            host: "::1".into(),
            reachable: false,
            drained: true,
            leaders: 0,
            round_trips_ms: Default::default(),
            ..up.clone()
        };
        let expected = "\
╭────────┬────────────────┬─────────┬───────────────┬─────────┬────────────┬────────────────────┬─────────┬─────────┬─────╮
│ broker ┆ address        ┆ version ┆ state         ┆ leaders ┆ round trip ┆          disk free ┆ records ┆ changes ┆ WAL │
╞════════╪════════════════╪═════════╪═══════════════╪═════════╪════════════╪════════════════════╪═════════╪═════════╪═════╡
│      0 ┆ broker-0:26501 ┆ 0.2.0   ┆ up            ┆      12 ┆    1-70 ms ┆ 3.0 GiB of 8.0 GiB ┆       ? ┆       ? ┆   ? │
│      1 ┆ [::1]:26501    ┆ 0.2.0   ┆ down, drained ┆       0 ┆          ? ┆                  ? ┆       ? ┆       ? ┆   ? │
╰────────┴────────────────┴─────────┴───────────────┴─────────┴────────────┴────────────────────┴─────────┴─────────┴─────╯";
        let brokers = [up, down];
        assert_eq!(to_table(&brokers, Output::Table).unwrapped(), expected);
        assert!(to_table(&brokers, Output::Wide).unwrapped().contains("records led"));
    }
}
