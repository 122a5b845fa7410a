//! `evenkeel audit`: the audit log, newest first.

use std::io::IsTerminal;

use clap::Args;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::tables::{Table, or_dash, table};
use evenkeel_api::audit::AuditEntry;

const LIMIT_ON_TERMINAL: u32 = 50;
/// As many as the cluster keeps.
const LIMIT_MAX: u32 = 1_000;

#[derive(Args, Debug)]
pub struct AuditArgs {
    /// Number of entries to show, newest first; the cluster keeps 1,000 [default: all, or 50 on a terminal]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=i64::from(LIMIT_MAX)))]
    limit: Option<u32>,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

pub async fn run(args: AuditArgs, connection: &Connection) -> Result<(), Failure> {
    let default = if std::io::stdout().is_terminal() { LIMIT_ON_TERMINAL } else { LIMIT_MAX };
    let (entries, raw) = connection.cluster_api()?.audit(args.limit.unwrap_or(default)).await?;
    args.output.show(|| if args.output == Output::Wide { wide(&entries) } else { shown(&entries) }, || raw)
}

/// Fewer columns, so that an entry takes a line or two on a narrow terminal.
fn shown(entries: &[AuditEntry]) -> Table {
    let mut rows = table(["when", "who", "what", "run", "outcome"]);
    for entry in entries {
        let and = |with: &str, text: &Option<String>| {
            text.as_ref().map(|text| format!("{with}{text}")).unwrap_or_default()
        };
        let to_the_second = entry.at.split_once('.').map(|(seconds, _)| format!("{seconds}Z"));
        rows.add_row([
            to_the_second.unwrap_or_else(|| entry.at.clone()),
            entry.who.clone(),
            format!("{}{}", entry.action, and(" ", &entry.target)),
            or_dash(entry.rebalance_id),
            format!("{}{}", entry.outcome, and(": ", &entry.detail)),
        ]);
    }
    rows
}

fn wide(entries: &[AuditEntry]) -> Table {
    let mut rows = table(["when", "who", "from", "what", "on", "outcome", "run", "why"]);
    for entry in entries {
        rows.add_row([
            entry.at.clone(),
            entry.who.clone(),
            or_dash(entry.source.as_ref()),
            entry.action.clone(),
            or_dash(entry.target.as_ref()),
            entry.outcome.clone(),
            or_dash(entry.rebalance_id),
            or_dash(entry.detail.as_ref()),
        ]);
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_entry_is_a_row() {
        let text = r#"[{"number":3,"at":"2026-01-01T00:00:03.000Z","who":"ops","source":"10.0.0.1:4711","action":"rebalance",
            "outcome":"refused (409)","detail":"ownership is paused"},
            {"number":2,"at":"2026-01-01T00:00:02.000Z","who":"ops","source":"10.0.0.1:4711","action":"drain",
            "target":"broker 1","outcome":"done","rebalanceId":null,"detail":null},
            {"number":1,"at":"2026-01-01T00:00:01.000Z","who":"anonymous","action":"rebalance","outcome":"started",
            "rebalanceId":7}]"#;
        let entries: Vec<AuditEntry> = serde_json::from_str(text).unwrap();
        let expected = "\
╭──────────────────────┬───────────┬────────────────┬─────┬────────────────────────────────────╮
│ when                 ┆ who       ┆ what           ┆ run ┆ outcome                            │
╞══════════════════════╪═══════════╪════════════════╪═════╪════════════════════════════════════╡
│ 2026-01-01T00:00:03Z ┆ ops       ┆ rebalance      ┆ -   ┆ refused (409): ownership is paused │
│ 2026-01-01T00:00:02Z ┆ ops       ┆ drain broker 1 ┆ -   ┆ done                               │
│ 2026-01-01T00:00:01Z ┆ anonymous ┆ rebalance      ┆ 7   ┆ started                            │
╰──────────────────────┴───────────┴────────────────┴─────┴────────────────────────────────────╯";
        assert_eq!(shown(&entries).unwrapped(), expected);
        let expected = "\
╭──────────────────────────┬───────────┬───────────────┬───────────┬──────────┬───────────────┬─────┬─────────────────────╮
│ when                     ┆ who       ┆ from          ┆ what      ┆ on       ┆ outcome       ┆ run ┆ why                 │
╞══════════════════════════╪═══════════╪═══════════════╪═══════════╪══════════╪═══════════════╪═════╪═════════════════════╡
│ 2026-01-01T00:00:03.000Z ┆ ops       ┆ 10.0.0.1:4711 ┆ rebalance ┆ -        ┆ refused (409) ┆ -   ┆ ownership is paused │
│ 2026-01-01T00:00:02.000Z ┆ ops       ┆ 10.0.0.1:4711 ┆ drain     ┆ broker 1 ┆ done          ┆ -   ┆ -                   │
│ 2026-01-01T00:00:01.000Z ┆ anonymous ┆ -             ┆ rebalance ┆ -        ┆ started       ┆ 7   ┆ -                   │
╰──────────────────────────┴───────────┴───────────────┴───────────┴──────────┴───────────────┴─────┴─────────────────────╯";
        assert_eq!(wide(&entries).unwrapped(), expected);
    }
}
