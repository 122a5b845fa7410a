//! What an operator installs from `deploy/`: image and containers, chart, systemd units and Debian package;
//! and the probes that supervisors ask.
//!
//! Tests that need other programs run only with `--include-ignored`. Image and package are built from the
//! static binary that `EVENKEEL_STATIC_BINARY` names, or from the one that `deploy/static-binary.sh` has built.

pub mod bridge;
mod chart;
mod compose;
mod container_checks;
mod containers;
mod image;
mod package;
mod probes;
mod release;
mod runc;
mod supervised;
pub mod tools;
mod units;
