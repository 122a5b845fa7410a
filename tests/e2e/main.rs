//! The end-to-end suites beyond `smoke`. They need the feature `full`, and share one binary, so that Cargo links it once.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test that cannot go on has failed")]

mod chaos;
mod cluster;
mod console;
mod faults;
mod interfaces;
mod machines;
mod monitoring;
mod packaging;
mod recovery;
