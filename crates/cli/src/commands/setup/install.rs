//! `evenkeel install`: installs a bundle on this machine, and starts its broker with systemd.

use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use clap::Args;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::PrintArgs;
use evenkeel_admin::output::note;
use evenkeel_input::{read_text, shell_word};
use evenkeel_settings::FILE_BYTES_MAX;
use serde_json::{Value, json};

use super::bundle::{self, Bundle, CONFIG_DIRECTORY, DATA_DIRECTORY, SETTINGS};
use crate::broker_settings::BrokerSettings;
use crate::commands::installed::BROKER_UNIT;

const UNIT: &str = "evenkeel-broker.service";
const USER: &str = "evenkeel";
const PACKAGED_PROGRAM: &str = "/usr/bin/evenkeel";

#[derive(Args, Debug)]
pub struct InstallArgs {
    /// A bundle from `evenkeel init`; - reads standard input
    bundle: PathBuf,
    /// Only write the files, below this directory and with matching paths; needs neither root nor systemd
    #[arg(long, value_name = "DIR")]
    root: Option<PathBuf>,
    #[command(flatten)]
    shown: PrintArgs,
}

pub fn run(args: &InstallArgs) -> Result<(), Failure> {
    let read = if args.bundle.as_os_str() == "-" {
        bundle::unpack(io::stdin())
    } else {
        File::open(&args.bundle).and_then(bundle::unpack)
    };
    let bundle = read.map_err(|error| {
        Failure::usage(format!(
            "{}: {error}; give a broker-N.tar from `evenkeel init`",
            args.bundle.display()
        ))
    })?;
    let trial = tempfile::tempdir()?;
    let settings = load(&write_files(&bundle, trial.path())?)?;
    let (name, node) = (settings.cluster.id.clone(), settings.cluster.node_id);
    settings.check()?;

    let root = std::path::absolute(args.root.as_deref().unwrap_or(Path::new("/")))?;
    if args.root.is_none() {
        check_machine()?;
    }
    refuse_another_node(&bundle, &root, (&name, node))?;
    let config = write_files(&bundle, &root)?;
    let next = match args.root {
        Some(_) => format!(
            "start it with `evenkeel broker --config {}`",
            shell_word(config.as_os_str().as_encoded_bytes())
        ),
        None => {
            start_service()?;
            format!("it starts now and at every boot; `journalctl --unit {UNIT}` shows its log")
        }
    };
    args.shown.output.show(|| format!("broker {node} of cluster {name} is installed; {next}"), || json!({"cluster": name, "nodeId": node, "config": config.to_string_lossy(), "started": args.root.is_none()}))
}

fn below(root: &Path, path: &str) -> PathBuf {
    root.join(path.trim_start_matches('/'))
}

fn load(file: &Path) -> Result<BrokerSettings, Failure> {
    evenkeel_settings::load(Some(file), [], &clap::ArgMatches::default())
        .map_err(|error| Failure::usage(error.to_string()))
}

fn check_machine() -> Result<(), Failure> {
    if !rustix::process::geteuid().is_root() {
        return Err(Failure::usage(
            "only root can install a service; use sudo, or write only the files with --root DIR",
        ));
    }
    if !Path::new("/run/systemd/system").exists() {
        return Err(Failure::usage(
            "systemd does not run here; write only the files with --root /, and start the broker yourself",
        ));
    }
    Ok(())
}

fn refuse_another_node(bundle: &Bundle, root: &Path, own: (&str, u64)) -> Result<(), Failure> {
    let (config, data) = (below(root, CONFIG_DIRECTORY), below(root, DATA_DIRECTORY));
    let refuse = |path: &Path, whose: String| {
        Err(Failure::usage(format!(
            "{} belongs to {whose}, and nothing was changed; install that one's bundle here, or stop it and move {} and {} away",
            path.display(),
            config.display(),
            data.display()
        )))
    };
    let (settings, ca, identity) =
        (config.join(SETTINGS), config.join(bundle::CA), data.join("identity.json"));
    if settings.exists() {
        let found = load(&settings)?.cluster;
        if (found.id.as_str(), found.node_id) != own {
            return refuse(&settings, format!("broker {} of cluster {:?}", found.node_id, found.id));
        }
    }
    if ca.exists() && !read_text(&ca, FILE_BYTES_MAX).is_ok_and(|known| known.contains(&bundle[bundle::CA])) {
        return refuse(&ca, "a cluster with another CA".into());
    }
    // The broker judges a file that cannot be read.
    if let Some(found) = read_text(identity, FILE_BYTES_MAX).ok().and_then(|text| text.parse::<Value>().ok())
        && (found["cluster_id"] != own.0 || found["node_id"] != own.1)
    {
        return refuse(&data, format!("broker {} of cluster {}", found["node_id"], found["cluster_id"]));
    }
    Ok(())
}

