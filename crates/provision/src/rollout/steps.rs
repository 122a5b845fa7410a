//! Carries out the steps of a plan. Each can be repeated, and none begins before the one before has ended.

use std::time::Duration;

use evenkeel_admin::failure::Escaped;
use evenkeel_admin::output::note;
use evenkeel_admin::polling::poll_until;
use evenkeel_transport::CertificateChain;
use futures::future::join_all;

use super::binaries::Binaries;
use super::checks;
use super::cluster::Cluster;
use super::observed::any_has_data;
use super::options::{DeployArgs, InstallMode};
use super::plan::{self, Step};
use super::remote::Remote;
use super::restart::Clearance;
use super::survey::Survey;
use crate::bundle::{self, CA, DATA_DIRECTORY};
use crate::error::Error;
use crate::folder::Folder;
use crate::uninstall::OTHER_BROKER;
use crate::{certificates, start_over};

/// Processes reload their credentials within three seconds.
const RELOAD_TIME: Duration = Duration::from_secs(4);

/// The state of one run. The folder is saved before any machine gets a bundle from it, so no machine is ever ahead of
/// it.
pub struct Deployment<'a> {
    pub args: &'a DeployArgs,
    pub folder: Folder,
    pub survey: Survey<'a>,
    pub binaries: Binaries,
    /// Whether the cluster waits for a restore, so that its backups are not tried. It never turns false during a run.
    pub defers_backups: bool,
}

