//! Proposes the entries of one attempt to the parent's log and the child's.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::PartitionId;
use evenkeel_protocol::internal::v1::split_entry::Step;
use evenkeel_protocol::internal::v1::{self as pb, Import, SplitState};
use prost::Message;
use tokio::time::{sleep, sleep_until};

use super::decisions::{PairIds, may_copy};
use super::hook::SplitHook;
use crate::clock;
use crate::disk::flow_control::{Admission, FlowControl};
use crate::disk::free_space::FreeSpace;
use crate::disk::map_cache::MapCache;
use crate::forward::Forwarder;
use crate::replica::Replica;
use crate::status::StatusHub;

const IMPORT_BYTES: usize = 256 << 10;
/// A proposal is retried for this long, so that a failover of the child does not restart the copy.
const RETRY_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_PAUSES: [Duration; 2] = [Duration::from_millis(5), Duration::from_millis(100)];
/// Retries are reported as a stall after this long, which is more than a new child needs to elect a leader.
const STALLED_AFTER: Duration = Duration::from_secs(3);

/// What all splits of a broker share.
pub struct Context {
    pub maps: MapCache,
    pub status: StatusHub,
    pub free_space: FreeSpace,
    pub flow: FlowControl,
    pub hook: Option<Arc<dyn SplitHook>>,
}

/// The proposer's state for one attempt at a split.
///
/// Errors are messages for the operator. Every error ends the attempt, so callers need not tell them apart.
#[derive(Clone)]
pub struct Pair {
    context: Arc<Context>,
    /// The local leader that drives the attempt: the parent's, unless a child activates itself after a loss.
    pub replica: Arc<Replica>,
    pub ids: PairIds,
    /// The number that every entry of this attempt carries, or 0 before the attempt has begun. A sweep needs none.
    pub attempt: u64,
    /// The rules of co-location by which this attempt chooses the keys.
    pub routing: pb::Routing,
    /// The number of the next import. Only one is in flight, so the child has applied this many in this attempt.
    imports: u64,
}

impl Pair {
    pub fn new(context: Arc<Context>, replica: Arc<Replica>, ids: PairIds) -> Self {
        Self { context, replica, ids, attempt: 0, routing: pb::Routing::default(), imports: 0 }
    }

    /// The target size of an import in bytes. Its last row may exceed it.
    pub fn import_bytes(&self) -> usize {
        self.context.hook.as_ref().map_or(IMPORT_BYTES, |hook| hook.import_bytes())
    }

    /// Whether the doubling has not been cancelled.
    pub fn may_copy(&self) -> bool {
        self.context
            .maps
            .current()
            .head
            .growth
            .as_ref()
            .is_some_and(|growth| may_copy(growth, self.ids.child))
    }

    /// Returns once a cancelled doubling has been continued, and has admitted this split.
    pub async fn until_may_copy(&self) {
        let mut maps = self.context.maps.subscribe();
        while !self.may_copy() && maps.changed().await.is_ok() {}
    }

    pub fn is_admitted(&self) -> bool {
        let map = self.context.maps.current();
        map.head.growth.as_ref().is_some_and(|growth| growth.admitted.contains(&self.ids.child))
    }

    /// Checks the preconditions of a copy: the disk has headroom, and the co-location rules are known and stable.
    pub fn check_preconditions(&self) -> Result<(), String> {
        if let Some(refusal) = self.context.free_space.copy_refusal() {
            return Err(refusal);
        }
        if self.replica.awaits_routing()
            || self.replica.reader().routing().is_some_and(|rules| rules.is_transient())
        {
            return Err(
                "a rule of co-location is being declared, or a repair runs; let it finish, or repeat it"
                    .into(),
            );
        }
        Ok(())
    }

    /// Proposes a step to the parent or the child, and returns that partition's state afterwards. The step may have
    /// been a no-op, so the caller must check the state.
    pub async fn step(&self, step: Step) -> Result<SplitState, String> {
        Ok(self.propose(step, None).await?.state.unwrap_or_default())
    }

    /// Numbers an import, and returns once the child has applied it.
    pub async fn import(
        &mut self,
        import: Import,
        keys_after: Option<Bytes>,
    ) -> Result<pb::ProposeResponse, String> {
        let activates = import.activate.is_some();
        let response =
            self.propose(Step::Import(Import { number: self.imports, ..import }), keys_after).await?;
        self.imports += 1;
        let is_applied = |child: &SplitState| {
            if activates {
                !child.is_waiting()
            } else {
                (child.attempt, child.imports) == (self.attempt, self.imports)
            }
        };
        if response.state.as_ref().is_some_and(is_applied) { Ok(response) } else { Err(superseded()) }
    }

