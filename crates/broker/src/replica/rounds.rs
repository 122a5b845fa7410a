//! Proposes the batches of all partitions in rounds.
//!
//! A batch costs openraft, the WAL and the network about as much as ten writes. So a broker proposes all waiting
//! batches together, and later writes accumulate until those are applied. The batches of a round also share their
//! packets and syncs.
//!
//! That saves CPU time, and gains nothing while a round waits for a slow disk or a distant follower. So a round delays
//! the next one only in proportion to the CPU time that it needs.

use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::mpsc;

/// How long a batch takes, with its writes, when one thread serves it on a saturated machine.
const DELAY_PER_BATCH: Duration = Duration::from_millis(3);
const DELAY_MAX: Duration = Duration::from_millis(50);

/// Proposes a batch, and ends when each of its writes has a response.
type Batch = BoxFuture<'static, ()>;

/// Cheap handle.
#[derive(Clone)]
pub struct Rounds {
    /// Bounded by the number of replicas, because each has at most one batch waiting.
    waiting: mpsc::UnboundedSender<Batch>,
}

impl Rounds {
    /// For a broker that serves with this many threads. Its task ends with the last handle.
    pub fn start(threads: usize) -> Self {
        let (waiting, batches) = mpsc::unbounded_channel();
        tokio::spawn(run(batches, threads));
        Self { waiting }
    }

    /// Runs the batch in the next round, which an idle broker starts at once.
    pub fn add(&self, batch: Batch) {
        // This fails only while the runtime shuts down.
        let _ = self.waiting.send(batch);
    }
}

async fn run(mut waiting: mpsc::UnboundedReceiver<Batch>, threads: usize) {
    let mut round = Vec::new();
    while waiting.recv_many(&mut round, usize::MAX).await > 0 {
        let delay_max = delay_max(round.len(), threads);
        let in_flight: Vec<_> = round.drain(..).map(tokio::spawn).collect();
        if !delay_max.is_zero() {
            // Batches that take longer go on beside the next round.
            let _ = tokio::time::timeout(delay_max, futures::future::join_all(in_flight)).await;
        }
    }
}

/// For how long a round may delay the next one. A broker with a thread for each batch is not busy.
fn delay_max(batches: usize, threads: usize) -> Duration {
    (DELAY_PER_BATCH * batches.saturating_sub(threads) as u32 / threads as u32).min(DELAY_MAX)
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;
    use tokio::time::{Instant, sleep};

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Adds a batch, which reports when it begins.
    fn add(rounds: &Rounds, takes: Duration) -> oneshot::Receiver<Instant> {
        let (report, began) = oneshot::channel();
        rounds.add(Box::pin(async move {
            let _ = report.send(Instant::now());
            sleep(takes).await;
        }));
        began
    }

    /// How long a round of batches that take these times delays the next batch.
    async fn delay_after(times: &[Duration], threads: usize) -> Duration {
        let (rounds, start) = (Rounds::start(threads), Instant::now());
        for began in times.iter().map(|takes| add(&rounds, *takes)).collect::<Vec<_>>() {
            assert_eq!(began.await, Ok(start));
        }
        add(&rounds, MS).await.unwrap() - start
    }

    #[tokio::test(start_paused = true)]
    async fn a_round_begins_when_the_last_one_is_applied() {
        assert_eq!(delay_after(&[MS, 3 * MS, 2 * MS, MS], 1).await, 3 * MS);
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_partition_delays_the_others_briefly() {
        let stalled = Duration::from_secs(60);
        assert_eq!(delay_after(&[stalled, MS], 1).await, DELAY_PER_BATCH);
        assert_eq!(delay_after(&[stalled; 1_000], 1).await, DELAY_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_waits_while_each_batch_has_a_thread() {
        for threads in [1, 16, 128] {
            assert_eq!(delay_after(&vec![10 * MS; threads], threads).await, Duration::ZERO);
        }
    }
}
