//! Runs one application with the Python client under the servers that Python programs run in. The runner in
//! the folder `python_servers` starts its own clusters.

use std::process::Command;

use evenkeel_harness::whole_machine;

use super::python::{file, run};
use super::python_client::python_with_client;

/// `arguments` are the runner's options, and the names of set-ups.
async fn works_under(arguments: &[&str]) {
    let mut runner = Command::new(python_with_client());
    runner.arg("-B").arg(file("python_servers")).args(["--binary", env!("CARGO_BIN_EXE_evenkeel")]);
    runner.args(arguments);
    // The workers keep every core busy.
    let _machine = whole_machine().await;
    if let Err(failure) = run(&mut runner) {
        panic!("{failure}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python and PyPI"]
async fn the_python_client_works_under_uwsgi_and_multiprocessing() {
    works_under(&["uwsgi", "multiprocessing"]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python and PyPI"]
async fn the_python_client_works_under_every_server() {
    works_under(&["all"]).await;
    works_under(&["--latest", "all"]).await;
}
