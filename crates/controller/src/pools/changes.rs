//! Every change to a pool. Pure. A change that is refused leaves the draft as it was.
//!
//! A shard leaves its owner in only two places: `report`, which needs the owner's token, and `expire`.

use std::collections::BTreeSet;

use evenkeel_protocol::has_bug;
use evenkeel_protocol::v1::{Grant, HeartbeatRequest, JoinRequest};
use evenkeel_protocol::v2::FailureReport;

use super::fitness::Observation;
use super::interventions::Intervention;
use super::placement::{place, place_released, take_offers};
use super::refused::Refused;
use super::state::{Member, MemberRef, Pool, Restore, State, member_mut, pool_mut};
use super::{fitness, plan};

pub(super) const POOLS_MAX: usize = 1_024;
/// In all pools together. Every gateway reads their heartbeats five times a second.
pub(super) const MEMBERS_MAX: usize = 2_048;
/// In all pools together, so that one commit can move them all.
pub(super) const SHARDS_MAX: u32 = 65_536;

#[derive(Clone, Debug)]
pub(super) enum Change {
    Join(JoinRequest),
    /// By a member that confirms offers.
    JoinConfirming(JoinRequest),
    /// A member has shown that it is alive since it was offered shards.
    Confirm {
        pool: String,
        id: String,
    },
    Fail(FailureReport),
    Observe(Vec<Observation>),
    Intervene(String, Intervention),
    /// What a heartbeat says beyond being alive.
    Report(HeartbeatRequest),
    /// Removes all of these members, or none if one has gone already.
    Expire(Vec<MemberRef>),
    /// Begins a rebalance of the pool.
    Ask(String),
    /// Counts as declined what these members were asked for at these revisions.
    Withdraw(Vec<(MemberRef, u64)>),
    Delete(String),
    RaiseTokens(u64),
    /// Stops all grants, and evicts the owners: what they have loaded is about to be replaced.
    BeginRestore(Restore),
    /// Sets this mark unless there is one.
    AwaitRestore(Restore),
    /// Ends the restore with this id, or any.
    EndRestore(Option<u64>),
}

impl Change {
    pub(super) fn apply(&self, draft: &mut State) -> Result<(), Refused> {
        match self {
            Self::Join(request) => join(draft, request, false)?,
            Self::JoinConfirming(request) => join(draft, request, true)?,
            Self::Confirm { pool, id } => take_offers(draft, pool, id),
            Self::Fail(report) => fitness::fail(draft, report)?,
            Self::Observe(observations) => {
                observations.iter().for_each(|observation| observation.apply(draft))
            }
            Self::Intervene(pool, intervention) => intervention.apply(draft, pool)?,
            Self::Report(heartbeat) => report(draft, heartbeat)?,
            Self::Expire(members) => expire(draft, members)?,
            Self::Ask(pool) => ask(draft, pool)?,
            Self::Withdraw(asks) => withdraw(draft, asks),
            Self::RaiseTokens(floor) => draft.last_token = draft.last_token.max(*floor),
            Self::Delete(pool) => delete(draft, pool)?,
            Self::BeginRestore(restore) => begin_restore(draft, restore),
            Self::AwaitRestore(restore) if draft.restore.is_none() => begin_restore(draft, restore),
            Self::AwaitRestore(_) => {}
            Self::EndRestore(id) => end_restore(draft, *id),
        }
        Ok(())
    }
}

fn begin_restore(draft: &mut State, restore: &Restore) {
    if draft.restore.as_ref().is_none_or(|known| known.id != restore.id) {
        draft.restore = Some(restore.clone());
    }
    for (name, pool) in draft.pools.clone() {
        for (id, _) in pool.members.iter().filter(|(_, member)| member.shards_count() > 0 && !member.evicted)
        {
            let member = member_mut(pool_mut(draft, &name), id);
            member.evicted = !member.owns.is_empty();
            member.offered.clear();
        }
    }
}

fn end_restore(draft: &mut State, id: Option<u64>) {
    if draft.restore.take_if(|restore| id.is_none_or(|id| id == restore.id)).is_some() {
        for name in draft.pools.clone().into_keys() {
            place(draft, &name);
        }
    }
}

