//! `POST /cluster/v2/partitions/{id}/verify`: compares the replicas of a partition, searches it for misplaced
//! records, and streams the progress and the result as JSON lines.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::Extension;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{Extensions, StatusCode, Uri, header};
use axum::response::IntoResponse;
use evenkeel_api::misplaced::MisplacedRecords;
use evenkeel_api::problem::Reason;
use evenkeel_api::verify::{
    self as api, Verdict, VerifiedReplica, VerifyEvent, VerifyProgress, VerifyResult,
};
use evenkeel_controller::audit::{Entry, STORED_WAIT};
use evenkeel_protocol::{NodeId, PartitionId};
use futures::StreamExt;
use tokio::sync::{mpsc, watch};
use tokio::time::Interval;

use super::api_error::{ApiError, ApiResult};
use super::audit::StartedOnly;
use super::errors::{BAD_REQUEST, NOT_FOUND, UNAVAILABLE};
use super::event_streams::UNBUFFERED;
use super::operation::{Operation, integer_from, post};
use super::partitions;
use super::query::Parameters;
use super::rules::Rules;
use super::state::SharedState;
use crate::records::misplaced::{self, Summary};
use crate::records_json::deleted_json;
use crate::refusals::Refusal;
use crate::revocation::Revocation;
use crate::verify::hashing::{Progress, hash_replicas, quarantine};
use crate::verify::verdict::{Comparison, NotVerified, compare};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn operations() -> Vec<Operation> {
    vec![
        post("/cluster/v2/partitions/{id}/verify", verify, Rules::audited("verify").of("partition "))
            .named("verifyPartition", "Hashes the records of every replica and compares them")
            .description("Quarantines a replica that differs from a majority, and counts misplaced records. Closing the connection cancels the work.")
            .path_parameter("id", integer_from(0), "The partition's id; 0 for the system group")
            .typed::<VerifyEvent>(200, "application/x-ndjson", "JSON lines: progress once a second, then the result")
            .problem(429, "This gateway is already verifying four partitions")
            .errors(&[BAD_REQUEST, NOT_FOUND, UNAVAILABLE]),
    ]
}

async fn verify(
    State(state): State<SharedState>,
    Path(id): Path<String>,
    uri: Uri,
    extensions: Extensions,
) -> ApiResult {
    Parameters::of(&uri, &[])?;
    let topology = state.topology.borrow().clone();
    let Some(view) = id.parse().ok().and_then(|id| topology.partition(PartitionId(id))) else {
        return Err(match topology.partitions_count {
            0 => Refusal::NoTopology.into(),
            count => partitions::unknown(&id, count),
        });
    };
    if view.replicas.is_empty() {
        let detail = format!(
            "no broker with a replica of partition {id} has been reached; `evenkeel health` names the remedy"
        );
        return Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, detail, Reason::NoBroker));
    }
    let permit = state.permits.verifications.acquire(1).map_err(|full| {
        ApiError::new(StatusCode::TOO_MANY_REQUESTS, full.to_string(), Reason::TooManyVerifications)
    })?;
    let (who, source) = evenkeel_server::http::sender(&extensions);
    let caller = Entry { who, source: source.map(|source| source.to_string()), ..Entry::default() };
    let verification = Verification { state, partition: view.id, replicas: view.replicas.clone(), caller };
    let (lines, mut unsent) = mpsc::channel(2);
    // A task of its own, so that a client that stops reading neither holds the permit nor delays a quarantine.
    tokio::spawn(async move {
        let _permit = permit;
        verification.run(lines).await;
    });
    let body = futures::stream::poll_fn(move |cx| {
        unsent.poll_recv(cx).map(|line| line.map(|line| serde_json::to_string(&line).map(|json| json + "\n")))
    });
    let body = body.take_until(Revocation::of(&extensions).happened());
    let headers = [(header::CONTENT_TYPE, "application/x-ndjson"), (header::CACHE_CONTROL, "no-store")];
    Ok((headers, [UNBUFFERED], Extension(StartedOnly), Body::from_stream(body)).into_response())
}

struct Verification {
    state: SharedState,
    partition: PartitionId,
    replicas: Vec<NodeId>,
    /// The caller, for the audit log.
    caller: Entry,
}

