//! `--fence` and `--holding`, which make writes depend on a grant or a key lock.

use std::fmt;
use std::str::FromStr;

use clap::{Args, FromArgMatches};
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_client::{Client, Fence, Revision};

/// `lock` and `pools run` set it for their commands.
pub const FENCE_VARIABLE: &str = "EVENKEEL_FENCE";
/// `lock --key` and `elect` set it for their commands.
pub const LOCK_VARIABLE: &str = "EVENKEEL_LOCK";
/// The values that nested jobs have replaced in those two, as a JSON array.
pub const OUTER_VARIABLE: &str = "EVENKEEL_OUTER_LOCKS";

#[derive(Args, Clone, Debug, Default)]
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
    /// The grants and key locks of the jobs around that of this command
    #[arg(long, env = OUTER_VARIABLE, hide = true, value_name = "JSON")]
    outer_locks: Option<OuterLocks>,
}

impl FenceArgs {
    /// Those of the job that this command runs in, for a command without the flags.
    pub fn of_job() -> Result<Self, Failure> {
        let matches = Self::augment_args(clap::Command::new("evenkeel")).try_get_matches_from(["evenkeel"]);
        matches.and_then(|matches| Self::from_arg_matches(&matches)).map_err(|error| {
            let text = error.to_string();
            let problem = text.lines().next().unwrap_or_default().trim_start_matches("error: ");
            Failure::usage(format!(
                "{problem}; or unset {FENCE_VARIABLE}, {LOCK_VARIABLE} and {OUTER_VARIABLE}"
            ))
        })
    }

    /// Fails if the job has outlived one of its locks. It is for changes that cannot carry a fence.
    pub async fn check(&self, connection: &Connection) -> Result<(), Failure> {
        if self.fence.is_none() && self.job_lock.is_none() && self.outer_locks.is_none() {
            return Ok(());
        }
        let client = connection.client().await?;
        // The lock's partition may refuse applications.
        client.identify_as_restore();
        let checked = Box::pin(self.on(client).check_job()).await;
        checked.map_err(|error| Failure::from(error).context("checking the lock of this job"))
    }

    /// The value of [`OUTER_VARIABLE`] for a job that gets these `variables` of its own. `None` keeps the inherited one.
    pub fn outer_for(&self, variables: &[(&str, String)]) -> Option<String> {
        let is_replaced = |name: &str| variables.iter().any(|(set, _)| *set == name);
        let mut outer = self.outer_locks.clone().unwrap_or_default();
        outer.fences.extend(self.fence.clone().filter(|_| is_replaced(FENCE_VARIABLE)));
        outer.locks.extend(self.job_lock.clone().filter(|_| is_replaced(LOCK_VARIABLE)));
        let all =
            outer.fences.iter().map(Fence::to_string).chain(outer.locks.iter().map(HeldLock::to_string));
        let all: Vec<String> = all.collect();
        (!all.is_empty()).then(|| serde_json::json!(all).to_string())
    }

    /// A client whose writes succeed only while this fence and this lock are held.
    pub fn on(&self, mut client: Client) -> Client {
        if let Some(fence) = &self.fence {
            client = Client::clone(&client.fenced(fence.clone()));
        }
        // `--holding` of the same key says more.
        let is_named = |lock: &HeldLock| self.holding.as_ref().is_some_and(|named| named.key == lock.key);
        let outer = self.outer_locks.clone().unwrap_or_default();
        for lock in outer.locks.iter().chain(&self.job_lock).filter(|lock| !is_named(lock)) {
            client = client.in_job_under(lock.key.clone(), lock.revision);
        }
        for fence in outer.fences {
            client = client.in_job_under_grant(fence);
        }
        match &self.holding {
            Some(lock) => client.holding(lock.key.clone(), lock.revision),
            None => client,
        }
    }
}

/// The content of [`OUTER_VARIABLE`].
#[derive(Clone, Debug, Default)]
struct OuterLocks {
    fences: Vec<Fence>,
    locks: Vec<HeldLock>,
}

impl FromStr for OuterLocks {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const EXPECTED: &str = "give EVENKEEL_OUTER_LOCKS as `evenkeel lock` has set it";
        let mut outer = Self::default();
        for held in serde_json::from_str::<Vec<String>>(text).map_err(|_| EXPECTED)? {
            // No fence has an @, and every key lock has one.
            match held.parse() {
                Ok(fence) => outer.fences.push(fence),
                Err(_) => outer.locks.push(held.parse().map_err(|_| EXPECTED)?),
            }
        }
        Ok(outer)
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
