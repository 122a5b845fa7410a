//! `evenkeel pools run`: joins a pool, and keeps one process running for each shard that it owns.

use std::collections::BTreeMap;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::note;
use evenkeel_admin::process::file_limit;
use evenkeel_admin::process::signals::stopped_early;
use evenkeel_client::{Backoff, FencedClient, Unload};
use evenkeel_protocol::POOL_SHARDS_MAX;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::guard::Ending;
use crate::commands::pools::member::{Launcher, MemberArgs};
use crate::commands::pools::pool_name;

const RESTART_DELAY_INITIAL: Duration = Duration::from_millis(200);
const RESTART_DELAY_MAX: Duration = Duration::from_secs(30);
/// A command that has run this long starts the backoff anew.
const STABLE_AFTER: Duration = Duration::from_secs(30);

/// A command that fails this often in a row hands its shard to another member.
const FAILURES_MAX: u32 = 3;

#[derive(Args, Debug)]
pub struct RunArgs {
    /// Name of the pool; it is created if it is new
    #[arg(value_parser = pool_name)]
    name: String,
    /// Shards of the pool; the same for all members
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(POOL_SHARDS_MAX)))]
    shards: u32,
    /// Rebalance the pool whenever it is uneven; otherwise a new member waits for `evenkeel pools rebalance`
    #[arg(long)]
    automatic: bool,
    #[command(flatten)]
    member: MemberArgs,
}

/// The task that keeps a shard's command running.
struct Supervisor {
    /// Dropping it stops the command.
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

pub async fn run(args: RunArgs, connection: &Connection) -> Result<(), Failure> {
    let RunArgs { name, shards, automatic, member } = args;
    let launcher = Arc::new(Launcher::new(member, connection)?);
    file_limit::raise();
    let mut options = launcher.join_options(&name, shards);
    options.automatic = automatic;
    let supervisors = Arc::new(Mutex::new(BTreeMap::new()));
    let loaded = Arc::clone(&supervisors);
    let load = move |grant: FencedClient| {
        let (shard, (stop, stopped)) = (grant.shard(), oneshot::channel());
        let task = tokio::spawn(supervise(Arc::clone(&launcher), grant, shards, stopped));
        loaded.lock().insert(shard, Supervisor { stop, task });
        std::future::ready(())
    };
    let unload = move |grant: FencedClient, why| {
        let supervisor = supervisors.lock().remove(&grant.shard());
        async move {
            if let Some(Supervisor { stop, task }) = supervisor {
                drop(stop);

                let _ = task.await;
                note(format_args!("shard {}: stopped, {}", grant.shard(), reason(why)));
            }
            true
        }
    };
    let client = connection.client().await?;
    let stop = stopped_early()?;
    let member = client.join(options, load, unload).await?;
    note(format_args!("joined the pool {name}; `evenkeel pools describe {name}` shows who owns what"));
    tokio::select! {
        error = member.failed() => return Err(error.into()),
        _ = stop => note("stopping the commands, and leaving the pool"),
    }
    Ok(member.leave().await?)
}

fn reason(why: Unload) -> &'static str {
    match why {
        Unload::Asked => "for a rebalance",
        Unload::Leaving => "to hand it on",
        Unload::LeaseEnded => "because heartbeats were not confirmed in time",
    }
}

/// Restarts the command whenever it ends, until `stop`. When this returns, none of its processes is left.
async fn supervise(
    launcher: Arc<Launcher>,
    grant: FencedClient,
    shards: u32,
    mut stop: oneshot::Receiver<()>,
) {
    let (shard, first_delays) = (grant.shard(), Backoff::new(RESTART_DELAY_INITIAL, RESTART_DELAY_MAX));
    let mut delays = first_delays;
    let mut failures = 0;
    loop {
        let fenced = tokio::select! {
            biased;
            _ = &mut stop => return,
            fenced = launcher.fence(&grant) => fenced,
        };
        // A cluster that cannot be written to is no fault of this member.
        let (ended, has_failed) =
            match fenced.map(|()| launcher.start(&launcher.variables(&grant, shards), false)) {
                Ok(Ok(mut job)) => {
                    note(format_args!("shard {shard}: started, with token {}", grant.token()));
                    let began = Instant::now();
                    let is_stopped = tokio::select! {
                        biased;
                        _ = &mut stop => true,
                        () = job.run(|| grant.lease_left().unwrap_or_default()) => false,
                    };
                    let ending = job.stop().await;
                    if is_stopped {
                        return;
                    }
                    if began.elapsed() >= STABLE_AFTER {
                        (delays, failures) = (first_delays, 0);
                    }
                    match ending {
                        Ending::Exited(status) => {
                            (format!("the command ended ({})", ExitStatus::from_raw(status)), status != 0)
                        }
                        Ending::LeaseEnded => ("the lease ran out".to_owned(), false),
                        Ending::NotStarted(error) => (launcher.not_started(&error).message, true),
                    }
                }
                Ok(Err(failure)) => (failure.message, true),
                Err(failure) => (failure.message, false),
            };
        failures = if has_failed { failures + 1 } else { 0 };
        if failures == FAILURES_MAX {
            note(format_args!("shard {shard}: {ended}, {failures} times in a row"));
            return grant.fail(ended);
        }
        let delay = delays.next_delay(rand::random(), None);
        note(format_args!("shard {shard}: {ended}; restarting in {:.1} s", delay.as_secs_f64()));
        if tokio::time::timeout(delay, &mut stop).await.is_ok() {
            return;
        }
    }
}
