//! `evenkeel drain` and `evenkeel undrain`: move all leaderships off a broker, and let it lead again.
//!
//! A drain is persistent: the broker does not lead until it is undrained, across restarts. Exit codes are
//! those of `evenkeel rebalance`.

use std::time::{Duration, Instant};

use clap::Args;
use evenkeel_admin::client::cluster_api::ClusterApi;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::{
    EXIT_ALREADY_ACTIVE, EXIT_NOT_FOUND, EXIT_TRANSFERS_FAILED, EXIT_USAGE, Failure,
};
use evenkeel_admin::output::format::{Output, PrintArgs};
use evenkeel_admin::output::{note, print};
use evenkeel_admin::process::signals::stop_requested;
use evenkeel_admin::rebalance::RunExt;
use evenkeel_admin::rebalance::follow::follow;
use evenkeel_admin::rebalance::report::{hints, run_table};
use evenkeel_api::brokers::{Broker, DrainAdvice};
use evenkeel_api::rebalance::Run;
use evenkeel_protocol::Backoff;
use serde_json::{Value, json};

/// Gateways learn of a leader change within this time. After that, the broker really does still lead.
const LEADERS_KNOWN_TIMEOUT: Duration = Duration::from_secs(5);
const LEADERS_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A drain gives up after this many conflicts with a running rebalance.
const ACTIVE_RUNS_MAX: u32 = 3;
/// Backoff and timeout of `--wait`.
const ATTEMPT_PAUSE: Duration = Duration::from_millis(500);
const ATTEMPT_PAUSE_MAX: Duration = Duration::from_secs(10);
const WAIT_TIMEOUT: Duration = Duration::from_secs(900);

#[derive(Args, Debug)]
pub struct DrainArgs {
    /// Broker's node id
    broker: u64,
    /// Retry until the broker leads nothing, for at most 15 minutes, unless waiting cannot help
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    shown: PrintArgs,
}

#[derive(Args, Debug)]
pub struct UndrainArgs {
    /// Broker's node id
    broker: u64,
    #[command(flatten)]
    shown: PrintArgs,
}

pub async fn drain(args: DrainArgs, connection: &Connection) -> Result<(), Failure> {
    let api = connection.cluster_api()?;
    let broker = args.broker;
    let stop = stop_requested()?;
    let output = args.shown.output;
    let run = tokio::select! {
        drained = drain_with_retries(&api, broker, args.wait, output) => drained?,
        signal = stop => return Err(Failure::failed(format!(
    "{signal}: the cluster continues the drain if it has accepted it; see `evenkeel status`, \
             or undo it with `evenkeel undrain {broker}`"
        ))),
    };
    output.show(
        || format!("broker {broker} leads nothing and stays drained until `evenkeel undrain {broker}`"),
        || json!({"nodeId": broker, "drained": true, "leaders": 0, "rebalance": run}),
    )
}

async fn drain_with_retries(
    api: &ClusterApi,
    broker: u64,
    wait: bool,
    output: Output,
) -> Result<Option<Value>, Failure> {
    let (began, mut backoff) = (Instant::now(), Backoff::new(ATTEMPT_PAUSE, ATTEMPT_PAUSE_MAX));
    loop {
        let (failure, may_pass) = match drain_once(api, broker, output).await {
            Ok(Attempt::Finished(run)) => return Ok(run),
            Ok(Attempt::StillLeads(state)) => {
                let paused = api.is_paused().await.unwrap_or(false);
                let may_pass = state.drain_advice.as_ref().is_none_or(|advice| advice.waiting_helps);
                (still_leads(&state, paused), may_pass)
            }
            Ok(Attempt::MayLead(count)) => {
                let message = format!(
                    "broker {broker} is drained, but this gateway cannot reach it, and it may lead {count} partition(s); ask \
                     another gateway, or see `evenkeel health`"
                );
                (Failure::new(EXIT_TRANSFERS_FAILED, message), true)
            }
            Err(failure) if failure.code == EXIT_ALREADY_ACTIVE => (failure, true),
            Err(failure) => return Err(failure),
        };
        if !(wait && may_pass && began.elapsed() < WAIT_TIMEOUT) {
            return Err(failure);
        }
        note(format_args!("{failure}; retrying"));
        tokio::time::sleep(backoff.next_delay(rand::random(), None)).await;
    }
}

/// The outcome of an accepted drain.
enum Attempt {
    /// The broker leads nothing. With the run that moved its leaderships, if one was needed.
    Finished(Option<Value>),
    StillLeads(Box<Broker>),
    /// The gateway knows no leader for so many partitions of the broker, which it cannot reach.
    MayLead(usize),
}

