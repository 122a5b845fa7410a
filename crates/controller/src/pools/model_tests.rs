//! A seeded model of the safety rules: the client's `Membership` against these decisions, with two gateways,
//! crashes, and messages that are lost, late and reordered. The simulation adds real storage, pauses and drift.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use evenkeel_client::membership::{Action, Membership, Unload};
use evenkeel_protocol::v1::{Assignment, Grant, HeartbeatRequest};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::changes::Change;
use super::state::{MemberRef, State};
use super::tests::{POOL, commit, joining};
use super::timers::{Beats, Due, Timers};

const SEEDS: u64 = 60;
const SHARDS: u32 = 6;
const PROCESSES: usize = 3;
const TICK_MS: u64 = 20;
const FAULTS_END_MS: u64 = 30_000;
const END_MS: u64 = FAULTS_END_MS + 8_000;
/// Of a timeout of 2 s. The rest covers an unload that is declined and then forced.
const LEASE: Duration = Duration::from_millis(1_700);
const CALLBACK_MS_MAX: u64 = 100;
const ATTEMPT_MS: u64 = 600;

/// Something that happens later.
enum Event {
    /// A join or a heartbeat that was sent then reaches a gateway.
    Request(Change, u64),
    /// Its response reaches the member; `None` if the member is gone.
    Response(u64, Option<Assignment>),
    Notice(Assignment),
    Loaded(Grant),
    Unloaded(Grant, Unload),
    /// A gateway's commit of an expiry reaches the system group.
    Expire(Vec<(MemberRef, u64)>),
}

#[derive(Default)]
struct Process {
    id: String,
    membership: Option<Membership>,
    /// When the request that it waits for was sent.
    waits_since: Option<u64>,
    cut_off_until: u64,
}

struct Model {
    rng: StdRng,
    now: u64,
    state: State,
    beats: Beats,
    gateways: [Timers; 2],
    processes: [Process; PROCESSES],
    /// By time, with the id of the member concerned.
    events: BTreeMap<u64, Vec<(String, Event)>>,
    loaded: BTreeMap<u32, String>,
    tokens: BTreeSet<u64>,
    expiries: usize,
}

const MS: fn(u64) -> Duration = Duration::from_millis;

impl Model {
    fn fault(&mut self, per_mille: u32) -> bool {
        self.now < FAULTS_END_MS && self.rng.random_ratio(per_mille, 1_000)
    }

    fn after(&mut self, most_ms: u64, id: &str, event: Event) {
        let ticks = self.rng.random_range(1..=most_ms / TICK_MS);
        self.events.entry(self.now + ticks * TICK_MS).or_default().push((id.to_owned(), event));
    }

    fn transmit(&mut self, id: &str, event: Event) {
        let is_cut_off =
            self.processes.iter().any(|process| process.id == id && self.now < process.cut_off_until);
        if !is_cut_off && !self.fault(50) {
            let most_ms = if self.fault(100) { 3_000 } else { 2 * TICK_MS };
            self.after(most_ms, id, event);
        }
    }

    fn commit(&mut self, change: &Change) {
        // A refusal changes nothing, which `commit` checks.
        let _ = commit(&mut self.state, change);
        let beats = self.beats.entry(POOL.to_owned()).or_default();
        beats.retain(|id, _| self.state.member(POOL, id).is_ok());
    }

    fn serve(&mut self, id: &str, change: &Change, sent: u64) {
        self.commit(change);
        let assignment = self.state.member(POOL, id).ok().map(|member| member.assignment());
        if assignment.is_some() {
            *self.beats.entry(POOL.to_owned()).or_default().entry(id.to_owned()).or_default() += 1;
        }
        self.transmit(id, Event::Response(sent, assignment));
    }

    fn happen(&mut self, id: &str, event: Event) {
        let declines = self.fault(200);
        let process = self.processes.iter_mut().find(|process| process.id == id);
        match (event, process) {
            (Event::Request(change, sent), _) => self.serve(id, &change, sent),
            (Event::Expire(due), _)
                if due.iter().all(|(member, version)| self.beats[POOL].get(&member.id) == Some(version)) =>
            {
                self.expiries += due.len();
                self.commit(&Change::Expire(due.into_iter().map(|(member, _)| member).collect()));
            }
            (Event::Response(sent, assignment), Some(process)) if process.waits_since == Some(sent) => {
                process.waits_since = None;
                match (&mut process.membership, assignment) {
                    (Some(membership), Some(assignment)) => membership.renewed(MS(sent), &assignment),
                    (Some(membership), None) => membership.gone(),
                    (none, assignment) => {
                        *none = assignment.map(|it| Membership::joined(LEASE, MS(sent), &it))
                    }
                }
            }
            (event, Some(Process { membership: Some(membership), .. })) => match event {
                Event::Notice(assignment) => membership.assigned(&assignment),
                Event::Loaded(grant) => membership.loaded(grant),
                Event::Unloaded(grant, Unload::Asked) if declines => membership.unloaded(grant, false),
                Event::Unloaded(grant, _) => {
                    self.loaded.remove(&grant.shard);
                    membership.unloaded(grant, true);
                }
                _ => {}
            },
            _ => {}
        }
    }

