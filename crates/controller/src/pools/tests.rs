//! The pure decisions, one behaviour at a time.

use std::time::Duration;

use evenkeel_protocol::v1::{Grant, HeartbeatRequest, JoinRequest};
use evenkeel_protocol::v2::FailureReport;

use super::changes::{Change, MEMBERS_MAX, POOLS_MAX, SHARDS_MAX};
use super::interventions::Intervention;
use super::plan::Progress;
use super::rebalance::rehearse;
use super::refused::Refused;
use super::requests::check_join;
use super::state::{MemberRef, Restore, State};
use super::timers::{Beats, Due, Timers};

pub(super) const POOL: &str = "p";
const MS: fn(u64) -> Duration = Duration::from_millis;

pub(super) fn joining(id: &str, shards: u32) -> JoinRequest {
    let (pool, member_id, name) = (POOL.to_owned(), id.to_owned(), id.to_owned());
    JoinRequest { pool, member_id, name, shards, timeout_ms: 2_000, ..JoinRequest::default() }
}

/// Commits a change as a gateway does, and checks that another gateway can follow it from the stored delta.
pub(super) fn commit(state: &mut State, change: &Change) -> Result<(), Refused> {
    let mut draft = state.draft();
    let result = change.apply(&mut draft);
    let delta = state.delta_to(&draft);
    if !delta.pools.is_empty() || delta.restore.is_some() {
        assert_eq!(result, Ok(()), "a refused change has changed something");
        state.apply(serde_json::from_slice(&serde_json::to_vec(&delta).unwrap()).unwrap());
        assert_eq!(*state, draft);
    }
    result
}

fn pool_of(shards: u32, ids: &[&str]) -> State {
    let mut state = State::default();
    for id in ids {
        commit(&mut state, &Change::Join(joining(id, shards))).unwrap();
    }
    state
}

fn report(id: &str, released: &[Grant], declined: &[Grant], leaving: bool) -> Change {
    let (pool, member_id) = (POOL.to_owned(), id.to_owned());
    Change::Report(HeartbeatRequest {
        pool,
        member_id,
        released: released.into(),
        declined: declined.into(),
        leaving,
    })
}

fn who(state: &State, id: &str) -> MemberRef {
    MemberRef { pool: POOL.to_owned(), id: id.to_owned(), since: state.member(POOL, id).unwrap().since }
}

fn expire(state: &mut State, id: &str) {
    let change = Change::Expire(vec![who(state, id)]);
    commit(state, &change).unwrap();
}

fn owned(state: &State, id: &str) -> Vec<Grant> {
    state.member(POOL, id).unwrap().grants().collect()
}

fn asked(state: &State, id: &str) -> Vec<Grant> {
    state.member(POOL, id).unwrap().assignment().unload
}

fn counts(state: &State) -> Vec<usize> {
    state.pool(POOL).unwrap().members.values().map(|member| member.owns.len()).collect()
}

fn ask(state: &mut State) -> Result<Progress, Refused> {
    commit(state, &Change::Ask(POOL.to_owned()))?;
    Ok(Progress::begin(state.pool(POOL)?))
}

fn balanced(shards: u32, ids: &[&str]) -> State {
    let mut state = pool_of(shards, ids);
    ask(&mut state).unwrap();
    let released = asked(&state, ids[0]);
    commit(&mut state, &report(ids[0], &released, &[], false)).unwrap();
    state
}

fn table(progress: &Progress) -> Vec<[u64; 4]> {
    let rows = progress.counts().into_values().map(|of| {
        [
            of.previous_configs_count,
            of.requested_unload_count,
            of.accepted_unload_count,
            of.current_configs_count,
        ]
    });
    rows.collect()
}

fn reason(result: Result<impl Sized, Refused>) -> &'static str {
    result.err().map_or("", |refused| refused.code_and_reason().1)
}

