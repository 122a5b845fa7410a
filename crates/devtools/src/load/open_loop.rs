//! An open load: each write is sent when it is due, whatever has become of the earlier ones.
//!
//! A client that waits for its last write falls behind for good once a write takes longer than its interval. Its own
//! backlog would then be reported as the cluster's latency.

use futures::StreamExt;
use futures::stream;

use super::{ClientReport, Schedule, Writer};

/// Beyond `in_flight`, a write waits here, and that time counts as latency.
pub(super) async fn write_on_schedule(writer: Writer, schedule: Schedule, in_flight: usize) -> ClientReport {
    let shared = &*writer.shared;
    let due = stream::unfold(schedule, |mut schedule| async move {
        let due_us = schedule.wait(shared).await;
        (!shared.is_stopped()).then_some((due_us, schedule))
    });
    let mut ended = due.map(|due_us| writer.put(Some(due_us))).buffer_unordered(in_flight).boxed();
    let mut report = ClientReport::default();
    while let Some(written) = ended.next().await {
        writer.record(written, &mut report);
    }
    report
}
