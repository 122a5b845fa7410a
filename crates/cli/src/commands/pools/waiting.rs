//! How `lock` and `elect` wait, and give up.

use std::time::Duration;

use clap::Args;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::note;
use evenkeel_client::{Client, ClientError};
use evenkeel_cluster::words::shortened;
use evenkeel_input::parse_duration;
use evenkeel_protocol::v1::{Consistency, TopologyResponse};
use futures::FutureExt;
use tokio::time::{sleep, timeout};

/// A longer wait is reported.
const WAIT_EXPECTED: Duration = Duration::from_secs(1);
/// Time for a contender that gives up to take its attempt back. Otherwise it delays the others until its timeout.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(5);
const PARTITIONS_NAMED_MAX: usize = 10;

#[derive(Args, Debug)]
pub struct WaitArgs {
    /// Exit with 5 if the lock is not acquired within this time [default: wait until it is]
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_duration)]
    wait: Option<Duration>,
    /// Exit with 5 at once if the lock is held, as `flock -n` does
    #[arg(long = "try", short = 'n', conflicts_with = "wait")]
    only_if_free: bool,
    /// Wait even if no gateway accepts a connection at the start, instead of exiting with 3
    #[arg(long, conflicts_with = "only_if_free")]
    await_gateway: bool,
}

impl WaitArgs {
    pub fn limit(&self) -> Duration {
        self.wait.or(self.only_if_free.then_some(Duration::ZERO)).unwrap_or(Duration::MAX)
    }

    pub async fn client(&self, connection: &Connection) -> Result<Client, Failure> {
        if self.await_gateway {
            connection.check_gateway().await?;
            Ok(Client::new(connection.options_for(1)?)?)
        } else {
            connection.client().await
        }
    }
}

/// An attempt outlasts outages in silence, so the error of another call tells why it makes no progress.
fn warn(error: &ClientError) {
    note(format_args!("warning: {}", evenkeel_admin::failure::Escaped(error)));
}

/// Runs an attempt to lock `key`. If that takes long because of a permanent record, it says so.
pub async fn warn_if_permanent<T>(client: &Client, key: &str, attempt: impl Future<Output = T>) -> T {
    let warned = async {
        sleep(WAIT_EXPECTED).await;
        let found = Box::pin(client.get_with_ttl(key.to_owned(), Consistency::Linearizable)).await;
        if found.inspect_err(warn).ok().flatten().is_some_and(|record| record.ttl_ms == 0) {
            note(format_args!(
                "warning: the record {key:?} is no lock and never expires; delete it, or use another key"
            ));
        }
        std::future::pending().await
    };
    tokio::select! {
        ended = attempt => ended,
        never = warned => never,
    }
}

/// The groups without a leader, in words. A lock may need any of them, and no holder is to blame then.
fn leaderless(topology: &TopologyResponse) -> Option<String> {
    let partitions = topology.partitions.iter().filter(|partition| partition.leader.is_none());
    let partitions: Vec<u32> = partitions.map(|partition| partition.partition_id).collect();
    let mut groups = Vec::new();
    if topology.system_group.as_ref().is_some_and(|group| group.leader.is_none()) {
        groups.push("the system group".to_owned());
    }
    if !partitions.is_empty() {
        let noun = if partitions.len() == 1 { "partition" } else { "partitions" };
        groups.push(format!("{noun} {}", shortened(partitions, PARTITIONS_NAMED_MAX)));
    }
    (!groups.is_empty())
        .then(|| format!("there is no leader in {}; `evenkeel health` says why", groups.join(" and in ")))
}

/// Waits for a lock until `stop`. Unless it returns one, it takes the attempt back. `holder` says how to find the
/// lock's holder.
pub async fn acquire<T>(
    client: &Client,
    attempt: impl Future<Output = Result<Option<T>, ClientError>>,
    waiting: &str,
    holder: Option<&str>,
    stop: impl Future<Output = Failure>,
) -> Result<Option<T>, Failure> {
    let reported = async {
        sleep(WAIT_EXPECTED).await;
        note(waiting);
        match Box::pin(client.topology()).await.map(|topology| leaderless(&topology)) {
            Ok(Some(cause)) => note(format_args!("warning: {cause}")),
            Ok(None) => holder.into_iter().for_each(note),
            Err(error) => warn(&error),
        }
        std::future::pending().await
    };
    let (mut acquired, is_outage) = tokio::select! {
        lock = attempt => {
            let is_outage = lock.as_ref().is_err_and(ClientError::is_unreachable);
            (lock.map_err(Failure::from), is_outage)
        }
        never = reported => never,
        failure = stop => (Err(failure), false),
    };
    if matches!(acquired, Ok(Some(_))) {
        return acquired;
    }
    if acquired.as_ref().is_err_and(Failure::is_transient) && client.settle().now_or_never().is_none() {
        note("the outcome is unknown; taking the attempt back");
    }
    if is_outage
        && let Err(failure) = &mut acquired
        && let Ok(Ok(topology)) = timeout(WAIT_EXPECTED, Box::pin(client.topology())).await
        && let Some(cause) = leaderless(&topology)
    {
        failure.message = format!("{}; {cause}", failure.message);
    }
    // The attempt is taken back in the background, which the end of this process would cut short.
    let _ = timeout(WITHDRAW_TIMEOUT, client.settle()).await;
    acquired
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::v1::{Partition, SystemGroup};

    use super::*;

    #[test]
    fn groups_without_a_leader_are_named() {
        let words = |system: Option<u64>, leaders: &[Option<u64>]| {
            let partition =
                |(partition_id, &leader)| Partition { partition_id, leader, ..Default::default() };
            let topology = TopologyResponse {
                partitions: (1..).zip(leaders).map(partition).collect(),
                system_group: Some(SystemGroup { leader: system, ..Default::default() }),
                ..Default::default()
            };
            leaderless(&topology).unwrap_or_default().replace("; `evenkeel health` says why", "")
        };
        assert_eq!(words(Some(0), &[Some(0), Some(1)]), "");
        assert_eq!(words(Some(0), &[Some(0), None]), "there is no leader in partition 2");
        assert_eq!(
            words(None, &[None, None]),
            "there is no leader in the system group and in partitions 1, 2"
        );
    }
}
