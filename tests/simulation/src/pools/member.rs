//! One process of the application. It runs the client's own [`Membership`] on a drifting clock, over a network
//! that loses, delays and reorders messages. It is paused, cut off, killed and stopped.

use std::sync::Arc;
use std::time::Duration;

use evenkeel_client::membership::{Action, Heartbeat, Membership, Unload};
use evenkeel_gateway::InProcess;
use evenkeel_protocol::v1::batch_operation::Operation;
use evenkeel_protocol::v1::pools_server::Pools;
use evenkeel_protocol::v1::{
    Assignment, AwaitAssignmentRequest, BatchDelete, BatchOperation, Fence, FencedWrite, Grant,
    HeartbeatRequest, JoinRequest,
};
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::{Request, Response, Status};
use tonic_types::StatusExt;

use super::owners::Owners;
use crate::checker::Shared;
use crate::rng::SeededRng;

pub const POOL: &str = "work";
pub const SHARDS: u32 = 8;
const TIMEOUT_MS: u32 = 2_000;
/// The rest of the timeout covers the drift of the clock, and an unload that is declined and then forced.
const LEASE: Duration = Duration::from_millis(1_600);
const CALLBACK_MS_MAX: u64 = 120;
const DRIFT_PERMILLE_MAX: u64 = 30;
/// How long a process waits for the response to a heartbeat or a join.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(600);
const AWAIT_MS: u32 = 1_000;

pub struct World {
    pub gateways: [Arc<InProcess>; 2],
    pub shared: Shared,
    pub owners: Mutex<Owners>,
}

impl World {
    fn check(&self, checked: Result<(), String>) {
        if let Err(violation) = checked {
            self.shared.lock().fail(violation);
        }
    }
}

/// `None` if no response came in time.
type Answer = Option<Result<Assignment, Status>>;

enum Event {
    /// The heartbeat that was sent then has ended.
    Heartbeat(Duration, Answer),
    Notice(Answer),
    Loaded(Grant),
    Unloaded(Grant, Unload),
}

enum Call {
    Join(JoinRequest),
    Heartbeat(HeartbeatRequest),
    Await(AwaitAssignmentRequest),
}

pub struct Process {
    world: Arc<World>,
    number: usize,
    rng: SeededRng,
    began: Instant,
    /// How fast its clock runs.
    rate: f64,
    member_id: String,
    cut_off_until: Instant,
    next_mishap: Instant,
}

impl Process {
    pub fn new(world: Arc<World>, number: usize, mut rng: SeededRng) -> Self {
        let rate = rng.between(1_000 - DRIFT_PERMILLE_MAX, 1_000 + DRIFT_PERMILLE_MAX) as f64 / 1_000.0;
        let now = Instant::now();
        Self {
            world,
            number,
            rng,
            began: now,
            rate,
            member_id: String::new(),
            cut_off_until: now,
            next_mishap: now,
        }
    }

    pub async fn run(mut self) {
        loop {
            sleep(self.rng.millis(10, 300)).await;
            self.member_id = format!("{:x}", self.rng.number());
            let sent = self.clock();
            let join = JoinRequest {
                pool: POOL.to_owned(),
                member_id: self.member_id.clone(),
                name: format!("member {}", self.number),
                shards: SHARDS,
                timeout_ms: TIMEOUT_MS,
                info: String::new(),
                automatic: self.number == 0,
            };
            if let Some(Ok(assignment)) = self.send(Call::Join(join), ATTEMPT_TIMEOUT).await {
                self.note("members joined", "has joined");
                self.live(Membership::joined(LEASE, sent, &assignment)).await;
            }
        }
    }

    fn clock(&self) -> Duration {
        self.began.elapsed().mul_f64(self.rate)
    }

    fn note(&self, counted: &'static str, what: &str) {
        self.world
            .shared
            .lock()
            .event(counted, &format!("member {} ({}) {what}", self.number, self.member_id));
    }