impl Deployment<'_> {
    /// Connects anew each time, since the CA and the operator's token may have changed.
    pub fn cluster(&self) -> Result<Cluster, Error> {
        Cluster::new(&self.folder, &self.survey.reports, self.args.timeout)
    }

    pub async fn perform(&mut self, step: &Step) -> Result<(), Error> {
        match step {
            Step::Update(nodes) => self.update(nodes, InstallMode::NoRestart).await,
            Step::StopFormer(nodes) => join_all(nodes.iter().map(|node| self.survey.remotes[node].stop()))
                .await
                .into_iter()
                .collect(),
            Step::Start(nodes) => self.install(nodes, InstallMode::Full).await,
            Step::Change => self.change().await,
            Step::Uninstall(node) => self.uninstall(*node).await,
            Step::Repair(node) => {
                let Some(clearance) = self.cluster()?.await_repair(*node, self.args.allow_downtime).await?
                else {
                    return Ok(());
                };
                note(format_args!(
                    "restarting {} first, since it does not serve clients",
                    self.survey.remotes[node].host()
                ));
                self.restart(*node, clearance).await
            }
            Step::Restart(node) if !self.survey.reports[node].needs_restart() => Ok(()),
            Step::Restart(node) => {
                let clearance = self.cluster()?.await_restart(*node, self.args.allow_downtime).await?;
                self.restart(*node, clearance).await
            }
            Step::Backup(nodes) => self.try_backups(nodes).await,
            Step::ReplaceCa => self.replace_ca().await,
            Step::Rebalance => {
                let cluster = self.cluster()?;
                for node in self.survey.reports.keys() {
                    cluster.await_recovery(*node).await?;
                }
                cluster.rebalance().await
            }
        }
    }

    async fn restart(&mut self, node: u64, clearance: Clearance) -> Result<(), Error> {
        assert_ne!(clearance, Clearance::Denied, "a broker restarts only with a clearance");
        self.install(&[node], InstallMode::Full).await?;
        self.survey.reports.entry(node).and_modify(|report| report.restart_for.clear());
        // During an outage, it cannot recover before the others have the correction too.
        if clearance == Clearance::Outage { Ok(()) } else { self.cluster()?.await_recovery(node).await }
    }

    /// Runs `install` on all these machines at once.
    async fn install(&mut self, nodes: &[u64], mode: InstallMode) -> Result<(), Error> {
        let bundles = self.folder.bundles_to_install()?;
        let flags = self.args.flags(mode);
        let remotes = &self.survey.remotes;
        let answers = join_all(nodes.iter().map(|node| remotes[node].install(&bundles[node], &flags))).await;
        for (node, answer) in nodes.iter().zip(&answers) {
            let notes = answer.iter().flat_map(|(_, notes)| notes.lines());
            notes.for_each(|line| note(format_args!("{}: {line}", remotes[node].host())));
        }
        answers.into_iter().try_for_each(|answer| answer.map(drop))
    }

    /// Runs `install` in a mode that restarts nothing, and waits until new credentials are in use.
    pub async fn update(&mut self, nodes: &[u64], mode: InstallMode) -> Result<(), Error> {
        assert_ne!(mode, InstallMode::Full, "an update has no clearance for a restart");
        self.install(nodes, mode).await?;
        if nodes.iter().any(|node| self.survey.reports[node].changes_credentials()) {
            self.await_reload(nodes).await?;
        }
        Ok(())
    }

    /// Waits until the brokers use their new credentials.
    /// A broker that this machine cannot connect to is judged by the time alone.
    async fn await_reload(&self, nodes: &[u64]) -> Result<(), Error> {
        tokio::time::sleep(RELOAD_TIME).await;
        for node in nodes {
            let host = self.survey.remotes[node].host();
            let ports = self.survey.reports[node].listeners.ports;
            let port = if ports.has_gateway { ports.gateway } else { ports.monitoring };
            let file = CertificateChain::from_file(&self.folder.path.join(format!("broker-{node}.crt")));
            let wanted = file.map_err(|error| Error::Invalid(error.to_string()))?;
            let is_old = async || {
                let served = CertificateChain::from_server(host.trim_matches(['[', ']']), port).await;
                Ok(served.is_ok_and(|served| served.certificates().next() != wanted.certificates().next()))
            };
            let problem = format!("{host} still presents another certificate");
            if poll_until(Some(self.args.timeout), is_old, |is_old| is_old.then(|| problem.clone())).await? {
                return Err(Error::TimedOut(format!("{problem}; see its log")));
            }
        }
        Ok(())
    }

    /// One machine after the other, so that they do not all read the cluster at once. A failure does not stop the rest.
    async fn try_backups(&mut self, nodes: &[u64]) -> Result<(), Error> {
        let cluster = self.cluster()?;
        cluster.await_service().await?;
        self.defers_backups |=
            plan::awaits_restore(&self.folder.inventory, &self.survey.reports, &cluster.view().await);
        if self.defers_backups {
            return Ok(());
        }
        let mut problems = Vec::new();
        for node in nodes {
            problems.extend(self.install(&[*node], InstallMode::TryBackup).await.err());
        }
        if problems.is_empty() {
            Ok(())
        } else {
            Err(Error::Blocked {
                problems,
                effect: "the cluster serves, but these machines have taken no backup".into(),
            })
        }
    }

    /// Enters the cluster's UUID into the folder. From then on, a machine that has lost everything gets its pin from there.
    async fn record_uuid(&mut self) -> Result<(), Error> {
        let first = self.survey.remotes.iter().next();
        let Some((node, remote)) = first.filter(|_| self.folder.inventory.uuid.is_none()) else {
            return Ok(());
        };
        // Not from a gateway: a separate one may still know the cluster from before a start over.
        let bundles = self.folder.bundles_to_install()?;
        let (report, _) = remote.install(&bundles[node], &self.args.flags(InstallMode::DryRun)).await?;
        self.folder.inventory.uuid = report.uuid;
        self.folder.save()
    }

    /// Performs [`Step::Change`]. It plans from the present map, since earlier steps may have changed it or made it
    /// known.
    async fn change(&mut self) -> Result<(), Error> {
        let cluster = self.cluster()?;
        cluster.await_no_former_gateway().await?;
        let view = cluster.await_map().await?;
        self.record_uuid().await?;
        let inventory = &self.folder.inventory;
        let reports = &self.survey.reports;
        // The survey could not check this if the cluster did not respond then.
        let conflicts = checks::conflicts_with_map(inventory, reports, &view, &self.folder.word());
        if !conflicts.is_empty() {
            return Err(Error::Invalid(conflicts.join("\n")));
        }
        if view.membership_change().is_none() && plan::membership(inventory, reports, &view).is_none() {
            return Ok(());
        }
        for running in view.changes.iter().flatten() {
            cluster.await_change(running.id, plan::contradicts(&running.request, inventory, reports)).await?;
        }
        match plan::membership(inventory, reports, &cluster.await_map().await?) {
            Some(request) => cluster.change(&request).await,
            None => Ok(()),
        }
    }

    /// Stops and removes the service of the broker `CLUSTER/NODE_ID`, and keeps its data. Returns whether the host had it.
    async fn remove_service(&self, broker: &str, host: &str) -> Result<bool, Error> {
        let inventory = &self.folder.inventory;
        if inventory.is_among(host, &self.args.skip) {
            return Err(Error::Invalid(format!("{host}: is skipped")));
        }
        let cas: Vec<String> =
            bundle::fingerprints(&self.folder.read(CA)?).chain(inventory.former_cas.clone()).collect();
        let removed = Remote::connect(self.args.ssh(inventory, host), &self.binaries)
            .await?
            .uninstall(broker, &cas)
            .await;
        match &removed {
            Ok(notes) => notes.lines().for_each(|line| note(format_args!("{host}: {line}"))),
            Err(error) if error.to_string().contains(OTHER_BROKER) => {
                note(format_args!("note: {}", Escaped(error)))
            }
            Err(_) => return removed.map(|_| false),
        }
        Ok(removed.is_ok())
    }

    /// Stops the brokers of given-up clusters on the machines that are no members. Until their successor exists, it fails
    /// if a machine responds and its broker cannot be stopped.
    pub async fn stop_former_brokers(&mut self) -> Result<(), Error> {
        let former = self.folder.inventory.former_brokers();
        let results = join_all(former.iter().map(|(broker, host)| self.remove_service(broker, host))).await;
        let is_first = !any_has_data(&self.survey.reports);
        let mut problems = Vec::new();
        for ((broker, host), result) in former.iter().zip(results) {
            self.folder.inventory.unstopped.retain(|other, _| other != broker || result.is_err());
            let is_skipped = self.folder.inventory.is_among(host, &self.args.skip);
            let responds = |error: &Error| !error.is_unreachable() || self.survey.former.has_heard(host);
            match result {
                Ok(true) => note(format_args!(
                    "{host}: broker {broker} is stopped for good. Its data stays, and may have writes that this cluster lacks; \
                     save it there with `{}`, and see docs/operations/disaster-recovery.md",
                    start_over::save_command(DATA_DIRECTORY)
                )),
                Ok(false) => {}
                Err(error) if is_first && !is_skipped && responds(&error) => problems.push(error),
                Err(error) => {
                    note(format_args!("warning: broker {broker} was not stopped: {}", Escaped(error)))
                }
            }
        }
        self.folder.save()?;
        if problems.is_empty() {
            return Ok(());
        }
        let effect = "no new broker was started, since an old one may still run there; correct that, or stop it yourself \
                      and add --skip HOST";
        Err(Error::Blocked { problems, effect: effect.into() })
    }

    /// Uninstalls a decommissioned broker if its machine responds, and records in any case that it has left.
    async fn uninstall(&mut self, node: u64) -> Result<(), Error> {
        let inventory = &self.folder.inventory;
        assert!(inventory.leaving.contains(&node), "only a broker that the folder gives up is uninstalled");
        let host = inventory.hosts[node as usize].clone();
        if let Err(error) = self.remove_service(&format!("{}/{node}", inventory.cluster_id()), &host).await {
            note(format_args!(
                "note: {}\n  Broker {node} has left. If it still exists, run `sudo \"$(command -v evenkeel)\" uninstall` there.",
                Escaped(error)
            ));
        }
        if let Some((_, successor)) = inventory.continuous_backup().filter(|(next, _)| node < *next) {
            note(format_args!(
                "note: {successor} now runs the continuous backup. If `evenkeel health` warns that the one of {host} is behind, \
                 run the command that it prints"
            ));
        }
        self.folder.inventory.mark_left(node);
        self.folder.save()?;
        // The members no longer try to join through it, and refuse copies of the folder in which it has not left.
        self.install(&self.survey.reports.keys().copied().collect::<Vec<_>>(), InstallMode::NoRestart).await
    }

    /// Runs the remaining rounds of a new CA. All brokers have reloaded one round before the next begins.
    async fn replace_ca(&mut self) -> Result<(), Error> {
        let nodes: Vec<u64> = self.survey.reports.keys().copied().collect();
        // An interrupted deployment may only just have delivered this round.
        self.await_reload(&nodes).await?;
        while self.folder.inventory.new_ca.is_some() {
            let round = certificates::next_round(&mut self.folder)?;
            self.install(&nodes, InstallMode::NoRestart).await?;
            self.await_reload(&nodes).await?;
            note(round);
        }
        Ok(())
    }
}