#[test]
fn a_rebalance_gives_the_counts_of_escs_example() {
    let mut state = balanced(600, &["esc1", "esc2"]);
    commit(&mut state, &Change::Join(joining("esc3", 600))).unwrap();
    assert_eq!(counts(&state), [300, 300, 0], "a new member gets nothing");
    let rehearsed = rehearse(&state, POOL).unwrap().unwrap();
    assert_eq!(table(&rehearsed), [[300, 100, 100, 200], [300, 100, 100, 200], [0, 0, 0, 200]]);

    let mut progress = ask(&mut state).unwrap();
    assert_eq!(reason(ask(&mut state)), "ACTIVE");
    let (of_first, of_second) = (asked(&state, "esc1"), asked(&state, "esc2"));
    commit(&mut state, &report("esc1", &of_first, &[], false)).unwrap();
    progress.observe(state.pool(POOL).unwrap());
    assert!(!progress.is_finished());
    commit(&mut state, &report("esc2", &of_second[10..], &of_second[..10], false)).unwrap();
    progress.observe(state.pool(POOL).unwrap());
    assert!(progress.is_finished());
    assert_eq!(table(&progress), [[300, 100, 100, 200], [300, 100, 90, 210], [0, 0, 0, 190]]);

    ask(&mut state).unwrap();
    let others = asked(&state, "esc2");
    assert!(others.len() == 10 && others.iter().all(|grant| !of_second.contains(grant)), "{others:?}");
    commit(&mut state, &report("esc2", &others, &[], false)).unwrap();
    assert!(rehearse(&state, POOL).unwrap().is_none());
}

#[test]
fn shards_that_pass_on_by_expiry_were_not_accepted() {
    for (expires, accepted) in [(true, 0), (false, 2)] {
        let mut state = pool_of(4, &["a", "b"]);
        let mut progress = ask(&mut state).unwrap();
        let all = owned(&state, "a");
        if expires {
            expire(&mut state, "a");
        } else {
            commit(&mut state, &report("a", &all, &[], true)).unwrap();
        }
        progress.observe(state.pool(POOL).unwrap());
        assert_eq!(table(&progress), [[4, 2, accepted, 0], [0, 0, 0, 4]]);
    }
}

#[test]
fn members_that_share_a_name_are_told_apart() {
    let mut state = pool_of(2, &["a"]);
    commit(&mut state, &Change::Join(JoinRequest { name: "a".to_owned(), ..joining("b", 2) })).unwrap();
    assert_eq!(ask(&mut state).unwrap().counts().keys().collect::<Vec<_>>(), ["a (a)", "a (b)"]);
}

#[test]
fn a_dead_members_share_spreads_over_all_others() {
    let mut state = balanced(103, &["a", "b", "c", "d", "e"]);
    assert_eq!(counts(&state), [21, 21, 21, 20, 20]);
    let kept = owned(&state, "a");
    expire(&mut state, "b");
    assert_eq!(counts(&state), [26, 26, 26, 25]);
    assert!(kept.iter().all(|grant| owned(&state, "a").contains(grant)));
}

#[test]
fn a_lock_passes_on_in_order_of_arrival_and_tokens_outlive_its_pool() {
    let order = ["z", "m", "a"];
    let (mut state, mut last_token) = (pool_of(1, &order), 0);
    for id in order {
        assert_eq!(reason(commit(&mut state, &Change::Delete(POOL.to_owned()))), "POOL_NOT_EMPTY");
        let held = owned(&state, id);
        assert!(held[0].token > last_token);
        last_token = held[0].token;
        commit(&mut state, &report(id, &[], &[], true)).unwrap();
        commit(&mut state, &report(id, &[], &held, true)).unwrap();
        assert_eq!(asked(&state, id), held, "a member that leaves cannot decline");
        commit(&mut state, &report(id, &held, &[], true)).unwrap();
    }
    assert!(state.pool(POOL).unwrap().head.idle);
    commit(&mut state, &Change::Delete(POOL.to_owned())).unwrap();
    commit(&mut state, &Change::Join(joining("n", 2))).unwrap();
    assert!(owned(&state, "n")[0].token > last_token);
}

#[test]
fn a_repeated_release_does_not_touch_a_later_grant() {
    let mut state = pool_of(1, &["a"]);
    let first = owned(&state, "a");
    commit(&mut state, &report("a", &first, &[], false)).unwrap();
    let again = state.clone();
    assert!(owned(&state, "a")[0].token > first[0].token, "a member that is alone gets it back");
    commit(&mut state, &report("a", &first, &[], false)).unwrap();
    commit(&mut state, &Change::Join(joining("a", 1))).unwrap();
    assert_eq!(state, again);
}

