//! Runs `tests/conformance` with the adapter of each client.

use std::ffi::OsStr;
use std::path::Path;
use std::process::Command;

use evenkeel_harness::whole_machine;

use super::python::run;
use super::python_client::{python_with_client, repository};

/// The scenarios that cancel a call, which a blocking client cannot.
const CANCELLING: usize = 13;

/// The scenarios with a mirror, a session of several puts, a name of several addresses, or a client that is stateful or
/// closed during a call.
const BEYOND_THE_COMMAND_LINE: usize = 65;

/// The suite's options for every client but Rust's. The scenarios behind nginx and haproxy mostly test the proxies'
/// configurations, so only the campaign repeats them for each client. It also puts two gateways behind one address.
pub fn options_of_a_repeat() -> &'static [&'static str] {
    if std::env::var_os("CONFORMANCE_PROXIES").is_some() {
        &["--balanced"]
    } else {
        &["--without", "reverse_proxy"]
    }
}

/// `adapter` is a command. It may report `may_skip` scenarios as unsupported.
async fn conforms(adapter: &[&OsStr], may_skip: usize, options: &[&str]) {
    let mut suite = Command::new(python_with_client());
    suite.arg("-B").arg(repository("tests/conformance")).args(["--binary", env!("CARGO_BIN_EXE_evenkeel")]);
    suite.args(options).args(["--may-skip", &may_skip.to_string(), "--"]).args(adapter);
    // A suite runs many scenarios at once, and their leases need the CPU.
    let _machine = whole_machine().await;
    if let Err(failure) = run(&mut suite) {
        panic!("{failure}");
    }
}

async fn python_conforms(client: &str, may_skip: usize) {
    let (python, adapter) = (python_with_client(), repository("tests/conformance/adapters/python_client.py"));
    conforms(&[python.as_os_str(), adapter.as_os_str(), OsStr::new(client)], may_skip, options_of_a_repeat())
        .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python, PyPI, nginx and haproxy"]
async fn the_blocking_python_client_conforms() {
    python_conforms("blocking", CANCELLING).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python, PyPI, nginx and haproxy"]
async fn the_asyncio_client_conforms() {
    python_conforms("asyncio", 0).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python, PyPI, nginx and haproxy"]
async fn the_rust_client_conforms() {
    let adapter = Path::new(env!("CARGO_BIN_EXE_evenkeel")).with_file_name("examples").join("rust_adapter");
    assert!(adapter.exists(), "run `cargo build --example rust_adapter` first, or `cargo test --workspace`");
    // A client cannot be closed while a call borrows it, and it reads no variables.
    conforms(&[adapter.as_os_str()], 2, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python, PyPI, nginx and haproxy"]
async fn the_command_line_conforms() {
    let (python, adapter) = (python_with_client(), repository("tests/conformance/adapters/command_line.py"));
    conforms(&[python.as_os_str(), adapter.as_os_str()], BEYOND_THE_COMMAND_LINE, options_of_a_repeat())
        .await;
}
