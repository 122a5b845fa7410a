//! Asks the machines and the cluster what a deployment would do, and finds what forbids it. Changes only the folder in
//! memory.

use std::collections::BTreeMap;

use evenkeel_admin::failure::EXIT_AUTH;
use evenkeel_admin::output::note;
use futures::future::join_all;

use super::binaries::Binaries;
use super::cluster::Cluster;
use super::observed::{Reports, View, any_has_data};
use super::options::{DeployArgs, InstallMode};
use super::releases::{self, may_raise, release_of, version_at_most};
use super::remote::{Remote, missing_binary};
use super::{checks, network, plan};
use crate::error::Error;
use crate::folder::Folder;
use crate::inventory::Inventory;
use crate::serving::{TOKEN_HOLDERS, Verdicts};
use crate::{certificates, context, start_over, token_file};

/// What the machines and the cluster have reported, and what stands in the way of a deployment.
#[derive(Default)]
pub struct Survey<'a> {
    /// Has the same keys as `reports`: the members that have answered without a problem.
    pub remotes: BTreeMap<u64, Remote<'a>>,
    pub reports: Reports,
    pub view: View,
    /// What the gateways of given-up clusters say. They are asked only until their successor exists.
    pub former: Verdicts,
    /// What forbids the deployment.
    pub problems: Vec<Error>,
    /// What is broken already, and no step repairs. A dry run fails for it. A deployment does what it can, since it may
    /// be urgent, and is judged by its result.
    pub lasting_faults: Vec<String>,
}

impl<'a> Survey<'a> {
    /// Connects to the members, and gets their reports. `machines` is a copy of the folder's inventory.
    pub async fn of_machines(
        args: &'a DeployArgs,
        machines: &'a Inventory,
        folder: &mut Folder,
        binaries: &Binaries,
    ) -> Result<Self, Error> {
        let mut survey = Self::default();
        folder.binaries = binaries.list();
        // Names what is wrong with the folder before any machine is contacted.
        folder.bundles()?;
        let members = machines.members().filter(|(_, host)| !machines.is_among(host, &args.skip));
        let connect = async |(node, host): (u64, &'a str)| {
            (node, Remote::connect(args.ssh(machines, host), binaries).await)
        };
        for (node, connected) in join_all(members.map(connect)).await {
            match connected {
                Ok(remote) => drop(survey.remotes.insert(node, remote)),
                Err(error) => survey.problems.push(error),
            }
        }
        survey.refresh_reports(args, folder).await?;
        let refusal = releases::refused_machines(machines, &survey.reports, &folder.word());
        survey.problems.extend(refusal.map(Error::Invalid));
        // With `--skip`, a new CA waits for a later run.
        survey.problems.extend(certificates::check_new_key(folder).err().filter(|_| args.skip.is_empty()));
        let lacking = survey.remotes.values().filter(|remote| remote.lacks_binary);
        survey.problems.extend(lacking.map(|remote| remote.ssh.named(missing_binary())));
        let mut installed =
            survey.reports.values().filter(|report| report.installed_version.is_some()).peekable();
        if let Some(path) = &binaries.unlisted
            && installed.peek().is_some()
            && installed.all(|report| report.changes_binary)
        {
            survey.problems.push(Error::Invalid(format!(
                "{}: no machine runs this binary, so it may be from before an upgrade; name the one that they are to run with --binary FILE",
                path.display()
            )));
        }
        Ok(survey)
    }

    /// Gets reports for the folder as it is now.
    pub async fn refresh_reports(&mut self, args: &DeployArgs, folder: &mut Folder) -> Result<(), Error> {
        let bundles = folder.bundles_to_install()?;
        let flags = args.flags(InstallMode::DryRun);
        let asked = self
            .remotes
            .iter()
            .map(async |(node, remote)| (*node, remote.install(&bundles[node], &flags).await));
        self.reports.clear();
        for (node, answer) in join_all(asked).await {
            match answer {
                Ok((report, _)) => drop(self.reports.insert(node, report)),
                Err(error) => self.problems.push(error),
            }
        }
        self.remotes.retain(|node, _| self.reports.contains_key(node));
        Ok(())
    }

