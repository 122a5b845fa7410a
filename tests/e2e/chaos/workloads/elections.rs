//! Candidates and an observer. There are never two leaders, the observer sees their values in order, and a healthy
//! cluster has a leader in the end.

use std::time::Duration;

use evenkeel_client::{ClientError, KeyLock, Leader};
use tokio::time::timeout;

use super::holders::Holders;
use crate::chaos::caller::Caller;

const KEY: &str = "election";
/// Short, so that faults end terms.
const LEASE: Duration = Duration::from_secs(4);
const WAIT: Duration = Duration::from_secs(4);
/// Covers the lease of a leader that could not resign.
const LAST_ELECTION_MAX: Duration = Duration::from_secs(60);
const PROCLAMATIONS_PER_TERM: u64 = 3;
const PAUSE_MS: u64 = 100;

pub async fn run(caller: Caller) {
    let holders = Holders::default();
    let contend = async |caller: Caller| {
        while caller.goes_on_after(PAUSE_MS).await {
            if let Some(Some(term)) = caller.answer(caller.client.campaign(KEY, "0", LEASE, WAIT).await) {
                lead(&caller, &holders, term).await;
            }
        }
    };
    futures::join!(contend(caller.another()), contend(caller.another()), observe(&caller));

    let last = caller.client.campaign(KEY, "0", LAST_ELECTION_MAX, LAST_ELECTION_MAX).await;
    let last = last.unwrap().expect("nobody was elected in a healthy cluster");
    holders.holds(last.token(), || last.lease_left());
    assert_eq!(caller.client.leader(KEY).await.unwrap().map(|leader| leader.token), Some(last.token()));
    last.resign().await.unwrap();
}

async fn lead(caller: &Caller, holders: &Holders, term: KeyLock) {
    for number in 1..=PROCLAMATIONS_PER_TERM {
        holders.holds(term.token(), || term.lease_left());
        match caller.answer_or_refusal(term.update(KEY, number.to_string()).await, ClientError::is_fenced) {
            Some(Ok(written)) => holders.wrote(term.token(), written.position),
            Some(Err(_)) => assert!(term.lease_left().is_zero(), "a leader with a lease was fenced"),
            None => break,
        }
        caller.goes_on_after(PAUSE_MS).await;
    }
    holders.releases(term.token());
    caller.answer(term.resign().await);
}

/// Progress is a leader that the observer has seen proclaim.
async fn observe(caller: &Caller) {
    let (mut observer, mut latest) = (None, None::<Leader>);
    while !caller.is_stopped() {
        let Some(open) = &mut observer else {
            observer = caller.answer(caller.client.observe(KEY).await);
            continue;
        };
        let Ok(next) = timeout(WAIT, open.next()).await else { continue };
        let Some(leader) = next.unwrap() else { continue };
        if let Some(earlier) = &latest {
            assert!(
                (earlier.token, &earlier.value) < (leader.token, &leader.value),
                "{leader:?} after {earlier:?}"
            );
        }
        if leader.value != "0" {
            caller.progressed();
        }
        latest = Some(leader);
    }
}