/// Drains once. Human-readable formats also print the run.
async fn drain_once(api: &ClusterApi, broker: u64, output: Output) -> Result<Attempt, Failure> {
    let mut attempt = 1;
    let id = loop {
        match api.drain(broker).await {
            Ok(drained) => break drained.rebalance_id,
            // The cluster also moves leaders off drained brokers by itself. If so, wait for its run.
            Err(failure) if failure.code == EXIT_ALREADY_ACTIVE && attempt < ACTIVE_RUNS_MAX => {
                if !state_of(api, broker).await?.is_some_and(|broker| broker.drained) {
                    return Err(failure);
                }
                if let Some((run, _)) = api.active_or_last().await? {
                    follow(api, run.rebalance_id, &mut ()).await?;
                }
                attempt += 1;
            }
            Err(failure) => return Err(unknown_broker(failure)),
        }
    };
    let (run, raw) = match id {
        Some(id) => {
            let (run, raw) = follow(api, id, &mut ()).await?;
            if output.is_human_readable() {
                print(run_table(&run))?;
            }
            (run, Some(raw))
        }
        None => (Run::default(), None),
    };
    let left = still_leading(api, broker, &run).await?;
    // Advice from the cluster's state is more exact than a remedy for a result.
    if left.as_ref().is_none_or(|state| state.drain_advice.is_none()) {
        hints(&run).iter().try_for_each(|hint| output.inform(hint))?;
    }
    if left.is_none() && state_of(api, broker).await?.is_some_and(|state| !state.reachable) {
        let unled = api.partitions().await?.into_iter().filter(|partition| partition.leader.is_none());
        let count = unled
            .filter(|partition| partition.replicas.iter().any(|replica| replica.node_id == broker))
            .count();
        if count > 0 {
            return Ok(Attempt::MayLead(count));
        }
    }
    Ok(left.map_or(Attempt::Finished(raw), |state| Attempt::StillLeads(Box::new(state))))
}

fn still_leads(state: &Broker, paused: bool) -> Failure {
    let Broker { node_id, leaders, drain_advice, .. } = state;
    let wait = format!("`evenkeel drain {node_id} --wait` waits until they have moved");
    let resume = "ownership is paused: run `evenkeel resume`";
    let remedy = match (drain_advice, paused) {
        (Some(DrainAdvice { remedy, waiting_helps: true }), false) => format!("{remedy}; {wait}"),
        (Some(DrainAdvice { remedy, waiting_helps: false }), false) => remedy.clone(),
        (Some(DrainAdvice { remedy, .. }), true) => format!("{remedy}; also, {resume}"),
        (None, true) => format!("{resume}; {wait}"),
        (None, false) => wait,
    };
    let message = format!("broker {node_id} is drained but still leads {leaders} partition(s); {remedy}");
    Failure::new(EXIT_TRANSFERS_FAILED, message)
}

/// An unknown node id is a usage error.
fn unknown_broker(failure: Failure) -> Failure {
    match failure.code {
        EXIT_NOT_FOUND => Failure::new(EXIT_USAGE, failure.message),
        _ => failure,
    }
}

async fn state_of(api: &ClusterApi, broker: u64) -> Result<Option<Broker>, Failure> {
    Ok(api.brokers().await?.into_iter().find(|known| known.node_id == broker))
}

/// The broker, if it still leads after the run. The gateway that is asked may learn of the last transfers
/// later than the one that carried out the run.
async fn still_leading(api: &ClusterApi, broker: u64, run: &Run) -> Result<Option<Broker>, Failure> {
    let began = Instant::now();
    loop {
        let left = state_of(api, broker).await?.filter(|broker| broker.leaders > 0);
        if left.is_none() || !run.succeeded() || began.elapsed() > LEADERS_KNOWN_TIMEOUT {
            return Ok(left);
        }
        tokio::time::sleep(LEADERS_POLL_INTERVAL).await;
    }
}

pub async fn undrain(args: UndrainArgs, connection: &Connection) -> Result<(), Failure> {
    let api = connection.cluster_api()?;
    let broker = args.broker;
    let was_drained = api.undrain(broker).await.map_err(unknown_broker)?;
    args.shown.output.show(
        || match was_drained {
            true => {
                format!("broker {broker} may lead again; `evenkeel status` shows how to give it leaders")
            }
            false => format!("broker {broker} was not drained"),
        },
        || json!({"nodeId": broker, "drained": false}),
    )
}

#[cfg(test)]
mod tests;
