//! How `lock` and `elect` wait, and give up.

use std::time::Duration;

use clap::Args;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::note;
use evenkeel_client::{Client, ClientError};
use evenkeel_input::parse_duration;
use evenkeel_protocol::v1::Consistency;
use futures::FutureExt;
use tokio::time::{sleep, timeout};

/// A longer wait is reported.
const WAIT_EXPECTED: Duration = Duration::from_secs(1);
/// Time for a contender that gives up to take its attempt back. Otherwise it delays the others until its timeout.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(5);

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

/// Waits for a lock until `stop`. Unless it returns one, it takes the attempt back.
pub async fn acquire<T>(
    client: &Client,
    attempt: impl Future<Output = Result<Option<T>, ClientError>>,
    waiting: &str,
    stop: impl Future<Output = Failure>,
) -> Result<Option<T>, Failure> {
    let reported = async {
        sleep(WAIT_EXPECTED).await;
        note(waiting);
        Box::pin(client.topology()).await.err().iter().for_each(warn);
        std::future::pending().await
    };
    let acquired = tokio::select! {
        lock = attempt => lock.map_err(Failure::from),
        never = reported => never,
        failure = stop => Err(failure),
    };
    if matches!(acquired, Ok(Some(_))) {
        return acquired;
    }
    if acquired.as_ref().is_err_and(Failure::is_transient) && client.settle().now_or_never().is_none() {
        note("the outcome is unknown; taking the attempt back");
    }
    // That happens in the background, which the end of this process would cut short.
    let _ = timeout(WITHDRAW_TIMEOUT, client.settle()).await;
    acquired
}
