//! `evenkeel uninstall`: stops this machine's broker, and removes its service and secrets.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use evenkeel_admin::output::format::PrintArgs;
use evenkeel_admin::output::{note, target};
use serde_json::json;

use crate::broker::Reader;
use crate::bundle::{self, BACKUP_TOKEN, CA, CERTIFICATE, CONFIG_DIRECTORY, KEY, PIN, SETTINGS, TOKENS};
use crate::error::Error;
use crate::files;
use crate::machine::backups::{STATUS_DIRECTORY, Units};
use crate::machine::state::{BINARY_CACHE, Data, Machine, PREVIOUS_SETTINGS, RECORD};
use crate::machine::systemd::{self, DIRECTORIES_DROP_IN, UNIT};

const LOCK_TIMEOUT: Duration = Duration::from_secs(300);
/// In the refusal of `--only`. Over ssh, only these words tell it from other failures.
pub(crate) const OTHER_BROKER: &str = "this machine does not have broker";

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
    /// Also refuse unless it trusts one of the CAs with these fingerprints, since two clusters may have the same name
    #[arg(long, value_name = "SHA256", value_delimiter = ',', requires = "only", hide = true)]
    only_ca: Vec<String>,
    #[command(flatten)]
    shown: PrintArgs,
}

pub fn run(args: &UninstallArgs, reader: Reader) -> Result<(), Error> {
    let machine = Machine::open(args.root.as_deref(), LOCK_TIMEOUT, reader)?;
    let settings = match machine.settings() {
        // Only these need to know which broker this is, and where its data is.
        Err(error) if args.delete_data || args.only.is_some() => return Err(error),
        settings => settings.unwrap_or_default(),
    };
    settings.iter().for_each(|settings| target::announce(Some(&settings.cluster_id), &[], None));
    let found = settings.as_ref().map(|settings| format!("{}/{}", settings.cluster_id, settings.node_id));
    let trusts_ca = args.only_ca.is_empty()
        || bundle::fingerprints(&machine.read(CA)?.unwrap_or_default())
            .any(|found| args.only_ca.contains(&found));
    if let Some(only) = args.only.as_ref().filter(|_| args.only != found || !trusts_ca) {
        return Err(Error::Invalid(format!("{OTHER_BROKER} {only} of this folder, and nothing was changed")));
    }
    let data = machine.data_directory(settings.as_ref());
    let is_brokers = Data::read(&data).is_some() || data == machine.data_directory(None) || !data.exists();
    if args.delete_data && !is_brokers {
        return Err(Error::Invalid(format!(
            "{}: is no broker's data directory; leave out --delete-data",
            data.display()
        )));
    }
    let listed = to_delete(&machine, args.delete_data.then_some(&data));
    listed.iter().for_each(|path| note(format_args!("deleting {}", path.display())));
    if let Some(service) = &machine.service {
        Units::default().remove_obsolete()?;
        if service.program.is_some() {
            systemd::systemctl(&["disable", "--now", UNIT])?;
        }
    }
    // Listed again, since a broker may write files while it stops.
    to_delete(&machine, args.delete_data.then_some(&data)).iter().try_for_each(|path| files::remove(path))?;
    if machine.service.is_some() {
        systemd::systemctl(&["daemon-reload"])?;
    }
    let config = machine.below_root(CONFIG_DIRECTORY);
    let rest = if args.delete_data {
        for directory in [&data, &config] {
            // It fails for a mount point, and if anything is left.
            let _ = std::fs::remove_dir(directory);
            files::names_in(directory)
                .iter()
                .for_each(|name| note(format_args!("keeping {}", directory.join(name).display())));
        }
        "its data and settings are deleted".to_owned()
    } else {
        let data = if settings.is_some() { data.to_string_lossy() } else { "its data".into() };
        format!("{data} and {} stay, unless you add --delete-data", config.display())
    };
    let deleted: Vec<_> = listed.iter().map(|path| path.to_string_lossy()).collect();
    args.shown.output.show(
        || format!("the broker is uninstalled; {rest}"),
        || json!({"dataDirectory": data.to_string_lossy(), "dataDeleted": args.delete_data, "deleted": deleted}),
    )?;
    Ok(())
}

/// The files and directories to delete; with `data`, also the broker's data and settings. The settings are last, since a
/// repeated command needs them to find the data.
fn to_delete(machine: &Machine, data: Option<&Path>) -> Vec<PathBuf> {
    let mut paths = vec![machine.file(KEY), machine.file(BACKUP_TOKEN)];
    if machine.service.is_some() {
        paths.extend(Units::default().obsolete().chain([UNIT, DIRECTORIES_DROP_IN]).map(systemd::unit_path));
        paths.extend([BINARY_CACHE, STATUS_DIRECTORY].map(PathBuf::from));
    }
    if let Some(data) = data {
        paths.extend(Data::names(data).iter().map(|name| data.join(name)));
        // A separate gateway on this machine uses these too.
        let shared = if machine.file("gateway.toml").exists() { &[][..] } else { &[CA, TOKENS] };
        let own = [CERTIFICATE, PIN, RECORD, "broker.env", PREVIOUS_SETTINGS, SETTINGS];
        paths.extend(shared.iter().chain(&own).map(|name| machine.file(name)));
    }
    paths.retain(|path| path.symlink_metadata().is_ok());
    paths
}
