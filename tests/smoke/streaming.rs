//! A pipeline across leader changes.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use evenkeel_client::v1::Consistency;
use evenkeel_client::{Client, Condition};
use evenkeel_harness::{Cluster, Spec, leaders, wait_until};

const WRITERS: u64 = 64;

/// Writes every key once, until told to stop, with `WRITERS` writers on one stream. A write that was applied
/// twice, or again under another id, finds that its key exists.
struct Writing {
    acknowledged: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    writers: Vec<tokio::task::JoinHandle<u64>>,
}

impl Writing {
    fn start(client: &Client) -> Self {
        let (acknowledged, stop) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
        let pipeline = client.pipeline(WRITERS as usize);
        let writer = |writer: u64| {
            let (pipeline, acknowledged, stop) =
                (pipeline.clone(), Arc::clone(&acknowledged), Arc::clone(&stop));
            tokio::spawn(async move {
                for number in 0.. {
                    if stop.load(Relaxed) {
                        return number;
                    }
                    let key = format!("{writer}-{number}");
                    let written =
                        pipeline.put(key.clone(), key, Some(Condition::MustNotExist)).await.unwrap();
                    assert_eq!(written.version, 1);
                    acknowledged.fetch_add(1, Relaxed);
                }
                unreachable!("numbers do not end")
            })
        };
        let writers = (0..WRITERS).map(writer).collect();
        Self { acknowledged, stop, writers }
    }

    async fn progress(&self, writes: u64) {
        let from = self.acknowledged.load(Relaxed);
        wait_until("writes to be acknowledged", async || match self.acknowledged.load(Relaxed) - from {
            done if done >= writes => Ok(()),
            done => Err(format!("{done} of {writes}")),
        })
        .await;
    }

    /// Checks that everything acknowledged is there, once.
    async fn check(self, client: &Client) {
        self.stop.store(true, Relaxed);
        for (writer, task) in (0..).zip(self.writers) {
            let written = task.await.unwrap();
            for number in [0, written / 2, written - 1] {
                let key = format!("{writer}-{number}");
                let record = client.get(key.clone(), Consistency::Linearizable).await.unwrap().unwrap();
                assert_eq!((record.value, record.version), (key.into(), 1));
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn streamed_writes_apply_once_across_failovers() {
    let mut cluster = Cluster::start_balanced(Spec::new(3, 6).gateways(2)).await;
    let client = cluster.client();
    let writing = Writing::start(&client);
    writing.progress(2_000).await;
    cluster.kill(0);
    writing.progress(2_000).await;
    cluster.wait_until_failed_over(0).await;
    for gateway in [0, 1] {
        cluster.gateways[gateway].kill();
        writing.progress(2_000).await;
        cluster.gateways[gateway].restart();
        cluster.wait_for_gateway(gateway, "all leaders", |topology| leaders(topology).len() == 6).await;
    }
    writing.check(&client).await;
}
