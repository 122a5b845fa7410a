//! Carries out the steps of a plan. Each can be repeated, and none begins before the one before has ended.

use std::time::Duration;

use evenkeel_admin::failure::Escaped;
use evenkeel_admin::output::note;
use evenkeel_admin::polling::poll_until;
use evenkeel_transport::CertificateChain;
use futures::future::join_all;

use super::binaries::Binaries;
use super::cluster::Cluster;
use super::options::DeployArgs;
use super::plan::{self, Step};
use super::remote::Remote;
use super::survey::Survey;
use crate::certificates;
use crate::error::Error;
use crate::folder::Folder;

/// Processes reload their credentials within three seconds.
const RELOAD_TIME: Duration = Duration::from_secs(4);
const GATEWAY_PORT: u16 = 26_500;

pub struct Deployment<'a> {
    pub args: &'a DeployArgs,
    pub folder: Folder,
    pub survey: Survey<'a>,
    pub binaries: Binaries,
}

impl Deployment<'_> {
    /// Anew each time, since the CA and the operator's token may have changed.
    pub fn cluster(&self) -> Result<Cluster, Error> {
        Cluster::new(self.folder.connection()?, self.args.timeout)
    }

    pub async fn perform(&mut self, step: &Step) -> Result<(), Error> {
        match step {
            Step::Update(nodes) => self.update(nodes).await,
            Step::Start(nodes) => self.start(nodes).await,
            Step::Change { .. } => self.change().await,
            Step::Uninstall(node) => self.uninstall(*node).await,
            Step::Restart(node) => {
                let cluster = self.cluster()?;
                cluster.await_restart(*node, self.args.allow_downtime).await?;
                self.install(&[*node], None).await?;
                cluster.await_recovery(*node).await
            }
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

    /// On all these machines at once.
    async fn install(&mut self, nodes: &[u64], mode: Option<&'static str>) -> Result<(), Error> {
        let (bundles, flags) = (self.folder.bundles()?, self.args.flags(mode));
        let remotes = &self.survey.remotes;
        let answers = join_all(nodes.iter().map(|node| remotes[node].install(&bundles[node], &flags))).await;
        for (node, answer) in nodes.iter().zip(&answers) {
            let notes = answer.iter().flat_map(|(_, notes)| notes.lines());
            notes.for_each(|line| note(format_args!("{}: {line}", remotes[node].host())));
        }
        answers.into_iter().try_for_each(|answer| answer.map(drop))
    }

    pub async fn update(&mut self, nodes: &[u64]) -> Result<(), Error> {
        self.install(nodes, Some("--no-restart")).await?;
        if nodes.iter().any(|node| !self.survey.reports[node].files.is_empty()) {
            self.await_reload(nodes).await?;
        }
        Ok(())
    }

    /// A broker that this machine cannot connect to is judged by the time alone.
    async fn await_reload(&self, nodes: &[u64]) -> Result<(), Error> {
        tokio::time::sleep(RELOAD_TIME).await;
        for node in nodes {
            let host = self.survey.remotes[node].host();
            let file = CertificateChain::from_file(&self.folder.path.join(format!("broker-{node}.crt")));
            let wanted = file.map_err(|error| Error::Invalid(error.to_string()))?;
            let is_old = async || {
                let served = CertificateChain::from_server(host.trim_matches(['[', ']']), GATEWAY_PORT).await;
                Ok(served.is_ok_and(|served| served.certificates().next() != wanted.certificates().next()))
            };
            let problem = format!("{host} still presents another certificate");
            if poll_until(Some(self.args.timeout), is_old, |is_old| is_old.then(|| problem.clone())).await? {
                return Err(Error::TimedOut(format!("{problem}; see its log")));
            }
        }
        Ok(())
    }

    async fn start(&mut self, nodes: &[u64]) -> Result<(), Error> {
        self.install(nodes, None).await?;
        self.record_uuid().await
    }

    /// From then on, a machine that has lost everything gets its pin from the folder.
    pub async fn record_uuid(&mut self) -> Result<(), Error> {
        let first = self.survey.remotes.iter().next();
        let Some((node, remote)) = first.filter(|_| self.folder.inventory.uuid.is_none()) else {
            return Ok(());
        };
        self.cluster()?.map().await?;
        // Not from a gateway: a separate one may still know the cluster from before a start over.
        let bundles = self.folder.bundles()?;
        let (report, _) = remote.install(&bundles[node], &self.args.flags(Some("--dry-run"))).await?;
        self.folder.inventory.uuid = report.uuid;
        self.folder.save()
    }

    async fn change(&self) -> Result<(), Error> {
        let cluster = self.cluster()?;
        cluster.await_running_change().await?;
        let map = cluster.map().await?;
        let (add, remove) = plan::membership(&self.folder.inventory, &self.survey.reports, Some(&map));
        if add.is_empty() && remove.is_empty() { Ok(()) } else { cluster.change(add, remove).await }
    }

    async fn uninstall(&mut self, node: u64) -> Result<(), Error> {
        let inventory = &self.folder.inventory;
        let host = inventory.hosts[node as usize].clone();
        let attempt = async {
            if self.args.skip.contains(&host) {
                return Err(Error::Invalid(format!("{host}: is skipped")));
            }
            Remote::connect(self.args.ssh(&host), &self.binaries)
                .await?
                .uninstall(&inventory.cluster_id(), node)
                .await
        };
        if let Err(error) = attempt.await {
            note(format_args!(
                "note: {}\n  Broker {node} has left. If it still exists, run `evenkeel uninstall` there.",
                Escaped(error)
            ));
        }
        self.folder.inventory.mark_left(node);
        self.folder.save()
    }

    async fn replace_ca(&mut self) -> Result<(), Error> {
        let nodes: Vec<u64> = self.survey.reports.keys().copied().collect();
        // An interrupted deployment may only just have delivered this round.
        self.await_reload(&nodes).await?;
        while self.folder.inventory.new_ca.is_some() {
            let round = certificates::next_round(&mut self.folder)?;
            self.install(&nodes, Some("--no-restart")).await?;
            self.await_reload(&nodes).await?;
            note(round);
        }
        Ok(())
    }
}
