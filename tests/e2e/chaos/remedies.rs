//! An operator who does what `evenkeel health` says, and nothing else, until the cluster is healthy.

use std::time::{Duration, Instant};

use evenkeel_api::health::{Assessment, Finding, FindingKind};
use evenkeel_harness::wait_until;
use tokio::time::sleep;

use super::cluster::Cluster;
use super::installation::config_file;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Advice to give up data holds "unless the brokers are just starting", so it must last this long.
const STARTING: Duration = Duration::from_secs(2);
const BETWEEN_STEPS: Duration = Duration::from_secs(5);

/// Whether the operator follows advice that discards data.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Losses {
    Refused,
    Accepted,
    /// For some partitions at a time, with a pause in between.
    AcceptedInSteps,
}

/// Fails if the remedies do not cure the cluster. Afterwards it starts the machines that health does not miss.
pub async fn follow(cluster: &mut Cluster, losses: Losses) {
    let mut advised = (String::new(), Instant::now());
    wait_until("the remedies of `evenkeel health` to cure the cluster", async || {
        let exit = cluster.site.cli("health --output json").await;
        let Ok(health) = serde_json::from_str::<Assessment>(&exit.stdout) else {
            return Err(exit.to_string());
        };
        let Some(problem) = health.problems.first() else { return Ok(()) };
        if advised.0 != problem.fix {
            advised = (problem.fix.clone(), Instant::now());
        }
        // The first may only ask for patience.
        health.problems.iter().for_each(|problem| apply_harmless(cluster, problem));
        if losses != Losses::Refused && advised.1.elapsed() >= STARTING {
            discard(cluster, &problem.fix, losses).await?;
            advised.0.clear();
        }
        sleep(POLL_INTERVAL).await;
        Err(format!("{:?}", health.problems))
    })
    .await;
    cluster.start_all();
}

fn apply_harmless(cluster: &mut Cluster, Finding { kind, what, fix, .. }: &Finding) {
    numbers_after("start broker ", fix).into_iter().for_each(|broker| cluster.start_machine(broker));
    if fix.starts_with("start the brokers") {
        cluster.start_all();
    }
    let mut full = numbers_after("free space on broker ", fix);
    if *kind == FindingKind::DiskFull {
        full.extend(numbers_after("the disk of broker ", what));
    }
    full.into_iter().for_each(|broker| cluster.disks[broker].free());
}

async fn discard(cluster: &mut Cluster, fix: &str, losses: Losses) -> Result<(), String> {
    let Some(command) = command_in(fix) else { return Ok(()) };
    if command.starts_with("broker rebuild") {
        for broker in numbers_after("stop broker ", fix) {
            println!("          on broker {broker}: {command}");
            cluster.stop_machine(broker).await;
            let rebuilt = cluster.site.cli(&command.replace("FILE", &config_file(broker))).await;
            cluster.start_machine(broker);
            rebuilt.output()?;
        }
    } else if command.starts_with("cluster accept-loss") {
        let first_step = command.split_once(',').filter(|_| losses == Losses::AcceptedInSteps);
        let command = first_step.map_or(command, |(first, _)| first);
        println!("          {command}");
        cluster.site.cli(&format!("{command} --yes")).await.output()?;
        if first_step.is_some() {
            sleep(BETWEEN_STEPS).await;
        }
    }
    Ok(())
}

/// The first command that a text suggests, without the program's name.
pub fn command_in(text: &str) -> Option<&str> {
    Some(text.split_once("`evenkeel ")?.1.split_once('`')?.0)
}

/// The list of numbers, such as `1, 2`, that follows a phrase.
pub fn numbers_after(phrase: &str, text: &str) -> Vec<usize> {
    let rest = text.split_once(phrase).map_or("", |(_, rest)| rest);
    let list = rest.split(|c: char| !c.is_ascii_digit() && !", ".contains(c)).next().unwrap_or_default();
    list.split(',').filter_map(|number| number.trim().parse().ok()).collect()
}
