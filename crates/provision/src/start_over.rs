//! `evenkeel init --start-over`: gives a folder's cluster up, and describes an empty one in its place.

use std::path::PathBuf;
use std::time::Duration;

use evenkeel_admin::atomic_file::target_of;
use evenkeel_admin::output::note;
use evenkeel_input::shell_word;

use crate::bundle::DATA_DIRECTORY;
use crate::certificates;
use crate::error::Error;
use crate::files::{self, Access};
use crate::folder::{Folder, INVENTORY, SETTINGS};
use crate::inventory::Inventory;
use crate::serving::Verdicts;

/// Is in an archive until the folder describes the new cluster.
const UNFINISHED: &str = ".unfinished";

/// The command that saves a stopped broker's data directory.
pub fn save_command(directory: &str) -> String {
    format!(
        "sudo \"$(command -v evenkeel)\" backup disk.jsonl.zst --data-directory {}",
        shell_word(directory)
    )
}

/// The one that all machines have, unless their own settings name another.
pub fn data_directory(folder: &Folder) -> Result<String, Error> {
    let shared = folder.own_settings(SETTINGS)?;
    Ok(shared.get("data.directory").and_then(|value| value.as_str()).unwrap_or(DATA_DIRECTORY).to_owned())
}

/// The other steps of `Start over` in the manual. `folder` and the `connection` flags are as a shell takes them.
pub fn next_steps(folder: &str, data_directory: &str, connection: &str) -> String {
    let save = save_command(data_directory);
    format!(
        "1. On each machine whose disk has survived, save its data.directory, and copy the file here:
  sudo systemctl stop evenkeel-broker
  {save}
  sudo chown \"$USER\" disk.jsonl.zst
2. Start the empty cluster, which serves no record until it is restored:
  evenkeel deploy {folder} --move-data-aside
3. Restore. BACKUP is the directory of your backups, or else a saved disk. Give --survivors once for each saved disk:
  evenkeel restore BACKUP --survivors disk.jsonl.zst {connection}
4. Compare the replicas, take a backup, and test those of the machines:
  evenkeel verify {connection}
  evenkeel backup --directory /backup --keep 7 {connection}
  evenkeel deploy {folder}
`Start over` in docs/operations/disaster-recovery.md explains each step."
    )
}

/// The URLs at which the brokers of given-up clusters would serve their API, by the settings that they had.
pub fn former_apis(folder: &Folder) -> Result<Vec<String>, Error> {
    let inventory = &folder.inventory;
    let url = |(broker, host): (&String, &String)| -> Result<String, Error> {
        let (cluster, node) = broker.rsplit_once('/').unwrap_or_default();
        let kept = archive_of(inventory, cluster);
        Ok(format!("https://{host}:{}", folder.ports_with(&format!("{kept}/settings-{node}.toml"))?.api))
    };
    inventory.unstopped.iter().map(url).collect()
}

/// Makes the folder describe a new, empty cluster on `hosts`, or else on the same machines. Returns the message, which says
/// how to take that back.
pub async fn describe(
    folder: &mut Folder,
    hosts: &[String],
    partitions: Option<u32>,
    valid_for: Duration,
) -> Result<String, Error> {
    if let Some(health) = Verdicts::ask(folder, []).await?.serving() {
        return Err(Error::Invalid(format!(
            "cluster {} serves all its partitions; to give it up anyway, run `evenkeel uninstall` on its machines first",
            health.cluster_name.clone().unwrap_or_else(|| folder.inventory.cluster_id())
        )));
    }
    let before = folder.inventory.clone();
    let members: Vec<String> = before.members().map(|(_, host)| host.to_owned()).collect();
    folder.inventory.set_founders(if hosts.is_empty() { &members } else { hosts })?;
    folder.inventory.partitions = partitions.unwrap_or(before.partitions);
    folder.inventory.former_ids.push(before.cluster_id());
    let brokers =
        before.present().map(|(node, host)| (format!("{}/{node}", before.cluster_id()), host.to_owned()));
    folder.inventory.unstopped.extend(brokers);
    // Brokers are numbered anew, so each one's own settings follow its host.
    let mut own_settings = Vec::new();
    let mut links = Vec::new();
    for (node, host) in folder.inventory.members() {
        let Ok(earlier) = before.node_at(host) else { continue };
        let path = folder.path.join(format!("settings-{earlier}.toml"));
        own_settings.extend(files::read_if_present(&path)?.map(|text| (node, text)));
        if path.is_symlink() && node != earlier {
            return Err(Error::Invalid(format!(
                "{}: is a link, and {host} becomes broker {node}; put a copy in its place, and link settings-{node}.toml afterwards",
                path.display()
            )));
        }
        links.extend(path.is_symlink().then_some(path));
    }
    folder.check_settings()?;
    // Fails now, and not after the certificates are gone.
    folder.read("ca.key")?;
    folder.issue_own_tokens()?;
    archive(folder, before.hosts.len(), &links)?;
    let newest = archive_name(&folder.inventory.cluster_id());
    let kept = archive_to_return_to(folder);
    for (node, text) in own_settings {
        let name = format!("settings-{node}.toml");
        // The way back copies files, and must not leave this one to the machine that had that number before.
        for archived in [&newest, &kept].map(|archive| format!("{archive}/{name}")) {
            if !folder.path.join(&archived).exists() {
                folder.write(&archived, "", Access::PRIVATE)?;
            }
        }
        folder.write(&name, text, Access::PRIVATE)?;
    }
    for (node, host) in before.members().filter(|(_, host)| folder.inventory.node_at(host).is_err()) {
        let archived = format!("{newest}/settings-{node}.toml");
        if folder.read(&archived).is_ok_and(|text| !text.is_empty()) {
            note(format_args!(
                "note: the new cluster lacks {host}, so no machine gets its settings in {archived}"
            ));
        }
    }
    certificates::issue_all(folder, valid_for)?;
    if let Some(warning) = folder.inventory.warning_of_unstopped(&[]) {
        note(warning);
    }
    let former =
        Inventory::parse(&folder.read(&format!("{kept}/{INVENTORY}"))?).map_err(Error::Invalid)?.cluster_id();
    let last = before.cluster_id();
    let by_hand = match former == last {
        true => String::new(),
        false => format!(
            " (if you have installed cluster {last} without `deploy`, its files are in {})",
            archive_of(&folder.inventory, &last)
        ),
    };
    let hint =
        if partitions.is_none() { " (if they were doubled, repeat this with --partitions)" } else { "" };
    Ok(format!(
        "{} now describes the empty cluster {} with {} partitions{hint}; to return to cluster {former} before you deploy, \
         copy the files of its {kept} into it{by_hand}",
        folder.word(),
        folder.inventory.cluster_id(),
        folder.inventory.partitions
    ))
}

