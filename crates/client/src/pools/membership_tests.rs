use std::time::Duration;

use evenkeel_protocol::v1::{Assignment, Grant};

use super::membership::{Action, Heartbeat, Membership, Unload};

const S: fn(u64) -> Duration = Duration::from_secs;
const A: Grant = Grant { shard: 0, token: 7 };
const B: Grant = Grant { shard: 1, token: 8 };

fn assignment(revision: u64, keep: &[Grant], unload: &[Grant]) -> Assignment {
    Assignment { keep: keep.to_vec(), unload: unload.to_vec(), heartbeat_ms: 3_000, revision }
}

fn send(released: &[Grant], declined: &[Grant], leaving: bool) -> Action {
    Action::Send(Heartbeat { released: released.to_vec(), declined: declined.to_vec(), leaving })
}

/// Joined at second 0 with a lease of 9 s, and has loaded `A`.
fn owner() -> Membership {
    let mut member = Membership::joined(S(9), S(0), &assignment(1, &[A], &[]));
    assert_eq!(member.poll(S(0)), [Action::Load(A)]);
    member.loaded(A);
    member
}

#[test]
fn a_shard_is_released_only_after_its_unload() {
    let mut member = owner();
    member.assigned(&assignment(2, &[], &[A]));
    assert_eq!(member.poll(S(3)), [Action::Unload(A, Unload::Asked), send(&[], &[], false)]);
    member.renewed(S(3), &assignment(2, &[], &[A]));
    assert_eq!(member.poll(S(3)), []);
    member.unloaded(A, true);
    assert_eq!(member.poll(S(4)), [send(&[A], &[], false)]);
}

#[test]
fn a_release_is_repeated_and_never_loaded_again() {
    let mut member = owner();
    member.release(A);
    assert_eq!(member.poll(S(1)), [Action::Unload(A, Unload::Leaving)]);
    member.unloaded(A, false);
    assert_eq!(member.poll(S(1)), [send(&[A], &[], false)]);
    member.not_renewed(S(1));
    member.assigned(&assignment(2, &[A], &[]));
    assert_eq!(member.poll(S(2)), [send(&[A], &[], false)]);
    member.renewed(S(2), &assignment(3, &[], &[]));
    member.assigned(&assignment(2, &[A], &[]));
    assert_eq!(member.poll(S(5)), [send(&[], &[], false)], "the older assignment is ignored");
}

#[test]
fn a_decline_is_sent_once_for_each_ask() {
    let mut member = owner();
    for revision in [2, 4] {
        member.assigned(&assignment(revision, &[], &[A]));
        assert_eq!(member.poll(S(1)), [Action::Unload(A, Unload::Asked)]);
        member.unloaded(A, false);
        assert_eq!(member.poll(S(1)), [send(&[], &[A], false)]);
        member.renewed(S(1), &assignment(revision + 1, &[A], &[]));
        assert_eq!(member.poll(S(1)), []);
    }
}

#[test]
fn the_lease_runs_from_the_sending_of_a_heartbeat() {
    let mut member = owner();
    assert_eq!(member.poll(S(3)), [send(&[], &[], false)]);
    member.renewed(S(3), &assignment(2, &[A, B], &[]));
    assert_eq!(member.poll(S(8)), [Action::Load(B), send(&[], &[], false)]);
    assert_eq!(member.wake_at(), Some(S(12)));
    let ended = [A, B].map(|grant| Action::Unload(grant, Unload::LeaseEnded));
    assert_eq!(member.poll(S(12)), ended, "also a load that still runs");
    member.renewed(S(8), &assignment(2, &[A, B], &[]));
    member.unloaded(A, false);
    assert_eq!((member.poll(S(12)), member.is_over()), (vec![], false), "a late response revives nothing");
    member.unloaded(B, true);
    assert!(member.is_over() && !member.is_removed());
}

#[test]
fn a_join_that_is_answered_too_late_loads_nothing() {
    let mut member = Membership::joined(S(9), S(0), &assignment(1, &[A], &[]));
    assert_eq!((member.poll(S(9)), member.is_over()), (vec![], true));
}

#[test]
fn leaving_releases_what_was_never_loaded() {
    let mut member = owner();
    member.leave();
    member.assigned(&assignment(2, &[A, B], &[]));
    assert_eq!(member.poll(S(1)), [Action::Unload(A, Unload::Leaving), send(&[B], &[], true)]);
    member.renewed(S(1), &assignment(3, &[], &[A]));
    member.unloaded(A, false);
    assert_eq!(member.poll(S(1)), [send(&[A], &[], true)]);
    member.renewed(S(1), &assignment(4, &[], &[]));
    assert!(member.is_over() && member.is_removed());
}
