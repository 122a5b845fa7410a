//! Records the outcomes of requests to partitions. Timeouts feed the health check, and make the gateway try a
//! relay. Refusals for overload feed the health check too.

use std::sync::atomic::{AtomicBool, Ordering};

use evenkeel_cluster::health::outcomes::{Request, Timeouts};
use evenkeel_cluster::health::overload::Shedding;
use evenkeel_cluster::topology::SharedTopology;
use evenkeel_protocol::{PartitionId, SYSTEM_GROUP};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::clock;
use crate::refusals::{MISROUTED, Refusal};

pub(crate) struct Outcomes {
    topology: watch::Receiver<SharedTopology>,
    timeouts: Mutex<Timeouts>,
    /// Set whenever `timeouts` is not empty, so that successful requests can usually skip the lock.
    has_timeouts: AtomicBool,
    shedding: Mutex<Shedding>,
    shed: metrics::Counter,
    /// Whether every partition has a leader in the topology that this receiver has seen last.
    all_leaders: Mutex<(watch::Receiver<SharedTopology>, Option<bool>)>,
}

impl Outcomes {
    pub(crate) fn new(topology: watch::Receiver<SharedTopology>) -> Self {
        Self {
            all_leaders: Mutex::new((topology.clone(), None)),
            topology,
            timeouts: Mutex::default(),
            has_timeouts: AtomicBool::new(false),
            shedding: Mutex::default(),
            shed: crate::metric_definitions::shed(),
        }
    }

    /// Called once for each refusal that a client gets. Requests that wait for a leader fill the gateway's limits too, but
    /// that is an outage and no overload.
    pub(crate) fn refused(&self, refusal: &Refusal) {
        if refusal.is_overload()
            && (matches!(refusal, Refusal::BrokerOverloaded { .. }) || self.has_all_leaders())
        {
            self.shed.increment(1);
            self.shedding.lock().refused(clock::now());
        }
    }

    fn has_all_leaders(&self) -> bool {
        let (topology, has_all) = &mut *self.all_leaders.lock();
        let view = topology.borrow_and_update();
        if view.has_changed() {
            *has_all = None;
        }
        *has_all.get_or_insert_with(|| view.partitions.iter().all(|partition| partition.leader.is_some()))
    }

    pub(crate) fn is_shedding(&self) -> bool {
        self.shedding.lock().is_lasting(clock::now())
    }

    /// `bytes` is the size of a write, and 0 for a read. Other refusals than timeouts count for nothing.
    pub(crate) fn record<T>(
        &self,
        partition: PartitionId,
        bytes: usize,
        began: Instant,
        result: &Result<T, Refusal>,
    ) {
        let request = Request { partition, bytes, began: began.into_std() };
        match result {
            Ok(_) if self.has_timeouts.load(Ordering::Relaxed) => self.timeouts.lock().answered(request),
            // The leader has responded, so another one would not help.
            Err(Refusal::Unavailable { last: MISROUTED, .. }) => {}
            Err(
                Refusal::Unavailable { .. } | Refusal::OutcomeUnknown { .. } | Refusal::ReadTimedOut { .. },
            ) => self.timed_out(request),
            _ => {}
        }
    }

    /// For a request that its caller can cancel. `bytes` is as for [`Self::record`].
    pub(crate) fn begin(&self, partition: PartitionId, bytes: usize) -> PendingOutcome<'_> {
        PendingOutcome { outcomes: self, request: Request { partition, bytes, began: clock::now() } }
    }

    fn timed_out(&self, request: Request) {
        if request.partition != SYSTEM_GROUP {
            let topology = self.topology.borrow().clone();
            let mut timeouts = self.timeouts.lock();
            timeouts.timed_out(request, &topology, clock::now());
            self.has_timeouts.store(!timeouts.is_empty(), Ordering::Relaxed);
        }
    }

    /// Locks the timeouts, after dropping those that have expired.
    pub(crate) fn timeouts(&self) -> MutexGuard<'_, Timeouts> {
        let topology = self.topology.borrow().clone();
        let mut timeouts = self.timeouts.lock();
        timeouts.expire(&topology, clock::now());
        self.has_timeouts.store(!timeouts.is_empty(), Ordering::Relaxed);
        timeouts
    }
}

/// Counts as a timeout if it is dropped. HTTP clients and proxies give up without naming a deadline, and a busy or
/// distant gateway notices a gRPC deadline later than its client.
pub(crate) struct PendingOutcome<'a> {
    outcomes: &'a Outcomes,
    request: Request,
}

impl PendingOutcome<'_> {
    /// Records nothing.
    pub(crate) fn withdraw(self) {
        std::mem::forget(self);
    }

    pub(crate) fn end<T>(self, result: &Result<T, Refusal>) {
        let Request { partition, bytes, began } = self.request;
        self.outcomes.record(partition, bytes, began.into(), result);
        std::mem::forget(self);
    }
}

impl Drop for PendingOutcome<'_> {
    fn drop(&mut self) {
        self.outcomes.timed_out(self.request);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use evenkeel_cluster::topology::{PartitionView, Topology};
    use evenkeel_protocol::{Epoch, NodeId};

    use super::*;
    use crate::limit::{CALLS, Full};

    #[tokio::test(start_paused = true)]
    async fn a_gateway_that_is_full_during_an_outage_reports_no_overload() {
        let (publish, topology) = watch::channel(Arc::default());
        let outcomes = Outcomes::new(topology);
        for leader in [None, Some(NodeId(0)), None] {
            let partitions = vec![PartitionView { leader, ..PartitionView::unknown(1) }];
            publish.send_replace(Arc::new(Topology { partitions, ..Topology::default() }));
            for _ in 0..4 {
                tokio::time::sleep(Duration::from_secs(1)).await;
                outcomes.refused(&Refusal::Full(Full { limit: CALLS, capacity: 1 }));
            }
            assert_eq!(outcomes.is_shedding(), leader.is_some());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn callers_that_give_up_after_a_long_wait_count_as_timeouts() {
        let (id, node) = (PartitionId(1), NodeId(0));
        let led = PartitionView {
            leader: Some(node),
            epoch: Some(Epoch { term: 1, node }),
            ..PartitionView::unknown(1)
        };
        let topology = Arc::new(Topology { partitions: vec![led], ..Topology::default() });
        let outcomes = Outcomes::new(watch::channel(topology).1);
        for (waited_ms, is_failing) in [(900, false), (2_000, true)] {
            for _ in 0..10 {
                let _cancelled = outcomes.begin(id, 100);
                tokio::time::sleep(Duration::from_millis(waited_ms)).await;
            }
            assert_eq!(outcomes.timeouts().lasting().contains_key(&id), is_failing, "{waited_ms}");
        }
        outcomes.begin(id, 100).end(&Ok(()));
        assert!(outcomes.timeouts().is_empty());
    }
}