/// Call this once the folder is saved after [`describe`].
pub fn finish(folder: &Folder) -> Result<(), Error> {
    files::remove(&folder.path.join(archive_name(&folder.inventory.cluster_id())).join(UNFINISHED))
}

/// The subdirectory with the files of a cluster that was given up.
pub fn archive_of(inventory: &Inventory, former_id: &str) -> String {
    let successor = inventory.former_ids.iter().skip_while(|id| *id != former_id).nth(1);
    archive_name(successor.unwrap_or(&inventory.cluster_id()))
}

/// The subdirectory with the files that the folder had before it got this cluster id.
fn archive_name(cluster_id: &str) -> String {
    format!("before-{cluster_id}")
}

/// Moves the files of the former cluster's brokers into a subdirectory, with a copy of `cluster.toml`. What an interrupted
/// attempt has put there stays. So do `links`, which lead to settings that the new cluster uses too.
fn archive(folder: &Folder, brokers: usize, links: &[PathBuf]) -> Result<(), Error> {
    let kept = archive_name(&folder.inventory.cluster_id());
    let path = folder.path.join(&kept);
    if path.join(INVENTORY).exists() && !path.join(UNFINISHED).exists() {
        // The operator has returned from that start over, and the folder may have changed since.
        let mut names = (1..u32::MAX).map(|number| folder.path.join(format!("outdated-{number}-{kept}")));
        let outdated = names.find(|path| !path.exists()).unwrap_or_default();
        std::fs::rename(&path, outdated).map_err(|error| files::failed(&path, error))?;
    }
    folder.write(&format!("{kept}/{UNFINISHED}"), "", Access::PRIVATE)?;
    let of_node =
        |node| [format!("broker-{node}.crt"), format!("broker-{node}.key"), format!("settings-{node}.toml")];
    let names: Vec<String> = (0..brokers).flat_map(of_node).collect();
    for name in names.iter().map(String::as_str).chain([INVENTORY]) {
        if let Some(text) =
            files::read_if_present(&folder.path.join(name))?.filter(|_| !path.join(name).exists())
        {
            folder.write(&format!("{kept}/{name}"), text, Access::PRIVATE)?;
        }
    }
    let bundles = (0..brokers).map(|node| format!("broker-{node}.tar"));
    for name in names.into_iter().chain(bundles) {
        let path = folder.path.join(&name);
        if !name.ends_with(".toml") {
            // A link, as into a store of secrets, stays and gets the new broker's file.
            files::remove(&target_of(&path).map_err(|error| files::failed(&path, error))?)?;
        } else if !links.contains(&path) {
            files::remove(&path)?;
        }
    }
    Ok(())
}

/// The archive of the last cluster that was deployed, or else the oldest. A start over that is repeated before a deployment
/// archives a cluster that has never existed.
fn archive_to_return_to(folder: &Folder) -> String {
    let newest = archive_name(&folder.inventory.cluster_id());
    let was_deployed = |directory: &String| {
        folder
            .read(&format!("{directory}/{INVENTORY}"))
            .is_ok_and(|text| Inventory::parse(&text).is_ok_and(|found| found.uuid.is_some()))
    };
    let mut earlier = folder
        .inventory
        .former_ids
        .iter()
        .skip(1)
        .map(|id| archive_name(id))
        .chain([newest.clone()])
        .filter(|directory| folder.path.join(directory).join(INVENTORY).exists());
    let first = earlier.clone().next().unwrap_or(newest);
    earlier.rfind(was_deployed).unwrap_or(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_printed_steps_are_the_manuals() {
        let page = include_str!("../../../docs/operations/disaster-recovery.md");
        let section = page.split_once("\n## Start over\n").unwrap().1.split("\n##").next().unwrap();
        let blocks = section.split("```sh\n").skip(1).map(|rest| rest.split("```").next().unwrap());
        let lines = blocks.flat_map(|block| block.trim().lines()).map(str::trim);
        let mut written: Vec<&str> = lines.filter(|line| !line.contains("--start-over")).collect();
        // The page has the last one in its text.
        assert!(section.rsplit("```sh").next().unwrap().contains("`evenkeel deploy prod`"));
        written.push("evenkeel deploy prod");
        let steps = next_steps("prod", DATA_DIRECTORY, "--context prod")
            .replace(" --context prod", "")
            .replace("BACKUP", "/backup");
        let printed: Vec<&str> = steps.lines().filter_map(|line| line.strip_prefix("  ")).collect();
        assert_eq!(printed, written);
    }
}
