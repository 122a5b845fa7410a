//! An open load: each write is sent when it is due, whatever has become of the earlier ones.
//!
//! A client that waits for its last write falls behind for good once a write takes longer than its interval. Its own
//! backlog would then be reported as the cluster's latency.

use std::sync::Arc;

use evenkeel_client::Client;
use futures::StreamExt;
use futures::stream;

use super::keys::KeySource;
use super::{ClientReport, Schedule, Shared, random_value};

/// Beyond `in_flight_max`, a write waits here, and that time counts as latency.
pub(super) async fn write_on_schedule(
    client: Client,
    shared: Arc<Shared>,
    keys: KeySource,
    value_bytes: usize,
    schedule: Schedule,
    in_flight_max: usize,
) -> ClientReport {
    let (client, shared, keys) = (&client, &*shared, &keys);
    let due = stream::unfold(schedule, |mut schedule| async move {
        let due_us = schedule.wait(shared).await;
        (!shared.is_stopped()).then_some((due_us, schedule))
    });
    let write = |due_us| async move {
        let (key, partition) = keys.choose(shared.skew.as_ref());
        let mut sent = shared.sent(partition);
        sent.at_us = due_us;
        let result = client.put(key.clone(), random_value(value_bytes), None).await;
        (key, sent, result)
    };
    let (mut ended, mut report) =
        (due.map(write).buffer_unordered(in_flight_max).boxed(), ClientReport::default());
    while let Some((key, sent, result)) = ended.next().await {
        let is_acknowledged = shared.completed(&sent, result, shared.now_us(), &mut report);
        report.note(keys, key, is_acknowledged);
    }
    report
}
