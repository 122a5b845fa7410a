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
use evenkeel_client::{ClientError, KeyLock};

use super::guard::Ending;
use super::member::TOKEN_VARIABLE;
use super::waiting::{WaitArgs, acquire, warn_if_permanent};
use crate::commands::pools::member::{Launcher, MemberArgs};
use crate::commands::pools::pool_name;
use crate::commands::records::fence::{FenceArgs, HeldLock, LOCK_VARIABLE};

#[derive(Args, Debug)]
pub struct LockArgs {
    /// Name of the lock, which is a pool with one shard
    #[arg(value_parser = pool_name, required_unless_present = "key")]
    name: Option<String>,
    /// Lock this record instead, for any number of names; it fences the command's writes in the record's partition
    #[arg(long, conflicts_with = "name", value_name = "KEY")]
    key: Option<String>,
    #[command(flatten)]
    wait: WaitArgs,
    #[command(flatten)]
    fence: FenceArgs,
    #[command(flatten)]
    member: MemberArgs,
}

pub async fn run(args: LockArgs, connection: &Connection) -> Result<(), Failure> {
    let LockArgs { name, key, wait, fence, member } = args;
    let launcher = Launcher::new(member, connection)?;
    let client = fence.on(wait.client(connection).await?);
    let wait = wait.limit();
    let mut stop = pin!(stopped_early()?);
    let Some(name) = name else {
        let key = key.unwrap_or_default();
        let ttl = launcher.join_options("", 1).timeout;
        let waiting = format!("waiting for the lock {key:?}");
        let attempt = warn_if_permanent(&client, &key, client.lock_key(key.clone(), ttl, wait));
        let lock = acquire(&client, attempt, &waiting, None, &mut stop).await?;
        let lock = lock.ok_or_else(|| Failure::timed_out(format!("the lock {key:?} is held")))?;
        return run_under_key(&launcher, key, lock, stop).await;
    };
    let holder =
        format!("`evenkeel pools describe {name}` shows its holder; without one, see `evenkeel health`");
    let waiting = format!("waiting for the lock {name}");
    let attempt = client.lock_within(launcher.join_options(&name, 1), wait);
    let lock = acquire(&client, attempt, &waiting, Some(&holder), &mut stop);
    let late = || Failure::timed_out(format!("the lock {name} was not acquired in time; {holder}"));
    let lock = lock.await?.ok_or_else(late)?;
    let lease_left = || lock.lease_left().unwrap_or_default();
    let ended = hold(&launcher, &launcher.variables(&lock, 1), lease_left, &name, stop).await;
    conclude(&name, ended, lock.release().await)
}

/// Runs the command, and then releases the key lock.
pub(super) async fn run_under_key(
    launcher: &Launcher,
    key: String,
    lock: KeyLock,
    stop: impl Future<Output = Failure>,
) -> Result<(), Failure> {
    let shown = format!("{key:?}");
    let unload_time = launcher.join_options("", 1).unload_time.unwrap_or_default();
    let held = HeldLock { key, revision: lock.revision() };
    let variables = [(TOKEN_VARIABLE, lock.token().to_string()), (LOCK_VARIABLE, held.to_string())];
    let ended =
        hold(launcher, &variables, || lock.lease_left().saturating_sub(unload_time), &shown, stop).await;
    conclude(&shown, ended, lock.release().await)
}

fn conclude(
    name: &str,
    ended: Result<ExitStatus, Failure>,
    released: Result<(), ClientError>,
) -> Result<(), Failure> {
    let code = exit_code(ended?);
    if let Err(error) = released {
        note(format_args!("the lock {name} passes on after its timeout, since it was not released: {error}"));
    }
    if code == 0 { Ok(()) } else { Err(Failure::silent(code)) }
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
            "the lock {name} was lost, so the command was stopped: somebody took it away, this process was suspended, or its \
             heartbeats were not confirmed in time; if the last recurs, raise --timeout"
        ))),
    }
}

/// The command's exit code, or 128 plus the signal that ended it, as in a shell.
fn exit_code(status: ExitStatus) -> u8 {
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1)
}
