//! `evenkeel uninstall`: stops this machine's broker, and removes its service and secrets.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use evenkeel_admin::output::format::PrintArgs;
use serde_json::json;

use crate::broker::Reader;
use crate::bundle::{BACKUP_TOKEN, CA, CERTIFICATE, CONFIG_DIRECTORY, KEY, PIN, SETTINGS, TOKENS};
use crate::error::Error;
use crate::files;
use crate::machine::backups::Units;
use crate::machine::state::{BINARY_CACHE, Data, Machine, RECORD};
use crate::machine::systemd::{self, UNIT};

const LOCK_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Args, Debug)]
pub struct UninstallArgs {
    /// Delete the broker's data and settings too; backups stay
    #[arg(long)]
    delete_data: bool,
    /// Only remove the files that `evenkeel install --root` has written; stop the broker first
    #[arg(long, value_name = "DIR")]
    root: Option<PathBuf>,
    /// Refuse unless this machine has this broker
    #[arg(long, value_name = "CLUSTER/NODE_ID", hide = true)]
    only: Option<String>,
    #[command(flatten)]
    shown: PrintArgs,
}

pub fn run(args: &UninstallArgs, reader: Reader) -> Result<(), Error> {
    let machine = Machine::open(args.root.as_deref(), LOCK_TIMEOUT, reader)?;
    let settings = machine.settings()?;
    let found = settings.as_ref().map(|settings| format!("{}/{}", settings.cluster_id, settings.node_id));
    if let Some(only) = args.only.as_ref().filter(|_| args.only != found) {
        return Err(Error::Invalid(format!(
            "this machine does not have broker {only}, and nothing was changed"
        )));
    }
    let data = machine.data_directory(settings.as_ref());
    let is_brokers = Data::read(&data).is_some() || data == machine.data_directory(None) || !data.exists();
    if args.delete_data && !is_brokers {
        return Err(Error::Invalid(format!(
            "{}: is no broker's data directory; leave out --delete-data",
            data.display()
        )));
    }
    if let Some(service) = &machine.service {
        Units::default().remove_obsolete()?;
        if service.program.is_some() {
            systemd::systemctl(&["disable", "--now", UNIT])?;
        }
        files::remove(&systemd::unit_path(UNIT))?;
        systemd::systemctl(&["daemon-reload"])?;
        files::remove(Path::new(BINARY_CACHE))?;
    }
    [KEY, BACKUP_TOKEN].iter().try_for_each(|name| files::remove(&machine.file(name)))?;
    if args.delete_data {
        delete_data(&machine, &data)?;
    }
    let config = machine.below_root(CONFIG_DIRECTORY);
    let rest = match args.delete_data {
        true => "its data and settings are deleted".to_owned(),
        false => format!("{} and {} stay, unless you add --delete-data", data.display(), config.display()),
    };
    args.shown.output.show(
        || format!("the broker is uninstalled; {rest}"),
        || json!({"dataDirectory": data.to_string_lossy(), "dataDeleted": args.delete_data}),
    )?;
    Ok(())
}

/// The data directory may be a mount point, and a separate gateway may have its files beside the settings.
fn delete_data(machine: &Machine, data: &Path) -> Result<(), Error> {
    let mut entries: Vec<PathBuf> =
        data.read_dir().into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    entries.sort_by_key(|path| path.ends_with("identity.json"));
    entries.iter().filter(|path| !path.ends_with("lost+found")).try_for_each(|path| files::remove(path))?;
    let shared = if machine.file("gateway.toml").exists() { &[][..] } else { &[CA, TOKENS] };
    let own = [CERTIFICATE, PIN, RECORD, "broker.env", "broker.toml.previous", SETTINGS];
    shared.iter().chain(&own).try_for_each(|name| files::remove(&machine.file(name)))?;
    for directory in [data, &machine.below_root(CONFIG_DIRECTORY)] {
        // Fails if anything else is left.
        let _ = std::fs::remove_dir(directory);
    }
    Ok(())
}
