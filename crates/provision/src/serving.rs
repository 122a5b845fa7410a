//! Finds out whether a cluster that is to be given up serves. Such a cluster has writes that its successor would lack.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use evenkeel_admin::client::cluster_api::ClusterApi;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::EXIT_AUTH;
use evenkeel_admin::polling::{EXTRAS_TIMEOUT, with_timeout};
use evenkeel_api::health::Assessment;
use futures::future::join_all;

use crate::context;
use crate::error::Error;
use crate::folder::Folder;

/// Brokers that all run have elected their leaders within this time.
pub const ELECTION_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The tokens with which to read a cluster's state. No gateway knows a new token of the operator yet, so the others may
/// have to do.
pub const TOKEN_HOLDERS: [&str; 3] = ["operator", "backup", "app"];

/// The verdicts of the gateways that respond, by the URL of their API.
#[derive(Debug, Default)]
pub struct Verdicts(pub BTreeMap<String, Assessment>);

impl Verdicts {
    /// Asks each gateway of the folder's context, and those at `others`, since one that is cut off does not see that the
    /// rest serves. Waits for elections that are due.
    pub async fn ask(folder: &Folder, others: impl IntoIterator<Item = String>) -> Result<Self, Error> {
        let connection = context::connection(folder)?;
        let urls: BTreeSet<String> = connection.apis().into_iter().chain(others).collect();
        let began = Instant::now();
        loop {
            let asked =
                urls.iter().map(async |url| Some((url.clone(), health(folder, &connection, url).await?)));
            let verdicts = Self(join_all(asked).await.into_iter().flatten().collect());
            if !verdicts.awaits_election() || began.elapsed() >= ELECTION_TIMEOUT {
                return Ok(verdicts);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// The verdict of a gateway that has a leader for every partition.
    pub fn serving(&self) -> Option<&Assessment> {
        self.0.values().find(|health| health.partitions > 0 && health.leaderless == 0)
    }

    fn awaits_election(&self) -> bool {
        let has_quorums = |health: &Assessment| health.partitions > 0 && health.quorum_margin_min >= 0;
        self.serving().is_none() && self.0.values().any(has_quorums)
    }

    /// Whether a gateway on this host has responded.
    pub fn has_heard(&self, host: &str) -> bool {
        self.0.keys().any(|url| url.contains(&format!("//{host}:")))
    }
}

async fn health(folder: &Folder, connection: &Connection, url: &str) -> Option<Assessment> {
    for token_file in TOKEN_HOLDERS.map(|holder| folder.token_path(holder)) {
        let Ok(http) = (Connection { token_file: Some(token_file), ..connection.clone() }).http() else {
            continue;
        };
        match with_timeout(EXTRAS_TIMEOUT, Box::pin(ClusterApi::new(http, vec![url.to_owned()]).health()))
            .await
        {
            Err(failure) if failure.code == EXIT_AUTH => {}
            answer => return answer.ok(),
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_gateway_that_sees_all_leaders_decides() {
        let health = |partitions, leaderless, quorum_margin_min| Assessment {
            partitions,
            leaderless,
            quorum_margin_min,
            ..Assessment::default()
        };
        for (case, other, serves, awaits_election) in [
            ("the others serve", health(3, 0, 0), true, false),
            ("they have just returned", health(3, 3, 0), false, true),
            ("they are too few", health(3, 1, -1), false, false),
            ("their gateway knows nothing", health(0, 0, 0), false, false),
        ] {
            let cut_off = health(3, 3, -1);
            let verdicts = Verdicts([("https://a:1".into(), cut_off), ("https://b:1".into(), other)].into());
            assert_eq!(verdicts.serving().is_some(), serves, "{case}");
            assert_eq!(verdicts.awaits_election(), awaits_election, "{case}");
        }
    }
}
