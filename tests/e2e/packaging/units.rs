//! The systemd units.

use std::os::unix::fs::{PermissionsExt, chown};
use std::path::PathBuf;

use evenkeel_harness::require;
use evenkeel_transport::role_uri;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair, SanType, date_time_ymd};
use rustix::process::geteuid;

use super::tools::{at_root, command, output, run};

const UNITS: [&str; 2] = ["evenkeel-broker.service", "evenkeel-gateway.service"];
/// In tenths, as systemd-analyze counts them with --threshold.
const EXPOSURE_TENTHS_MAX: u32 = 15;
/// How long a broker takes at most before it ends itself.
const STOP_SECONDS_MIN: u64 = 20;

fn unit(name: &str) -> PathBuf {
    at_root("deploy").join(name)
}

/// The value of a key that occurs exactly once.
fn value(name: &str, key: &str) -> String {
    let text = std::fs::read_to_string(unit(name)).unwrap();
    let prefix = format!("{key}=");
    let values: Vec<&str> = text.lines().filter_map(|line| line.strip_prefix(prefix.as_str())).collect();
    assert_eq!(values.len(), 1, "{name}: {key} = {values:?}");
    values[0].to_owned()
}

/// The drop-in for the broker's unit that a page shows.
fn drop_in(page: &str) -> String {
    let text = std::fs::read_to_string(at_root(page)).unwrap();
    text.split("```ini\n").nth(1).unwrap().split("```").next().unwrap().to_owned()
}

#[test]
#[ignore = "needs systemd-analyze"]
fn units_are_hardened() {
    require("systemd-analyze", "systemd");
    for name in UNITS {
        let mut analysis = command("systemd-analyze", ["security", "--no-pager", "--offline=true"]);
        analysis.arg(format!("--threshold={EXPOSURE_TENTHS_MAX}")).arg(unit(name));
        let output = output(&mut analysis);
        let table = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && table.contains("Overall exposure level"), "{name}: {table}");
    }
}

#[test]
#[ignore = "needs systemd-analyze"]
fn systemd_accepts_the_units() {
    require("systemd-analyze", "systemd");
    let folder = tempfile::tempdir().unwrap();
    let write = |name: &str, text: String| {
        let copy = folder.path().join(name);
        // The program that the unit runs must exist.
        std::fs::write(
            &copy,
            text.replace("=-evenkeel", "=-/usr/bin/evenkeel")
                .replace("/usr/bin/evenkeel", env!("CARGO_BIN_EXE_evenkeel")),
        )
        .unwrap();
        copy
    };
    std::fs::create_dir(folder.path().join("evenkeel-broker.service.d")).unwrap();
    for (name, page) in
        [("pre-stop", "docs/operations/restarts.md"), ("data", "docs/reference/configuration.md")]
    {
        write(&format!("evenkeel-broker.service.d/{name}.conf"), drop_in(page));
    }
    for name in UNITS {
        let copy = write(name, std::fs::read_to_string(unit(name)).unwrap());
        let output = output(command("systemd-analyze", ["verify", "--man=no"]).arg(&copy));
        let reported = String::from_utf8_lossy(&output.stderr);
        let about_it: Vec<&str> = reported.lines().filter(|line| line.contains(name)).collect();
        assert!(output.status.success() && about_it.is_empty(), "{reported}");
    }
}

#[test]
fn units_use_readiness_and_the_watchdog() {
    for name in UNITS {
        assert_eq!(value(name, "Type"), "notify");
        assert!(value(name, "WatchdogSec").parse::<u64>().unwrap() > 2 * stalled_seconds());
        assert!(value(name, "TimeoutStopSec").parse::<u64>().unwrap() > STOP_SECONDS_MIN);
        assert_eq!(value(name, "RestartPreventExitStatus"), "2");
        assert_eq!(value(name, "StartLimitIntervalSec"), "0", "what is missing may come late");
    }
    // Replaying a long WAL takes time.
    assert_eq!(value(UNITS[0], "TimeoutStartSec"), "infinity");
}

/// The manual's drop-in gives the broker the time that it asks for.
#[test]
fn the_pre_stop_drop_in_leaves_time_to_stop() {
    let drop_in = drop_in("docs/operations/restarts.md");
    let line = |key: &str| drop_in.lines().find_map(|line| line.strip_prefix(key)).unwrap();
    let words: Vec<&str> = line("ExecStop=-evenkeel ").split_whitespace().collect();
    let ["pre-stop", "--for-at-most", given, ..] = words[..] else { panic!("{words:?}") };
    let given = humantime::parse_duration(given).unwrap().as_secs();
    let stop = line("TimeoutStopSec=").parse::<u64>().unwrap();
    assert!(stop > given + STOP_SECONDS_MIN, "{stop} s for {given} s");
}

