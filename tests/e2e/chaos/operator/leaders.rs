//! Actions that move leaders.

use std::time::Duration;

use evenkeel_api::health::FindingKind;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde_json::Value;
use tokio::time::sleep;

use super::Outcome;
use crate::chaos::remedies::command_in;
use crate::chaos::site::{CLUSTER, GATEWAY_PORT, Site, address};

const DRAINED_MS: std::ops::Range<u64> = 300..1_500;
const POLICIES: [&str; 5] = ["primary", "primary", "even-count", "records", "load"];

/// The flags for one gateway, whose topology a result must agree with.
fn through(machine: usize) -> String {
    format!("--gateway {} --context {CLUSTER}", address(machine, GATEWAY_PORT))
}

pub async fn rebalance(site: &Site, random: &mut StdRng) -> Outcome {
    let (policy, machine) = (POLICIES.choose(random).unwrap(), random.random_range(0..site.shape.machines()));
    let run = site
        .cli(&format!("rebalance --policy {policy} --output json {}", through(machine)))
        .await
        .output()?;
    let (run, topology): (Value, _) = (serde_json::from_str(&run).unwrap(), site.topology(machine).await?);
    for moved in run["partitions"].as_array().into_iter().flatten().filter(|of| of["result"] == "TRANSFERRED")
    {
        let shown = topology.partitions.iter().find(|shown| moved["partitionId"] == shown.partition_id);
        let leader = shown.and_then(|shown| shown.leader).map(|leader| leader.to_string());
        if leader.as_deref() != moved["to"].as_str() {
            return Err(format!("the topology has {shown:?} after {moved}"));
        }
    }
    Ok(())
}

/// Runs a command about a broker that may have been decommissioned meanwhile.
async fn about_member(site: &Site, line: &str) -> Outcome {
    let exit = site.cli(line).await;
    if exit.stderr.contains("does not exist") { Err(exit.to_string()) } else { exit.output().map(drop) }
}

pub async fn drain(site: &Site, random: &mut StdRng) -> Outcome {
    let machine = random.random_range(0..site.shape.machines());
    undrain_all(site, machine).await?;
    let partitions = site.topology(machine).await?.partitions;
    let broker = partitions.choose(random).and_then(|partition| partition.leader).ok_or("no leader")?;
    let drained = about_member(site, &format!("drain {broker} {}", through(machine))).await;
    let topology = site.topology(machine).await;
    sleep(Duration::from_millis(random.random_range(DRAINED_MS))).await;
    about_member(site, &format!("undrain {broker}")).await.and(drained)?;
    match topology?.partitions.iter().find(|partition| partition.leader == Some(broker)) {
        Some(led) => Err(format!("the topology has {led:?} after the drain of broker {broker}")),
        None => Ok(()),
    }
}

/// Ends the drains that this gateway's health warns of, with the commands that it suggests.
pub async fn undrain_all(site: &Site, machine: usize) -> Outcome {
    for warning in site.health(machine).await?.warnings {
        if warning.kind == FindingKind::Maintenance
            && let Some(command) = command_in(&warning.fix)
        {
            about_member(site, command).await?;
        }
    }
    Ok(())
}