    /// Takes tokens that were added or revoked on machines into the folder. Returns those machines.
    pub fn adopt_tokens(&self, folder: &mut Folder) -> Vec<&'a str> {
        let base = folder.tokens.clone();
        let mut hosts = Vec::new();
        for (node, report) in &self.reports {
            if let Some(edited) = &report.edited_tokens {
                folder.tokens = token_file::merge(&base, edited, &folder.tokens);
                hosts.push(self.remotes[node].host());
            }
        }
        hosts
    }

    /// Looks at the cluster and the network, and checks that they allow the plan. Holds the cluster version for an upgrade.
    pub async fn of_cluster(&mut self, args: &DeployArgs, folder: &mut Folder) -> Result<(), Error> {
        let cluster = self.observe(args, folder).await?;
        self.check_versions(cluster.as_ref(), folder).await?;
        if !self.problems.is_empty() {
            return Ok(());
        }
        let inventory = &folder.inventory;
        let word = folder.word();
        let mut objections =
            checks::objections(inventory, &self.reports, &self.view, &word, args.allow_downtime);
        if !any_has_data(&self.reports) && !inventory.former_ids.is_empty() {
            objections.extend(Box::pin(self.returned_cluster(folder)).await?);
        }
        if objections.is_empty() && checks::has_lost_majority(inventory, &self.reports, &self.view) {
            self.problems.push(Error::Unreachable(
                "the cluster has no majority, and no step of a deployment would give it one".into(),
            ));
            return Ok(());
        }
        if let Some(cluster) = cluster.as_ref().filter(|_| objections.is_empty()) {
            objections.extend(self.refused_removal(cluster, folder).await);
        }
        if self.view.map.is_none() && any_has_data(&self.reports) {
            note(
                "note: the cluster does not report its members, so the plan could not be checked against them",
            );
        }
        if self.view.map.is_none()
            && !inventory.leaving.is_empty()
            && let Some(warning) = inventory.lack_of_machines()
        {
            note(warning);
        }
        let found =
            Box::pin(network::check(inventory, &self.remotes, &self.reports, &context::connection(folder)?))
                .await?;
        found.warnings.iter().for_each(|warning| note(format_args!("warning: {warning}")));
        // Starting a member as it was makes nothing worse.
        if self.reports.values().all(|report| report.has_data && report.keeps_listeners()) {
            self.lasting_faults = found.broken;
        } else {
            objections.extend(found.broken);
        }
        self.lasting_faults.extend(checks::lasting_outage(&self.reports, &self.view));
        self.lasting_faults.extend(checks::blocked_backups(inventory, &self.reports));
        self.lasting_faults.extend(certificates::expected_stop(folder).filter(|_| args.skip.is_empty()));
        self.problems.extend(objections.into_iter().map(Error::Invalid));
        Ok(())
    }

    /// Looks at every machine of the clusters that were given up, and objects if one of those serves again.
    async fn returned_cluster(&mut self, folder: &Folder) -> Result<Option<String>, Error> {
        let mut apis = start_over::former_apis(folder)?;
        for (node, report) in &self.reports {
            let host = self.remotes[node].host();
            apis.extend(
                report.present_listeners.iter().map(|own| format!("https://{host}:{}", own.ports.api)),
            );
        }
        self.former = Verdicts::ask(folder, apis).await?;
        let successor = Some(folder.inventory.cluster_id());
        self.former.0.retain(|_, health| health.cluster_name != successor);
        Ok(self.former.serving().map(|health| {
            let name = health.cluster_name.as_ref().unwrap_or(&folder.inventory.name);
            format!(
                "cluster {name} serves all its partitions again; to return to it, copy the files that `evenkeel init` has put \
                 aside in {}/{} back. To give it up anyway, run `evenkeel uninstall` on its machines first",
                folder.word(),
                start_over::archive_of(&folder.inventory, name)
            )
        }))
    }

    /// Gets the cluster's view of itself.
    async fn observe(&mut self, args: &DeployArgs, folder: &Folder) -> Result<Option<Cluster>, Error> {
        for holder in TOKEN_HOLDERS.into_iter().filter(|holder| folder.token_path(holder).exists()) {
            // This also finds a token file that cannot be used.
            let cluster = Cluster::with_token_of(holder, folder, &self.reports, args.timeout)?;
            let knows_all = self.reports.len() == folder.inventory.present().count();
            if knows_all && !self.reports.values().any(|report| report.is_serving) {
                break;
            }
            self.view = cluster.view().await;
            if !self.view.rejects_token {
                return Ok(Some(cluster));
            }
        }
        Ok(None)
    }

    /// Refuses a release that cannot run in the cluster, and holds the cluster version if a new one would raise it.
    async fn check_versions(&mut self, cluster: Option<&Cluster>, folder: &mut Folder) -> Result<(), Error> {
        let changing: Vec<_> = self.reports.values().filter(|report| report.changes_binary).collect();
        if changing.is_empty() {
            return Ok(());
        }
        let topology = match cluster.filter(|_| self.view.health.is_some()) {
            Some(cluster) => cluster.topology().await,
            None => None,
        };
        if let Some(refusal) =
            topology.as_ref().and_then(|found| releases::refused_cluster(found, &folder.word()))
        {
            self.problems.push(Error::Invalid(refusal));
            return Ok(());
        }
        let reported = topology.as_ref().and_then(releases::reported_version);
        let Some(current) = reported.or_else(|| version_at_most(&folder.inventory, &self.reports)) else {
            return Ok(());
        };
        for report in changing {
            let release = release_of(&report.version);
            if release.is_some_and(|release| release < current) {
                return Err(Error::Invalid(format!(
                    "release {} cannot run at cluster version {current}, and nothing was changed; to go back after an \
                     upgrade was finalised, restore a backup into a new cluster",
                    report.version
                )));
            }
            if may_raise(release, current) {
                folder.inventory.version_max = Some(current.to_string());
            }
        }
        Ok(())
    }

    /// Has the cluster plan a removal. It can plan only with brokers that have joined and run, and while no change does.
    async fn refused_removal(&self, cluster: &Cluster, folder: &Folder) -> Option<String> {
        let request = plan::membership(&folder.inventory, &self.reports, &self.view)?;
        let first = &folder.inventory.hosts[*request.remove.first()? as usize];
        if !request.add.is_empty()
            || !self.view.changes.as_ref()?.is_empty()
            || self.reports.values().any(|report| !report.is_serving)
        {
            return None;
        }
        let failure =
            cluster.api.plan_change(&request).await.err().filter(|failure| failure.code != EXIT_AUTH)?;
        Some(format!(
            "{}; to keep the machine, run `evenkeel init {} --add {first}`",
            failure.message,
            folder.word()
        ))
    }
}
