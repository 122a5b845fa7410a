//! What is known about who can do the work: silent members, and shards that fail. Pure. None of it takes a
//! grant away.

use evenkeel_protocol::v2::FailureReport;

use super::placement::{place, take_offers};
use super::refused::Refused;
use super::state::{MemberRef, State, member_mut, pool_mut};

/// A pool's failures are rewritten with each of its commits, so few keep their text.
const ERRORS_KEPT_MAX: usize = 32;
const ERROR_CHARS_MAX: usize = 200;

/// What a gateway's timers have found. One that is outdated changes nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Observation {
    /// The member has missed heartbeats or an offer. Its heartbeat has this version.
    Silent(MemberRef, u64),
    /// It has sent a heartbeat since.
    Alive(MemberRef),
    /// It has waited long enough to be tried again.
    Forgiven(MemberRef),
    /// The backoff after the failure with this token has passed.
    Due {
        pool: String,
        shard: u32,
        token: u64,
    },
    /// A later owner has run the shard for a while.
    Recovered {
        pool: String,
        shard: u32,
        token: u64,
    },
    Regrouped(String),
    /// A member could take a vacant shard.
    Vacancy(String),
}

impl Observation {
    pub(super) fn apply(&self, draft: &mut State) {
        match self {
            Self::Silent(who, _) | Self::Alive(who) | Self::Forgiven(who) if draft.stay(who).is_none() => {}
            Self::Silent(who, version) => {
                let member = member_mut(pool_mut(draft, &who.pool), &who.id);
                member.silent = Some(*version);
                member.offered.clear();
                place(draft, &who.pool);
            }
            Self::Alive(who) => {
                member_mut(pool_mut(draft, &who.pool), &who.id).silent = None;
                place(draft, &who.pool);
                take_offers(draft, &who.pool, &who.id);
            }
            Self::Forgiven(who) => {
                let pool = pool_mut(draft, &who.pool);
                let was_failing = pool.failing_members().contains(who.id.as_str());
                let member = member_mut(pool, &who.id);
                member.strikes += u32::from(was_failing);
                member.failed.clear();
            }
            Self::Due { pool, shard, token } | Self::Recovered { pool, shard, token }
                if draft
                    .pools
                    .get(pool)
                    .and_then(|pool| pool.head.failures.get(shard))
                    .is_none_or(|last| last.token != *token) => {}
            Self::Due { pool, shard, .. } => {
                pool_mut(draft, pool).head.failures.entry(*shard).and_modify(|failure| failure.due = true);
                place(draft, pool);
            }
            Self::Recovered { pool, shard, .. } => {
                pool_mut(draft, pool).head.failures.remove(shard);
            }
            Self::Regrouped(pool) if draft.pool(pool).is_err() => {}
            Self::Regrouped(pool) => pool_mut(draft, pool).head.regrouping = false,
            Self::Vacancy(pool) => place(draft, pool),
        }
    }
}

/// Notes a failure. The member still owns the shard.
pub(super) fn fail(draft: &mut State, report: &FailureReport) -> Result<(), Refused> {
    let FailureReport { pool, member_id, grant, error } = report;
    let grant =
        grant.ok_or_else(|| Refused::invalid("BAD_GRANT", "grant", "name the grant that has failed"))?;
    let member = draft.member(pool, member_id)?;
    if !member.holds(&grant) || member.failed.get(&grant.shard) == Some(&grant.token) {
        return Ok(());
    }
    let error = format!("{}: {}", member.name, error.chars().take(ERROR_CHARS_MAX).collect::<String>());
    let pool = pool_mut(draft, pool);
    member_mut(pool, member_id).failed.insert(grant.shard, grant.token);
    let has_room = pool.head.failures.len() < ERRORS_KEPT_MAX;
    let failure = pool.head.failures.entry(grant.shard).or_default();
    (failure.count, failure.token, failure.due) = (failure.count.saturating_add(1), grant.token, false);
    if has_room || !failure.error.is_empty() {
        failure.error = error;
    }
    Ok(())
}