#[test]
fn bad_requests_change_nothing() {
    let mut state = pool_of(2, &["a", "b"]);
    let (before, held) = (state.clone(), owned(&state, "a"));
    let table = [
        (Change::Join(joining("c", 3)), "SHARDS_DIFFER"),
        (Change::Join(JoinRequest { timeout_ms: 9_000, ..joining("a", 2) }), "MEMBER_ID_IN_USE"),
        (report("c", &[], &[], false), "MEMBER_GONE"),
        (report("b", &held, &[], true), "NOT_OWNER"),
        (report("a", &[held[0], Grant { shard: 2, token: 1 }], &[], false), "BAD_GRANT"),
        (report("a", &[], &[Grant { shard: 0, token: 99 }], false), "BAD_GRANT"),
        (Change::Ask("other".to_owned()), "UNKNOWN_POOL"),
        (Change::Delete("other".to_owned()), "UNKNOWN_POOL"),
        (Change::Expire(vec![who(&state, "a"), MemberRef { since: 0, ..who(&state, "b") }]), "MEMBER_GONE"),
    ];
    for (change, expected) in table {
        assert_eq!(reason(commit(&mut state, &change)), expected, "{change:?}");
    }
    assert_eq!(state, before);
    commit(&mut state, &report("a", &[], &[], true)).unwrap();
    assert_eq!(reason(ask(&mut state)), "FAILOVER_IN_PROGRESS");
    expire(&mut state, "a");
    assert_eq!(reason(ask(&mut state)), "TOO_FEW_MEMBERS");

    let good = || joining("a", 1);
    let table = [
        (JoinRequest { pool: "a/b".to_owned(), ..good() }, "BAD_POOL_NAME"),
        (JoinRequest { member_id: "x".repeat(65), ..good() }, "BAD_MEMBER"),
        (JoinRequest { name: String::new(), ..good() }, "BAD_MEMBER"),
        (JoinRequest { info: "x".repeat(513), ..good() }, "BAD_MEMBER"),
        (JoinRequest { shards: 4_097, ..good() }, "BAD_SHARDS"),
        (JoinRequest { timeout_ms: 1_999, ..good() }, "BAD_TIMEOUT"),
        (JoinRequest { timeout_ms: 0, shards: 0, name: "<b>\n".to_owned(), ..good() }, ""),
    ];
    for (join, expected) in table {
        assert_eq!(reason(check_join(join.clone())), expected, "{join:?}");
    }
}

#[test]
fn pools_members_and_shards_are_bounded() {
    let until_refused = |join: &dyn Fn(usize) -> JoinRequest| {
        let mut draft = State::default().draft();
        let results = (0..).map(|number| (number, reason(Change::Join(join(number)).apply(&mut draft))));
        results.take(2 * MEMBERS_MAX).find(|(_, reason)| !reason.is_empty())
    };
    let in_new_pool =
        |number: usize, shards| JoinRequest { pool: number.to_string(), ..joining("a", shards) };
    assert_eq!(until_refused(&|number| in_new_pool(number, 1)), Some((POOLS_MAX, "TOO_MANY_POOLS")));
    let full_pools = SHARDS_MAX as usize / 4_096;
    assert_eq!(until_refused(&|number| in_new_pool(number, 4_096)), Some((full_pools, "TOO_MANY_SHARDS")));
    assert_eq!(
        until_refused(&|number| joining(&number.to_string(), 0)),
        Some((MEMBERS_MAX, "TOO_MANY_MEMBERS"))
    );
}

/// Sweeps at `now_ms`. Every member has just sent a heartbeat, except `silent`.
fn sweep(timers: &mut Timers, state: &State, silent: &str, now_ms: u64) -> Due {
    let members = state.pool(POOL).unwrap().members.keys();
    let versions = members.map(|id| (id.clone(), if id == silent { 1 } else { now_ms }));
    timers.observe(state, &Beats::from([(POOL.to_owned(), versions.collect())]), MS(now_ms))
}

#[test]
fn a_member_expires_a_timeout_after_its_heartbeat_was_first_seen() {
    let (mut state, mut timers) = (pool_of(2, &["a", "b"]), Timers::default());
    assert_eq!(sweep(&mut timers, &state, "a", 60_000), Due::default(), "a new gateway counts from zero");
    let late = sweep(&mut timers, &state, "a", 61_999);
    assert_eq!((late.expired.len(), late.overdue[POOL].as_str()), (0, "a"));
    assert_eq!(sweep(&mut timers, &state, "a", 62_000).expired, [(who(&state, "a"), 1)]);
    // Another gateway has expired it, and a delayed join has brought its id back, with the same version.
    expire(&mut state, "a");
    commit(&mut state, &Change::Join(joining("a", 2))).unwrap();
    assert_eq!(sweep(&mut timers, &state, "a", 62_200), Due::default());
}

