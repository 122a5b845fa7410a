//! Which shards a rebalance asks for, and what became of them. Pure.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use evenkeel_api::ownership::OwnerCounts;
use evenkeel_protocol::v1::Grant;

use super::refused::Refused;
use super::state::{Member, Pool};

/// The shards to ask each member for, by member id. Empty if the counts differ by at most one.
pub(super) fn asks(name: &str, pool: &Pool) -> Result<BTreeMap<String, BTreeSet<u32>>, Refused> {
    if let Some((id, _)) = pool.members.iter().find(|(_, member)| member.is_departing()) {
        return Err(Refused::Failover { pool: name.to_owned(), member: id.clone() });
    }
    let count = pool.members.len();
    if count < 2 {
        return Err(Refused::TooFewMembers { pool: name.to_owned(), members: count });
    }
    if pool.members.values().any(|member| !member.asked.is_empty()) {
        return Err(Refused::Active { pool: name.to_owned() });
    }
    // Failing members keep what they can run, and failing shards stay where they are.
    let failing = pool.failing_members();
    let load =
        |member: &Member| member.shards().filter(|shard| !pool.head.failures.contains_key(shard)).count();
    let sharing = pool.members.iter().filter(|(id, member)| member.drained || !failing.contains(id.as_str()));
    let mut members: Vec<_> = sharing.collect();
    let count = members.iter().filter(|(_, member)| !member.drained).count();
    if count == 0 {
        return Ok(BTreeMap::new());
    }
    // Those who have the most keep the remainder, which moves the fewest shards.
    members.sort_by_cached_key(|(_, member)| (member.drained, Reverse(load(member)), member.since));
    let shards: usize = members.iter().map(|(_, member)| load(member)).sum();
    let asks = members.into_iter().enumerate().map(|(rank, (id, member))| {
        let optimal = if member.drained { 0 } else { shards / count + usize::from(rank < shards % count) };
        (id.clone(), earmark(pool, member, load(member).saturating_sub(optimal)))
    });
    Ok(asks.filter(|(_, shards)| !shards.is_empty()).collect())
}

/// Shards that were never declined come first, then those that were declined longest ago.
fn earmark(pool: &Pool, member: &Member, count: usize) -> BTreeSet<u32> {
    let mut shards: Vec<u32> =
        member.owns.keys().copied().filter(|shard| !pool.head.failures.contains_key(shard)).collect();
    shards.sort_by_key(|shard| (member.declined.get(shard), Reverse(*shard)));
    shards.into_iter().take(count).collect()
}

/// Follows one rebalance through the revisions of its pool.
#[derive(Debug)]
pub(super) struct Progress {
    revision: u64,
    expiries: u64,
    /// By member id.
    accounts: BTreeMap<String, Account>,
}

#[derive(Debug, Default)]
struct Account {
    name: String,
    counts: OwnerCounts,
    unanswered: Vec<Grant>,
}

impl Progress {
    /// Begins with the pool as the commit of the asks left it.
    pub(super) fn begin(pool: &Pool) -> Self {
        let accounts = pool.members.iter().map(|(id, member)| {
            let unanswered: Vec<_> =
                member.grants().filter(|grant| member.asked.contains(&grant.shard)).collect();
            let owned = member.shards_count() as u64;
            let counts = OwnerCounts {
                previous_configs_count: owned,
                requested_unload_count: unanswered.len() as u64,
                accepted_unload_count: 0,
                current_configs_count: owned,
            };
            (id.clone(), Account { name: member.name.clone(), counts, unanswered })
        });
        Self { revision: pool.head.revision, expiries: pool.head.expiries, accounts: accounts.collect() }
    }

    /// Takes in a later revision of the pool.
    pub(super) fn observe(&mut self, pool: &Pool) {
        // A member that has vanished has released everything, unless it may have expired.
        let has_any_expired = std::mem::replace(&mut self.expiries, pool.head.expiries) != pool.head.expiries;
        for (id, member) in &pool.members {
            if !self.accounts.contains_key(id) {
                self.accounts.insert(id.clone(), Account { name: member.name.clone(), ..Account::default() });
            }
        }
        for (id, Account { counts, unanswered, .. }) in &mut self.accounts {
            let member =
                pool.members.get(id).filter(|member| unanswered.is_empty() || member.since <= self.revision);
            counts.current_configs_count = member.map_or(0, |member| member.shards_count() as u64);
            unanswered.retain(|grant| {
                let is_released = member.map_or(!has_any_expired, |member| !member.holds(grant));
                counts.accepted_unload_count += u64::from(is_released);
                !is_released
                    && member.is_some_and(|member| {
                        member.asked_at == self.revision && member.asked.contains(&grant.shard)
                    })
            });
        }
    }

    /// The grants that still await an answer, by member id.
    pub(super) fn unanswered(&self) -> impl Iterator<Item = (&String, &Vec<Grant>)> {
        let all = self.accounts.iter().map(|(id, account)| (id, &account.unanswered));
        all.filter(|(_, grants)| !grants.is_empty())
    }

    pub(super) fn is_finished(&self) -> bool {
        self.unanswered().next().is_none()
    }

    /// The counts by member name. Members that share a name have their id added.
    pub(super) fn counts(&self) -> BTreeMap<String, OwnerCounts> {
        let mut bearers = BTreeMap::<&str, usize>::new();
        for account in self.accounts.values() {
            *bearers.entry(&account.name).or_default() += 1;
        }
        let named = self.accounts.iter().map(|(id, Account { name, counts, .. })| {
            let is_unique = bearers.get(name.as_str()) == Some(&1);
            (if is_unique { name.clone() } else { format!("{name} ({id})") }, *counts)
        });
        named.collect()
    }
}
