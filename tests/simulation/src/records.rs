//! One record in each partition, and what a read of it may return.

use axum::Router;
use evenkeel_protocol::partition_of;
use futures::future::join_all;
use http::StatusCode;

use crate::checker::Shared;
use crate::http_call::call;

struct Record {
    partition: u32,
    path: String,
    /// The last acknowledged value, and those of later writes with an unknown outcome. `None` is no record.
    possible: Vec<Option<u64>>,
}

pub struct Records {
    records: Vec<Record>,
    last_value: u64,
    shared: Shared,
}

impl Records {
    pub fn new(partitions: u32, shared: Shared) -> Self {
        let record = |partition| {
            let mut keys = (0..u32::MAX).map(|number| format!("key-{number}"));
            let key = keys.find(|key| partition_of(key.as_bytes(), partitions).0 == partition)?;
            Some(Record { partition, path: format!("/v2/records/{key}"), possible: vec![None] })
        };
        Self { records: (1..=partitions).filter_map(record).collect(), last_value: 0, shared }
    }

    /// Reads every record, and fails the run if one is wrong. Returns the partitions that are unavailable.
    pub async fn check(&self, routes: &Router) -> Vec<u32> {
        let reads = self.records.iter().map(|record| call(routes.clone(), "GET", &record.path, Vec::new()));
        let mut unavailable = Vec::new();
        for (Record { partition, possible, .. }, answer) in self.records.iter().zip(join_all(reads).await) {
            let read = answer.json::<u64>().ok();
            if !matches!(answer.status, StatusCode::OK | StatusCode::NOT_FOUND) {
                unavailable.push(*partition);
            } else if !possible.contains(&read) {
                self.shared
                    .lock()
                    .fail(format!("partition {partition} has {read:?}, and acknowledged {possible:?}"));
            }
        }
        unavailable
    }

    /// Replaces every record. Returns whether all writes were acknowledged.
    pub async fn write(&mut self, routes: &Router) -> bool {
        self.last_value += 1;
        for record in &mut self.records {
            record.possible.push(Some(self.last_value));
            if !call(routes.clone(), "PUT", &record.path, self.last_value.to_string().into())
                .await
                .status
                .is_success()
            {
                return false;
            }
            record.possible = vec![Some(self.last_value)];
        }
        true
    }

    /// The operator accepts the loss of these partitions.
    pub fn give_up(&mut self, partitions: &[u32]) {
        for record in self.records.iter_mut().filter(|record| partitions.contains(&record.partition)) {
            record.possible = vec![None];
        }
    }
}
