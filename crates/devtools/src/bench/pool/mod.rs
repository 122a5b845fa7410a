//! `evenkeel bench pool`: how long shards have no owner, and whether members outlast a rolling restart.
//!
//! The members are clients in this process, so one clock times a release and the next owner's notice. A member
//! that is killed stops without a word. On a temporary cluster, the benchmark
//!
//! 1. lets a member join, rebalances, and lets the oldest leave, several times;
//! 2. kills members;
//! 3. fills a large pool, and restarts each broker and the gateway in turn.

mod ledger;

use std::collections::VecDeque;
use std::future::ready;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use clap::Args;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::note;
use evenkeel_client::{Client, FencedClient, JoinOptions, Member};
use evenkeel_protocol::POOL_SHARDS_MAX;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::bench::own_cluster::{on_own_cluster, ready_client, restart_in_turn};
use crate::bench::pool::ledger::Ledger;
use crate::bench::spread::Spread;
use crate::local_cluster::LocalCluster;

const BROKERS: u32 = 3;
const PARTITIONS: u32 = 12;
/// Members of the pool in which shards are handed over.
const FEW_MEMBERS: u32 = 5;
const JOINS_IN_FLIGHT: usize = 32;
/// Each member keeps a call open, and a connection carries a limited number.
const MEMBERS_PER_CONNECTION: usize = 64;
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Time for the cluster to accept a request or to place shards, beyond the members' timeout.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Args, Debug)]
pub struct PoolBenchArgs {
    /// Times that a member joins, the pool is rebalanced, and a member leaves
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    rounds: u32,
    /// Shards of the pool of five members in those rounds
    #[arg(long, default_value_t = 256, value_name = "N", value_parser = clap::value_parser!(u32).range(6..=i64::from(POOL_SHARDS_MAX)))]
    handover_shards: u32,
    /// Members to kill, one after the other
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    kills: u32,
    /// Members during the rolling restart
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(2..=2_000))]
    members: u32,
    /// Shards during the rolling restart
    #[arg(long, default_value_t = POOL_SHARDS_MAX, value_parser = clap::value_parser!(u32).range(1..=i64::from(POOL_SHARDS_MAX)))]
    shards: u32,
    /// Timeout of each member
    #[arg(long, default_value_t = 10, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(2..=300))]
    timeout: u64,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

pub async fn run(args: PoolBenchArgs) -> Result<(), Failure> {
    let measure = async |cluster: &mut LocalCluster| measure(&args, cluster).await;
    let measured = on_own_cluster(BROKERS, PARTITIONS, LocalCluster::start, measure).await?;
    args.output.show(|| measured.to_text(&args), || measured.to_json(&args))?;
    match (measured.overlaps, measured.false_expiries) {
        (0, 0) => Ok(()),
        (0, expiries) => Err(Failure::new(1, format!("running members lost their lease {expiries} times"))),
        (overlaps, _) => Err(Failure::new(1, format!("a shard had two owners {overlaps} times"))),
    }
}

struct Measured {
    handovers: usize,
    handover_ms: Spread,
    /// From each kill until the last of the member's shards is loaded again.
    takeover_ms: Spread,
    restart_seconds: f64,
    false_expiries: u64,
    overlaps: u64,
}

impl Measured {
    fn to_text(&self, args: &PoolBenchArgs) -> String {
        let Self { handovers, handover_ms: handover, takeover_ms: takeover, .. } = self;
        format!(
            "from a release to the new owner's notice, {handovers} times:  p50 {:.1} ms   p99 {:.1} ms   max {:.1} ms\n\
             from a kill until all its shards are owned, {} times:  p50 {:.2} s   max {:.2} s   timeout {} s\n\
             {} members with {} shards, through a rolling restart of {:.1} s:  {} false expiries\n\
             shards with two owners: {}",
            handover.p50,
            handover.p99,
            handover.max,
            args.kills,
            takeover.p50 / 1e3,
            takeover.max / 1e3,
            args.timeout,
            args.members,
            args.shards,
            self.restart_seconds,
            self.false_expiries,
            self.overlaps
        )
    }

    fn to_json(&self, args: &PoolBenchArgs) -> Value {
        json!({
            "handovers": self.handovers, "handover_ms": self.handover_ms,
            "kills": args.kills, "takeover_ms": self.takeover_ms, "timeout_ms": args.timeout * 1_000,
            "members": args.members, "shards": args.shards, "restart_seconds": self.restart_seconds,
            "false_expiries": self.false_expiries, "overlaps": self.overlaps,
        })
    }
}

/// The members of one pool, oldest first, each with its number.
struct Fleet {
    client: Client,
    options: JoinOptions,
    ledger: Arc<Mutex<Ledger>>,
    members: VecDeque<(usize, Member)>,
    joined: usize,
}