fn join(draft: &mut State, join: &JoinRequest, confirms: bool) -> Result<(), Refused> {
    let JoinRequest { pool: name, member_id: id, shards, timeout_ms, automatic, .. } = join;
    let evicted = match draft.pools.get(name) {
        Some(pool) if pool.head.shards != *shards => {
            return Err(Refused::ShardsDiffer {
                pool: name.clone(),
                shards: pool.head.shards,
                asked: *shards,
            });
        }
        Some(_) => Vec::new(),
        None => locks_to_evict(draft, *shards)?,
    };
    if let Ok(known) = draft.member(name, id) {
        let is_repeated =
            (&known.name, &known.info, known.timeout_ms, known.automatic, known.leaving || known.evicted)
                == (&join.name, &join.info, *timeout_ms, *automatic, false);
        return is_repeated
            .then_some(())
            .ok_or_else(|| Refused::MemberIdInUse { pool: name.clone(), member: id.clone() });
    }
    if draft.members_count() >= MEMBERS_MAX {
        return Err(Refused::TooManyMembers { limit: MEMBERS_MAX });
    }
    for lock in evicted {
        draft.pools.remove(&lock);
    }
    let since = draft.revision;
    let pool = pool_mut(draft, name);
    (pool.head.shards, pool.head.idle) = (*shards, false);
    *member_mut(pool, id) = Member {
        name: join.name.clone(),
        info: join.info.clone(),
        timeout_ms: *timeout_ms,
        automatic: *automatic,
        since,
        revision: since,
        confirms,
        ..Member::default()
    };
    place(draft, name);
    take_offers(draft, name, id);
    Ok(())
}

/// Whether a pool is a lock without members. It counts against no limit, because a new pool may replace it.
pub(super) fn is_idle_lock(pool: &Pool) -> bool {
    pool.head.shards == 1 && pool.members.is_empty()
}

/// The locks without members that must go to make room for a new pool, least recently used first.
fn locks_to_evict(state: &State, shards: u32) -> Result<Vec<String>, Refused> {
    let free = SHARDS_MAX.saturating_sub(state.pools.values().map(|pool| pool.head.shards).sum());
    let is_full = state.pools.len() >= POOLS_MAX;
    let needed = shards.saturating_sub(free).max(is_full.into()) as usize;
    let mut idle: Vec<_> = state.pools.iter().filter(|(_, pool)| is_idle_lock(pool)).collect();
    if is_full && idle.is_empty() {
        return Err(Refused::TooManyPools { limit: POOLS_MAX });
    }
    if idle.len() < needed {
        return Err(Refused::TooManyShards { limit: SHARDS_MAX, free: free + idle.len() as u32 });
    }
    idle.sort_by_key(|(_, pool)| pool.head.revision);
    Ok(idle.into_iter().take(needed).map(|(name, _)| name.clone()).collect())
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
    let released =
        if has_bug!(SilenceReleases) { &released | &(&member.asked - &declined) } else { released };
    if released.is_empty() && declined.is_empty() && (member.leaving || !leaving) && member.silent.is_none() {
        take_offers(draft, name, id);
        return Ok(());
    }
    let successor = member.successor.clone().zip(released.intersection(&member.asked).next().copied());
    let pool = pool_mut(draft, name);
    let member = member_mut(pool, id);
    member.leaving |= leaving;
    member.silent = None;
    if member.leaving {
        member.offered.clear();
    }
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
    place_released(draft, name, Some(id), successor);
    take_offers(draft, name, id);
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
    let pools: BTreeSet<_> = members.iter().map(|member| &member.pool).collect();
    for pool in &pools {
        let pool = pool_mut(draft, pool);
        pool.head.regrouping |= has_lost_most_owners(pool);
    }
    for MemberRef { pool, id, .. } in members {
        let pool = pool_mut(draft, pool);
        pool.members.remove(id);
        pool.head.expiries += 1;
    }
    pools.into_iter().for_each(|pool| place(draft, pool));
    Ok(())
}

fn has_lost_most_owners(pool: &Pool) -> bool {
    let owners = pool.members.values().filter(|member| !member.owns.is_empty());
    let silent = owners.clone().filter(|member| member.silent.is_some() && !member.evicted).count();
    silent >= 2 && 2 * silent > owners.count()
}

fn ask(draft: &mut State, name: &str) -> Result<(), Refused> {
    for (id, shards) in plan::asks(name, draft.pool(name)?)? {
        member_mut(pool_mut(draft, name), &id).ask(shards, None);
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