#[test]
fn an_unanswered_ask_counts_as_declined_and_takes_nothing() {
    let (mut state, mut timers) = (pool_of(4, &["a", "b"]), Timers::default());
    let mut progress = ask(&mut state).unwrap();
    assert!([10, 30_009].iter().all(|now| sweep(&mut timers, &state, "", *now).unanswered.is_empty()));
    let withdrawal = Change::Withdraw(sweep(&mut timers, &state, "", 30_010).unanswered);
    commit(&mut state, &withdrawal).unwrap();
    progress.observe(state.pool(POOL).unwrap());
    assert_eq!((progress.is_finished(), table(&progress)), (true, vec![[4, 2, 0, 4], [0; 4]]));
    ask(&mut state).unwrap();
    commit(&mut state, &withdrawal).unwrap();
    assert_eq!(asked(&state, "a").len(), 2, "a late withdrawal leaves the next rebalance alone");
}

#[test]
fn automatic_rebalances_wait_for_quiet_and_longer_after_declines() {
    let (mut state, mut timers) = (pool_of(2, &["a", "b"]), Timers::default());
    let mut first_due = |state: &State, from_ms: u64| {
        let mut times = (from_ms..from_ms + 40_000).step_by(200);
        times.find(|now| !sweep(&mut timers, state, "", *now).rebalances.is_empty()).map(|at| at - from_ms)
    };
    assert_eq!(first_due(&state, 0), None);
    commit(&mut state, &Change::Join(JoinRequest { automatic: true, ..joining("c", 2) })).unwrap();
    for (from_ms, delay) in [(100_000, 1_000), (200_000, 1_000), (300_000, 30_000)] {
        assert_eq!(first_due(&state, from_ms), Some(delay));
        ask(&mut state).unwrap();
        let declined = asked(&state, "a");
        commit(&mut state, &report("a", &[], &declined, false)).unwrap();
    }
}

/// Sweeps, and commits what the timers have found.
fn observe(timers: &mut Timers, state: &mut State, silent: &str, times_ms: &[u64]) {
    for now in times_ms {
        let found = sweep(timers, state, silent, *now).observations;
        commit(state, &Change::Observe(found)).unwrap();
    }
}

fn fail(state: &mut State, id: &str, shard: u32) {
    let grant = owned(state, id).into_iter().find(|grant| grant.shard == shard);
    let failure = Change::Fail(FailureReport {
        pool: POOL.into(),
        member_id: id.into(),
        grant,
        error: "ü".repeat(999),
    });
    for change in [&failure, &failure, &report(id, grant.as_slice(), &[], false)] {
        commit(state, change).unwrap();
    }
}

#[test]
fn a_silent_member_gets_nothing_until_it_is_heard_again() {
    let (mut state, mut timers) = (pool_of(1, &["a", "b"]), Timers::default());
    observe(&mut timers, &mut state, "b", &[100, 1_400]);
    expire(&mut state, "a");
    assert_eq!(counts(&state), [0]);
    observe(&mut timers, &mut state, "", &[1_600]);
    assert_eq!(counts(&state), [1]);
}

#[test]
fn an_offer_that_is_not_taken_up_passes_on() {
    let (mut state, mut timers) = (State::default(), Timers::default());
    for id in ["a", "b", "c"] {
        commit(&mut state, &Change::JoinConfirming(JoinRequest { timeout_ms: 60_000, ..joining(id, 1) }))
            .unwrap();
    }
    expire(&mut state, "a");
    assert_eq!(counts(&state), [0, 0]);
    observe(&mut timers, &mut state, "b", &[100, 3_100]);
    for id in ["b", "c"] {
        commit(&mut state, &Change::Confirm { pool: POOL.into(), id: id.into() }).unwrap();
    }
    assert_eq!(counts(&state), [0, 1]);
}

#[test]
fn a_shard_that_fails_everywhere_backs_off_and_moves_no_other() {
    let (mut state, mut timers) = (balanced(4, &["a", "b"]), Timers::default());
    fail(&mut state, "a", 0);
    fail(&mut state, "b", 0);
    observe(&mut timers, &mut state, "", &[100, 2_099]);
    assert_eq!(counts(&state), [1, 2]);
    assert!(ask(&mut state).unwrap().is_finished());
    assert_eq!(state.pools[POOL].describe(POOL).failing[0].failures, 2);
    observe(&mut timers, &mut state, "", &[2_100, 2_300, 17_300]);
    assert_eq!((counts(&state), state.pools[POOL].head.failures.len()), (vec![2, 2], 0));
}

