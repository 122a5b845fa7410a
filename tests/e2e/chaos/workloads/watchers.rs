//! Follows every change of the registers, for the watch log that must be complete and in order.

use std::collections::BTreeMap;

use evenkeel_client::{ClientError, WatchQuery};
use evenkeel_harness::wait_until;
use evenkeel_protocol::v1::watch_event::Kind;
use evenkeel_protocol::v1::{WatchEvent, WatchResponse};
use evenkeel_test_support::history::{Change, Delivery};

use super::registers::PREFIX;
use crate::chaos::caller::{Caller, key_in};

const PAUSE_MS: u64 = 100;

pub async fn run(caller: Caller) {
    futures::join!(watch(caller.another()), watch(caller));
}

async fn watch(caller: Caller) {
    (1..=caller.site.shape.first_partitions)
        .for_each(|partition| caller.recorded().watches.begun(caller.number, partition, 0));
    let following = async {
        loop {
            caller.answer(follow(&caller).await);
            caller.goes_on_after(PAUSE_MS).await;
        }
    };
    tokio::select! {
        () = following => {}
        () = reach_the_end(&caller) => {}
    }
}

/// Lacks the children that the watch has not announced yet.
fn positions(caller: &Caller) -> BTreeMap<u32, u64> {
    let recorded = caller.recorded();
    let position = |id| Some((id, recorded.watches.position(caller.number, id)?));
    (1..=caller.site.shape.last_partitions()).filter_map(position).collect()
}

/// Resumes the watch, and returns only with an error.
async fn follow(caller: &Caller) -> Result<(), ClientError> {
    let query = WatchQuery { prefix: PREFIX.into(), after: positions(caller), ..WatchQuery::default() };
    let mut watch = caller.client.watch(query).await?;
    loop {
        let WatchResponse { partition_id, events, position, .. } = watch.next().await?;
        let delivery = Delivery { position, changes: events.into_iter().map(change).collect() };
        caller.recorded().delivered(caller.number, partition_id, delivery);
        caller.progressed();
    }
}

fn change(event: WatchEvent) -> Change {
    let is_put = event.kind() == Kind::Put;
    let record = event.record.unwrap();
    Change { position: record.position, key: record.key.into(), value: is_put.then(|| record.value.into()) }
}

/// Once stopped, writes to every partition. A watcher that has seen that must have seen everything before it.
async fn reach_the_end(caller: &Caller) {
    while caller.goes_on_after(PAUSE_MS).await {}
    for partition in 1..=caller.site.shape.last_partitions() {
        let key = key_in(partition, &format!("{PREFIX}last"));
        let last = caller.client.put(key, "", None).await.unwrap().position;
        wait_until(&format!("position {last} of partition {partition}"), async || {
            let at = positions(caller).get(&partition).copied();
            if at >= Some(last) { Ok(()) } else { Err(format!("the watcher is at {at:?}")) }
        })
        .await;
    }
}
