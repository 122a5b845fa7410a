//! What operators see: the dashboard, recording rules, alerts and runbooks are checked against their rules,
//! and tried on a real Prometheus that scrapes a cluster of real processes.
//!
//! Tests that need Prometheus run only with `--include-ignored`.

mod compose;
mod dashboard;
mod live;
mod metrics_reference;
mod neighbours;
mod prometheus;
mod promql;
mod request_counts;
mod rules;
mod runbooks;

use std::path::{Path, PathBuf};

/// A path, given from the root of the repository.
fn at_root(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path).canonicalize().unwrap_or_else(|error| {
        panic!("{path}: {error}");
    })
}

fn read(path: &str) -> String {
    std::fs::read_to_string(at_root(path)).unwrap()
}
