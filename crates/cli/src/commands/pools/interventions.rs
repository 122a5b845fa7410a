//! `evenkeel pools evict`, `drain`, `undrain` and `move`.

use clap::{Args, Subcommand};
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::{EXIT_TRANSFERS_FAILED, Failure};
use evenkeel_admin::output::note;

use evenkeel_api::pools::Pool;
use serde_json::json;

use super::{PoolArgs, pool_text};

#[derive(Debug, Subcommand)]
pub enum Intervention {
    /// End a membership; its shards pass on once it has stopped them, or after its timeout
    Evict(Target),
    /// Ask a member for all of its shards, and give it no more; exits 6 if it keeps some
    Drain(Target),
    /// Let a drained member take shards again
    Undrain(Target),
    /// Move one shard to a member; exits 6 if its owner keeps it
    Move {
        #[command(flatten)]
        target: Target,
        /// Shard to move, from 0
        #[arg(long, value_name = "N")]
        shard: u32,
    },
}

#[derive(Args, Debug)]
pub struct Target {
    #[command(flatten)]
    pool: PoolArgs,
    /// Name or id of the member
    member: String,
}

pub async fn run(intervention: Intervention, connection: &Connection) -> Result<(), Failure> {
    use Intervention::{Drain, Evict, Move, Undrain};
    let (Evict(target) | Drain(target) | Undrain(target) | Move { target, .. }) = &intervention;
    let (api, PoolArgs { name, output }) = (connection.cluster_api()?, &target.pool);
    let id = member_id(&api.pool(name).await?, &target.member)?;
    let pool = match intervention {
        Evict(_) => api.evict_member(name, &id).await?,
        Drain(_) | Undrain(_) => api.drain_member(name, &id, matches!(intervention, Drain(_))).await?,
        Move { shard, .. } => api.move_shard(name, shard, id.clone()).await?,
    };
    output.show(|| pool_text(&pool, *output), || json!(pool))?;
    let owns =
        pool.members.iter().find(|member| member.member_id == id).map_or(&[][..], |member| &member.owns);
    let is_done = match intervention {
        Drain(_) => owns.is_empty(),
        Move { shard, .. } => owns.iter().any(|grant| grant.shard == shard),
        Undrain(_) => true,
        Evict(_) => {
            note(
                "a process that still runs joins again with a new id; stop or drain it to keep it from work",
            );
            true
        }
    };
    let problem =
        "not everything has moved: a member declined, or did not respond in time; retry, or evict it";
    if is_done { Ok(()) } else { Err(Failure::new(EXIT_TRANSFERS_FAILED, problem)) }
}

fn member_id(pool: &Pool, given: &str) -> Result<String, Failure> {
    let named: Vec<_> =
        pool.members.iter().filter(|member| member.member_id == given || member.name == given).collect();
    let [member] = named[..] else {
        let (name, count) = (&pool.name, named.len());
        return Err(Failure::failed(format!(
            "{count} members are called {given:?}; `evenkeel pools describe {name} --output wide` shows the ids"
        )));
    };
    Ok(member.member_id.clone())
}
