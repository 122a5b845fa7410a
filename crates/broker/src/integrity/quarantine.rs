//! Takes a diverged replica out of service until an operator rebuilds it. It is not rebuilt automatically,
//! because it may hold the only copy of acknowledged writes.

use std::sync::Arc;

use crate::disk::marks::Marks;
use crate::registry::Registry;
use crate::replica::Replica;
use crate::status::StatusHub;

/// Cheap handle.
#[derive(Clone)]
pub struct Quarantine {
    pub registry: Registry,
    pub marks: Arc<Marks>,
    pub status: StatusHub,
}

impl Quarantine {
    /// Stops the replica, and records that in the data directory.
    pub async fn impose(&self, replica: &Replica, reason: &str) {
        let group = replica.partition().0;
        replica.participation().quarantine();
        self.stop(replica, reason).await;
        self.registry.note_stopped_one();
        let marked = self.marks.change(|marks| {
            marks.quarantined.insert(group);
        });
        if let Err(error) = marked.await {
            tracing::error!(partition = group, %error, "the quarantine will not survive a restart");
        }
    }

    /// Stops the replicas that were quarantined before this start.
    pub async fn resume(&self) {
        for replica in self.registry.iter().filter(|replica| replica.is_quarantined()) {
            self.stop(&replica, "it was found to differ from the others").await;
        }
    }

    async fn stop(&self, replica: &Replica, reason: &str) {
        let partition = replica.partition();
        tracing::error!(
            %partition,
            "this replica is quarantined: {reason}; stop this broker, run `evenkeel broker rebuild --config FILE --partition \
             {partition}`, and start it again"
        );
        self.status.changed(partition);
        self.registry.stop(partition).await;
    }
}
