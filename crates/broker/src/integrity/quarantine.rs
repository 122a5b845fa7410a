//! Takes a diverged replica out of service until an operator rebuilds it. It is not rebuilt automatically,
//! because it may hold the only copy of acknowledged writes.

use std::sync::Arc;

use crate::replica::Replica;
use crate::replicas::Replicas;
use crate::status::StatusHub;
use crate::storage::rebuilding::Marks;

/// Cheap handle.
#[derive(Clone)]
pub struct Quarantine {
    pub replicas: Replicas,
    pub marks: Arc<Marks>,
    pub status: StatusHub,
}

impl Quarantine {
    /// Stops the replica, and notes that in the data folder.
    pub async fn impose(&self, replica: &Replica, reason: &str) {
        let group = replica.partition.0;
        replica.rebuilding.quarantine();
        self.stop(replica, reason).await;
        self.replicas.note_quarantine();
        let marked = self.marks.change(|marks| {
            marks.quarantined.insert(group);
        });
        if let Err(error) = marked.await {
            tracing::error!(partition = group, %error, "the quarantine will not survive a restart");
        }
    }

    /// Stops the replicas that were quarantined before this start.
    pub async fn resume(&self) {
        for replica in self.replicas.iter().filter(|replica| replica.rebuilding.is_quarantined()) {
            self.stop(replica, "it was found to differ from the others").await;
        }
    }

    async fn stop(&self, replica: &Replica, reason: &str) {
        let partition = replica.partition;
        tracing::error!(
            %partition,
            "this replica is quarantined: {reason}; stop this broker, run `evenkeel broker rebuild --config FILE --partition \
             {partition}`, and start it again"
        );
        self.status.changed(partition);
        if let Err(error) = replica.raft.shutdown().await {
            tracing::warn!(%partition, %error, "a replica did not stop cleanly");
        }
    }
}
