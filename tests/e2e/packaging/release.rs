//! The files of a release, installed outside the checkout as their users do.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use evenkeel_harness::{Process, RELAXED_LEASE, RELAXED_STAGGER, announcement, require, slot, wait_until};
use serde_json::Value;

use super::package::FAST_COMPRESSION;
use super::tools::{at_root, command, output, run, static_binary};

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Installs the package in `$1`, and keeps the mount namespace alive. Only that namespace sees the changes.
const INSTALL_PACKAGE: &str = r#"
    mount -t tmpfs tmpfs /run
    for top in etc usr var; do
        mkdir -p /run/upper/$top /run/work/$top
        mount -t overlay -o lowerdir=/$top,upperdir=/run/upper/$top,workdir=/run/work/$top overlay /$top
    done
    dpkg --no-triggers --install "$1"
    echo "/etc/evenkeel belongs to $(stat --format %G /etc/evenkeel)"
    exec cat"#;

const USE_WHEEL: &str = r#"
import importlib.metadata, sys, evenkeel
assert importlib.metadata.version("evenkeel-client")
assert evenkeel.__file__.startswith(sys.prefix), evenkeel.__file__
client = evenkeel.Client([sys.argv[1]], timeout=120, attempt_timeout=30)
assert client.get("order-1").value == b"paid"
client.put("order-1", "shipped")
"#;

/// `evenkeel dev`, run by an installed binary.
struct DevCluster {
    /// The words that run the binary.
    program: Vec<OsString>,
    gateway: Value,
    dev: Process,
}

impl DevCluster {
    async fn start(program: Vec<OsString>, data: &Path) -> Self {
        let args = ["dev", "--ports", "auto", "--output", "json", "--partitions", "3", "--data-dir"];
        let args = program[1..].iter().cloned().chain(args.map(OsString::from)).chain([data.into()]);
        let mut dev = Process::new("dev", args, &data.with_extension("log"));
        dev.binary = PathBuf::from(&program[0]);
        dev.environment = vec![
            ("EVENKEEL_RAFT_LEASE".to_owned(), RELAXED_LEASE.into()),
            ("EVENKEEL_RAFT_STAGGER".to_owned(), RELAXED_STAGGER.into()),
        ];
        dev.restart();
        let gateway = announcement(&mut dev).await["gateway"].take();
        Self { program, gateway, dev }
    }

    fn address(&self, name: &str) -> &str {
        self.gateway[name].as_str().unwrap()
    }

    /// Repeats a command until it succeeds and prints `expected`.
    async fn expect(&self, words: &str, expected: &str) {
        wait_until(&format!("`evenkeel {words}` to print {expected:?}"), async || {
            let mut command = tokio::process::Command::new(&self.program[0]);
            command.args(&self.program[1..]).args(words.split(' ')).stdin(Stdio::null()).kill_on_drop(true);
            command.env_clear().env("PATH", std::env::var_os("PATH").unwrap());
            command.env("EVENKEEL_GATEWAY", self.address("grpc")).env("EVENKEEL_API", self.address("api"));
            command.env("EVENKEEL_MONITORING", self.address("monitoring"));
            let output = command.output().await.unwrap();
            let printed = String::from_utf8_lossy(&output.stdout).contains(expected);
            if output.status.success() && printed { Ok(()) } else { Err(format!("{output:?}")) }
        })
        .await;
    }

    /// The main job: a record is still there after leaders have moved away and back.
    async fn store_and_rebalance(&self) {
        self.expect("put order-1 paid", "partition ").await;
        self.expect("drain 1 --wait", "").await;
        self.expect("undrain 1", "").await;
        self.expect("rebalance", "balanced: nothing to move").await;
        self.expect("get order-1", "paid").await;
    }

    async fn stop(mut self) {
        self.dev.signal(rustix::process::Signal::TERM);
        self.dev.ended().await;
    }
}

/// Builds the release, checks that the folder holds these files and their checksums, and returns their paths.
fn build_release<const N: usize>(folder: &Path, names: [String; N]) -> [PathBuf; N] {
    let mut script = command(at_root("deploy/release.sh"), [folder]);
    script.env("EVENKEEL_STATIC_BINARY", static_binary()).envs([FAST_COMPRESSION]);
    run(&mut script);
    let again = String::from_utf8(output(&mut script).stderr).unwrap();
    assert!(again.contains("is not empty"), "{again}");

    assert_eq!(std::fs::read_dir(folder).unwrap().count(), N + 1);
    let checked = run(command("sha256sum", ["--check", "--strict", "SHA256SUMS"])
        .env("LC_ALL", "C")
        .current_dir(folder));
    names.map(|name| {
        assert!(checked.contains(&format!("{name}: OK")), "{name} is not in\n{checked}");
        folder.join(name)
    })
}

