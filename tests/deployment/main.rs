//! What an operator installs from `deploy/`: image and containers, chart, systemd units and Debian package;
//! and the probes that supervisors ask.
//!
//! Tests that need other programs run only with `--include-ignored`. Image and package are built from the
//! static binary that `EVENKEEL_STATIC_BINARY` names, or from the one that `deploy/static-binary.sh` has built.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test that cannot go on has failed")]

mod chart;
mod containers;
#[path = "../cluster/harness/mod.rs"]
#[allow(dead_code, unused_imports, reason = "tests/cluster uses all of it")]
mod harness;
mod package;
mod probes;
mod release;
mod supervised;
mod tools;
mod units;
