//! `evenkeel elect`: campaigns, changes the leader's value, or shows the leader. An election is a key lock.

use std::ffi::OsString;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::{Output, PrintArgs};
use evenkeel_admin::output::records::{insert_bytes, readable};
use evenkeel_admin::output::{is_read, note, print};
use evenkeel_admin::process::signals::{stop_requested, stopped_early};
use evenkeel_client::{Client, Leader};
use evenkeel_input::parse_duration;
use evenkeel_protocol::v1::{Consistency, Record};
use serde_json::{Map, json};

use super::lock::run_under_key;
use super::member::{Launcher, MemberArgs, timeout};
use super::waiting::{WaitArgs, acquire, warn_if_permanent};
use crate::commands::records::fence::{FenceArgs, HeldLock};

#[derive(Args, Debug)]
pub struct ElectArgs {
    /// Key of the election
    key: String,
    /// Campaign with this value, such as an address, and lead until stopped [default: print the leader's value]
    #[arg(allow_negative_numbers = true)]
    value: Option<OsString>,
    /// Print the leader now and after each change, and an empty line while there is none
    #[arg(long, conflicts_with = "value")]
    observe: bool,
    /// Change the value of the leader that has this lock, from its output or EVENKEEL_LOCK
    #[arg(long, value_name = "LOCK", requires = "value", conflicts_with_all = ["wait", "only_if_free", "command"])]
    proclaim: Option<HeldLock>,
    #[command(flatten)]
    waiting: WaitArgs,
    /// How long after its last renewal this process counts as dead, and another is elected; 2s to 5m
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = timeout)]
    timeout: Duration,
    /// Time between SIGTERM and SIGKILL; at most 40 % of --timeout [default: 20 %]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, requires = "command")]
    grace: Option<Duration>,
    #[command(flatten)]
    fence: FenceArgs,
    #[command(flatten)]
    shown: PrintArgs,
    /// Run this while leading, as `evenkeel lock` does, and resign when it ends
    #[arg(last = true, value_name = "COMMAND", requires = "value")]
    command: Vec<OsString>,
}

pub async fn run(args: ElectArgs, connection: &Connection) -> Result<(), Failure> {
    let value = args.value.as_ref().map(|value| Bytes::copy_from_slice(value.as_encoded_bytes()));
    let key = &args.key;
    let output = args.shown.output;
    match (value, &args.proclaim) {
        (Some(_), Some(lock)) if lock.key != *key => {
            Err(Failure::usage(format!("--proclaim names a leader of {:?}, not of {key:?}", lock.key)))
        }
        (Some(value), Some(lock)) => {
            let client = args.fence.on(connection.client().await?);
            // An ordinary record would get a new revision, and its holder would lose it.
            let is_named = |record: Record| record.revision == Some(lock.revision.into());
            if client.leader(key.clone()).await?.is_none()
                && client.get(key.clone(), Consistency::Linearizable).await?.is_some_and(is_named)
            {
                return Err(Failure::refused(format!(
                    "the record {key:?} was not taken by a campaign, and nothing was written; delete it, and campaign"
                )));
            }
            client.holding(key.clone(), lock.revision).update(key.clone(), value).await?;
            output.show(|| "proclaimed", || json!({"lock": lock.to_string()}))
        }
        (Some(value), None) => Box::pin(campaign(args, value, connection)).await,
        (None, _) if args.observe => observe(&args.waiting.client(connection).await?, key, output).await,
        (None, _) => match connection.client().await?.leader(key.clone()).await? {
            None => Err(Failure::not_found(format!(
                "the election {key:?} has no leader; give a value to campaign"
            ))),
            leader => show(output, leader),
        },
    }
}

async fn campaign(args: ElectArgs, value: Bytes, connection: &Connection) -> Result<(), Failure> {
    let ElectArgs { key, waiting, timeout, grace, fence, shown, command, .. } = args;
    let launcher = (!command.is_empty())
        .then(|| Launcher::new(MemberArgs::without_pool(timeout, grace, command), connection))
        .transpose()?;
    let client = fence.on(waiting.client(connection).await?);
    let wait = waiting.limit();
    let mut stop = pin!(stopped_early()?);
    let waiting = format!("campaigning in {key:?}");
    let attempt = warn_if_permanent(&client, &key, client.campaign(key.clone(), value, timeout, wait));
    let lock = acquire(&client, attempt, &waiting, None, &mut stop).await?;
    let late = format!("the election {key:?} has another leader; `evenkeel elect KEY` shows it");
    let lock = lock.ok_or_else(|| Failure::timed_out(late))?;
    if let Some(launcher) = launcher {
        return run_under_key(&launcher, key, lock, stop).await;
    }
    let token = lock.token();
    let held = HeldLock { key, revision: lock.revision() }.to_string();
    let announced = if shown.output.is_human_readable() {
        print(format_args!("elected with token {token}, lock {}", readable(held.as_bytes())))
    } else {
        shown.output.print_one_of_many(json!({"token": token, "lock": held}))
    };
    if announced.is_ok() {
        tokio::select! {
            _ = stop => {}
            () = lock.lost() => return Err(Failure::timed_out(
                "no longer the leader: its record was deleted, or not renewed in time; if that recurs, raise --timeout",
            )),
        }
    }
    lock.resign().await?;
    announced
}

async fn observe(client: &Client, key: &str, output: Output) -> Result<(), Failure> {
    let mut observer = loop {
        match client.observe(key.to_owned()).await {
            Err(error) if error.is_unreachable() => note(format_args!("{error}; trying again")),
            opened => break opened?,
        }
    };
    let mut stop = pin!(stop_requested()?);
    note("observing; Ctrl-C ends it");
    while is_read() {
        tokio::select! {
            leader = observer.next() => show(output, leader?)?,
            _ = &mut stop => break,
        }
    }
    Ok(())
}

fn show(output: Output, leader: Option<Leader>) -> Result<(), Failure> {
    if output.is_human_readable() {
        return print(readable(&leader.map(|leader| leader.value).unwrap_or_default()));
    }
    let leader = leader.map(|leader| {
        let mut object = Map::from_iter([("token".to_owned(), json!(leader.token))]);
        insert_bytes(&mut object, "value", &leader.value);
        object
    });
    output.print_one_of_many(json!({"leader": leader}))
}
