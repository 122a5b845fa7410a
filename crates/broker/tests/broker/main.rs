//! The scripts in `testdata`, and the sample configuration.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test that cannot go on has failed")]

mod deploy;
mod election_traces;
mod step_down_traces;
mod transfer_traces;
