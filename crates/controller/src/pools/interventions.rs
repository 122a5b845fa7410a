//! What an operator does to one member or shard. Pure. None of it takes a grant away.

use super::placement::{place, place_released};
use super::refused::Refused;
use super::state::{Pool, State, member_mut, pool_mut};

/// Each names a member by its id.
#[derive(Clone, Debug)]
pub enum Intervention {
    /// Refuses its heartbeats. Its shards pass on once it has released them, or has expired.
    Evict(String),
    /// Asks it for all of its shards, and gives it no more.
    Drain(String),
    Undrain(String),
    /// Asks a shard's owner for it, on behalf of another member.
    Move {
        shard: u32,
        to: String,
    },
}

impl Intervention {
    pub(super) fn member_id(&self) -> &str {
        let (Self::Evict(id) | Self::Drain(id) | Self::Undrain(id) | Self::Move { to: id, .. }) = self;
        id
    }

    pub(super) fn apply(&self, draft: &mut State, name: &str) -> Result<(), Refused> {
        self.check(draft.pool(name)?, name)?;
        let pool = pool_mut(draft, name);
        match self {
            Self::Evict(id) if pool.members[id].owns.is_empty() => {
                pool.members.remove(id);
            }
            Self::Evict(id) => {
                let member = member_mut(pool, id);
                member.evicted = true;
                member.offered.clear();
            }
            Self::Drain(id) => {
                let member = member_mut(pool, id);
                member.drained = true;
                member.offered.clear();
                member.ask(member.shards().collect(), None);
            }
            Self::Undrain(id) => member_mut(pool, id).drained = false,
            Self::Move { shard, to } => {
                let owner = pool.members.iter().find(|(_, member)| member.owns.contains_key(shard));
                match owner.map(|(id, _)| id.clone()) {
                    Some(owner) if owner == *to => {}
                    Some(owner) => member_mut(pool, &owner).ask([*shard].into(), Some(to.clone())),
                    None => place_released(draft, name, None, Some((to.clone(), *shard))),
                }
            }
        }
        place(draft, name);
        Ok(())
    }

    fn check(&self, pool: &Pool, name: &str) -> Result<(), Refused> {
        let (id, name) = (self.member_id(), name.to_owned());
        let Some(member) = pool.members.get(id) else {
            return Err(Refused::UnknownMember { pool: name, member: id.to_owned() });
        };
        let is_busy =
            pool.members.values().any(|member| !member.asked.is_empty() || !member.offered.is_empty());
        let has_taker = pool.members.iter().any(|(other, member)| other != id && member.takes_shards());
        match self {
            Self::Move { shard, .. } if *shard >= pool.head.shards => {
                let problem =
                    format!("pool {name} has {} shards, counted from 0; name one of those", pool.head.shards);
                Err(Refused::invalid("BAD_SHARDS", "shard", problem))
            }
            Self::Move { .. } | Self::Drain(_) if is_busy => Err(Refused::Active { pool: name }),
            Self::Move { .. } if !member.takes_shards() => Err(Refused::NoTaker { pool: name }),
            Self::Drain(_) if !has_taker && !member.owns.is_empty() => Err(Refused::NoTaker { pool: name }),
            _ => Ok(()),
        }
    }
}
