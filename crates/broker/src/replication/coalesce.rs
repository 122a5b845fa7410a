//! Write coalescing: collects queued messages into one frame.

use tokio::sync::mpsc;

/// Moves queued messages to `batch` until it holds `max`. It first yields once, so that every runnable task
/// can queue more: under load that fills a frame with dozens, and a lone sender hardly waits.
pub async fn coalesce<T>(queue: &mut mpsc::Receiver<T>, batch: &mut Vec<T>, max: usize) {
    tokio::task::yield_now().await;
    while batch.len() < max
        && let Ok(next) = queue.try_recv()
    {
        batch.push(next);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn runnable_senders_join_the_batch() {
        let (sender, mut queue) = mpsc::channel(8);
        let send = |n| {
            let sender = sender.clone();
            tokio::spawn(async move { sender.send(n).await })
        };
        let sending: Vec<_> = (0..5).map(send).collect();
        let mut batch = Vec::new();
        coalesce(&mut queue, &mut batch, 3).await;
        assert_eq!(batch, [0, 1, 2]);
        coalesce(&mut queue, &mut batch, 8).await;
        assert_eq!(batch, [0, 1, 2, 3, 4]);
        drop(sending);
    }
}
