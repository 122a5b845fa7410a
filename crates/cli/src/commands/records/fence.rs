//! `--fence` and `--holding`, which make writes depend on a grant or a key lock.

use std::fmt;
use std::str::FromStr;

use clap::Args;
use evenkeel_client::{Client, Fence, Revision};

/// `lock` and `pools run` set it for their commands.
pub const FENCE_VARIABLE: &str = "EVENKEEL_FENCE";
/// `lock --key` and `elect` set it for their commands.
pub const LOCK_VARIABLE: &str = "EVENKEEL_LOCK";

#[derive(Args, Debug, Default)]
pub struct FenceArgs {
    /// Only if this grant of a pool or lock has not passed on; `lock` and `pools run` set the variable
    #[arg(long, env = FENCE_VARIABLE, value_name = "POOL/SHARD/TOKEN")]
    fence: Option<Fence>,
    /// Only if this key lock or leadership has not passed on, and only in its partition; under `lock --key` and
    /// `elect`, writes are guarded without this
    #[arg(long, value_name = "KEY@REVISION")]
    holding: Option<HeldLock>,
    /// The key lock under which this command runs
    #[arg(long, env = LOCK_VARIABLE, hide = true, value_name = "KEY@REVISION")]
    job_lock: Option<HeldLock>,
}

impl FenceArgs {
    /// A client whose writes succeed only while this fence and this lock are held.
    pub fn on(&self, mut client: Client) -> Client {
        if let Some(fence) = &self.fence {
            client = Client::clone(&client.fenced(fence.clone()));
        }
        // `--holding` of the same key says more.
        let is_named = |lock: &HeldLock| self.holding.as_ref().is_some_and(|named| named.key == lock.key);
        if let Some(lock) = self.job_lock.as_ref().filter(|lock| !is_named(lock)) {
            client = client.in_job_under(lock.key.clone(), lock.revision);
        }
        match &self.holding {
            Some(lock) => client.holding(lock.key.clone(), lock.revision),
            None => client,
        }
    }
}

/// One holder's key lock.
#[derive(Clone, Debug)]
pub struct HeldLock {
    pub key: String,
    pub revision: Revision,
}

impl fmt::Display for HeldLock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.key, self.revision)
    }
}

impl FromStr for HeldLock {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = |(key, revision): (&str, &str)| {
            Some(Self { key: key.to_owned(), revision: revision.parse().ok()? })
        };
        text.rsplit_once('@')
            .and_then(parse)
            .ok_or("give EVENKEEL_LOCK, or the lock that `evenkeel elect` has printed")
    }
}
