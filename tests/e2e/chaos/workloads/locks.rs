//! Two contenders for each kind of lock. One holds it at a time, tokens rise, and an earlier holder cannot write.

use std::time::Duration;

use evenkeel_client::{ClientError, Fence, JoinOptions, Operation};
use tonic::Code;

use super::holders::Holders;
use crate::chaos::caller::Caller;

const KEY_PREFIX: &str = "locks/";
/// Short, so that faults end leases.
const LEASE: Duration = Duration::from_secs(4);
const WAIT: Duration = Duration::from_secs(4);
const WRITES_PER_HOLDER: usize = 3;
const PAUSE_MS: u64 = 100;

pub async fn key_lock(caller: Caller) {
    caller.site.colocate(KEY_PREFIX).await;
    let holders = Holders::default();
    let contend = async |caller: Caller| {
        while caller.goes_on_after(PAUSE_MS).await {
            hold_key_lock(&caller, &holders).await;
        }
    };
    futures::join!(contend(caller.another()), contend(caller));
}

async fn hold_key_lock(caller: &Caller, holders: &Holders) -> Option<()> {
    let lock = caller.answer(caller.client.lock_key(format!("{KEY_PREFIX}1/lock"), LEASE, WAIT).await)??;
    for _ in 0..WRITES_PER_HOLDER {
        holders.holds(lock.token(), || lock.lease_left());
        let written = lock.write([Operation::increment(format!("{KEY_PREFIX}1/guarded"), 1, None)]).await;
        match caller.answer_or_refusal(written, ClientError::is_fenced) {
            Some(Ok(written)) => holders.wrote(lock.token(), written.position),
            Some(Err(_)) => assert!(lock.lease_left().is_zero(), "a holder with a lease was fenced"),
            None => break,
        }
        caller.progressed();
        caller.goes_on_after(PAUSE_MS).await;
    }
    holders.releases(lock.token());
    caller.answer(lock.release().await)
}

pub async fn pool_lock(caller: Caller) {
    let holders = Holders::default();
    let contend = async |caller: Caller| {
        while caller.goes_on_after(PAUSE_MS).await {
            if let Some(fence) = hold_pool_lock(&caller, &holders).await {
                // As a holder that was paused.
                caller.goes_on_after(PAUSE_MS).await;
                write_fenced(&caller, &holders, fence).await;
            }
        }
    };
    futures::join!(contend(caller.another()), contend(caller));
}

async fn hold_pool_lock(caller: &Caller, holders: &Holders) -> Option<Fence> {
    let mut options = JoinOptions::new("lock", 1, format!("contender {}", caller.number));
    options.timeout = LEASE;
    let is_lost = |error: &ClientError| error.is_fenced() || error.code() == Some(Code::Aborted);
    let lock = caller.answer_or_refusal(caller.client.lock_within(options, WAIT).await, is_lost)?.ok()??;
    let fence = lock.fence().clone();
    for _ in 0..WRITES_PER_HOLDER {
        holders.holds(fence.token, || lock.lease_left().unwrap());
        let is_taken = write_fenced(caller, holders, fence.clone()).await;
        assert!(is_taken != Some(false) || !lock.is_held(), "a holder with a lease was fenced");
        caller.goes_on_after(PAUSE_MS).await;
    }
    holders.releases(fence.token);
    caller.answer(lock.release().await);
    Some(fence)
}

/// Returns whether the write got past the fence, if that is known.
pub async fn write_fenced(caller: &Caller, holders: &Holders, fence: Fence) -> Option<bool> {
    let (key, token) = (format!("fenced/{}/{}", fence.pool, fence.shard), fence.token);
    let put = caller.client.fenced(fence).put(key, token.to_string(), None).await;
    let put = caller.answer_or_refusal(put, ClientError::is_fenced)?;
    if let Ok(put) = &put {
        holders.wrote(token, put.position);
        caller.progressed();
    }
    Some(put.is_ok())
}
