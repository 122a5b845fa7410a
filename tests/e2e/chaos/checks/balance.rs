//! Once the faults have ended, one `POST /actuator/rebalance` brings every leader home, and the verdict says no more than
//! the brokers themselves show.

use std::collections::BTreeSet;

use evenkeel_api::health::FindingKind;
use evenkeel_api::rebalance::Run;
use evenkeel_harness::{WAIT_TIMEOUT, wait_until};
use evenkeel_protocol::v1::Partition;
use http::Method;
use serde_json::{Value, json};

use crate::chaos::cluster::Cluster;
use crate::chaos::operator::undrain_all;
use crate::chaos::site::{MONITORING_PORT, Site, url};

pub async fn check(cluster: &mut Cluster, seed: u64) {
    let (site, machine) = (cluster.site.clone(), seed as usize % cluster.shape.machines());
    wait_until("the operator's work to end", async || is_at_rest(&site, machine).await).await;
    let partitions = site.topology(machine).await.unwrap().partitions;
    if cluster.shape.replication_factor > 1 && partitions.iter().all(is_home) {
        let leader = partitions[0].leader.unwrap() as usize;
        cluster.stop_machine(leader).await;
        cluster.start_machine(leader);
    }
    cluster.wait_until_healthy().await;
    cluster.wait_until_caught_up().await;

    let before = site.topology(machine).await.unwrap().partitions;
    let (http, url) =
        (site.http.with_timeout(WAIT_TIMEOUT), url(machine, MONITORING_PORT, "/actuator/rebalance"));
    let response = http.send(&Method::POST, &url, None).await.unwrap();
    let run = match (response.header("rebalance-status"), response.header("location")) {
        (Some("started"), Some(location)) => Some(finished(&site, machine, location).await),
        (Some("noop"), _) => None,
        _ => panic!("a healthy cluster starts no rebalance: {response:?}"),
    };
    // A busy machine causes elections of its own, so a leader need not stay at home.
    let after = site.topology(machine).await.unwrap().partitions;
    for (before, after) in
        before.iter().zip(&after).filter(|(before, after)| !is_home(before) && !is_home(after))
    {
        let moved =
            run.iter().flat_map(|run| &run.partitions).find(|of| of.partition_id == after.partition_id);
        let arrived = moved.filter(|moved| json!(moved.result) == "TRANSFERRED");
        assert!(
            arrived.is_some_and(|moved| moved.to == after.primary.map(|primary| primary.to_string())),
            "one rebalance has turned {before:?} into {after:?}: {moved:?}"
        );
    }
    wait_until("the verdict to agree with the brokers", async || verdict_is_true(&site, machine).await).await;
}

async fn verdict_is_true(site: &Site, machine: usize) -> Result<(), String> {
    let verdict = site.health(machine).await?;
    let partitions = site.topology(machine).await?.partitions;
    let mut elsewhere = Vec::new();
    for primary in partitions.iter().filter_map(|partition| partition.primary).collect::<BTreeSet<_>>() {
        let led = led_by(site, primary as usize).await?;
        let preferred = partitions.iter().filter(|partition| partition.primary == Some(primary));
        elsewhere.extend(preferred.map(|partition| partition.partition_id).filter(|id| !led.contains(id)));
    }
    if verdict.balanced == elsewhere.is_empty() {
        Ok(())
    } else {
        Err(format!("the preferred leaders of {elsewhere:?} do not lead, and the verdict is {verdict:?}"))
    }
}

/// The partitions that a broker leads by its own account.
async fn led_by(site: &Site, machine: usize) -> Result<BTreeSet<u32>, String> {
    let url = url(machine, MONITORING_PORT, "/metrics");
    let response = site.http.send(&Method::GET, &url, None).await.map_err(|error| format!("{error:?}"))?;
    let text = response.text();
    let leading = text.lines().filter(|line| line.starts_with("atomix_role{") && line.ends_with(" 3"));
    let partition = |line: &str| line.split_once("partition=\"")?.1.split_once('"')?.0.parse().ok();
    Ok(leading.filter(|line| line.contains("\"raft-partition\"")).filter_map(partition).collect())
}

fn is_home(partition: &Partition) -> bool {
    partition.leader == partition.primary
}

/// No broker is drained or still taken for slow, and no run is active.
async fn is_at_rest(site: &Site, machine: usize) -> Result<(), String> {
    undrain_all(site, machine).await?;
    let passing = [FindingKind::Maintenance, FindingKind::SlowDisk];
    let warnings = site.healthy_at(machine).await?.warnings;
    if let Some(warning) = warnings.iter().find(|warning| passing.iter().any(|kind| warning.kind == *kind)) {
        return Err(format!("{warning:?}"));
    }
    match &site.get::<Value>(machine, "/cluster/v2/rebalance").await?["runningRebalance"] {
        Value::Null => Ok(()),
        run => Err(run.to_string()),
    }
}

async fn finished(site: &Site, machine: usize, location: &str) -> Run {
    wait_until("the rebalance to finish", async || {
        let run: Run = site.get(machine, location).await?;
        if run.finished_at.is_some() { Ok(run) } else { Err(format!("{run:?}")) }
    })
    .await
}
