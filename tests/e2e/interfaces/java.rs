//! Runs the checks of `clients/java`. Its script `run` builds them, once.

use std::process::Command;

use evenkeel_harness::whole_machine;

use super::conformance::options_of_a_repeat;
use super::python::run;
use super::python_client::{python_with_client, repository};

fn check(part: &str) -> Command {
    let mut script = Command::new(repository("clients/java/run"));
    script.arg(part).env("EVENKEEL_BINARY", env!("CARGO_BIN_EXE_evenkeel"));
    script
}

fn passes(command: &mut Command) {
    if let Err(failure) = run(command) {
        panic!("{failure}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Java 25, Maven 3.10, Python, PyPI, nginx and haproxy"]
async fn the_java_client_conforms() {
    passes(&mut check("build"));
    let python = python_with_client();
    // A suite runs many scenarios at once, and their leases need the CPU.
    let _machine = whole_machine().await;
    passes(check("conformance").args(options_of_a_repeat()).env("PYTHON", python));
}

#[test]
#[ignore = "needs Java 25, Maven 3.10 and openssl"]
fn the_java_client_passes_its_tests() {
    passes(&mut check("test"));
}

#[test]
#[ignore = "needs Java 25, Maven 3.10 and Python"]
fn a_java_program_written_against_0_8_0_runs() {
    passes(&mut check("frozen"));
}

#[test]
#[ignore = "needs Java 25 and Maven 3.10"]
fn the_java_client_works_beside_camundas_in_spring_boot() {
    passes(&mut check("neighbours"));
}

#[test]
#[ignore = "needs Java 25, Maven 3.10, Python and git"]
fn a_java_program_outside_the_checkout_uses_an_installed_cluster() {
    passes(&mut check("outside"));
}
