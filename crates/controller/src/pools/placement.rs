//! Who gets a shard that has no owner. Pure.
//!
//! A grant that a member may have seen stays until the member expires. So a member that always waits for its
//! assignment first gets an offer, which wakes it and tells it nothing. Its next request takes the offer up.

use std::collections::{BTreeMap, BTreeSet};

use super::state::{Pool, State, member_mut, pool_mut};

/// Hands out the vacant shards, except during a restore.
pub(super) fn place(draft: &mut State, name: &str) {
    place_released(draft, name, None, None);
}

/// As [`place`], after a release. `moved` is a shard with the owner that an operator has chosen for it.
pub(super) fn place_released(
    draft: &mut State,
    name: &str,
    released_by: Option<&str>,
    moved: Option<(String, u32)>,
) {
    let Some(pool) = draft.pools.get(name).filter(|_| draft.restore.is_none()) else { return };
    for (id, shards) in takers(pool, released_by, moved) {
        let member = member_mut(pool_mut(draft, name), &id);
        member.offered.extend(shards);
        if !member.confirms {
            take_offers(draft, name, &id);
        }
    }
}

/// Each vacant shard goes to the member with the fewest, and among those to the one that joined first. Failing
/// members, and the one that has just released it, come last. A member gets a shard that it has failed at only
/// if all have, after the shard's backoff, and in turn.
pub(super) fn takers(
    pool: &Pool,
    released_by: Option<&str>,
    moved: Option<(String, u32)>,
) -> BTreeMap<String, Vec<u32>> {
    let mut placed = BTreeMap::<String, Vec<u32>>::new();
    if pool.vacant() == 0 {
        return placed;
    }
    let taken: BTreeSet<u32> = pool.members.values().flat_map(|member| member.shards()).collect();
    let failing = pool.failing_members();
    let able = pool.members.iter().filter(|(_, member)| member.takes_shards());
    let mut queue: BTreeSet<_> = able
        .map(|(id, member)| {
            let handicap = (failing.contains(id.as_str()), released_by == Some(id.as_str()));
            (handicap, member.shards_count(), member.since, id)
        })
        .collect();
    for shard in (0..pool.head.shards).filter(|shard| !taken.contains(shard)) {
        let failed_with = |id: &String| pool.members[id].failed.get(&shard);
        let chosen = moved
            .as_ref()
            .filter(|(_, moved)| *moved == shard)
            .and_then(|(to, _)| queue.iter().find(|(.., id)| *id == to));
        let untried = || queue.iter().find(|(.., id)| failed_with(id).is_none());
        let is_due = pool.head.failures.get(&shard).is_none_or(|failure| failure.due);
        let retrying = || queue.iter().filter(|_| is_due).min_by_key(|(.., id)| failed_with(id));
        let Some(taker @ (handicap, count, since, id)) = chosen.or_else(untried).or_else(retrying).copied()
        else {
            continue;
        };
        queue.remove(&taker);
        queue.insert((handicap, count + 1, since, id));
        placed.entry(id.clone()).or_default().push(shard);
    }
    placed
}

/// Turns a member's offers into grants. Nothing else grants a shard.
pub(super) fn take_offers(draft: &mut State, name: &str, id: &str) {
    if draft.restore.is_some() || !draft.member(name, id).is_ok_and(|member| !member.offered.is_empty()) {
        return;
    }
    let first_token = draft.last_token + 1;
    let pool = pool_mut(draft, name);
    let mut shards = std::mem::take(&mut member_mut(pool, id).offered);
    // A pool that release 0.3.0 has written may hold an offer of a shard that is granted.
    for owned in pool.members.values().flat_map(|member| member.owns.keys()) {
        shards.remove(owned);
    }
    member_mut(pool, id).owns.extend(shards.iter().copied().zip(first_token..));
    draft.last_token += shards.len() as u64;
}
