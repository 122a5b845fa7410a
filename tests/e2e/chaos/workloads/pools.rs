//! Members that join a pool, leave it and die. A shard has one owner at a time, and every shard gets one.

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_client::{Fence, FencedClient, JoinOptions, Member};
use evenkeel_harness::wait_until;
use futures::FutureExt;
use futures::future::join_all;
use parking_lot::Mutex;

use super::holders::Holders;
use super::locks::write_fenced;
use crate::chaos::caller::Caller;

const POOL: &str = "shards";
const SHARDS: usize = 4;
const MEMBERS: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(4);
const PAUSE_MS: u64 = 250;
/// A member goes after so many pauses, on average.
const PAUSES_PER_MEMBER: u32 = 20;

#[derive(Default)]
struct Pool {
    holders: [Holders; SHARDS],
    /// What members have loaded and not yet unloaded, by shard and token. A member that dies unloads nothing.
    loaded: Mutex<BTreeMap<(u32, u64), FencedClient>>,
}

impl Pool {
    /// The client would take a panic in a callback for a failed load, so the callbacks leave the checks to this.
    fn check_leases(&self) {
        for shard in self.loaded.lock().values() {
            self.holders[shard.shard() as usize].holds(shard.token(), || shard.lease_left().unwrap());
        }
    }
}

pub async fn run(caller: Caller) {
    let pool = Arc::<Pool>::default();
    let members = join_all((0..MEMBERS).map(|_| take_part(caller.another(), &pool))).await;
    let mut members: Vec<Member> = members.into_iter().flatten().collect();
    if members.is_empty() {
        members.push(join(&caller, &pool).await.unwrap());
    }
    wait_until("every shard to have an owner", async || {
        let owned: Vec<_> = members.iter().flat_map(Member::owned).collect();
        if owned.len() == SHARDS { Ok(()) } else { Err(format!("{owned:?}")) }
    })
    .await;
    for member in members {
        caller.answer(member.leave().await);
    }
}

async fn join(caller: &Caller, pool: &Arc<Pool>) -> Option<Member> {
    let mut options = JoinOptions::new(POOL, SHARDS as u32, format!("member {}", caller.number));
    (options.timeout, options.automatic) = (TIMEOUT, true);
    let (loading, unloading) = (pool.clone(), pool.clone());
    let load = move |shard: FencedClient| {
        loading.loaded.lock().insert((shard.shard(), shard.token()), shard);
        ready(())
    };
    let unload = move |shard: FencedClient, _| {
        unloading.loaded.lock().remove(&(shard.shard(), shard.token()));
        unloading.holders[shard.shard() as usize].releases(shard.token());
        ready(true)
    };
    caller.answer(caller.client.join(options, load, unload).await)
}

/// Returns its last member.
async fn take_part(caller: Caller, pool: &Arc<Pool>) -> Option<Member> {
    let mut joined = None;
    while caller.goes_on_after(PAUSE_MS).await {
        let Some(member) = joined.take() else {
            joined = join(&caller, pool).await;
            continue;
        };
        if let Some(error) = member.failed().now_or_never() {
            panic!("a member cannot go on: {error}");
        }
        pool.check_leases();
        for grant in member.owned() {
            let fence = Fence { pool: POOL.to_owned(), shard: grant.shard, token: grant.token };
            let is_taken = write_fenced(&caller, &pool.holders[grant.shard as usize], fence).await;
            assert!(
                is_taken != Some(false) || !member.owned().contains(&grant),
                "the owner of {grant:?} was fenced"
            );
        }
        match rand::random_range(0..2 * PAUSES_PER_MEMBER) {
            0 => drop(member),
            1 => caller.answer(member.leave().await).unwrap_or_default(),
            _ => joined = Some(member),
        }
    }
    joined
}
