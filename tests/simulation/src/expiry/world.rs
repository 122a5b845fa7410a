//! The users' two gateways, what was acknowledged, and what a watch has seen of it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use evenkeel_client::Operation;
use evenkeel_gateway::InProcess;
use evenkeel_protocol::Cursor;
use evenkeel_protocol::v1::watch_event::Kind;
use evenkeel_protocol::v1::{RequestId, WatchRequest};
use evenkeel_protocol::v2::records_server::Records;
use evenkeel_protocol::v2::{WriteRequest, WriteResponse};
use futures::StreamExt;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tonic::{Code, Request};

use crate::checker::Shared;
use crate::rng::SeededRng;
use crate::scripted::{POLL_INTERVAL, until};

/// The keys with this prefix are watched.
pub const SHORT_LIVED: &str = "short/";
/// An expiry may be this late, and as much again for each election.
const LATENESS_MAX: Duration = Duration::from_secs(2);

/// An acknowledged put or touch.
struct Renewal {
    sent: Instant,
    acknowledged: Instant,
    ttl: Duration,
    terms: u64,
}

#[derive(Default)]
pub struct History {
    /// By key and position.
    renewals: BTreeMap<(Bytes, u64), Renewal>,
    /// The same, with when it was seen, and the terms then.
    expiries: BTreeMap<(Bytes, u64), (Instant, u64)>,
    pub present: BTreeSet<Bytes>,
}

pub struct World {
    pub gateways: [InProcess; 2],
    pub shared: Shared,
    pub partitions: u32,
    pub history: Mutex<History>,
}

impl World {
    pub fn is_quiet(&self) -> bool {
        self.shared.lock().quiet
    }

    /// Grows with every election.
    fn terms(&self) -> u64 {
        let checker = self.shared.lock();
        (1..=self.partitions)
            .filter_map(|id| checker.replicas_of(id).iter().map(|(_, seen)| seen.term).max())
            .sum()
    }

    /// Repeats a write until its outcome is known. `None` if its condition has failed.
    pub async fn write(&self, rng: &mut SeededRng, operation: Operation) -> Result<Option<WriteResponse>> {
        let request = WriteRequest {
            operations: vec![operation.into()],
            request_id: Some(RequestId { client_id: rng.number(), sequence: 1 }),
            fence: None,
        };
        until("a write", async || {
            match self.gateways[rng.index(2)].records_v2().write(Request::new(request.clone())).await {
                Err(status) if status.code() == Code::FailedPrecondition => Ok(None),
                written => Ok(Some(written?.into_inner())),
            }
        })
        .await
    }

    /// As [`Self::write`], for a put or touch that gives `key` this TTL.
    pub async fn renew(
        &self,
        rng: &mut SeededRng,
        key: &Bytes,
        ttl: Duration,
        operation: Operation,
    ) -> Result<Option<WriteResponse>> {
        let (sent, terms) = (Instant::now(), self.terms());
        let written = self.write(rng, operation).await?;
        if let Some(written) = &written {
            self.history.lock().renewals.insert(
                (key.clone(), written.position),
                Renewal { sent, acknowledged: Instant::now(), ttl, terms },
            );
        }
        Ok(written)
    }

    /// Returns only if an expiry is missed or repeated.
    pub async fn watch(&self) -> Result<()> {
        let mut cursor =
            Cursor { cluster: None, positions: (1..=self.partitions).map(|id| (id, 0)).collect() };
        loop {
            sleep(POLL_INTERVAL).await;
            let request =
                WatchRequest { prefix: SHORT_LIVED.into(), after: cursor.after(), ..WatchRequest::default() };
            let Ok(changes) = self.gateways[0].records_v2().watch(Request::new(request)).await else {
                continue;
            };
            let mut changes = Box::pin(changes.into_inner());
            while let Some(Ok(changes)) = changes.next().await {
                cursor.reach(changes.partition_id, changes.position);
                for event in changes.events {
                    let (kind, record, mut history) =
                        (event.kind(), event.record.unwrap_or_default(), self.history.lock());
                    if kind == Kind::Put {
                        ensure!(
                            history.present.insert(record.key.clone()) == (record.version == 1),
                            "the watch has missed an expiry before {record:?}"
                        );
                        continue;
                    }
                    ensure!(
                        event.expired && history.present.remove(&record.key),
                        "a delete is no first expiry: {record:?}"
                    );
                    history.expiries.insert((record.key, record.position), (Instant::now(), self.terms()));
                    self.shared.lock().count("expiries");
                }
            }
        }
    }

    /// Returns only if a partition's clock goes back along its log.
    pub async fn watch_clocks(&self) -> Result<()> {
        let mut latest = BTreeMap::<u32, (u64, u64)>::new();
        loop {
            sleep(POLL_INTERVAL).await;
            for id in 1..=self.partitions {
                let before = latest.entry(id).or_default();
                for (_, seen) in self.shared.lock().replicas_of(id) {
                    let (applied, clock_ms) = (*seen.reader.applied().borrow(), seen.reader.clock_ms());
                    if applied > before.0 {
                        ensure!(
                            clock_ms >= before.1,
                            "the clock of partition {id} went back to {clock_ms} ms"
                        );
                        *before = (applied, clock_ms);
                    }
                }
            }
        }
    }

    pub fn check_expiries(&self, only_elections: bool) -> Result<()> {
        let history = self.history.lock();
        for (expiry, (seen, terms)) in &history.expiries {
            let Some((_, last)) = history.renewals.range(..expiry).next_back() else { continue };
            let (lived, late) =
                (*seen - last.sent, seen.saturating_duration_since(last.acknowledged + last.ttl));
            ensure!(lived >= last.ttl, "{expiry:?} has expired after {lived:?} of {:?}", last.ttl);
            let elections = terms.saturating_sub(last.terms) as u32;
            ensure!(
                !only_elections || late <= LATENESS_MAX * (1 + elections),
                "{expiry:?} has expired {late:?} late, after {elections} elections"
            );
        }
        Ok(())
    }

    /// The replicas of a partition must come to hold the same deadlines.
    pub fn check_deadlines(&self) -> Result<()> {
        for id in 1..=self.partitions {
            let mut held = BTreeSet::new();
            for (_, seen) in self.shared.lock().replicas_of(id) {
                let deadlines = seen.reader.deadlines(&Default::default(), u64::MAX, usize::MAX)?;
                ensure!(
                    deadlines.len() as u64 == seen.reader.expiring(),
                    "partition {id} miscounts its deadlines"
                );
                held.insert(deadlines);
            }
            ensure!(held.len() == 1, "the replicas of partition {id} have different deadlines: {held:?}");
        }
        Ok(())
    }
}
