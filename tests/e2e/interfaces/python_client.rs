//! Installs `clients/python` as users do, and runs its tests against real processes.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use evenkeel_harness::{Cluster, RELAXED_LEASE, Secured, Spec, slot};
use tempfile::TempDir;

use super::python::{file, python_with, run};

pub fn repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)
}

/// The value of `EVENKEEL_GATEWAY` for all gateways of a cluster.
pub fn gateways_of(cluster: &Cluster) -> String {
    let addresses = cluster.ports.gateways.iter().map(|ports| format!("127.0.0.1:{}", ports[0]));
    addresses.collect::<Vec<_>>().join(",")
}

/// A git repository with what the package is built from, so that a build leaves nothing in this one.
fn copy_of_sources() -> TempDir {
    let copy = tempfile::tempdir().unwrap();
    let mut cp = Command::new("cp");
    run(cp.args(["-r", "--parents", "proto", "clients/python"]).arg(copy.path()).current_dir(repository("")))
        .unwrap();
    let commit = ["-c", "user.name=test", "-c", "user.email=test@localhost", "commit", "-m", "Sources"];
    for arguments in [&["init"][..], &["add", "."], &commit] {
        run(Command::new("git").args(arguments).current_dir(copy.path())).unwrap();
    }
    copy
}

fn pip(python: &Path) -> Command {
    let mut pip = Command::new(python);
    pip.args(["-m", "pip", "--quiet", "--disable-pip-version-check", "--no-input"]);
    pip
}

/// An interpreter with the client, installed from a new wheel.
pub fn python_with_client() -> PathBuf {
    static PYTHON: OnceLock<PathBuf> = OnceLock::new();
    let install = || {
        let (python, sources) = (python_with("requirements-client.txt"), copy_of_sources());
        let build = ["wheel", "--no-deps", "--wheel-dir", "dist", "clients/python"];
        run(pip(&python).args(build).current_dir(sources.path())).unwrap();
        let wheel = format!("dist/evenkeel_client-{}-py3-none-any.whl", env!("CARGO_PKG_VERSION"));
        run(pip(&python).args(["uninstall", "--yes", "evenkeel-client"])).unwrap();
        run(pip(&python).args(["install", &wheel]).current_dir(sources.path())).unwrap();
        python
    };
    PYTHON.get_or_init(install).clone()
}

#[test]
#[ignore = "needs Python and PyPI"]
fn the_python_client_installs_from_a_git_url() {
    let (python, sources) = (python_with_client(), copy_of_sources());
    let url = format!("git+file://{}#subdirectory=clients/python", sources.path().display());
    let target = sources.path().join("installed");
    run(pip(&python).args(["install", "--no-deps", &url, "--target"]).arg(&target)).unwrap();
    let check = "import evenkeel.v1.pools_pb2 as module; assert '/installed/' in module.__file__";
    run(Command::new(python).args(["-c", check]).env("PYTHONPATH", target)).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python and PyPI"]
async fn the_python_client_passes_its_tests() {
    let python = python_with_client();
    let mut spec = Spec::new(1, 3).broker("raft.lease", RELAXED_LEASE);
    spec.replication_factor = 1;
    let secured = Secured::new().await;
    let with_tls = Cluster::start(spec.clone().secured(&secured)).await;
    let plain = Cluster::start(spec).await;
    plain.wait_for_version("0.5").await;
    let mut pytest = Command::new(python);
    pytest
        .args(["-B", "-m", "pytest", "-q", "-p", "no:cacheprovider"])
        .arg(repository("clients/python/tests"))
        .env("EVENKEEL_GATEWAY", gateways_of(&plain))
        .env("SECURED_GATEWAY", gateways_of(&with_tls))
        .env("SECURED_FOLDER", secured.path(""));
    if let Err(failure) = run(&mut pytest) {
        panic!("{failure}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python and PyPI"]
async fn a_python_program_written_against_0_8_0_runs() {
    let python = python_with_client();
    let _slot = slot().await;
    let mut on_cluster = Command::new(&python);
    on_cluster.arg("-B").arg(file("installed_cluster.py")).arg(env!("CARGO_BIN_EXE_evenkeel"));
    if let Err(failure) = run(on_cluster.arg(python).arg(repository("tests/fixtures/0.8.0/program.py"))) {
        panic!("{failure}");
    }
}

#[test]
#[ignore = "needs Python and PyPI"]
fn the_source_distribution_installs_alone_with_its_licence() {
    let (python, sources, alone) = (python_with_client(), copy_of_sources(), tempfile::tempdir().unwrap());
    let build = ["-m", "build", "--sdist", "clients/python", "--outdir"];
    run(Command::new(&python).args(build).arg(alone.path()).current_dir(sources.path())).unwrap();
    drop(sources);
    let name = format!("evenkeel_client-{}", env!("CARGO_PKG_VERSION"));
    run(pip(&python)
        .args(["install", "--no-deps", &format!("{name}.tar.gz"), "--target", "."])
        .current_dir(alone.path()))
    .unwrap();
    for path in [&format!("{name}.dist-info/licenses/LICENSE"), "evenkeel/v2/records_pb2.py"] {
        assert!(alone.path().join(path).exists(), "{path}");
    }
}