#[test]
fn a_failing_member_is_left_out_of_rebalances_for_longer_each_time() {
    let (mut state, mut timers) = (balanced(2, &["a", "b"]), Timers::default());
    for (from, lasts) in [(100, 60_000), (100_000, 120_000)] {
        let shard = owned(&state, "a")[0].shard;
        fail(&mut state, "a", shard);
        observe(&mut timers, &mut state, "", &[from, from + lasts - 1]);
        assert!(ask(&mut state).unwrap().is_finished());
        observe(&mut timers, &mut state, "", &[from + lasts]);
        ask(&mut state).unwrap();
        let released = asked(&state, "b");
        commit(&mut state, &report("b", &released, &[], false)).unwrap();
        assert_eq!(counts(&state), [1, 1]);
    }
}

#[test]
fn operators_take_no_grant_away() {
    let mut state = balanced(6, &["a", "b", "c"]);
    let mut intervene = |intervention, expected: [usize; 3]| {
        let before = counts(&state);
        let refusal = reason(commit(&mut state, &Change::Intervene(POOL.into(), intervention)));
        assert_eq!(counts(&state), before);
        let released = asked(&state, "a");
        commit(&mut state, &report("a", &released, &[], false)).unwrap();
        assert_eq!(counts(&state), expected);
        refusal
    };
    assert_eq!(intervene(Intervention::Move { shard: 0, to: "c".into() }, [1, 2, 3]), "");
    for (intervention, refusal) in [
        (Intervention::Drain("a".into()), ""),
        (Intervention::Move { shard: 0, to: "a".into() }, "TOO_FEW_MEMBERS"),
        (Intervention::Move { shard: 6, to: "b".into() }, "BAD_SHARDS"),
        (Intervention::Evict("d".into()), "UNKNOWN_MEMBER"),
        (Intervention::Evict("b".into()), ""),
        (Intervention::Drain("c".into()), "TOO_FEW_MEMBERS"),
    ] {
        assert_eq!(intervene(intervention, [0, 3, 3]), refusal);
    }
}

#[test]
fn the_oldest_idle_lock_makes_room() {
    let mut state = pool_of(1, &["a"]);
    expire(&mut state, "a");
    for number in 0..POOLS_MAX {
        assert!(state.pool(POOL).is_ok());
        Change::Join(JoinRequest { pool: number.to_string(), ..joining("a", 1) }).apply(&mut state).unwrap();
    }
    assert_eq!((reason(state.pool(POOL)), state.pools.len()), ("UNKNOWN_POOL", POOLS_MAX));
}

fn restore(id: u64) -> Change {
    Change::BeginRestore(Restore { id, ..Restore::default() })
}

#[test]
fn a_restore_evicts_owners_and_grants_nothing_until_its_end() {
    let mut state = balanced(4, &["releases", "expires"]);
    commit(&mut state, &Change::Join(joining("waits", 4))).unwrap();
    let last_token = state.last_token;
    commit(&mut state, &restore(1)).unwrap();
    let evicted = ["releases", "expires", "waits"].map(|id| state.member(POOL, id).unwrap().evicted);
    assert_eq!(evicted, [true, true, false]);
    let revision = state.revision;
    commit(&mut state, &restore(1)).unwrap();
    assert_eq!(state.revision, revision, "a repetition changes nothing");

    let released = owned(&state, "releases");
    commit(&mut state, &report("releases", &released, &[], true)).unwrap();
    expire(&mut state, "expires");
    commit(&mut state, &Change::Join(joining("new", 4))).unwrap();
    assert_eq!((counts(&state), state.last_token), (vec![0, 0], last_token));

    commit(&mut state, &Change::EndRestore(Some(1))).unwrap();
    assert_eq!(counts(&state), [2, 2]);
}

#[test]
fn only_the_latest_restore_or_an_operator_removes_the_mark() {
    for (ended, is_marked) in [(Some(1), true), (Some(2), false), (None, false)] {
        let mut state = State::default();
        for change in [restore(1), restore(2), Change::Join(joining("a", 4)), Change::EndRestore(ended)] {
            commit(&mut state, &change).unwrap();
        }
        assert_eq!(
            (state.restore.is_some(), owned(&state, "a").is_empty()),
            (is_marked, is_marked),
            "{ended:?}"
        );
    }
}

#[test]
fn a_commit_by_an_older_gateway_keeps_the_mark() {
    let mut state = State::default();
    commit(&mut state, &restore(1)).unwrap();
    state.apply(serde_json::from_str(r#"{"revision": 2, "lastToken": 9, "pools": {}}"#).unwrap());
    assert!(state.restore.is_some());
}