/// A broker that is missing a file ends, and systemd does not try again.
#[test]
fn recipes_install_files_before_starting_the_server() {
    let text = |name: &str| std::fs::read_to_string(at_root("deploy").join(name)).unwrap();
    let (page, settings) = (text("README.md"), text("gateway.toml"));
    let files: Vec<&str> =
        settings.split("\"/etc/evenkeel/").skip(1).map(|rest| rest.split('"').next().unwrap()).collect();
    assert!(files.contains(&"gateway.key"), "{files:?}");
    let blocks = page.split("```sh\n").skip(1).map(|rest| rest.split("```").next().unwrap());
    let recipes: Vec<&str> =
        blocks.filter_map(|block| Some(block.split_once("systemctl enable --now")?.0)).collect();
    assert_eq!(recipes.len(), 1);
    for (recipe, file) in recipes.iter().flat_map(|recipe| files.iter().map(move |file| (recipe, file))) {
        assert!(recipe.contains(&format!(" {file} ")), "{file} is missing in {recipe}");
    }
}

/// Both may run on one machine, where the files of one would replace those of the other.
#[test]
fn broker_and_gateway_samples_share_no_key() {
    let own = |name: &str| -> Vec<String> {
        let text = std::fs::read_to_string(at_root("deploy").join(name)).unwrap();
        let is_own = |line: &&str| line.starts_with("certificate_file = ") || line.starts_with("key_file = ");
        text.lines().filter(is_own).map(str::to_owned).collect()
    };
    let [broker, gateway] = ["broker.toml", "gateway.toml"].map(own);
    assert_eq!([broker.len(), gateway.len()], [2, 2]);
    assert!(broker.iter().all(|line| !gateway.contains(line)), "{broker:?} {gateway:?}");
}

/// A directory that is only writable also exists, empty, without its disk.
#[test]
fn the_data_directory_drop_in_is_writable_and_mounted() {
    let drop_in = drop_in("docs/reference/configuration.md");
    let line = |key: &str| drop_in.lines().find_map(|line| line.strip_prefix(key)).unwrap();
    assert_eq!(line("ReadWritePaths="), line("RequiresMountsFor="));
    let broker = std::fs::read_to_string(unit(UNITS[0])).unwrap();
    assert!(broker.lines().any(|line| line.starts_with('#') && line.contains("ReadWritePaths=")));
}

/// Machines boot with clocks that are behind, and nobody visits each of them once the time is right.
#[test]
fn a_not_yet_valid_certificate_is_retried() {
    let folder = tempfile::tempdir().unwrap();
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    params.subject_alt_names.push(SanType::URI(role_uri("broker").try_into().unwrap()));
    params.not_before = date_time_ymd(3000, 1, 1);
    let key = KeyPair::generate().unwrap();
    let certificate = params.signed_by(&key, &authority).unwrap();
    let file = |name: &str, text: String| {
        let path = folder.path().join(name);
        std::fs::write(&path, text).unwrap();
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o600)).unwrap();
        path
    };
    let files = [
        ("--tls-ca-file", file("ca.crt", authority.pem())),
        ("--tls-certificate-file", file("tls.crt", certificate.pem())),
        ("--tls-key-file", file("tls.key", key.serialize_pem())),
    ];
    for (name, process) in UNITS.into_iter().zip(["broker", "gateway"]) {
        // A process that starts all the same ends, too.
        let mut start = command(env!("CARGO_BIN_EXE_evenkeel"), [process, "--stop-with-stdin"]);
        start.args(["--cluster-brokers", "0=127.0.0.1:1,1=127.0.0.1:2,2=127.0.0.1:3"]);
        for (flag, file) in &files {
            start.arg(flag).arg(file);
        }
        let output = output(start.current_dir(folder.path()));
        let reported = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && reported.contains("not valid yet"), "{process}: {reported}");
        let code = output.status.code().unwrap();
        assert_ne!(code.to_string(), value(name, "RestartPreventExitStatus"), "{process}: {reported}");
    }
}

/// The units' user has no shell, so root runs the command.
#[test]
#[ignore = "needs root, to give a folder to another user"]
fn a_rebuild_by_root_keeps_the_brokers_ownership() {
    let scratch = tempfile::tempdir().unwrap();
    std::fs::set_permissions(scratch.path(), PermissionsExt::from_mode(0o755)).unwrap();
    let folder = scratch.path().join("broker");
    std::fs::create_dir(&folder).unwrap();
    assert!(geteuid().is_root(), "run this test as root");
    let user = 65_534;
    chown(&folder, Some(user), None).unwrap();
    let rebuild =
        ["broker", "rebuild", "--all", "--others-are-whole", "--cluster-brokers", "0=a:1,1=b:1,2=c:1"];
    run(command(env!("CARGO_BIN_EXE_evenkeel"), rebuild).arg("--data-directory").arg(&folder));
    assert!(folder.join("rebuilding.json").is_file());
    let others = run(command("find", [&folder]).args(["!", "-uid", &user.to_string()]));
    assert_eq!(others, "");
}

fn stalled_seconds() -> u64 {
    evenkeel_server::supervision::STALLED_AFTER.as_secs()
}
