//! `evenkeel lock`: runs a command while it holds a lock, and exits with the command's code.

use std::os::unix::process::ExitStatusExt;
use std::pin::pin;
use std::process::ExitStatus;
use std::time::Duration;

use clap::Args;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::note;
use evenkeel_admin::process::signals::stopped_early;
use evenkeel_client::{Client, Lock};

use super::guard::Ending;
use super::member::TOKEN_VARIABLE;
use crate::commands::pools::member::{Launcher, MemberArgs};
use crate::commands::pools::pool_name;

/// A longer wait for the lock is reported.
const WAIT_EXPECTED: Duration = Duration::from_secs(1);
/// Time for a contender that gives up to leave the queue. Otherwise it delays the others until its timeout.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Args, Debug)]
pub struct LockArgs {
    /// Name of the lock, which is a pool with one shard
    #[arg(value_parser = pool_name, required_unless_present = "key")]
    name: Option<String>,
    /// Lock this record instead, for any number of names; the command's writes are not fenced
    #[arg(long, conflicts_with = "name", value_name = "KEY")]
    key: Option<String>,
    /// Exit with 5 if the lock is not acquired within this time [default: wait until it is]
    #[arg(long = "for", value_name = "DURATION", value_parser = super::member::duration)]
    wait: Option<Duration>,
    /// Exit with 5 at once if the lock is held, as `flock -n` does
    #[arg(long = "try", short = 'n', conflicts_with = "wait")]
    only_if_free: bool,
    #[command(flatten)]
    member: MemberArgs,
}

pub async fn run(args: LockArgs, connection: &Connection) -> Result<(), Failure> {
    let LockArgs { name, key, wait, only_if_free, member } = args;
    let wait = wait.or(only_if_free.then_some(Duration::ZERO));
    let launcher = Launcher::new(member, connection)?;
    let client = connection.client().await?;
    let mut stop = pin!(stopped_early()?);
    let shown = name.clone().unwrap_or_else(|| format!("{:?}", key.as_deref().unwrap_or_default()));
    let (ended, released) = if let Some(name) = name {
        let lock = acquire(&client, &launcher, &name, wait, &mut stop).await?;
        let lease_left = || lock.lease_left().unwrap_or_default();
        (hold(&launcher, &launcher.variables(&lock, 1), lease_left, &shown, stop).await, lock.release().await)
    } else {
        let options = launcher.join_options("", 1);
        let acquired =
            client.lock_key(key.unwrap_or_default(), options.timeout, wait.unwrap_or(Duration::MAX));
        let lock = tokio::select! {
            lock = acquired => lock?.ok_or_else(|| Failure::timed_out(format!("the lock {shown} is held")))?,
            failure = &mut stop => return Err(failure),
        };
        let lease_left = || lock.lease_left().saturating_sub(options.unload_time.unwrap_or_default());
        (
            hold(&launcher, &[(TOKEN_VARIABLE, lock.token().to_string())], lease_left, &shown, stop).await,
            lock.release().await,
        )
    };
    if let Err(error) = released
        && ended.is_ok()
    {
        note(format_args!(
            "the lock {shown} passes on after its timeout, since it was not released: {error}"
        ));
    }
    match exit_code(ended?) {
        0 => Ok(()),
        code => Err(Failure::silent(code)),
    }
}

async fn acquire(
    client: &Client,
    launcher: &Launcher,
    name: &str,
    wait: Option<Duration>,
    stop: impl Future<Output = Failure>,
) -> Result<Lock, Failure> {
    let holder = format!("`evenkeel pools describe {name}` shows who holds it");
    let reported = async {
        tokio::time::sleep(WAIT_EXPECTED).await;
        note(format_args!("waiting for the lock {name}; {holder}"));
        std::future::pending().await
    };
    let held = || Failure::timed_out(format!("the lock {name} was not acquired in time; {holder}"));
    let mut options = launcher.join_options(name, 1);
    // Only this process has this text, so it can find itself in the queue.
    options.info = format!("evenkeel lock {:016x}", rand::random::<u64>());
    let info = options.info.clone();
    let failure = tokio::select! {
        lock = client.lock_within(options, wait.unwrap_or(Duration::MAX)) => return lock?.ok_or_else(held),
        never = reported => never,
        failure = stop => failure,
    };
    // The dropped contender leaves in the background, which the end of this process would cut short.
    let left = async {
        let mut pool = client.watch_pool(name).await.ok()?;
        while pool.next().await.ok()?.members.iter().any(|member| member.info == info) {}
        Some(())
    };
    let _ = tokio::time::timeout(LEAVE_TIMEOUT, left).await;
    Err(failure)
}

/// Runs the command. When this returns, none of its processes is left.
async fn hold(
    launcher: &Launcher,
    variables: &[(&str, String)],
    lease_left: impl Fn() -> Duration,
    name: &str,
    stop: impl Future<Output = Failure>,
) -> Result<ExitStatus, Failure> {
    let mut job = launcher.start(variables, true)?;
    tokio::select! {
        biased;
        () = job.run(&lease_left) => {}
        _ = stop => {}
    }
    let is_held = !lease_left().is_zero();
    match job.stop().await {
        Ending::Exited(status) if is_held => Ok(ExitStatus::from_raw(status)),
        Ending::NotStarted(error) if is_held => Err(launcher.not_started(&error)),
        _ => Err(Failure::timed_out(format!(
            "the lock {name} was lost, so the command was stopped: this process was suspended or evicted, or its \
             heartbeats were not confirmed in time; if that recurs, raise --timeout"
        ))),
    }
}

/// As in a shell.
fn exit_code(status: ExitStatus) -> u8 {
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1)
}