    /// Proposes `Begin` and `Import` to the child, and other steps to the parent. With `keys_after`, the response
    /// lists a page of the child's stored keys after that key.
    pub async fn propose(
        &self,
        step: Step,
        keys_after: Option<Bytes>,
    ) -> Result<pb::ProposeResponse, String> {
        let PairIds { parent, child, first_count, doublings } = self.ids;
        let to = if matches!(step, Step::Begin(_) | Step::Import(_)) { child } else { parent };
        // Do not pass on transient rules: a waiting child is not told how a declaration ends, and would keep them.
        let has_rules = matches!(step, Step::Begin(_)) && !self.routing.is_transient();
        let command = pb::Command {
            routing: has_rules.then(|| Box::new(self.routing.clone())),
            split: Some(Box::new(pb::SplitEntry {
                first_count,
                doublings,
                attempt: self.attempt,
                step: Some(step),
            })),
            ..pb::Command::default()
        };
        let request = pb::ProposeRequest { group: to.0, command: command.encode_to_vec().into(), keys_after };
        let Some(hook) = &self.context.hook else { return self.call(&request).await };
        hook.before(to, &command).await;
        let response = self.call(&request).await?;
        hook.after(to, &command).await;
        Ok(response)
    }

    /// Retries a request until a leader has served it, for up to `RETRY_TIMEOUT`. Split entries are idempotent.
    pub async fn call(&self, request: &pb::ProposeRequest) -> Result<pb::ProposeResponse, String> {
        let (status, began) = (&self.context.status, clock::now());
        let forwarder = Forwarder::new(status.registry().clone(), status.peers().clone());
        loop {
            let response = if request.group == self.replica.partition().0 {
                // Never forward to a newer leader of this partition. The local delta must contain every change that
                // precedes the entry.
                let response = crate::forward::serve(&self.replica, request.clone()).await;
                if response.state.is_some() { Ok(response) } else { Err(response.problem) }
            } else {
                let entry = self.context.maps.current().group(PartitionId(request.group)).cloned();
                forwarder.call(&entry.unwrap_or_default(), request).await
            };
            let waited = clock::now() - began;
            match response {
                Err(problem) if waited < RETRY_TIMEOUT => {
                    self.replica.splitting().set_delay(Duration::ZERO);
                    if waited > STALLED_AFTER {
                        self.report_stall(problem);
                    }
                    sleep((waited / 4).clamp(RETRY_PAUSES[0], RETRY_PAUSES[1])).await;
                }
                last => return last,
            }
        }
    }

    /// Rate-limits the split. It charges `bytes` for each replica to the budget of replica moves, and obeys the
    /// flow control of bulk loads while compaction lags.
    pub async fn pace(&self, rows: usize, bytes: usize) {
        let (Admission::Propose(delay) | Admission::Refuse(delay)) =
            self.context.flow.admit(rows, bytes, self.replica.pressure_of_majority(), true);
        let replicas =
            self.context.maps.current().group(self.ids.child).map_or(1, |child| child.replicas.len());
        let (applied_bytes, now) = ((bytes * replicas) as u64, clock::now());
        let until =
            self.context.status.peers().charge_move(applied_bytes, now).unwrap_or(now).max(now + delay);
        if until > now {
            sleep_until(until.into()).await;
        }
    }

    /// Sends the partition's status to the gateways now, so that they reroute without delay.
    pub fn publish(&self, partition: PartitionId) {
        self.context.status.changed(partition);
    }

    /// Reports progress, which ends a stall.
    pub fn report_progress(&self, change: impl FnOnce(&mut pb::SplitProgress)) {
        self.report(|progress| {
            progress.stalled.clear();
            change(progress);
        });
    }

    /// Reports that no copy is running.
    pub fn clear_progress(&self) {
        *self.replica.splitting().progress.lock() = None;
        self.publish(self.ids.parent);
    }

    pub fn report_stall(&self, problem: String) {
        self.replica.splitting().set_delay(Duration::ZERO);
        self.report(|progress| {
            if progress.stalled != problem {
                tracing::info!(partition = %self.ids.parent, child = %self.ids.child, "the split waits: {problem}");
            }
            progress.stalled = problem;
        });
    }

    fn report(&self, change: impl FnOnce(&mut pb::SplitProgress)) {
        if self.replica.partition() == self.ids.parent {
            let (mut progress, child) = (self.replica.splitting().progress.lock(), self.ids.child.0);
            progress.take_if(|earlier| earlier.child != child);
            change(progress.get_or_insert_with(|| pb::SplitProgress { child, ..Default::default() }));
        }
    }
}

/// The error for an entry that was a no-op, because it did not fit the partition's state.
pub fn superseded() -> String {
    "a leader or a rule of co-location has changed, so the copy begins again".into()
}
