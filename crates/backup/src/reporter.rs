//! Reports the cuts of a continuous backup to the cluster, and asks whether the cluster remembers them.
//!
//! The reports let health notice a backup that falls behind. They also tie a chain to one history. If all brokers are
//! put back to a snapshot of their disks, they use the same positions for other writes, and a watch resumes without an
//! error. But the system group goes back with them, and no longer has the report of the chain's last cut.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use evenkeel_admin::output::note;
use evenkeel_client::{Client, ClientError};
use evenkeel_protocol::ClusterUuid;
use evenkeel_protocol::v1::Epoch;
use evenkeel_protocol::v3::FollowerReport;

use crate::format::Summary;

/// The cluster hears of a later file if it does not respond within this time.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// A cut, as the cluster knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CutId {
    pub cluster: Option<ClusterUuid>,
    pub gateway_unix_ms: u64,
}

impl CutId {
    /// `None` for a file that does not end at a cut.
    pub fn of(summary: &Summary) -> Option<Self> {
        let ending = summary.ending.as_ref().filter(|ending| ending.consistent)?;
        Some(Self { cluster: summary.header.cluster(), gateway_unix_ms: ending.gateway_unix_ms })
    }
}

/// Whether a cut is part of the cluster's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Confirmation {
    Remembered,
    Forgotten,
    /// There is no cut to ask about.
    Unknown,
}

pub struct Reporter {
    client: Client,
    name: String,
    every: Duration,
    /// Whether the last report was stored. Only the first of several failures gets a warning.
    was_reported: Cell<bool>,
    /// The leader epoch of each partition at the last [`Self::have_all_leaders_changed`].
    epochs: RefCell<Vec<Option<Epoch>>>,
}

impl Reporter {
    pub fn new(client: Client, name: String, every: Duration) -> Self {
        Self { client, name, every, was_reported: Cell::new(true), epochs: RefCell::default() }
    }

    /// Makes the backup known, so that health warns even if it never stores a cut.
    pub async fn register(&self, cluster: ClusterUuid) {
        self.report(CutId { cluster: Some(cluster), gateway_unix_ms: 0 }).await;
    }

    /// Returns the file's cut if the cluster has stored the report. Call it only for a file that was just written: a
    /// later report could reach a cluster that has gone back since.
    pub async fn report_file(&self, summary: &Summary) -> Option<CutId> {
        let cut = CutId::of(summary)?;
        self.report(cut).await.then_some(cut)
    }

    async fn report(&self, cut: CutId) -> bool {
        let problem = match tokio::time::timeout(REPORT_TIMEOUT, self.send(cut, self.every)).await {
            Ok(Ok(())) => None,
            Ok(Err(error)) => Some(error.to_string()),
            Err(_) => Some(format!("no response within {REPORT_TIMEOUT:?}")),
        };
        if self.was_reported.replace(problem.is_none())
            && let Some(problem) = &problem
        {
            note(format_args!("warning: the cluster does not know how far this backup has come: {problem}"));
        }
        problem.is_none()
    }

    /// Without a name, it asks about the full backup that began at that time.
    pub async fn confirm(&self, cut: CutId) -> Result<Confirmation, ClientError> {
        // A report without an interval only asks.
        let Err(error) = self.send(cut, Duration::ZERO).await else { return Ok(Confirmation::Remembered) };
        match error.refusal().map(|refusal| refusal.reason.as_str()) {
            Some("UNKNOWN_CUT" | "BACKUP_OF_OTHER_CLUSTER") => Ok(Confirmation::Forgotten),
            _ => Err(error),
        }
    }

    /// Whether every partition has had an election since the last call, as after a restart of all brokers.
    pub async fn have_all_leaders_changed(&self) -> Result<bool, ClientError> {
        let now: Vec<_> = self.client.topology().await?.partitions.iter().map(|of| of.epoch).collect();
        let before = self.epochs.replace(now.clone());
        Ok(!before.is_empty() && before.iter().zip(&now).all(|(before, now)| before != now))
    }

    async fn send(&self, cut: CutId, every: Duration) -> Result<(), ClientError> {
        let report = FollowerReport {
            cluster_uuid: ClusterUuid::to_wire(cut.cluster),
            name: self.name.clone(),
            every_ms: every.as_millis() as u64,
            cut_at_unix_ms: cut.gateway_unix_ms,
        };
        Box::pin(self.client.report_follower(report)).await
    }
}
