//! A client that has many writes in flight on one stream.

use evenkeel_protocol::v1::{BatchOperation, BatchPut, batch_operation};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};

use super::{ClientReport, PAUSE_AFTER_FAILURE, Writer, random_value};

/// Keeps `in_flight` writes in flight. Keeps no ledger, since writes of one key may overtake each other.
pub(super) async fn write_streamed(writer: Writer, in_flight: usize) -> ClientReport {
    let Writer { client, shared, keys, value_bytes } = writer;
    let pipeline = client.pipeline(in_flight);
    let mut report = ClientReport::default();
    let mut pending = FuturesUnordered::new();
    loop {
        while pending.len() < in_flight && !shared.is_stopped() {
            let (key, partition) = keys.choose(shared.skew.as_ref());
            let put = BatchPut { key, value: random_value(value_bytes), precondition: None };
            let operation = BatchOperation { operation: Some(batch_operation::Operation::Put(put)) };
            let sent = shared.sent(partition);
            let submitted = pipeline.submit(vec![operation]).await;
            pending.push(submitted.map(move |result| (sent, result)));
        }
        let Some((sent, result)) = pending.next().await else { break };
        // Answers arrive many at a time, and the writes that follow them leave together.
        let now_us = shared.now_us();
        let mut all_acknowledged = shared.completed(&sent, result, now_us, &mut report);
        while let Some(Some((sent, result))) = pending.next().now_or_never() {
            all_acknowledged &= shared.completed(&sent, result, now_us, &mut report);
        }
        if !all_acknowledged {
            tokio::time::sleep(PAUSE_AFTER_FAILURE).await;
        }
    }
    report
}