impl Verification {
    /// Ends without a result if the client disconnects or the gateway stops while it reads records.
    async fn run(self, lines: mpsc::Sender<VerifyEvent>) {
        // The result has a slot of its own. Progress is dropped while the client does not read.
        let Ok(last_line) = lines.reserve().await else { return };
        let (hashed, scanned) = (watch::Sender::new(Progress::new()), watch::Sender::new(0));
        let progress = || progress_json(self.partition, &hashed.borrow(), *scanned.borrow());
        let mut tick = tokio::time::interval(PROGRESS_INTERVAL);
        let hashing = Box::pin(hash_replicas(&self.state.router, self.partition, &self.replicas, &hashed));
        let Some(hashes) = self.reporting(hashing, &mut tick, &lines, progress).await else { return };
        let comparison = compare(self.partition, hashes);
        let mut quarantines = BTreeMap::new();
        for node in comparison.outvoted() {
            quarantines.insert(node, self.quarantine(node, comparison.position.unwrap_or_default()).await);
        }
        let mut result = result_json(&comparison, &quarantines);
        // The search reads the leader, which says nothing about replicas that differ from it.
        if comparison.groups.len() == 1 {
            let on_progress = |records| _ = scanned.send_replace(records);
            let search = Box::pin(misplaced::summarize(&self.state.colocations, self.partition, on_progress));
            let Some(found) = self.reporting(search, &mut tick, &lines, progress).await else { return };
            add_misplaced(&mut result, found);
        }
        last_line.send(VerifyEvent::Result(result));
    }

    /// Sends progress until `work` is done. `None` if the client disconnects or the gateway stops.
    async fn reporting<T>(
        &self,
        mut work: impl Future<Output = T> + Unpin,
        tick: &mut Interval,
        lines: &mpsc::Sender<VerifyEvent>,
        progress: impl Fn() -> VerifyEvent,
    ) -> Option<T> {
        loop {
            tokio::select! {
                done = &mut work => return Some(done),
                _ = tick.tick() => drop(lines.try_send(progress())),
                () = lines.closed() => return None,
                () = self.state.stopping.cancelled() => return None,
            }
        }
    }

    async fn quarantine(&self, node: NodeId, position: u64) -> Result<(), String> {
        let result = quarantine(&self.state.router, node, self.partition, position).await;
        let entry = Entry {
            action: "quarantine".into(),
            target: Some(format!("partition {} on broker {node}", self.partition)),
            outcome: if result.is_ok() { "done" } else { "failed" }.into(),
            detail: result.clone().err(),
            ..self.caller.clone()
        };
        self.state.audit.record(entry, STORED_WAIT).await;
        result
    }
}

fn progress_json(partition: PartitionId, progress: &Progress, records_scanned: u64) -> VerifyEvent {
    VerifyEvent::Progress(VerifyProgress {
        partition_id: partition.0,
        records_hashed: progress.values().map(|(hashed, _)| hashed).sum(),
        records_total: progress.values().map(|(_, total)| total).sum(),
        records_scanned,
        ..VerifyProgress::default()
    })
}

fn result_json(comparison: &Comparison, quarantines: &BTreeMap<NodeId, Result<(), String>>) -> VerifyResult {
    let replicas = comparison.replicas.iter().map(|(node, replica)| {
        let hashed = replica.as_ref().ok();
        VerifiedReplica {
            node_id: node.0,
            records: hashed.map(|hashed| hashed.records),
            hash: hashed.map(|hashed| format!("{:016x}", hashed.hash)),
            not_verified: replica.as_ref().err().map(|why| not_verified(why).into()),
        }
    });
    let mut problems = comparison.problems();
    let mut quarantined = Vec::new();
    for (node, result) in quarantines {
        match result {
            Ok(()) => quarantined.push(node.0),
            Err(why) => problems
                .push(format!("broker {node} may still serve its replica ({why}); stop that broker now")),
        }
    }
    VerifyResult {
        partition_id: comparison.partition.0,
        verdict: comparison.verdict.into(),
        position: comparison.position,
        replicas: replicas.collect(),
        groups: comparison.groups.iter().map(|group| group.iter().map(|node| node.0).collect()).collect(),
        quarantined,
        problems,
        ..VerifyResult::default()
    }
}

/// A verdict other than `Consistent` stays.
fn add_misplaced(result: &mut VerifyResult, found: Result<Summary, Refusal>) {
    let verdict = match found {
        Ok(Summary { count, examples }) => {
            result.misplaced =
                Some(MisplacedRecords { count, examples: examples.iter().map(deleted_json).collect() });
            if count == 0 {
                return;
            }
            result.problems.push(format!(
                "records that belong to other partitions cannot be read, and it has {count}; run \
                 `evenkeel verify --repair --partition {}`",
                result.partition_id
            ));
            Verdict::Misplaced
        }
        Err(refusal) => {
            result.problems.push(format!(
                "it was not searched for misplaced records ({refusal}); follow `evenkeel health`, and verify again"
            ));
            Verdict::Incomplete
        }
    };
    if result.verdict == Verdict::Consistent {
        result.verdict = verdict.into();
    }
}

fn not_verified(why: &NotVerified) -> api::NotVerified {
    match why {
        NotVerified::Unreachable => api::NotVerified::Unreachable,
        NotVerified::Quarantined => api::NotVerified::Quarantined,
        NotVerified::NoMarker(_) => api::NotVerified::NoMarker,
        NotVerified::OtherPosition => api::NotVerified::OtherPosition,
        NotVerified::Failed(_) => api::NotVerified::Failed,
    }
}
