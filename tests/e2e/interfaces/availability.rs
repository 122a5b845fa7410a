//! Runs a few rows of `tests/availability`. `.ci/campaign availability` runs all of them.

use std::process::Command;

use evenkeel_harness::whole_machine;

use super::python::run;
use super::python_client::repository;

fn matrix() -> Command {
    let mut python = Command::new("python3");
    python.arg("-B").arg(repository("tests/availability")).args(["--binary", env!("CARGO_BIN_EXE_evenkeel")]);
    python
}

fn passes(command: &mut Command) {
    if let Err(failure) = run(command) {
        panic!("{failure}");
    }
}

#[test]
#[ignore = "needs Python"]
fn the_judge_of_the_matrix_passes_its_tests() {
    let mut python = Command::new("python3");
    passes(python.args(["-B", "-m", "unittest", "discover"]).arg(repository("tests/availability")));
}

/// These rows leave every gateway running, so chance plays little part in them.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, iproute2, nftables, haproxy, Go, Java 25, Maven 3.10, Python and PyPI"]
async fn clients_do_no_worse_than_single_calls() {
    let rows = ["--only", "slow_disk", "--only", "caller_gives_up"];
    let paths = ["--path", "direct", "--path", "haproxy"];
    passes(matrix().arg("--build-only").args(rows));
    let _machine = whole_machine().await;
    passes(matrix().arg("--no-build").args(rows).args(paths));
}