/// Returns the words that run the installed binary.
fn install_archive(archive: &Path, prefix: &Path) -> Vec<OsString> {
    std::fs::create_dir(prefix).unwrap();
    run(command("tar", ["--strip-components=1", "-xzf"]).arg(archive).arg("-C").arg(prefix));
    for file in [
        "share/man/man1/evenkeel.1",
        "share/man/man1/evenkeel-rebalance-status.1",
        "share/bash-completion/completions/evenkeel",
        "share/zsh/site-functions/_evenkeel",
        "share/fish/vendor_completions.d/evenkeel.fish",
        "share/doc/evenkeel/LICENSE",
        "share/doc/evenkeel/THIRD-PARTY",
        "share/doc/evenkeel/examples/gateway.toml",
    ] {
        assert!(std::fs::read(prefix.join(file)).is_ok_and(|content| !content.is_empty()), "{file}");
    }
    vec![prefix.join("bin/evenkeel").into()]
}

/// Returns the words that run the installed binary, and the process that the installation lasts as long as.
async fn install_package(package: &Path, log: &Path) -> (Vec<OsString>, Process) {
    let args = ["--mount", "sh", "-ec", INSTALL_PACKAGE, "sh", package.to_str().unwrap()];
    let mut namespace = Process::new("dpkg", args, log);
    namespace.binary = "unshare".into();
    namespace.restart();
    wait_until("the package to be installed", async || {
        assert!(namespace.is_running(), "{}", namespace.log());
        let log = namespace.log();
        if log.contains("/etc/evenkeel belongs to evenkeel") { Ok(()) } else { Err(log) }
    })
    .await;
    let pid = namespace.pid().as_raw_nonzero().to_string();
    (["nsenter", "--mount", "--target", &pid, "/usr/bin/evenkeel"].map(OsString::from).into(), namespace)
}

/// Returns the interpreter of a new virtual environment.
fn install_wheel(wheel: &Path, environment: &Path) -> PathBuf {
    run(command("python3", ["-m", "venv"]).arg(environment));
    let python = environment.join("bin/python");
    let pip = ["-m", "pip", "--quiet", "--disable-pip-version-check", "install", "--no-compile"];
    run(command(&python, pip).arg(wheel));
    python
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, dpkg, systemd, Helm, Python, PyPI, Java 25, Maven 3.10 and the static binary"]
async fn archive_package_and_wheel_of_a_release_work() {
    require("systemd-sysusers", "systemd");
    let temporary = tempfile::tempdir().unwrap();
    let at = |name: &str| temporary.path().join(name);
    let architecture = run(&mut command("dpkg", ["--print-architecture"])).trim().to_owned();
    let [archive, package, image, chart, wheel, jar, module] = build_release(
        &at("dist"),
        [
            format!("evenkeel-{VERSION}-linux-{architecture}.tar.gz"),
            format!("evenkeel_{VERSION}-1_{architecture}.deb"),
            format!("evenkeel-{VERSION}-linux-{architecture}.oci.tar"),
            format!("evenkeel-{VERSION}.tgz"),
            format!("evenkeel_client-{VERSION}-py3-none-any.whl"),
            format!("evenkeel-client-{VERSION}.jar"),
            format!("evenkeel-client-{VERSION}-go.tar.gz"),
        ],
    );
    // Other tests run the image, the chart, and the clients for Java and Go.
    let index = run(command("tar", ["-xOf"]).arg(image).arg("index.json"));
    assert!(index.contains(&format!("/evenkeel:{VERSION}\"")), "{index}");
    let described = run(command("helm", ["show", "chart"]).arg(chart));
    assert!(described.contains(&format!("appVersion: {VERSION}")), "{described}");
    assert!(run(command("jar", ["--list", "--file"]).arg(jar)).contains("evenkeel/client/Client.class"));
    assert!(run(command("tar", ["-tf"]).arg(module)).contains("evenkeel/go.mod"));

    let from_archive = install_archive(&archive, &at("local"));
    let (from_package, _namespace) = install_package(&package, &at("dpkg.log")).await;
    let python = install_wheel(&wheel, &at("venv"));

    let _slot = slot().await;
    let cluster = DevCluster::start(from_package, &at("of-package")).await;
    cluster.store_and_rebalance().await;
    cluster.stop().await;

    let cluster = DevCluster::start(from_archive, &at("of-archive")).await;
    cluster.store_and_rebalance().await;
    run(&mut command(python, ["-I", "-c", USE_WHEEL, cluster.address("grpc")]));
    cluster.expect("get order-1", "shipped").await;
    cluster.stop().await;
}

#[test]
fn a_release_needs_the_tag_of_its_version() {
    let folder = tempfile::tempdir().unwrap();
    let mut script = command(at_root("deploy/release.sh"), [folder.path()]);
    let refused = output(script.env("EVENKEEL_RELEASE_TAG", "v0.0.1"));
    // The script gets this far only if the chart and the clients have the version too.
    let reason = String::from_utf8(refused.stderr).unwrap();
    assert!(!refused.status.success() && reason.contains(&format!("use the tag v{VERSION}")), "{reason}");
}
