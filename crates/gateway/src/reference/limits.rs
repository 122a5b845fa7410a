//! The table of a gateway's limits in `docs/reference/limits.md`, from the budgets of a gateway with default settings.

use evenkeel_protocol::Dialer;
use evenkeel_server::supervision::Progress;
use evenkeel_test_support::generated;
use metrics_exporter_prometheus::PrometheusBuilder;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tonic_health::server::HealthReporter;

use crate::admission::budget::Budget;
use crate::grpc_server;
use crate::limit::HTTP_CONNECTIONS;
use crate::memory::Memory;
use crate::options::Options;
use crate::wiring::Wired;

/// The memory for which the page gives the sizes.
const MEMORY_BYTES: u64 = 4 << 30;

/// It never yields, so none of the gateway's tasks runs.
#[tokio::test]
async fn the_manual_lists_every_limit() {
    let mut budgets = budgets();
    budgets.sort_by_key(|budget| budget.limit().name);
    let table = generated::table(&["Label", "Limit", "Reason", "Remedy"], budgets.iter().map(row));
    generated::check("docs/reference/limits.md", [("limits".to_owned(), table)].into());
}

fn budgets() -> Vec<Budget> {
    let mut options = Options::default();
    options.cluster.brokers = vec!["0=127.0.0.1:1".into()];
    let stopping = CancellationToken::new();
    let wired = Wired::start(
        &options,
        Memory::within(MEMORY_BYTES, options.message_bytes_max()),
        (&Dialer::network(), options.read_files().unwrap()),
        PrometheusBuilder::new().build_recorder().handle(),
        stopping.clone(),
        Progress::new(),
        &Handle::current(),
    )
    .unwrap();
    grpc_server::routes(
        &wired,
        &HealthReporter::new(),
        Default::default(),
        options.message_bytes_max(),
        &stopping,
    )
    .unwrap();
    // Its listener adds this one, and lowers it to fit the machine's limit of open files.
    wired.router.usage.budget(HTTP_CONNECTIONS, options.limits.connections_max.try_into().unwrap());
    wired.router.usage.budgets()
}

fn row(budget: &Budget) -> Vec<String> {
    let limit = budget.limit();
    let size = match limit.unit.strip_prefix("bytes ") {
        Some(what) => format!("{} MiB {what}", budget.capacity() >> 20),
        None => format!("{} {}", with_separators(budget.capacity()), limit.unit),
    };
    // The refusals of these limits have no reason in common.
    let reason = if limit.reason == "TOO_MANY" { String::new() } else { format!("`{}`", limit.reason) };
    let (initial, rest) = limit.remedy.split_at(1);
    vec![format!("`{}`", limit.name), size, reason, format!("{}{rest}.", initial.to_uppercase())]
}

fn with_separators(number: usize) -> String {
    match number {
        ..1_000 => number.to_string(),
        _ => format!("{},{:03}", with_separators(number / 1_000), number % 1_000),
    }
}