    fn run_process(&mut self, index: usize) -> Result<(), String> {
        let [crashes, is_cut_off, leaves, releases] = [2, 2, 2, 40].map(|per_mille| self.fault(per_mille));
        let (now, process) = (self.now, &mut self.processes[index]);
        if is_cut_off {
            process.cut_off_until = now + 3_000;
        }
        if process.id.is_empty() || crashes || process.membership.as_ref().is_some_and(Membership::is_over) {
            self.loaded.retain(|_, owner| *owner != process.id);
            *process = Process { id: format!("{index}-{now}"), ..Process::default() };
        }
        let id = process.id.clone();
        let has_timed_out = process.waits_since.take_if(|sent| now >= *sent + ATTEMPT_MS).is_some();
        let Some(membership) = &mut process.membership else {
            if process.waits_since.is_none() {
                process.waits_since = Some(now);
                self.transmit(
                    &id,
                    Event::Request(
                        [Change::Join, Change::JoinConfirming][index.min(1)](joining(&id, SHARDS)),
                        now,
                    ),
                );
            }
            return Ok(());
        };
        if has_timed_out {
            membership.not_renewed(MS(now));
        }
        if leaves {
            membership.leave();
        }
        let first = membership.held().next();
        if let Some(grant) = first.filter(|_| releases) {
            membership.release(grant);
        }
        for action in membership.poll(MS(now)) {
            self.carry_out(index, &id, action)?;
        }
        if self.rng.random_ratio(1, 5)
            && let Ok(member) = self.state.member(POOL, &id)
        {
            self.transmit(&id, Event::Notice(member.assignment()));
        }
        Ok(())
    }

    fn carry_out(&mut self, index: usize, id: &str, action: Action) -> Result<(), String> {
        match action {
            Action::Load(grant) => {
                if let Some(other) = self.loaded.insert(grant.shard, id.to_owned()) {
                    return Err(format!("{id} loads {grant:?}, which {other} has loaded"));
                }
                if !self.tokens.insert(grant.token) {
                    return Err(format!("{grant:?} is loaded a second time"));
                }
                self.after(CALLBACK_MS_MAX, id, Event::Loaded(grant));
            }
            Action::Unload(grant, why) => self.after(CALLBACK_MS_MAX, id, Event::Unloaded(grant, why)),
            Action::Send(heartbeat) => {
                self.processes[index].waits_since = Some(self.now);
                let request = HeartbeatRequest {
                    pool: POOL.to_owned(),
                    member_id: id.to_owned(),
                    released: heartbeat.released,
                    declined: heartbeat.declined,
                    leaving: heartbeat.leaving,
                };
                self.transmit(id, Event::Request(Change::Report(request), self.now));
            }
        }
        Ok(())
    }

    fn run_gateway(&mut self, index: usize) {
        if self.fault(1) {
            self.gateways[index] = Timers::default();
        }
        if self.fault(10) {
            self.commit(&Change::Ask(POOL.to_owned()));
        }
        let Due { expired, observations, .. } =
            self.gateways[index].observe(&self.state, &self.beats, MS(self.now));
        self.commit(&Change::Observe(observations));
        if !expired.is_empty() {
            self.transmit("", Event::Expire(expired));
        }
    }
}

/// Returns how many grants were loaded, and how many members expired.
fn run(seed: u64) -> Result<(usize, usize), String> {
    let mut model = Model {
        rng: StdRng::seed_from_u64(seed),
        now: 0,
        state: State::default(),
        beats: Beats::new(),
        gateways: Default::default(),
        processes: Default::default(),
        events: BTreeMap::new(),
        loaded: BTreeMap::new(),
        tokens: BTreeSet::new(),
        expiries: 0,
    };
    while model.now < END_MS {
        model.now += TICK_MS;
        for (id, event) in model.events.remove(&model.now).unwrap_or_default() {
            model.happen(&id, event);
        }
        (0..PROCESSES).try_for_each(|index| model.run_process(index))?;
        (0..2).for_each(|index| model.run_gateway(index));
    }
    if model.loaded.len() < SHARDS as usize {
        return Err(format!("after the last fault, only {:?} are loaded", model.loaded));
    }
    Ok((model.tokens.len(), model.expiries))
}

#[test]
fn no_shard_has_two_owners_and_each_gets_one() {
    let runs =
        (0..SEEDS).map(|seed| run(seed).unwrap_or_else(|violation| panic!("seed {seed}: {violation}")));
    let (loads, expiries) = runs.fold((0, 0), |sum, run| (sum.0 + run.0, sum.1 + run.1));
    assert!(
        loads > 40 * SEEDS as usize && expiries > 3 * SEEDS as usize,
        "{loads} loads, {expiries} expiries"
    );
}
