//! Every change to a pool. Pure. A change that is refused leaves the draft as it was.
//!
//! A shard leaves its owner in only two places: `report`, which needs the owner's token, and `expire`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::sync::Arc;

use evenkeel_protocol::v1::{Grant, HeartbeatRequest, JoinRequest};

use super::plan;
use super::refused::Refused;
use super::state::{Member, Pool, PoolHead, State};

pub(super) const POOLS_MAX: usize = 1_024;
/// In all pools together. Every gateway reads their heartbeats five times a second.
pub(super) const MEMBERS_MAX: usize = 2_048;
/// In all pools together, so that one commit can move them all.
pub(super) const SHARDS_MAX: u32 = 65_536;

/// One stay of a member in a pool.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct MemberRef {
    pub(super) pool: String,
    pub(super) id: String,
    pub(super) since: u64,
}

#[derive(Clone, Debug)]
pub(super) enum Change {
    Join(JoinRequest),
    /// What a heartbeat says beyond being alive.
    Report(HeartbeatRequest),
    /// Removes all of these members, or none if one has gone already.
    Expire(Vec<MemberRef>),
    /// Begins a rebalance of the pool.
    Ask(String),
    /// Counts as declined what these members were asked for at these revisions.
    Withdraw(Vec<(MemberRef, u64)>),
    Delete(String),
}

impl Change {
    pub(super) fn apply(&self, draft: &mut State) -> Result<(), Refused> {
        match self {
            Self::Join(request) => join(draft, request),
            Self::Report(heartbeat) => report(draft, heartbeat),
            Self::Expire(members) => expire(draft, members),
            Self::Ask(pool) => ask(draft, pool),
            Self::Withdraw(asks) => {
                withdraw(draft, asks);
                Ok(())
            }
            Self::Delete(pool) => delete(draft, pool),
        }
    }
}

fn join(draft: &mut State, join: &JoinRequest) -> Result<(), Refused> {
    let JoinRequest { pool: name, member_id: id, shards, timeout_ms, automatic, .. } = join;
    match draft.pools.get(name) {
        Some(pool) if pool.head.shards != *shards => {
            return Err(Refused::ShardsDiffer {
                pool: name.clone(),
                shards: pool.head.shards,
                asked: *shards,
            });
        }
        Some(_) => {}
        None if draft.pools.len() >= POOLS_MAX => return Err(Refused::TooManyPools { limit: POOLS_MAX }),
        None => {
            let free = SHARDS_MAX.saturating_sub(draft.pools.values().map(|pool| pool.head.shards).sum());
            if *shards > free {
                return Err(Refused::TooManyShards { limit: SHARDS_MAX, free });
            }
        }
    }
    if let Ok(known) = draft.member(name, id) {
        let is_repeated = (&known.name, &known.info, known.timeout_ms, known.automatic, known.leaving)
            == (&join.name, &join.info, *timeout_ms, *automatic, false);
        return is_repeated
            .then_some(())
            .ok_or_else(|| Refused::MemberIdInUse { pool: name.clone(), member: id.clone() });
    }
    if draft.members_count() >= MEMBERS_MAX {
        return Err(Refused::TooManyMembers { limit: MEMBERS_MAX });
    }
    let since = draft.revision;
    let pool = pool_mut(draft, name);
    pool.head = PoolHead { shards: *shards, idle: false, ..pool.head };
    *member_mut(pool, id) = Member {
        name: join.name.clone(),
        info: join.info.clone(),
        timeout_ms: *timeout_ms,
        automatic: *automatic,
        since,
        revision: since,
        ..Member::default()
    };
    place(draft, name, None);
    Ok(())
}

fn report(draft: &mut State, heartbeat: &HeartbeatRequest) -> Result<(), Refused> {
    let HeartbeatRequest { pool: name, member_id: id, released, declined, leaving } = heartbeat;
    let member = draft.member(name, id)?;
    check_grants(draft, name, member, [("released", released), ("declined", declined)])?;
    let shards = |grants: &[Grant]| -> BTreeSet<u32> {
        grants.iter().filter(|grant| member.holds(grant)).map(|grant| grant.shard).collect()
    };
    let released = shards(released);
    let declined = &(&shards(declined) & &member.asked) - &released;
    #[cfg(feature = "known-bugs")]
    let released = match evenkeel_protocol::known_bugs::PoolBug::SilenceReleases.is_awake() {
        true => &released | &(&member.asked - &declined),
        false => released,
    };
    if released.is_empty() && declined.is_empty() && (member.leaving || !leaving) {
        return Ok(());
    }
    let pool = pool_mut(draft, name);
    let member = member_mut(pool, id);
    member.leaving |= leaving;
    decline(member, declined);
    for shard in &released {
        member.owns.remove(shard);
        member.asked.remove(shard);
        member.declined.remove(shard);
    }
    if member.leaving && member.owns.is_empty() {
        pool.members.remove(id);
        pool.head.idle = pool.members.is_empty();
    }
    place(draft, name, Some(id));
    Ok(())
}

