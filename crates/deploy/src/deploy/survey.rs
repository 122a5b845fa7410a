//! Asks the machines and the cluster what a deployment would do, and finds what forbids it. Changes only the folder in
//! memory.

use std::collections::BTreeMap;

use evenkeel_admin::output::note;
use evenkeel_admin::polling::{EXTRAS_TIMEOUT, with_timeout};
use evenkeel_admin::restart_risk::is_permanently_unsafe;
use evenkeel_api::changes::{ChangeRequest, Map};
use evenkeel_protocol::ClusterVersion;
use futures::future::join_all;

use super::binaries::Binaries;
use super::cluster::Cluster;
use super::options::DeployArgs;
use super::plan::{self, Reports};
use super::remote::Remote;
use crate::error::Error;
use crate::folder::Folder;
use crate::token_file;

#[derive(Default)]
pub struct Survey<'a> {
    pub remotes: BTreeMap<u64, Remote<'a>>,
    pub reports: Reports,
    /// `None` if no gateway answers.
    pub map: Option<Map>,
    pub problems: Vec<Error>,
}

impl<'a> Survey<'a> {
    /// `hosts` are the folder's.
    pub async fn of_machines(
        args: &'a DeployArgs,
        hosts: &'a [String],
        folder: &mut Folder,
        binaries: &Binaries,
    ) -> Result<Self, Error> {
        let mut survey = Self::default();
        folder.check_settings()?;
        let members =
            folder.inventory.members().filter(|(_, host)| !args.skip.iter().any(|skipped| skipped == host));
        let connect =
            async |node: u64| (node, Remote::connect(args.ssh(&hosts[node as usize]), binaries).await);
        for (node, connected) in join_all(members.map(|(node, _)| connect(node))).await {
            match connected {
                Ok(remote) => drop(survey.remotes.insert(node, remote)),
                Err(error) => survey.problems.push(error),
            }
        }
        survey.ask(args, folder).await?;
        Ok(survey)
    }

    /// Gets reports for the folder as it is now.
    pub async fn ask(&mut self, args: &DeployArgs, folder: &mut Folder) -> Result<(), Error> {
        let (bundles, flags) = (folder.bundles()?, args.flags(Some("--dry-run")));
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
        let (base, mut hosts) = (folder.tokens.clone(), Vec::new());
        for (node, report) in &self.reports {
            if let Some(edited) = &report.edited_tokens {
                folder.tokens = token_file::merge(&base, edited, &folder.tokens);
                hosts.push(self.remotes[node].host());
            }
        }
        hosts
    }

    /// Reads the map, and checks that the cluster allows the plan. Holds the cluster version for an upgrade.
    pub async fn of_cluster(&mut self, args: &DeployArgs, folder: &mut Folder) -> Result<(), Error> {
        if self.reports.values().any(|report| report.is_serving) {
            let cluster = Cluster::new(folder.connection()?, args.timeout)?;
            self.map = with_timeout(EXTRAS_TIMEOUT, cluster.api.map()).await.ok();
            self.check_versions(&cluster, folder, !args.binary.is_empty()).await?;
            if self.map.is_some() {
                self.check_plan(&cluster, args, folder).await;
            }
        }
        if self.map.is_none() && !folder.inventory.leaving.is_empty() {
            folder
                .inventory
                .lack_of_machines()
                .into_iter()
                .for_each(|lack| note(format_args!("warning: {lack}")));
        }
        let objections =
            plan::objections(&folder.inventory, &self.reports, self.map.as_ref(), &folder.word());
        self.problems.extend(objections.into_iter().map(Error::Invalid));
        Ok(())
    }

    async fn check_versions(
        &self,
        cluster: &Cluster,
        folder: &mut Folder,
        is_given: bool,
    ) -> Result<(), Error> {
        if !is_given && !self.reports.values().any(|report| report.changes_binary) {
            return Ok(());
        }
        let unknown = |problem: &str| {
            Error::Unreachable(format!("a new binary needs the cluster version, which is unknown: {problem}"))
        };
        let topology = cluster.topology().await.map_err(|failure| unknown(&failure.message))?;
        let current: ClusterVersion =
            topology.cluster_version.parse().map_err(|problem: String| unknown(&problem))?;
        for report in self.reports.values().filter(|report| report.changes_binary || !report.is_serving) {
            // A release after 0.x is newer than any of those.
            let release = report.version.split('-').next().unwrap_or_default().parse::<ClusterVersion>().ok();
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

    async fn check_plan(&mut self, cluster: &Cluster, args: &DeployArgs, folder: &Folder) {
        let (add, remove) = plan::membership(&folder.inventory, &self.reports, self.map.as_ref());
        // The cluster can plan only with brokers that have joined.
        if add.is_empty()
            && let Some(first) = remove.first().map(|node| &folder.inventory.hosts[*node as usize])
            && let Err(failure) = cluster
                .api
                .plan_change(&ChangeRequest { remove: remove.clone(), ..ChangeRequest::default() })
                .await
            && cluster
                .api
                .changes()
                .await
                .is_ok_and(|changes| !changes.iter().any(evenkeel_admin::changes::is_running))
        {
            let undo = format!("evenkeel init {} --add {first}", folder.word());
            self.problems
                .push(Error::Invalid(format!("{}; to keep the machine, run `{undo}`", failure.message)));
        }
        let restarted =
            self.reports.iter().filter(|(_, report)| report.is_serving && !report.restart_for.is_empty());
        for (node, _) in restarted.filter(|_| !args.allow_downtime) {
            if let Some((risk, _)) =
                cluster.api.restart_risk(*node).await.ok().filter(|(risk, _)| is_permanently_unsafe(risk))
            {
                self.problems
                    .push(Error::Invalid(format!("{}; accept that with --allow-downtime", risk.verdict)));
                break;
            }
        }
    }
}

/// Whether brokers of `release` may raise the cluster version above `current`, which would end the way back.
///
/// Not every release has a cluster version of its own. This program knows that only of releases up to its own.
fn may_raise(release: Option<ClusterVersion>, current: ClusterVersion) -> bool {
    let own: Option<ClusterVersion> = env!("CARGO_PKG_VERSION").parse().ok();
    match release {
        Some(release) if Some(release) <= own => release.min(ClusterVersion::NEWEST) > current,
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_release_with_a_higher_cluster_version_is_held_back() {
        let (own, newest) = (env!("CARGO_PKG_VERSION"), ClusterVersion::NEWEST);
        for (release, current, expected) in [
            (own, newest, false),
            (own, ClusterVersion::V0_4, true),
            ("0.4.0", ClusterVersion::V0_4, false),
            ("0.5.0", ClusterVersion::V0_4, true),
            ("0.99.0", newest, true),
            ("1.0.0", newest, true),
        ] {
            assert_eq!(may_raise(release.parse().ok(), current), expected, "{release} at {current}");
        }
    }
}