    fn is_quiet(&self) -> bool {
        self.world.shared.lock().quiet
    }

    /// Runs one membership until it is over, or the process is killed.
    async fn live(&mut self, mut membership: Membership) {
        let mut pending = JoinSet::new();
        pending.spawn(self.await_assignment(&membership));
        loop {
            for action in membership.poll(self.clock()) {
                pending.spawn(self.carry_out(action));
            }
            if membership.is_over() {
                return;
            }
            let left = membership.wake_at().map_or(LEASE, |at| at.saturating_sub(self.clock()));
            tokio::select! {
                biased;
                () = sleep_until(self.next_mishap) => {
                    if !self.mishap(&mut membership).await {
                        return;
                    }
                }
                Some(Ok(event)) = pending.join_next() => {
                    let is_notice = matches!(event, Event::Notice(_));
                    self.take(event, &mut membership);
                    if is_notice {
                        pending.spawn(self.await_assignment(&membership));
                    }
                }
                () = sleep(left.div_f64(self.rate) + Duration::from_millis(1)) => {}
            }
        }
    }

    fn take(&mut self, event: Event, membership: &mut Membership) {
        match event {
            Event::Heartbeat(_, Some(Err(status))) | Event::Notice(Some(Err(status)))
                if has_reason(&status, "MEMBER_GONE") =>
            {
                membership.gone();
            }
            Event::Heartbeat(sent, Some(Ok(assignment))) => membership.renewed(sent, &assignment),
            Event::Heartbeat(..) => membership.not_renewed(self.clock()),
            Event::Notice(Some(Ok(assignment))) => membership.assigned(&assignment),
            Event::Notice(_) => {}
            Event::Loaded(grant) => membership.loaded(grant),
            Event::Unloaded(grant, Unload::Asked) if self.rng.percent(20) => {
                self.note("shards declined", &format!("declines {grant:?}"));
                membership.unloaded(grant, false);
            }
            Event::Unloaded(grant, why) => {
                self.note("shards unloaded", &format!("has unloaded {grant:?}: {why:?}"));
                self.world.owners.lock().unload(self.number, grant);
                membership.unloaded(grant, true);
            }
        }
    }