/// A grant that nobody holds any more is no error: the heartbeat may be a repeated one.
fn check_grants(
    state: &State,
    name: &str,
    member: &Member,
    fields: [(&'static str, &Vec<Grant>); 2],
) -> Result<(), Refused> {
    let pool = state.pool(name)?;
    let mut not_held = BTreeSet::new();
    for (field, grants) in fields {
        for &Grant { shard, token } in grants.iter().filter(|grant| !member.holds(grant)) {
            if shard >= pool.head.shards || !(1..=state.last_token).contains(&token) {
                let problem = format!(
                    "pool {name} never granted shard {shard} with token {token}; name only grants of your own assignment"
                );
                return Err(Refused::invalid("BAD_GRANT", field, problem));
            }
            not_held.insert((shard, token));
        }
    }
    if not_held.is_empty() {
        return Ok(());
    }
    let mut held = pool.members.values().flat_map(|member| member.grants());
    match held.find(|grant| not_held.contains(&(grant.shard, grant.token))) {
        Some(Grant { shard, token }) => Err(Refused::NotOwner { shard, token }),
        None => Ok(()),
    }
}

fn decline(member: &mut Member, shards: BTreeSet<u32>) {
    for shard in shards {
        member.asked.remove(&shard);
        member.declined.insert(shard, member.revision);
    }
}

fn expire(draft: &mut State, members: &[MemberRef]) -> Result<(), Refused> {
    for MemberRef { pool, id, since } in members {
        if draft.member(pool, id)?.since != *since {
            return Err(Refused::gone(pool, id));
        }
    }
    for MemberRef { pool, id, .. } in members {
        let pool = pool_mut(draft, pool);
        pool.members.remove(id);
        pool.head.expiries += 1;
    }
    for pool in members.iter().map(|member| &member.pool).collect::<BTreeSet<_>>() {
        place(draft, pool, None);
    }
    Ok(())
}

fn ask(draft: &mut State, name: &str) -> Result<(), Refused> {
    for (id, shards) in plan::asks(name, draft.pool(name)?)? {
        let member = member_mut(pool_mut(draft, name), &id);
        (member.asked, member.asked_at) = (shards, member.revision);
    }
    Ok(())
}

fn withdraw(draft: &mut State, asks: &[(MemberRef, u64)]) {
    for (MemberRef { pool, id, .. }, asked_at) in asks {
        if draft.member(pool, id).is_ok_and(|member| member.asked_at == *asked_at && !member.asked.is_empty())
        {
            let member = member_mut(pool_mut(draft, pool), id);
            let unanswered = member.asked.clone();
            decline(member, unanswered);
        }
    }
}

fn delete(draft: &mut State, name: &str) -> Result<(), Refused> {
    let members = draft.pool(name)?.members.len();
    if members > 0 {
        return Err(Refused::NotEmpty { pool: name.to_owned(), members });
    }
    draft.pools.remove(name);
    Ok(())
}

/// Gives each unowned shard to the member with the fewest, and among those to the one that joined first. The
/// member that has just released them gets them back only if it is alone.
fn place(draft: &mut State, name: &str, released_by: Option<&str>) {
    let Some(pool) = draft.pools.get(name).filter(|pool| pool.unowned() > 0) else { return };
    let mut is_owned = vec![false; pool.head.shards as usize];
    for shard in pool.members.values().flat_map(|member| member.owns.keys()) {
        if let Some(is_owned) = is_owned.get_mut(*shard as usize) {
            debug_assert!(!*is_owned, "shard {shard} of pool {name} has two owners");
            *is_owned = true;
        }
    }
    let staying = pool.members.iter().filter(|(_, member)| !member.leaving);
    let mut takers: BinaryHeap<_> = staying
        .map(|(id, member)| Reverse((released_by == Some(id.as_str()), member.owns.len(), member.since, id)))
        .collect();
    let mut placed = BTreeMap::<String, Vec<u32>>::new();
    for shard in (0..pool.head.shards).filter(|shard| !is_owned[*shard as usize]) {
        let Some(mut taker) = takers.peek_mut() else { return };
        let Reverse((_, count, _, id)) = &mut *taker;
        *count += 1;
        placed.entry((*id).clone()).or_default().push(shard);
    }
    for (id, shards) in placed {
        let first_token = draft.last_token + 1;
        draft.last_token += shards.len() as u64;
        member_mut(pool_mut(draft, name), &id).owns.extend(shards.into_iter().zip(first_token..));
    }
}

/// The pool, marked as changed in this revision. It is created if there is none.
fn pool_mut<'a>(draft: &'a mut State, name: &str) -> &'a mut Pool {
    let pool = Arc::make_mut(draft.pools.entry(name.to_owned()).or_default());
    pool.head.revision = draft.revision;
    pool
}

/// The member of a pool that is marked as changed, marked likewise. It is created if there is none.
fn member_mut<'a>(pool: &'a mut Pool, id: &str) -> &'a mut Member {
    let member = Arc::make_mut(pool.members.entry(id.to_owned()).or_default());
    member.revision = pool.head.revision;
    member
}
