//! `evenkeel cluster`: shows the cluster map, changes it, and follows the change.
//!
//! Exit codes: 0 done, 2 invalid request, 3 unreachable or refused, 5 still running, 6 cancelled, 7 another
//! change is running.

use std::io::IsTerminal;
use std::time::Duration;

mod accept_loss;
mod requests;
mod set_partitions;

use clap::Subcommand;
use evenkeel_admin::changes::follow::{follow, has_joined, start};
use evenkeel_admin::changes::progress::Progress;
use evenkeel_admin::changes::report::{change_text, history_table, map_text, progress_sentence, warnings};
use evenkeel_admin::changes::{is_running, partition_count};
use evenkeel_admin::client::cluster_api::ClusterApi;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::{EXIT_TRANSFERS_FAILED, EXIT_USAGE, Failure};
use evenkeel_admin::output::format::{Output, PrintArgs};
use evenkeel_admin::output::note;
use evenkeel_admin::polling::poll_until;
use evenkeel_admin::process::signals::stop_requested;
use evenkeel_api::changes::{Change, ChangeRequest, ChangeStatus, Map};
use serde_json::{Value, json};

use crate::commands::cluster::requests::{ChangeArgs, Request, WaitArgs};
use crate::commands::confirmation;

const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Subcommand)]
pub enum Part {
    /// Show the brokers and the running change, or one change by its id; with --output wide also each
    /// partition's replicas
    Status {
        /// Id of a change
        id: Option<u64>,
        /// Follow the change until it ends
        #[arg(long)]
        watch: bool,
        #[command(flatten)]
        wait: WaitArgs,
    },
    #[command(flatten)]
    Change(Request),
    /// Double the number of partitions while the cluster serves; this cannot be undone
    SetPartitions(set_partitions::SetPartitionsArgs),
    /// Cancel the running change; finished moves and splits stay
    Cancel {
        /// Cancel only if the running change has this id
        id: Option<u64>,
        /// Do not wait until unfinished copies are removed
        #[arg(long)]
        no_wait: bool,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// List past changes
    History(PrintArgs),
    /// Give up the data of partitions that have lost all replicas, so that they begin again, empty
    AcceptLoss(accept_loss::AcceptLossArgs),
}

pub async fn run(part: Part, connection: &Connection) -> Result<(), Failure> {
    let api = connection.cluster_api()?;
    match part {
        Part::Status { id, watch: true, wait } => match id_or_running(&api, id).await? {
            Some(id) => report_end(&wait_for(&api, id, wait).await?, wait.output),
            None => status(&api, wait.output).await,
        },
        Part::Status { id: Some(id), wait, .. } => {
            let change = api.change(id).await?;
            wait.output.show(|| change_text(&change, wait.output), || json!(change))
        }
        Part::Status { wait, .. } => status(&api, wait.output).await,
        Part::Change(request) => {
            if let Request::SetReplicationFactor {
                factor,
                yes: false,
                how: ChangeArgs { dry_run: false, .. },
            } = request
            {
                confirm_factor(&api, factor).await?;
            }
            let (request, how) = request.body()?;
            change(&api, &request, how, &[]).await
        }
        Part::SetPartitions(args) => {
            let mut request = args.request(&api).await?;
            let shown = Box::pin(args.confirm(&mut request, &api)).await?;
            change(&api, &request, args.how, &shown).await
        }
        Part::Cancel { id, no_wait, wait } => cancel(&api, id, no_wait, wait).await,
        Part::AcceptLoss(args) => accept_loss::run(args, &api).await,
        Part::History(PrintArgs { output }) => {
            let changes = api.changes().await?;
            // The list leaves the splits out.
            let mut rows = changes.clone();
            for row in rows.iter_mut().filter(|row| row.request.partitions.is_some()) {
                row.splits = api.change(row.id).await?.splits;
            }
            let text = || match changes.is_empty() {
                true => "the cluster has not been changed yet".to_owned(),
                false => history_table(&rows).to_string(),
            };
            output.show(text, || json!(changes))
        }
    }
}

/// Only a terminal is asked, so scripts need no `--yes`.
async fn confirm_factor(api: &ClusterApi, factor: u32) -> Result<(), Failure> {
    if !std::io::stdin().is_terminal() {
        return Ok(());
    }
    let present = api.map().await?.replication_factor;
    let question = format!("drop replicas, so that each partition keeps {factor} of its {present}?");
    if factor < present {
        confirmation::ask(&question, "nothing was changed")?;
    }
    Ok(())
}

async fn id_or_running(api: &ClusterApi, id: Option<u64>) -> Result<Option<u64>, Failure> {
    match id {
        Some(id) => Ok(Some(id)),
        None => Ok(api.changes().await?.iter().find(|change| is_running(change)).map(|change| change.id)),
    }
}

async fn status(api: &ClusterApi, output: Output) -> Result<(), Failure> {
    let map = api.map().await?;
    let running = async {
        match id_or_running(api, None).await? {
            Some(id) => api.change(id).await.map(Some),
            None => Ok(None),
        }
    };
    // Gateways cache the map, so it can be shown while the system group is down.
    let running = running.await;
    let text = || match &running {
        Ok(Some(change)) => {
            format!("{}\n{}", map_text(&map, &change.request.add, output), change_text(change, output))
        }
        Ok(None) if !map.unfinished_splits.is_empty() => format!(
            "{}\nno change is running, and the doubling is unfinished; continue it with `evenkeel cluster set-partitions {}`",
            map_text(&map, &[], output),
            partition_count(&map)
        ),
        Ok(None) => format!("{}\nno change is running", map_text(&map, &[], output)),
        Err(_) => map_text(&map, &[], output),
    };
    let data = || {
        let mut data = json!(map);
        if let Ok(change) = &running {
            data["change"] = json!(change);
        }
        data
    };
    output.show(text, data)?;
    running.map(drop).map_err(|failure| failure.context("whether a change is running is unknown"))
}

/// `shown` are the warnings that the user has seen already.
async fn change(
    api: &ClusterApi,
    request: &ChangeRequest,
    how: ChangeArgs,
    shown: &[String],
) -> Result<(), Failure> {
    let output = how.wait.output;
    if how.dry_run {
        let plan = api.plan_change(request).await?;
        return output.show(|| change_text(&plan, output), || json!(plan));
    }
    let stop = stop_requested()?;
    let started = tokio::select! {
        started = Box::pin(start_once_joined(api, request)) => started?,
        signal = stop => return Err(Failure::failed(format!(
            "{signal}: the cluster continues the change if it has accepted it; see `evenkeel cluster status`"
        ))),
    };
    if started.warnings != shown {
        warnings(&started.warnings).for_each(note);
    }
    match (is_running(&started), how.no_wait) {
        (false, _) => report_end(&started, output),
        (true, true) => {
            let follow_it = format!("follow it with `evenkeel cluster status {} --watch`", started.id);
            output.show(|| format!("{}\n{follow_it}", progress_sentence(&started)), || json!(started))
        }
        (true, false) => report_end(&wait_for(api, started.id, how.wait).await?, output),
    }
}

/// Starts the change. If the gateway does not know a new broker yet, it waits a moment for that to join. Only the
/// message tells this refusal from other invalid requests.
async fn start_once_joined(api: &ClusterApi, request: &ChangeRequest) -> Result<Change, Failure> {
    let refusal = match start(api, request).await {
        Err(failure) if failure.code == EXIT_USAGE && failure.message.contains("has not joined") => failure,
        started => return started,
    };
    let missing = |map: &Map| {
        let node = request.add.iter().find(|node| !has_joined(map, **node))?;
        Some(format!("broker {node} has not joined yet"))
    };
    match poll_until(Some(JOIN_TIMEOUT), async || api.map().await, missing).await {
        Ok(map) if missing(&map).is_none() => start(api, request).await,
        _ => Err(refusal),
    }
}

async fn cancel(api: &ClusterApi, id: Option<u64>, no_wait: bool, wait: WaitArgs) -> Result<(), Failure> {
    let Some(id) = id_or_running(api, id).await? else {
        return wait.output.show(|| "no change was running", || Value::Null);
    };
    let mut change = api.cancel_change(id).await?;
    if is_running(&change) && !no_wait {
        change = wait_for(api, id, wait).await?;
    }
    wait.output.show(|| progress_sentence(&change), || json!(change))
}

/// Shows the change's progress until it ends. If this command ends first, the change continues.
async fn wait_for(api: &ClusterApi, id: u64, wait: WaitArgs) -> Result<Change, Failure> {
    let continues = format!(
        "change {id} continues without this command; follow it with `evenkeel cluster status {id} --watch`, or \
         stop it with `evenkeel cluster cancel`"
    );
    let (stop, mut progress) = (stop_requested()?, Progress::default());
    tokio::select! {
        ended = follow(api, id, &mut progress) => ended,
        () = tokio::time::sleep(wait.timeout) => Err(Failure::timed_out(format!(
            "not done after {}: {continues}", humantime::format_duration(wait.timeout)
        ))),
        signal = stop => Err(Failure::failed(format!("{signal}: {continues}"))),
    }
}

/// Prints a change that has ended. Succeeds if the cluster is as requested.
fn report_end(change: &Change, output: Output) -> Result<(), Failure> {
    let text =
        || if output == Output::Wide { change_text(change, output) } else { progress_sentence(change) };
    output.show(text, || json!(change))?;
    match change.status.known() {
        Some(ChangeStatus::Completed | ChangeStatus::Unchanged) => Ok(()),
        _ => Err(Failure::new(
            EXIT_TRANSFERS_FAILED,
            format!(
                "change {} did not complete, and its finished moves stay; see `evenkeel cluster status`",
                change.id
            ),
        )),
    }
}

#[cfg(test)]
mod tests;
