//! Drives the steps of a split: begin, copy, seal, activate, release and sweep.
//!
//! At most one partition serves a key, because the parent seals before the child is activated. The parent lifts a
//! seal only after the child has committed the `Begin` of a higher attempt while still waiting.

use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::has_bug;
use evenkeel_protocol::internal::v1::import::Activate;
use evenkeel_protocol::internal::v1::split_entry::{Begin, Release, Seal, Step, Sweep, Unseal};
use evenkeel_protocol::internal::v1::{Import, ProposeRequest, SplitState};
use evenkeel_raft_storage::{Command, MovingKeys, SplitSource};

use super::copy;
use super::pair::{Pair, superseded};
use crate::{clock, forward};

/// Most keys in one sweep. All partitions' writes wait while it is applied.
const SWEEP_KEYS_MAX: usize = 64;
/// A swept key is paced like this many copied bytes.
const SWEPT_KEY_BYTES: usize = 128;

/// Runs one attempt on the parent's leader. On success the parent has released the keys or, if the doubling was
/// cancelled, is unsealed.
pub async fn attempt(pair: &mut Pair) -> Result<(), String> {
    let reader = pair.replica.reader().clone();
    // Skip the preconditions of a copy if the child may be serving already: the parent must find that out in any
    // case.
    if !reader.split().is_sealed() && pair.is_admitted() {
        pair.check_preconditions()?;
    }
    let Some(source) = begin(pair).await? else { return Ok(()) };
    let Some(source) = copy::copy_while_serving(pair, source).await? else { return Ok(()) };

    let began = clock::now();
    let sealed_at =
        if has_bug!(ActivateBeforeSeal) { *reader.applied().borrow() } else { seal(pair).await? };
    pair.replica.splitting().set_delay(Duration::ZERO);
    let child = copy::copy_after_seal(pair, source, Activate { sealed_at }).await?;
    pair.publish(pair.ids.child);
    pair.report_progress(|progress| {
        (progress.bytes, progress.pause_us) =
            (progress.bytes_done, Some((clock::now() - began).as_micros() as u64));
    });
    release(pair, &child).await
}

/// Empties the child of a cancelled doubling, and then waits until the doubling is continued.
///
/// Nothing records that the child is empty, so each new leader of the parent does this once.
pub async fn discard_copy(pair: &mut Pair) -> Result<(), String> {
    pair.replica.splitting().set_delay(Duration::ZERO);
    if begin(pair).await?.is_some() {
        pair.clear_progress();
        pair.until_may_copy().await;
    }
    Ok(())
}

/// Ends all earlier attempts, and deletes what they have copied. Returns the source for a new copy, or `None` if an
/// earlier attempt has activated the child. In that case the parent has now released the keys.
async fn begin(pair: &mut Pair) -> Result<Option<SplitSource>, String> {
    let reader = pair.replica.reader().clone();
    // The position of a new no-op entry numbers the attempt. It is unique across leaders and restarts.
    pair.attempt = forward::commit(&pair.replica, Command(Bytes::new())).await?;
    pair.routing = reader.routing().as_deref().cloned().unwrap_or_default();
    if has_bug!(UnsealWithoutAsking) {
        pair.step(Step::Unseal(Unseal {})).await?;
    }
    let begun = pair.propose(Step::Begin(Begin {}), Some(Bytes::new())).await?;
    let child = begun.state.unwrap_or_default();
    if !child.is_waiting() && child.doublings >= pair.ids.doublings {
        return release(pair, &child).await.map(|()| None);
    }
    if !child.is_waiting() || child.attempt != pair.attempt {
        return Err(superseded());
    }
    let (modulus, rules) = (child.modulus(), pair.routing.rules.clone());
    // Start tracking changes before `Unseal`, which is also the barrier that `split_source` requires.
    let source = reader.split_source(MovingKeys { child: pair.ids.child.0, modulus, rules });
    if pair.step(Step::Unseal(Unseal {})).await?.attempt != pair.attempt || pair.routing.is_transient() {
        return Err(superseded());
    }
    pair.publish(pair.ids.parent);
    copy::delete_leftovers(pair, begun.keys).await?;
    Ok(Some(source))
}

/// Makes the parent refuse the moving keys, and returns the position of the seal.
async fn seal(pair: &Pair) -> Result<u64, String> {
    let parent = pair.step(Step::Seal(Seal { routing_version: pair.routing.version })).await?;
    if parent.is_sealed() && parent.attempt == pair.attempt {
        Ok(parent.sealed_at)
    } else {
        Err(superseded())
    }
}

/// Makes the parent give up the moving keys for good. The child must have been activated.
async fn release(pair: &Pair, child: &SplitState) -> Result<(), String> {
    assert!(!child.is_waiting(), "nobody would serve the keys");
    let records = child.origin.map_or(0, |origin| origin.records);
    if pair.step(Step::Release(Release { records })).await?.doublings < pair.ids.doublings {
        return Err(superseded());
    }
    tracing::info!(partition = %pair.ids.parent, child = %pair.ids.child, records, "split");
    Ok(())
}

/// Deletes the records that the parent has released.
pub async fn sweep(pair: &Pair) -> Result<(), String> {
    let mut next = Some(Bytes::new());
    while let Some(after) = next {
        let keys;
        let read = pair.replica.reader().off_runtime(move |reader| reader.hidden_keys(&after)).await;
        (keys, next) = read.flatten().map_err(|error| error.to_string())?;
        for keys in keys.chunks(SWEEP_KEYS_MAX) {
            pair.step(Step::Sweep(Sweep { keys: keys.to_vec(), last: false })).await?;
            pair.report_progress(|_| {});
            pair.pace(keys.len(), keys.len() * SWEPT_KEY_BYTES).await;
        }
    }
    pair.report_progress(|_| {});
    pair.step(Step::Sweep(Sweep { keys: Vec::new(), last: true })).await.map(drop)
}

/// Runs on a waiting child's leader, and activates the child if the parent has already released its keys. That
/// happens only after a loss of writes. No import will come, so the child serves the records that it has.
pub async fn activate_if_released(pair: &mut Pair) -> Result<(), String> {
    let parent = pair.call(&ProposeRequest { group: pair.ids.parent.0, ..Default::default() }).await?;
    let child = pair.replica.reader().split();
    if !child.is_waiting() || parent.state.is_none_or(|parent| parent.doublings < pair.ids.doublings) {
        return Ok(());
    }
    (pair.attempt, pair.routing) = (child.attempt + 1, parent.routing.unwrap_or_default());
    if pair.routing.is_transient() || !pair.step(Step::Begin(Begin {})).await?.is_waiting() {
        return Ok(());
    }
    pair.import(Import { activate: Some(Activate::default()), ..Import::default() }, None).await?;
    tracing::warn!(
        partition = %pair.ids.child, parent = %pair.ids.parent,
        "writes were lost during its split, so the partition serves the records that it has; restore it from a backup"
    );
    Ok(())
}
