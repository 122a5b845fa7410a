//! Which shards a rebalance asks for, and what became of them. Pure.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use evenkeel_api::ownership::OwnerCounts;
use evenkeel_protocol::v1::Grant;

use super::refused::Refused;
use super::state::{Member, Pool};

/// The shards to ask each member for, by member id. Empty if the counts differ by at most one.
pub(super) fn asks(name: &str, pool: &Pool) -> Result<BTreeMap<String, BTreeSet<u32>>, Refused> {
    if let Some((id, _)) = pool.members.iter().find(|(_, member)| member.leaving) {
        return Err(Refused::Failover { pool: name.to_owned(), member: id.clone() });
    }
    let count = pool.members.len();
    if count < 2 {
        return Err(Refused::TooFewMembers { pool: name.to_owned(), members: count });
    }
    if pool.members.values().any(|member| !member.asked.is_empty()) {
        return Err(Refused::Active { pool: name.to_owned() });
    }
    // Those who have the most keep the remainder, which moves the fewest shards.
    let mut members: Vec<_> = pool.members.iter().collect();
    members.sort_by_key(|(_, member)| (Reverse(member.owns.len()), member.since));
    let shards = pool.head.shards as usize;
    let asks = members.into_iter().enumerate().filter_map(|(rank, (id, member))| {
        let optimal = shards / count + usize::from(rank < shards % count);
        let excess = member.owns.len().saturating_sub(optimal);
        (excess > 0).then(|| (id.clone(), earmark(member, excess)))
    });
    Ok(asks.collect())
}

/// Shards that were never declined come first, then those that were declined longest ago.
fn earmark(member: &Member, count: usize) -> BTreeSet<u32> {
    let mut shards: Vec<u32> = member.owns.keys().copied().collect();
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
            let owned = member.owns.len() as u64;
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
            counts.current_configs_count = member.map_or(0, |member| member.owns.len() as u64);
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
