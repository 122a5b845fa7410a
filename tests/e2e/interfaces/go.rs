//! Runs the checks of `clients/go` through its script `run`, and the pool that all four languages share.

use std::process::Command;

use evenkeel_harness::{slot, whole_machine};

use super::conformance::options_of_a_repeat;
use super::python::{file, run};
use super::python_client::{python_with_client, repository};

const BINARY: &str = env!("CARGO_BIN_EXE_evenkeel");

fn check(part: &str) -> Command {
    let mut script = Command::new(repository("clients/go/run"));
    script.arg(part).env("EVENKEEL_BINARY", BINARY);
    script
}

fn passes(command: &mut Command) {
    if let Err(failure) = run(command) {
        panic!("{failure}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Go, Python, PyPI, nginx and haproxy"]
async fn the_go_client_conforms() {
    passes(&mut check("build"));
    let python = python_with_client();
    // A suite runs many scenarios at once, and their leases need the CPU.
    let _machine = whole_machine().await;
    passes(check("conformance").args(options_of_a_repeat()).env("PYTHON", python));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Go and Python"]
async fn the_go_client_passes_its_tests() {
    let _slot = slot().await;
    passes(&mut check("test"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Go and Python"]
async fn a_go_program_written_against_0_8_0_runs() {
    let _slot = slot().await;
    passes(&mut check("frozen"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Go, Python and git"]
async fn a_go_program_outside_the_checkout_uses_an_installed_cluster() {
    let _slot = slot().await;
    passes(&mut check("outside"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Go, Java 25, Maven 3.10, Python and PyPI"]
async fn workers_in_four_languages_share_a_pool_through_faults() {
    let python = python_with_client();
    let _slot = slot().await;
    passes(Command::new(python).arg("-B").arg(file("shared_pool.py")).arg(BINARY));
}
