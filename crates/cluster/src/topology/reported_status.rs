//! What a broker has reported about itself, assembled from the parts that it pushed.

use std::sync::Arc;

use evenkeel_protocol::internal::v1::{BrokerStatus, ReplicaStatus};

/// A broker's status. Copies share its replicas, of which there may be thousands.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ReportedStatus {
    /// Everything but the replicas.
    pub head: BrokerStatus,
    /// In order of partition.
    pub replicas: Vec<Arc<ReplicaStatus>>,
}

impl From<BrokerStatus> for ReportedStatus {
    fn from(mut head: BrokerStatus) -> Self {
        let replicas = std::mem::take(&mut head.replicas).into_iter().map(Arc::new).collect();
        Self { head, replicas }
    }
}

impl ReportedStatus {
    /// Applies a whole status, or a partial one that has only the changed replicas.
    pub fn update(&mut self, delta: BrokerStatus) {
        let partial = delta.partial;
        let delta = Self::from(delta);
        self.head = BrokerStatus { partial: false, ..delta.head };
        if !partial {
            self.replicas = delta.replicas;
            return;
        }
        for replica in delta.replicas {
            match self.replicas.binary_search_by_key(&replica.partition_id, |known| known.partition_id) {
                Ok(at) => self.replicas[at] = replica,
                Err(at) => self.replicas.insert(at, replica),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partial_status_keeps_omitted_replicas() {
        let replica = |partition_id, term| ReplicaStatus { partition_id, term, ..Default::default() };
        let mut reported = ReportedStatus::from(BrokerStatus {
            replicas: vec![replica(0, 1), replica(3, 1), replica(7, 1)],
            ..Default::default()
        });
        reported.update(BrokerStatus {
            replicas: vec![replica(7, 2), replica(5, 1)],
            partial: true,
            draining: true,
            ..Default::default()
        });
        let expected = [replica(0, 1), replica(3, 1), replica(5, 1), replica(7, 2)].map(Arc::new);
        assert_eq!(reported.replicas, expected);
        assert!(reported.head.draining && !reported.head.partial);
        let whole = BrokerStatus { replicas: vec![replica(9, 1)], ..Default::default() };
        reported.update(whole.clone());
        assert_eq!(reported, whole.into());
    }
}
