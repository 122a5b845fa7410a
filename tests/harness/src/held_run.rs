//! A run that is held in its first transfer, so that a test can inspect or interrupt it.

use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::config::{RELAXED_LEASE, RELAXED_PROBE_TIMEOUT, Spec};
use crate::rebalance_api::partitions_where;
use crate::waiting::wait_until;

/// The broker that everything is to be handed to. It is paused, and answers no probe. The first transfer
/// therefore hangs for a second or two, until its connections are given up, and is retried for more than a
/// minute, in turn with the others.
const TARGET: usize = 2;
/// The partitions whose preferred leader that broker is, in a cluster of [`HeldRun::spec`].
pub const HELD: [u32; 3] = [3, 6, 9];
/// The most attempts that a request may ask for.
const TRANSFER_ATTEMPTS: u32 = 100;

/// A run of the partitions [`HELD`], with one of them in flight.
#[derive(Clone, Debug)]
pub struct HeldRun {
    pub id: u64,
    /// The partition in flight.
    pub first: u32,
    /// The partitions that have not begun.
    pub others: Vec<u32>,
}

impl HeldRun {
    /// The cluster that a held run needs.
    pub fn spec(gateways: usize) -> Spec {
        Spec::new(3, 9)
            .gateways(gateways)
            .broker("raft.lease", RELAXED_LEASE)
            .broker("transfer.probe_timeout", RELAXED_PROBE_TIMEOUT)
    }

    /// The request for a held run.
    pub fn request() -> Value {
        json!({"maxTransferAttempts": TRANSFER_ATTEMPTS})
    }

    /// Gives everything that broker 2 should lead to others, and pauses that broker. The cluster must be
    /// balanced. Any run that is now started with [`HeldRun::request`] is held.
    pub async fn prepare(cluster: &mut Cluster) {
        for (partition, to) in HELD.into_iter().zip([0, 1, 0]) {
            cluster.give(partition, to).await;
        }
        let api = cluster.rebalance_api(0);
        wait_until("broker 2 to be known as caught up", async || {
            let planned = api.dry_run(&json!({})).await;
            if pending(&planned) == HELD { Ok(()) } else { Err(planned.to_string()) }
        })
        .await;
        cluster.pause(TARGET);
    }

    /// Starts a held run, and another one if the first transfer was given up before anybody looked.
    pub async fn start(cluster: &mut Cluster, gateway: usize) -> Self {
        let api = cluster.rebalance_api(gateway);
        // Repeats the set-up until the run wins its race with the detection of the paused target.
        wait_until("a run in its first transfer", async || {
            Self::prepare(cluster).await;
            let id = api.start(&Self::request()).await;
            // Or already over, if the target was given up before the run was planned.
            let begun = |run: &Value| !transferring(run).is_empty() || run["finishedAt"].is_string();
            let run = api.wait_for(id, "a transfer to be under way", begun).await;
            let others = pending(&run);
            // The others begin once the first one is given up.
            if let [first] = transferring(&run)[..]
                && others.len() == HELD.len() - 1
            {
                return Ok(Self { id, first, others });
            }
            api.cancel().await;
            Self::release(cluster);
            api.finished(id).await;
            Err(run.to_string())
        })
        .await
    }

    /// Lets the target answer again, so that the run goes on.
    pub fn release(cluster: &mut Cluster) {
        cluster.resume(TARGET);
    }
}

/// The partitions of a run that have not begun.
pub fn pending(run: &Value) -> Vec<u32> {
    partitions_where(run, |partition| partition["progress"] == "PENDING")
}

/// The partitions of a run that are in flight.
pub fn transferring(run: &Value) -> Vec<u32> {
    partitions_where(run, |partition| partition["progress"] == "TRANSFERRING")
}