impl Fleet {
    fn new(client: &Client, pool: &str, shards: u32, args: &PoolBenchArgs) -> Self {
        let mut options = JoinOptions::new(pool, shards, "");
        options.timeout = Duration::from_secs(args.timeout);
        Self { client: client.clone(), options, ledger: Arc::default(), members: VecDeque::new(), joined: 0 }
    }

    async fn join(&self, number: usize) -> Result<(usize, Member), Failure> {
        let mut options = self.options.clone();
        options.name = format!("member-{number}");
        let (loads, unloads) = (Arc::clone(&self.ledger), Arc::clone(&self.ledger));
        let load = move |grant: FencedClient| {
            loads.lock().load(grant.shard(), number, Instant::now());
            ready(())
        };
        let unload = move |grant: FencedClient, _| {
            unloads.lock().unload(grant.shard(), number, Instant::now());
            ready(true)
        };
        Ok((number, self.client.join(options, load, unload).await?))
    }

    /// Adds members, and gives them their share.
    async fn grow(&mut self, cluster: &LocalCluster, count: u32) -> Result<(), Failure> {
        let numbers = self.joined..self.joined + count as usize;
        self.joined = numbers.end;
        let joins = stream::iter(numbers).map(|number| self.join(number)).buffered(JOINS_IN_FLIGHT);
        let members: Vec<_> = joins.try_collect().await?;
        self.members.extend(members);
        self.until_all_owned().await?;
        // A late heartbeat makes the cluster refuse for a moment.
        let (api, began) = (cluster.api(), Instant::now());
        while let Err(failure) = api.rebalance_pool(&self.options.pool, false).await {
            if !failure.is_transient() || began.elapsed() > SETTLE_TIMEOUT {
                return Err(failure);
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        self.until_all_owned().await
    }

    async fn until_all_owned(&self) -> Result<(), Failure> {
        let (shards, began) = (self.options.shards as usize, Instant::now());
        loop {
            match shards - self.ledger.lock().owned() {
                0 => return Ok(()),
                unowned if began.elapsed() > self.options.timeout + SETTLE_TIMEOUT => {
                    return Err(anyhow!(
                        "{unowned} shards still have no owner after {:.0?}",
                        began.elapsed()
                    )
                    .into());
                }
                _ => {}
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn take_oldest(&mut self) -> Result<(usize, Member), Failure> {
        Ok(self.members.pop_front().ok_or_else(|| anyhow!("the pool has no member"))?)
    }

    fn take_gaps_ms(&self) -> Vec<f64> {
        self.ledger.lock().take_gaps_ms()
    }

    /// How often its members have lost their lease.
    fn expiries(&self) -> u64 {
        self.members.iter().map(|(_, member)| member.rejoins()).sum()
    }
}

async fn measure(args: &PoolBenchArgs, cluster: &mut LocalCluster) -> Result<Measured, Failure> {
    let client = ready_client(cluster, (args.members as usize).div_ceil(MEMBERS_PER_CONNECTION)).await?;
    let spread = |values: &[f64]| Spread::of(values).ok_or_else(|| anyhow!("no shard changed its owner"));

    let mut few = Fleet::new(&client, "bench-handover", args.handover_shards, args);
    few.grow(cluster, FEW_MEMBERS).await?;
    few.take_gaps_ms();
    note(format_args!("handing shards over, in {} rounds", args.rounds));
    for _ in 0..args.rounds {
        few.grow(cluster, 1).await?;
        few.take_oldest()?.1.leave().await?;
        few.until_all_owned().await?;
    }
    let handovers_ms = few.take_gaps_ms();

    let mut takeovers_ms = Vec::new();
    for kill in 1..=args.kills {
        note(format_args!("kill {kill}/{}", args.kills));
        few.grow(cluster, 1).await?;
        few.take_gaps_ms();
        let (number, member) = few.take_oldest()?;
        drop(member);
        few.ledger.lock().kill(number, Instant::now());
        few.until_all_owned().await?;
        takeovers_ms.extend(few.take_gaps_ms().into_iter().reduce(f64::max));
    }

    note(format_args!("{} members join, and then every process is restarted", args.members));
    let mut many = Fleet::new(&client, "bench-restart", args.shards, args);
    many.grow(cluster, args.members).await?;
    let began = Instant::now();
    restart_in_turn(cluster, &client).await?;
    let restart_seconds = began.elapsed().as_secs_f64();
    // An expiry that the last restart caused takes this long to show.
    tokio::time::sleep(many.options.timeout).await;
    many.until_all_owned().await?;

    let overlaps = few.ledger.lock().overlaps + many.ledger.lock().overlaps;
    Ok(Measured {
        handovers: handovers_ms.len(),
        handover_ms: spread(&handovers_ms)?,
        takeover_ms: spread(&takeovers_ms)?,
        restart_seconds,
        false_expiries: few.expiries() + many.expiries(),
        overlaps,
    })
}
