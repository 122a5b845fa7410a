//! List, then watch: a mirror of the registers misses no change, whenever it was opened.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use evenkeel_client::{ListQuery, Mirror};
use evenkeel_harness::wait_until;
use evenkeel_protocol::partition_of;
use evenkeel_protocol::v1::Record;

use super::registers::PREFIX;
use crate::chaos::caller::Caller;

const MIRRORS: usize = 2;
const PAUSE_MS: u64 = 300;
/// A mirror is replaced after so many pauses, on average.
const PAUSES_PER_MIRROR: u32 = 20;

pub async fn run(caller: Caller) {
    let mut mirrors: VecDeque<(Mirror, BTreeMap<Bytes, u64>)> = VecDeque::new();
    while caller.goes_on_after(PAUSE_MS).await {
        if mirrors.len() < MIRRORS || rand::random_ratio(1, PAUSES_PER_MIRROR) {
            mirrors
                .extend(caller.answer(caller.client.mirror(PREFIX).await).map(|new| (new, BTreeMap::new())));
        }
        if mirrors.len() > MIRRORS {
            // The oldest stays, to go through every fault.
            mirrors.remove(1);
        }
        for (mirror, positions) in &mut mirrors {
            for Record { key, position, .. } in mirror.records() {
                let before = positions.insert(key.clone(), position);
                assert!(before <= Some(position), "{key:?} went from position {before:?} back to {position}");
                caller.progressed();
            }
        }
    }
    for (mirror, _) in &mirrors {
        wait_until("a mirror to equal a list", async || {
            let query = ListQuery { prefix: PREFIX.into(), ..ListQuery::default() };
            let (listed, mut mirrored) = (caller.site.list_all(query).await?, mirror.records());
            // A split causes no event, so a mirror keeps the partition in which a record was last written.
            for record in mirrored.iter_mut().filter(|_| caller.site.shape.doubles()) {
                record.partition_id = partition_of(&record.key, caller.site.shape.last_partitions()).0;
            }
            let differs = listed.iter().zip(&mirrored).find(|(listed, mirrored)| listed != mirrored);
            if listed == mirrored {
                return Ok(());
            }
            Err(format!("{} records listed, {} mirrored; {differs:?}", listed.len(), mirrored.len()))
        })
        .await;
    }
}
