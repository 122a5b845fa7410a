//! Refuses a bundle that is for another broker or cluster, or from a stale copy of the folder.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use evenkeel_transport::{Certificate, CertificateChain};

use crate::broker::Settings;
use crate::bundle::{self, Bundle, CA, CONFIG_DIRECTORY, Manifest, SETTINGS};
use crate::error::Error;
use crate::machine::report::Report;
use crate::machine::state::{Data, Machine};
use crate::settings_file::Keys;

/// Finds out whose machine this is. It may be that of a broker which the folder has given up.
pub(super) fn identify(
    machine: &Machine,
    bundle: &Bundle,
    new: &Keys,
    current: Option<&Settings>,
    may_move_data: bool,
) -> Result<Report, Error> {
    let cluster = new.get("cluster.id").and_then(toml::Value::as_str).unwrap_or_default().to_owned();
    let node_id = new.get("cluster.node_id").and_then(toml::Value::as_integer).unwrap_or_default() as u64;
    let manifest = &bundle.manifest;
    let present = machine.data_directory(current);
    // The operator may have moved the data to the new directory, or reinstalled the system around it.
    let wanted = new.get("data.directory").and_then(toml::Value::as_str).map(PathBuf::from);
    let directory = wanted
        .filter(|wanted| {
            wanted.is_absolute() && Data::read(&present).is_none() && Data::read(wanted).is_some()
        })
        .unwrap_or(present);
    let refuse = |path: &Path, whose: &str| {
        Err(Error::Invalid(format!(
            "{} belongs to {whose}, and nothing was changed; use that one's folder or bundle, or stop it and move {} and {} away",
            path.display(),
            machine.below_root(CONFIG_DIRECTORY).display(),
            directory.display()
        )))
    };
    let data = Data::read(&directory);
    let configured = current.map(|found| (machine.file(SETTINGS), &found.cluster_id, found.node_id));
    let mut replaces = None;
    for (path, its_cluster, its_node) in
        configured.into_iter().chain(data.iter().map(|data| (directory.clone(), &data.cluster, data.node)))
    {
        let whose = format!("broker {its_node} of cluster {its_cluster:?}");
        match (*its_cluster == cluster, its_node == node_id) {
            (true, true) => {}
            (true, false) if manifest.left.contains(&its_node) => replaces = Some(whose),
            (false, _) if manifest.former_ids.contains(its_cluster) => replaces = Some(whose),
            (false, _) if manifest.lineage.history.contains(&machine.record.installed.origin) => {
                return Err(Error::Invalid(format!(
                    "this folder has installed cluster {its_cluster:?} here, and now describes {cluster:?}; a cluster cannot be renamed, so \
                     restore the `name` and the `former_ids` that cluster.toml had"
                )));
            }
            _ => return refuse(&path, &whose),
        }
    }
    let known = known_cas(bundle);
    let trusted = trusted_cas(machine);
    if !trusted.is_empty() && !trusted.iter().any(|(found, _)| known.contains(found)) {
        if manifest.lineage.history.contains(&machine.record.installed.origin) {
            return Err(Error::Invalid(
                "trusts no CA of the folder, as after a revert of a new CA, which cannot be taken back; undo that revert, so that the \
                 folder has the certificates, the keys and the cluster.toml that were deployed last".into(),
            ));
        }
        return refuse(&machine.file(CA), "a cluster with another CA");
    }
    let data = data.filter(|data| data.has_map);
    if let Some(data) = data.as_ref().filter(|data| data.cluster != cluster && !may_move_data) {
        return Err(Error::Invalid(format!(
            "{} still has data of cluster {:?}, which may be newer than any backup; stop its broker, save it with \
             `evenkeel backup disk.jsonl.zst --data-directory DIR`, and add --move-data-aside, which keeps it in a subdirectory",
            directory.display(),
            data.cluster
        )));
    }
    let data = data.filter(|data| (&data.cluster, data.node) == (&cluster, node_id));
    let is_installed = current.is_some() && replaces.is_none();
    let has_data = data.is_some();
    Ok(Report {
        cluster,
        node_id,
        is_installed,
        has_data,
        uuid: data.and_then(|data| data.uuid),
        replaces,
        ..Report::default()
    })
}

/// The fingerprints and texts of the CAs that the machine trusts. A file that the broker cannot use has none, so that it is replaced.
pub(super) fn trusted_cas(machine: &Machine) -> Vec<(String, String)> {
    let is_usable = CertificateChain::from_file(&machine.file(CA))
        .is_ok_and(|chain| chain.certificates().all(|der| Certificate::parse(der).is_ok()));
    let text = machine.read(CA).ok().flatten().filter(|_| is_usable);
    bundle::certificates(&text.unwrap_or_default()).collect()
}

/// The fingerprints of all CAs that the folder has or has had.
pub(super) fn known_cas(bundle: &Bundle) -> BTreeSet<String> {
    bundle::fingerprints(&bundle.files[CA]).chain(bundle.manifest.former_cas.clone()).collect()
}

/// Refuses a bundle from a copy of the folder that has missed the installed state. Returns whether the record stays as it is.
pub(super) fn check_lineage(machine: &Machine, Manifest { lineage, .. }: &Manifest) -> Result<bool, Error> {
    let installed = &machine.record.installed;
    if installed.admits(lineage) {
        return Ok(installed.after(lineage) == *installed);
    }
    Err(Error::Invalid(format!(
        "this copy of the folder is older than the installed one, or has diverged from it, and would undo what was deployed \
         since. Have whoever deployed last commit and push the folder, and pull it. If you mean to go back to this copy, or the newer one is lost, \
         add the line {} to its file `history`",
        installed.state
    )))
}