    fn carry_out(&mut self, action: Action) -> BoxFuture<'static, Event> {
        let takes = self.rng.millis(1, CALLBACK_MS_MAX);
        match action {
            Action::Load(grant) => {
                self.note("shards loaded", &format!("loads {grant:?}"));
                self.world.check(self.world.owners.lock().load(self.number, grant));
                self.write(grant);
                sleep(takes).map(move |()| Event::Loaded(grant)).boxed()
            }
            Action::Unload(grant, why) => sleep(takes).map(move |()| Event::Unloaded(grant, why)).boxed(),
            Action::Send(Heartbeat { released, declined, leaving }) => {
                let (pool, member_id, sent) = (POOL.to_owned(), self.member_id.clone(), self.clock());
                let call = Call::Heartbeat(HeartbeatRequest { pool, member_id, released, declined, leaving });
                self.send(call, ATTEMPT_TIMEOUT).map(move |answer| Event::Heartbeat(sent, answer)).boxed()
            }
        }
    }

    fn await_assignment(&mut self, membership: &Membership) -> BoxFuture<'static, Event> {
        let request = AwaitAssignmentRequest {
            pool: POOL.to_owned(),
            member_id: self.member_id.clone(),
            after_revision: membership.revision(),
            wait_ms: AWAIT_MS,
        };
        self.send(Call::Await(request), Duration::from_millis((2 * AWAIT_MS).into()))
            .map(Event::Notice)
            .boxed()
    }

    /// Returns whether the process is still alive.
    async fn mishap(&mut self, membership: &mut Membership) -> bool {
        self.next_mishap = Instant::now() + self.rng.millis(50, 500);
        if self.is_quiet() {
            return true;
        }
        let beyond_timeout = self.rng.millis(2_500, 4_000);
        let held: Vec<Grant> = membership.held().collect();
        match self.rng.between(0, 100) {
            0..2 => {
                self.note("members killed", "is killed");
                self.world.owners.lock().excuse(self.number);
                return false;
            }
            2..4 => {
                self.note("members paused", &format!("is paused for {beyond_timeout:?}"));
                self.world.owners.lock().excuse(self.number);
                sleep(beyond_timeout).await;
                // It had checked its lease just before the pause.
                held.into_iter().for_each(|grant| self.write(grant));
            }
            4..6 => {
                self.note("members cut off", &format!("is cut off for {beyond_timeout:?}"));
                self.cut_off_until = Instant::now() + beyond_timeout;
            }
            6..8 => {
                self.note("members stopped", "leaves");
                membership.leave();
            }
            _ if held.is_empty() => {}
            _ => membership.release(held[self.rng.index(held.len())]),
        }
        true
    }

    /// Deletes a record that never exists: that has a position, and leaves the clients' history alone.
    fn write(&mut self, grant: Grant) {
        let (world, gateway) = (self.world.clone(), self.rng.index(2));
        let delete = BatchDelete { key: format!("shard-{}", grant.shard).into(), precondition: None };
        let write = FencedWrite {
            fence: Some(Fence { pool: POOL.to_owned(), shard: grant.shard, token: grant.token }),
            operations: vec![BatchOperation { operation: Some(Operation::Delete(delete)) }],
            request_id: None,
        };
        tokio::spawn(async move {
            match world.gateways[gateway].pools().write(Request::new(write)).await {
                Ok(written) => world.check(world.owners.lock().written(grant, written.get_ref().position)),
                Err(status) if has_reason(&status, "FENCED") => {
                    world.shared.lock().event("writes fenced", &format!("a write of {grant:?} is fenced"));
                }
                Err(_) => {}
            }
        });
    }

    /// The request goes on, and may take effect, after the process has stopped waiting.
    fn send(&mut self, call: Call, waits: Duration) -> BoxFuture<'static, Answer> {
        let (world, gateway) = (self.world.clone(), self.rng.index(2));
        // Nothing depends on a notice arriving soon, so those may be late more often.
        let late_percent = if matches!(call, Call::Await(_)) { 40 } else { 8 };
        let (there, back) = (self.delay(4), self.delay(late_percent));
        let exchange = tokio::spawn(async move {
            sleep(there?).await;
            let pools = world.gateways[gateway].pools();
            let response = match call {
                Call::Join(join) => {
                    // The first member joins without confirming its offers, as generated stubs may.
                    let confirms = if join.automatic { "false" } else { "true" };
                    let mut request = Request::new(join);
                    request.metadata_mut().insert(
                        evenkeel_protocol::CONFIRMS_OFFERS,
                        tonic::metadata::MetadataValue::from_static(confirms),
                    );
                    pools.join(request).await
                }
                Call::Heartbeat(request) => pools.heartbeat(Request::new(request)).await,
                Call::Await(request) => pools.await_assignment(Request::new(request)).await,
            };
            sleep(back?).await;
            Some(response.map(Response::into_inner))
        });
        let answered = async {
            match exchange.await {
                Ok(Some(answer)) => answer,
                _ => std::future::pending().await,
            }
        };
        timeout(waits, answered).map(Result::ok).boxed()
    }

    /// How long a message takes; `None` if it is lost.
    fn delay(&mut self, late_percent: u64) -> Option<Duration> {
        if self.is_quiet() {
            return Some(self.rng.millis(1, 10));
        }
        let is_lost = Instant::now() < self.cut_off_until || self.rng.percent(3);
        let most = if self.rng.percent(late_percent) { 900 } else { 20 };
        let delay = self.rng.millis(1, most);
        (!is_lost).then_some(delay)
    }
}

fn has_reason(status: &Status, reason: &str) -> bool {
    status.get_details_error_info().is_some_and(|info| info.reason == reason)
}
