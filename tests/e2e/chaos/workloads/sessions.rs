//! A session's records stay for as long as it has its lease, and go when it closes.

use std::time::{Duration, Instant};

use evenkeel_client::ClientError;
use evenkeel_protocol::v1::Consistency;

use crate::chaos::caller::Caller;

const RECORDS: usize = 3;
const TTL: Duration = Duration::from_secs(2);
/// Only touches keep the records for so long.
const OPEN_FOR: Duration = Duration::from_secs(5);
const PAUSE_MS: u64 = 150;

pub async fn run(caller: Caller) {
    while caller.goes_on_after(PAUSE_MS).await {
        use_session(&caller).await;
    }
}

async fn use_session(caller: &Caller) -> Option<()> {
    let (session, opened) = (caller.client.session(TTL), Instant::now());
    let keys = [(); RECORDS].map(|()| format!("sessions/{}", caller.unique()));
    for key in &keys {
        caller.answer_or_refusal(session.put(key.clone(), "", None).await, ClientError::is_fenced)?.ok()?;
    }
    let get =
        async |key: &String| caller.answer(caller.client.get(key.clone(), Consistency::Linearizable).await);
    for key in keys.iter().cycle() {
        let record = get(key).await?;
        if session.lease_left().is_zero() {
            break;
        }
        assert!(record.is_some(), "{key} has gone while its session has a lease");
        caller.progressed();
        if opened.elapsed() > OPEN_FOR || !caller.goes_on_after(PAUSE_MS).await {
            break;
        }
    }
    caller.answer(session.close().await)?;
    for key in &keys {
        assert_eq!(get(key).await?, None, "{key} has outlived its session");
    }
    Some(())
}
