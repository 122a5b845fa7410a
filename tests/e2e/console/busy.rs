//! Load on chosen partitions.

use std::time::Duration;

use evenkeel_client::Client;
use evenkeel_harness::Cluster;
use evenkeel_protocol::v1::Consistency;
use evenkeel_protocol::{PartitionId, partition_of};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

/// Many slow callers make much the same load on an idle machine and on a busy one.
const INTERVAL: Duration = Duration::from_millis(250);
const READS_PER_WRITE: usize = 3;

/// Starts a caller for each entry, which writes and reads a record in that partition until the result is
/// dropped.
pub fn keep_busy(cluster: &Cluster, partitions: &[u32]) -> JoinSet<()> {
    let (client, mut callers) = (cluster.client(), JoinSet::new());
    for &id in partitions {
        let is_there =
            |key: &String| partition_of(key.as_bytes(), cluster.spec.partitions) == PartitionId(id);
        let key = (0..u32::MAX).map(|n| format!("busy-{n}")).find(is_there).unwrap();
        callers.spawn(call(client.clone(), key));
    }
    callers
}

/// Only the load matters, not whether a request succeeds.
async fn call(client: Client, key: String) {
    loop {
        let next = Instant::now() + INTERVAL;
        let _ = client.put(key.clone(), vec![b'v'; 256], None).await;
        for _ in 0..READS_PER_WRITE {
            let _ = client.get(key.clone(), Consistency::Linearizable).await;
        }
        sleep_until(next).await;
    }
}