/// Returns the path of the settings.
fn write_files(bundle: &Bundle, root: &Path) -> Result<PathBuf, Failure> {
    let config = below(root, CONFIG_DIRECTORY);
    for name in bundle::NAMES {
        let mut text = bundle[name].clone();
        for directory in [CONFIG_DIRECTORY, DATA_DIRECTORY].into_iter().filter(|_| name == SETTINGS) {
            // JSON's escapes are TOML's too.
            let moved = json!(below(root, directory).to_string_lossy()).to_string();
            text = text.replace(&format!("\"{directory}"), moved.trim_end_matches('"'));
        }
        write_missing(&config.join(name), text.as_bytes(), if name == bundle::KEY { 0o600 } else { 0o644 })?;
    }
    let pin = config.join(bundle::PIN);
    if !pin.exists() {
        write_missing(&pin, b"", 0o644)?;
    }
    Ok(config.join(SETTINGS))
}

/// An existing file stays: it may hold edited settings, a renewed certificate or a revoked token.
fn write_missing(path: &Path, content: &[u8], mode: u32) -> Result<(), Failure> {
    if path.exists() {
        if !evenkeel_input::read_bytes(File::open(path)?, content.len() as u64)
            .is_ok_and(|found| found == content)
        {
            note(format_args!("note: {} exists with other content, and is kept", path.display()));
        }
        return Ok(());
    }
    let write = || -> io::Result<()> {
        let directory = path.parent().unwrap_or(path);
        fs::create_dir_all(directory)?;
        let mut file = tempfile::NamedTempFile::new_in(directory)?;
        file.write_all(content)?;
        file.as_file().set_permissions(Permissions::from_mode(mode))?;
        file.as_file().sync_all()?;
        Ok(file.persist(path).map(drop)?)
    };
    write().map_err(|error| {
        Failure::new(1, format!("{}: {error}; correct that, and install again", path.display()))
    })
}

fn start_service() -> Result<(), Failure> {
    if execute("id", &[USER]).is_err() {
        execute(
            "useradd",
            &["--system", "--user-group", "--no-create-home", "--shell", "/usr/sbin/nologin", USER],
        )?;
    }
    let key = format!("{CONFIG_DIRECTORY}/{}", bundle::KEY);
    execute("chgrp", &[USER, CONFIG_DIRECTORY, &key])?;
    execute("chmod", &["g+rX", CONFIG_DIRECTORY, &key])?;
    execute("chown", &[USER, &format!("{CONFIG_DIRECTORY}/{}", bundle::PIN)])?;
    // The package's unit is kept up to date with the package.
    if !Path::new("/usr/lib/systemd/system").join(UNIT).exists() {
        let unit = BROKER_UNIT.replace(PACKAGED_PROGRAM, service_program()?);
        write_missing(&Path::new("/etc/systemd/system").join(UNIT), unit.as_bytes(), 0o644)?;
    }
    execute("systemctl", &["daemon-reload"])?;
    // A broker may wait for others, which are installed later.
    execute("systemctl", &["enable", "--now", "--no-block", UNIT])
}

/// The service cannot see home or temporary directories, so a program that is elsewhere is copied.
fn service_program() -> Result<&'static str, Failure> {
    const LOCAL: &str = "/usr/local/bin/evenkeel";
    let own = std::env::current_exe()?;
    if own == Path::new(PACKAGED_PROGRAM) {
        return Ok(PACKAGED_PROGRAM);
    }
    write_missing(Path::new(LOCAL), &fs::read(own)?, 0o755).map(|()| LOCAL)
}

fn execute(program: &str, arguments: &[&str]) -> Result<(), Failure> {
    let problem = match Command::new(program).args(arguments).stdin(Stdio::null()).output() {
        Ok(ended) if ended.status.success() => return Ok(()),
        Ok(ended) => String::from_utf8_lossy(ended.stderr.trim_ascii()).into_owned(),
        Err(error) => error.to_string(),
    };
    Err(Failure::new(
        1,
        format!("{program} {}: {problem}; correct that, and install again", arguments.join(" ")),
    ))
}
