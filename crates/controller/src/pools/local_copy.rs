//! Keeps a gateway's copy of the pools, and commits changes to them.
//!
//! It works in rounds. One read serves all who wait for a current copy, and one write commits all changes that
//! have queued. So gateways compete for the head, and their members do not.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use evenkeel_protocol::token_floor;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::{sleep, timeout};
use xxhash_rust::xxh3::xxh3_64;

use super::changes::{Change, MEMBERS_MAX};
use super::refused::Refused;
use super::state::State;
use super::store::{HEAD_KEY, PoolStore};
use crate::cluster::Unavailable;
use crate::metric_definitions;
use crate::system_store::{Batch, SystemStore, SystemStoreError};

/// Every member can have a heartbeat and a wait for its assignment here, twice.
pub(super) const QUEUE_MAX: usize = 4 * MEMBERS_MAX;
/// How long a request waits for its turn and for the system group.
const REPLY_TIMEOUT: Duration = Duration::from_secs(8);
/// The longest pause after another gateway has committed first.
const CONFLICT_PAUSE_MAX: Duration = Duration::from_millis(2);
/// Members share this many signals, so that a commit wakes few but those whom it concerns.
const SIGNALS: usize = 512;

type Reply = oneshot::Sender<Result<Arc<State>, Refused>>;

enum Request {
    CatchUp(Reply),
    Commit(Box<Proposal>),
}

struct Proposal {
    change: Change,
    /// On records other than the pools. A proposal with conditions is the last of its commit.
    conditions: Option<Batch>,
    reply: Reply,
}

/// Access to the copy. Cheap to clone.
#[derive(Clone)]
pub(super) struct LocalCopy {
    queue: mpsc::Sender<Request>,
    pub(super) state: watch::Receiver<Arc<State>>,
    signals: Arc<[Notify]>,
}

impl LocalCopy {
    /// The future does the work, and ends when every handle is dropped.
    pub(super) fn new(store: SystemStore) -> (Self, impl Future<Output = ()>) {
        let (queue, requests) = mpsc::channel(QUEUE_MAX);
        let (publish, state) = watch::channel(Arc::<State>::default());
        let signals: Arc<[Notify]> = (0..SIGNALS).map(|_| Notify::new()).collect();
        let rounds = Rounds {
            store: PoolStore::new(store),
            publish,
            signals: Arc::clone(&signals),
            proposals: VecDeque::new(),
        };
        (Self { queue, state, signals }, rounds.run(requests))
    }

    /// The copy as it is, which may be behind.
    pub(super) fn cached(&self) -> Arc<State> {
        Arc::clone(&self.state.borrow())
    }

    /// A copy that has every commit acknowledged before the call.
    pub(super) async fn current(&self) -> Result<Arc<State>, Refused> {
        submit(&self.queue, Request::CatchUp).await
    }

    /// Returns the state that the commit left. Fails with a conflict if one of `conditions` does not hold.
    pub(super) async fn commit(
        &self,
        change: Change,
        conditions: Option<Batch>,
    ) -> Result<Arc<State>, Refused> {
        submit(&self.queue, |reply| Request::Commit(Box::new(Proposal { change, conditions, reply }))).await
    }

    /// Notifies its waiters after the copy of this member has changed, and at other times.
    pub(super) fn signal(&self, member_id: &str) -> &Notify {
        signal(&self.signals, member_id)
    }
}

fn signal<'a>(signals: &'a [Notify], member_id: &str) -> &'a Notify {
    &signals[xxh3_64(member_id.as_bytes()) as usize % signals.len()]
}

/// Queues a request and waits for its reply.
pub(super) async fn submit<R, T>(
    queue: &mpsc::Sender<R>,
    request: impl FnOnce(oneshot::Sender<Result<T, Refused>>) -> R,
) -> Result<T, Refused> {
    let (reply, replied) = oneshot::channel();
    queue.try_send(request(reply)).map_err(|_| Refused::Busy)?;
    match timeout(REPLY_TIMEOUT, replied).await {
        Ok(reply) => reply.unwrap_or(Err(Refused::Stopping)),
        Err(_) => Err(SystemStoreError::from(Unavailable::OutcomeUnknown).into()),
    }
}

struct Rounds {
    store: PoolStore,
    publish: watch::Sender<Arc<State>>,
    signals: Arc<[Notify]>,
    proposals: VecDeque<Proposal>,
}

impl Rounds {
    async fn run(mut self, mut queue: mpsc::Receiver<Request>) {
        loop {
            let mut requests = Vec::new();
            let has_room = self.proposals.len() < QUEUE_MAX;
            if has_room
                && (self.proposals.is_empty() || !queue.is_empty())
                && queue.recv_many(&mut requests, QUEUE_MAX).await == 0
            {
                return;
            }
            let mut readers = Vec::new();
            for request in requests {
                match request {
                    Request::CatchUp(reply) => readers.push(reply),
                    Request::Commit(proposal) => self.proposals.push_back(*proposal),
                }
            }
            let caught_up = self.store.catch_up().await.map(|()| self.publish()).map_err(Refused::from);
            if caught_up.is_err() {
                readers.extend(self.proposals.drain(..).map(|proposal| proposal.reply));
            }
            for reply in readers {
                let _ = reply.send(caught_up.clone());
            }
            self.proposals.retain(|proposal| !proposal.reply.is_closed());
            if !self.proposals.is_empty() {
                self.commit().await;
            }
        }
    }

    /// Proposals that lose to another gateway stay queued for the next round.
    async fn commit(&mut self) {
        let mut draft = self.store.state().draft();
        draft.last_token = draft.last_token.max(token_floor(SystemTime::now()));
        let (floor, mut grants) = (draft.last_token, 0);
        let (mut results, mut conditions) = (Vec::new(), Batch::default());
        for proposal in &self.proposals {
            let before = draft.last_token;
            let result = proposal.change.apply(&mut draft);
            if !matches!(proposal.change, Change::RaiseTokens(_)) {
                grants += draft.last_token - before;
            }
            let own = proposal.conditions.as_ref().filter(|_| result.is_ok());
            results.push(result);
            if let Some(own) = own {
                conditions = own.clone();
                break;
            }
        }
        // The passing of time alone is no change.
        if draft.last_token == floor {
            draft.last_token = self.store.state().last_token;
        }
        match self.store.commit(draft, conditions).await {
            Ok(()) => {
                let state = self.publish();
                metric_definitions::pool_grants().increment(grants);
                for (proposal, result) in self.proposals.drain(..results.len()).zip(results) {
                    let _ = proposal.reply.send(result.map(|()| Arc::clone(&state)));
                }
            }
            Err(SystemStoreError::Conflict { key, .. }) if key == HEAD_KEY => {
                sleep(CONFLICT_PAUSE_MAX.mul_f64(rand::random())).await;
            }
            Err(error) => {
                let first_failed = if error.is_conflict() { results.len() - 1 } else { 0 };
                for proposal in self.proposals.drain(first_failed..results.len()) {
                    let _ = proposal.reply.send(Err(error.clone().into()));
                }
            }
        }
    }

    fn publish(&self) -> Arc<State> {
        let state = Arc::clone(self.store.state());
        if !Arc::ptr_eq(&state, &self.publish.borrow()) {
            let before = self.publish.send_replace(Arc::clone(&state));
            for id in before.delta_to(&state).pools.values().flat_map(|pool| pool.members.keys()) {
                signal(&self.signals, id).notify_waiters();
            }
        }
        state
    }
}
