//! `evenkeel install`: brings this machine up to a bundle, and starts or restarts its broker with systemd.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use clap::Args;
use evenkeel_admin::output::format::PrintArgs;
use evenkeel_admin::output::note;
use evenkeel_admin::polling::{TIMEOUT_DEFAULT, parse_timeout};
use evenkeel_input::shell_word;
use serde_json::json;

use crate::broker::Reader;
use crate::bundle::{Bundle, SETTINGS};
use crate::error::Error;
use crate::folder::{Folder, is_folder};
use crate::machine::apply::{apply, apply_credentials};
use crate::machine::report::{BackupState, Report};
use crate::machine::state::Machine;
use crate::machine::systemd::UNIT;
use crate::machine::update::Update;
use crate::probe;

#[derive(Args, Debug)]
pub struct InstallArgs {
    /// A bundle from `evenkeel init`; - reads standard input
    bundle: PathBuf,
    /// Only write the files, below this directory and with matching paths; needs neither root nor systemd
    #[arg(long, value_name = "DIR")]
    root: Option<PathBuf>,
    /// The program for the service [default: the one that it has, or else this one]
    #[arg(long, value_name = "FILE", conflicts_with = "root")]
    binary: Option<PathBuf>,
    /// Only check the bundle against this machine, and show what would change
    #[arg(long)]
    dry_run: bool,
    /// Change only what needs no start or restart, such as tokens and certificates
    #[arg(long, conflicts_with = "root")]
    no_restart: bool,
    /// After `evenkeel init --start-over`: move the old cluster's data into a subdirectory
    #[arg(long)]
    move_data_aside: bool,
    /// For `deploy`: only have the backup unit take a backup
    #[arg(long, hide = true, conflicts_with_all = ["root", "dry_run"])]
    try_backup: bool,
    /// For `deploy`: only write tokens and certificates
    #[arg(long, hide = true, conflicts_with_all = ["dry_run", "try_backup"])]
    credentials_only: bool,
    /// For `deploy`: only try the ports and connections that standard input names
    #[arg(long, hide = true)]
    try_network: bool,
    /// How long the broker may take to start, such as 90s or 10m
    #[arg(long = "for", value_name = "DURATION", default_value = TIMEOUT_DEFAULT, value_parser = parse_timeout)]
    timeout: Duration,
    #[command(flatten)]
    shown: PrintArgs,
}

pub fn run(args: &InstallArgs, reader: Reader) -> Result<(), Error> {
    if args.try_network {
        return Ok(probe::serve()?);
    }
    let bundle = read(&args.bundle, args.dry_run, reader)?;
    let mut machine = Machine::open(args.root.as_deref(), args.timeout, reader)?;
    let update = Update::new(&machine, bundle, args.binary.as_deref(), args.move_data_aside)?;
    if args.try_backup {
        update.backup_units.prove(update.report.uuid.as_deref(), args.timeout)?;
        let has_file = update.backup_units.has_worked(update.report.uuid.as_deref(), None);
        machine.record.backup_proven_at = (!has_file).then(SystemTime::now);
        machine.record.backup_tried_with.clone_from(&update.report.uuid);
        machine.save_record()?;
    }
    if args.credentials_only {
        apply_credentials(&mut machine, &update)?;
    }
    let is_complete = !args.dry_run
        && !args.try_backup
        && !args.credentials_only
        && apply(&mut machine, &update, !args.no_restart, args.timeout)?;

    let Report { cluster, node_id, kept, files, restart_for, .. } = &update.report;
    let config = machine.file(SETTINGS);
    if !kept.is_empty() && args.shown.output.is_human_readable() {
        note(format_args!("note: this machine keeps its own {}", kept.join(", ")));
    }
    if let BackupState::Blocked(problem) = &update.report.backup
        && args.shown.output.is_human_readable()
    {
        note(format_args!("warning: this machine cannot take backups: {problem}"));
    }
    let listed = |words: &[String]| if words.is_empty() { "nothing".to_owned() } else { words.join(", ") };
    let outcome = match &args.root {
        _ if args.dry_run => format!("would get {}, and restart for {}", listed(files), listed(restart_for)),
        _ if !is_complete => "is not up to the bundle yet; install it again without --no-restart".to_owned(),
        Some(_) => format!(
            "is installed; start it with `evenkeel broker --config {}`",
            shell_word(config.as_os_str().as_encoded_bytes())
        ),
        None => format!(
            "is installed; it runs now and at every boot, and `journalctl --unit {UNIT}` shows its log"
        ),
    };
    let mut data = json!(update.report);
    data["config"] = json!(config.to_string_lossy());
    data["started"] = json!(is_complete && args.root.is_none());
    Ok(args.shown.output.show(|| format!("broker {node_id} of cluster {cluster} {outcome}"), || data)?)
}

/// A bundle that is still in its folder is derived anew, since files there may have been edited.
fn read(path: &Path, is_dry_run: bool, reader: Reader) -> Result<Bundle, Error> {
    let directory = path.parent().filter(|parent| *parent != Path::new("")).unwrap_or(Path::new("."));
    let node = path
        .file_name()
        .and_then(|name| name.to_str()?.strip_prefix("broker-")?.strip_suffix(".tar")?.parse::<u64>().ok());
    let is_writable = rustix::fs::access(directory, rustix::fs::Access::WRITE_OK).is_ok();
    if let Some(node) = node.filter(|_| is_folder(directory) && is_writable && path.exists()) {
        let mut folder = Folder::open(directory, reader)?;
        if !is_dry_run {
            folder.save()?;
        }
        if let Some(bundle) = folder.bundles_to_install()?.remove(&node) {
            return Ok(bundle);
        }
    }
    let read = if path == Path::new("-") {
        Bundle::unpack(io::stdin())
    } else {
        File::open(path).and_then(Bundle::unpack)
    };
    read.map_err(|error| {
        Error::Invalid(format!("{}: {error}; give a broker-N.tar from `evenkeel init`", path.display()))
    })
}
