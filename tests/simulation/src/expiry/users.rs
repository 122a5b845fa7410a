//! What the users of a run with TTLs do, and what each expects.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use evenkeel_client::{Expect, Operation};
use evenkeel_gateway::{InProcess, Options};
use evenkeel_protocol::v1::GetRequest;
use evenkeel_protocol::v2::Colocation;
use evenkeel_protocol::v2::records_server::Records;
use futures::future::{join, try_join_all, try_join5};
use serde_json::json;
use tokio::time::sleep;
use tonic::Request;

use super::world::{SHORT_LIVED, World};
use crate::checker::Shared;
use crate::http_call::call;
use crate::machine::contacts;
use crate::network;
use crate::rng::SeededRng;
use crate::scripted::until;
use crate::shape::Shape;

pub async fn run(seed: u64, shape: Shape, shared: Shared, only_elections: bool) -> Result<()> {
    let mut options = Options::default();
    options.cluster.brokers = contacts(shape.brokers);
    let start = || InProcess::start(&options, &network::dialer());
    let world = &World {
        gateways: [start()?, start()?],
        shared,
        partitions: shape.partitions,
        history: Default::default(),
    };
    let rng = |purpose: &str, number: usize| SeededRng::new(seed, &format!("{purpose} {number}"));
    let used = async {
        for number in 0..6 {
            world
                .write(
                    &mut rng("long", number),
                    Operation::put(format!("long/{number}"), "", Some(Duration::from_secs(3_600))),
                )
                .await?;
        }
        let (_, sums, held, (), ()) = try_join5(
            try_join_all((0..12).map(|number| renew(world, rng("renew", number), number))),
            try_join_all((0..2).map(|number| count(world, rng("count", number)))),
            try_join_all((0..3).map(|number| lock(world, rng("lock", number)))),
            Box::pin(colocate(world, rng("colocate", 0))),
            async {
                if !only_elections {
                    move_replicas(world, rng("move", 0), shape.brokers).await;
                }
                Ok(())
            },
        )
        .await?;
        let (mut sums, mut held) = (sums.concat(), held.concat());
        sums.sort_unstable();
        held.sort_unstable();
        ensure!(
            sums.iter().zip(1..).all(|((_, sum), expected)| *sum == expected),
            "increments by position: {sums:?}"
        );
        ensure!(
            held.is_sorted_by(|a, b| a.until < b.from && a.token < b.token),
            "a lock has had two holders: {held:?}"
        );
        all_expired(world).await?;
        write_after_idling(world, rng("idle", 0)).await?;
        world.check_expiries(only_elections)?;
        until("equal deadlines", async || world.check_deadlines()).await
    };
    tokio::select! {
        failed = world.watch() => failed,
        failed = world.watch_clocks() => failed,
        done = Box::pin(used) => done,
    }
}

async fn all_expired(world: &World) -> Result<()> {
    until("all expiries", async || {
        let present = &world.history.lock().present;
        ensure!(present.is_empty(), "{present:?}");
        Ok(())
    })
    .await
}

/// Only long TTLs are left, so leaders leave time unlogged. None of it may count against new records.
async fn write_after_idling(world: &World, mut rng: SeededRng) -> Result<()> {
    sleep(rng.millis(9_000, 12_000)).await;
    let ttl = Duration::from_secs(2);
    for number in 0..4 {
        let key = Bytes::from(format!("{SHORT_LIVED}{number}"));
        world.renew(&mut rng, &key, ttl, Operation::put(key.clone(), "", Some(ttl))).await?;
    }
    sleep(ttl).await;
    all_expired(world).await
}

/// Touches its record at about the moment at which it falls due.
async fn renew(world: &World, mut rng: SeededRng, number: usize) -> Result<()> {
    let (key, ttl) =
        (Bytes::from(format!("{SHORT_LIVED}{number}")), Duration::from_secs(if number < 9 { 1 } else { 5 }));
    while !world.is_quiet() {
        if world.renew(&mut rng, &key, ttl, Operation::touch(key.clone())).await?.is_none() {
            world.renew(&mut rng, &key, ttl, Operation::put(key.clone(), "", Some(ttl))).await?;
        }
        sleep(ttl + rng.millis(900, if number < 11 { 1_300 } else { 30_000 })).await;
    }
    Ok(())
}

/// Sends each increment twice. Returns the positions and sums.
async fn count(world: &World, mut rng: SeededRng) -> Result<Vec<(u64, i64)>> {
    let (mut sums, increment) = (Vec::new(), Operation::increment("count", 1, None));
    while !world.is_quiet() {
        let first =
            world.write(&mut rng.clone(), increment.clone()).await?.context("an increment was refused")?;
        let again = world.write(&mut rng, increment.clone()).await?;
        ensure!(again.as_ref() == Some(&first), "a retry of {first:?} has returned {again:?}");
        sums.push((first.position, first.results[0].value.unwrap_or_default()));
        sleep(rng.millis(10, 300)).await;
    }
    Ok(sums)
}

/// The positions at which a lock was taken, and last confirmed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Held {
    from: u64,
    until: u64,
    token: u64,
}

/// A holder that often pauses beyond its TTL.
async fn lock(world: &World, mut rng: SeededRng) -> Result<Vec<Held>> {
    let mut held = Vec::new();
    while !world.is_quiet() {
        sleep(rng.millis(50, 500)).await;
        let take = Operation::put("lock", "", Some(Duration::from_secs(1))).only_if(Expect::Absent);
        let Some(taken) = world.write(&mut rng, take).await? else { continue };
        sleep(rng.millis(0, 4_000)).await;
        let touched = world
            .write(&mut rng, Operation::touch("lock").only_if(taken.revision.unwrap_or_default()))
            .await?;
        held.push(Held {
            from: taken.position,
            until: touched.map_or(taken.position, |touched| touched.position),
            token: taken.token,
        });
        world.shared.lock().count("key locks");
    }
    Ok(held)
}

/// Declares prefixes at the moment of their first write.
async fn colocate(world: &World, mut rng: SeededRng) -> Result<()> {
    let gateways = world.gateways.each_ref().map(InProcess::records_v2);
    for number in (0..).take_while(|_| !world.is_quiet()) {
        let (rule, key) = (
            Colocation { prefix: format!("rule-{number}/"), segments: 1 },
            Bytes::from(format!("rule-{number}/a/b")),
        );
        let write = async {
            sleep(rng.millis(0, 250)).await;
            world.write(&mut rng, Operation::put(key.clone(), "", None)).await
        };
        let (declared, written) = join(gateways[0].colocate(Request::new(rule)), write).await;
        written?;
        world.shared.lock().count(if declared.is_ok() { "prefixes co-located" } else { "prefixes refused" });
        for gateway in &gateways {
            let found = until("a read", async || {
                Ok(gateway.get(Request::new(GetRequest { key: key.clone(), consistency: 0 })).await?)
            })
            .await?;
            ensure!(found.get_ref().record.is_some(), "{key:?} was acknowledged, and is not found");
        }
    }
    Ok(())
}

/// Most requests name no possible move, and are refused.
async fn move_replicas(world: &World, mut rng: SeededRng, brokers: usize) {
    while !world.is_quiet() {
        sleep(rng.millis(200, 2_000)).await;
        let request = json!({"moves": [{"partitionId": 1 + rng.index(world.partitions as usize), "from": rng.index(brokers), "to": rng.index(brokers)}]});
        if call(world.gateways[1].api(), "POST", "/cluster/v2/changes", request.to_string().into())
            .await
            .status
            .is_success()
        {
            world.shared.lock().event("moves with TTLs", &request.to_string());
        }
    }
}
