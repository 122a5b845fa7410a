//! A program that sends more writes than the cluster can take within their deadlines.

use std::time::{Duration, Instant};

use evenkeel_client::{Client, Options};
use evenkeel_harness::wait_until;
use evenkeel_protocol::v1::Consistency;
use tokio::task::JoinSet;

use super::Draw;
use crate::chaos::cluster::Cluster;

/// As many as one client has in flight.
const CALLERS: usize = 4_096;
const KEYS: usize = 16;
const DEADLINE: Duration = Duration::from_millis(if cfg!(debug_assertions) { 1_000 } else { 500 });

#[derive(Clone, Copy, Debug, Default)]
struct Outcomes {
    acknowledged: u64,
    unknown: u64,
    refused: u64,
}

/// A key's version counts its writes, so it shows whether a refused one was applied.
pub async fn flood(cluster: &Cluster, draw: Draw) {
    let client = Client::new(Options { call_timeout: DEADLINE, ..cluster.site.options("app") }).unwrap();
    let (key, until) = (|number| format!("flood/{}/{number}", draw.seed), Instant::now() + draw.lasts);
    let mut callers: [JoinSet<Outcomes>; KEYS] = Default::default();
    for number in (0..KEYS).cycle().take(CALLERS) {
        callers[number].spawn(keep_writing(client.clone(), key(number), until));
    }
    let (reader, mut all) = (cluster.site.client(), Vec::new());
    for (number, callers) in callers.into_iter().enumerate() {
        let of_key = sum(callers.join_all().await);
        let found = wait_until("a key of the flood", async || {
            reader.get(key(number), Consistency::Linearizable).await.map_err(|error| error.to_string())
        });
        let version = found.await.map_or(0, |record| record.version);
        let possible = of_key.acknowledged..=of_key.acknowledged + of_key.unknown;
        assert!(possible.contains(&version), "{} has version {version} after {of_key:?}", key(number));
        all.push(of_key);
    }
    println!("          {:?}", sum(all));
}

async fn keep_writing(client: Client, key: String, until: Instant) -> Outcomes {
    let mut outcomes = Outcomes::default();
    while Instant::now() < until {
        let next_at = Instant::now() + DEADLINE;
        match client.put(key.clone(), "v", None).await {
            Ok(_) => outcomes.acknowledged += 1,
            Err(error) if error.outcome_is_unknown() => outcomes.unknown += 1,
            Err(error) => {
                assert!(error.may_pass(), "a valid write was refused for good: {error:?}");
                outcomes.refused += 1;
                tokio::time::sleep_until(next_at.into()).await;
            }
        }
    }
    outcomes
}

fn sum(parts: Vec<Outcomes>) -> Outcomes {
    parts.into_iter().fold(Outcomes::default(), |sum, part| Outcomes {
        acknowledged: sum.acknowledged + part.acknowledged,
        unknown: sum.unknown + part.unknown,
        refused: sum.refused + part.refused,
    })
}
