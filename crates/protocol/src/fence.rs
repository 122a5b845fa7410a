//! The text form of a fence, `POOL/SHARD/TOKEN`, and the rule for the names of pools.

use std::fmt;
use std::str::FromStr;
use std::time::SystemTime;

use crate::v1::Fence;

/// Longest name of a pool, in bytes.
pub const POOL_NAME_BYTES_MAX: usize = 128;
/// Most shards of one pool.
pub const POOL_SHARDS_MAX: u32 = 4_096;

/// The header of a join by a member that always waits for its assignment.
pub const CONFIRMS_OFFERS: &str = "evenkeel-confirms-offers";
/// Leaves 2^50 tokens below 2^53, up to which JSON numbers are exact. As a time, it is in the year 2219.
pub const TOKEN_FLOOR_MAX: u64 = 7 << 50;

/// New tokens exceed the wall clock in microseconds. They are issued more slowly than it runs, so they also
/// exceed those that a lost disk or a restore has forgotten. An absurd clock counts for nothing.
#[must_use]
pub fn token_floor(now: SystemTime) -> u64 {
    let micros = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_micros();
    u64::try_from(micros).ok().filter(|micros| *micros <= TOKEN_FLOOR_MAX).unwrap_or(0)
}

/// Whether a pool may have this name. Names need no escaping in a path, a header or a stored key.
pub fn is_pool_name(name: &str) -> bool {
    name.len() <= POOL_NAME_BYTES_MAX
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.:".contains(&byte))
}

/// Whether a pool belongs to a prefix of keys. A name cannot contain `/`, so `:` stands for it.
#[must_use]
pub fn is_pool_under(prefix: &[u8], name: &str) -> bool {
    let matches = |(wanted, given): (&u8, u8)| *wanted == given || (*wanted, given) == (b'/', b':');
    prefix.len() <= name.len() && prefix.iter().zip(name.bytes()).all(matches)
}

/// A fence that no grant can have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a fence; give the pool, shard and token of a grant as POOL/SHARD/TOKEN, such as jobs/0/17")]
pub struct NotAFence;

impl Fence {
    /// Whether a grant can have this pool, shard and token.
    pub fn is_well_formed(&self) -> bool {
        is_pool_name(&self.pool) && self.shard < POOL_SHARDS_MAX && self.token > 0
    }
}

impl fmt::Display for Fence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.pool, self.shard, self.token)
    }
}

impl FromStr for Fence {
    type Err = NotAFence;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (pool, grant) = text.split_once('/').ok_or(NotAFence)?;
        let (shard, token) = grant.split_once('/').ok_or(NotAFence)?;
        let (shard, token) = shard.parse().ok().zip(token.parse().ok()).ok_or(NotAFence)?;
        Some(Self { pool: pool.to_owned(), shard, token }).filter(Self::is_well_formed).ok_or(NotAFence)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_well_formed_fence_is_read() {
        let fence = Fence { pool: "eu:jobs.v2".to_owned(), shard: 4_095, token: 17 };
        assert_eq!(fence.to_string().parse(), Ok(fence));
        let long = format!("{}/0/1", "p".repeat(POOL_NAME_BYTES_MAX + 1));
        for text in
            ["", "p", "p/0", "p/0/0", "p/4096/1", "p/-1/1", "p/0/1/2", "/0/1", "../0/1", "p q/0/1", &long]
        {
            assert_eq!(text.parse::<Fence>(), Err(NotAFence), "{text}");
        }
    }
}
