//! `POST /cluster/v2/partitions/{id}/verify`: compares the replicas of a partition, and streams the progress
//! and the result as JSON lines.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{Extensions, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Extension, Router};
use evenkeel_controller::audit::{Entry, STORED_WAIT};
use evenkeel_protocol::{NodeId, PartitionId};
use serde_json::{Value, json};
use tokio::sync::{Semaphore, mpsc, watch};

use super::audit::StartedOnly;
use super::records::Parameters;
use super::routes::{HttpState, problem_with};
use super::{grpc_problem, partitions};
use crate::refusals::Refusal;
use crate::verify::hashing::{Progress, hash_replicas, quarantine};
use crate::verify::verdict::{Comparison, compare};

/// Partitions that one gateway verifies at once. Each reads all of its records on every replica.
const VERIFICATIONS_MAX: usize = 4;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) fn routes() -> Router<HttpState> {
    let permits = Extension(Arc::new(Semaphore::new(VERIFICATIONS_MAX)));
    Router::new().route("/cluster/v2/partitions/{id}/verify", post(verify)).layer(permits)
}

async fn verify(
    State(state): State<HttpState>,
    Extension(permits): Extension<Arc<Semaphore>>,
    Path(id): Path<String>,
    uri: Uri,
    extensions: Extensions,
) -> Response {
    if let Err(refusal) = Parameters::of(&uri, &[]) {
        return grpc_problem::response(&refusal.into(), &uri);
    }
    let topology = state.topology.borrow().clone();
    let Some(view) = id.parse().ok().and_then(|id| topology.partition(PartitionId(id))) else {
        return match topology.partitions_count {
            0 => grpc_problem::response(&Refusal::NoTopology.into(), &uri),
            count => partitions::unknown(&uri, &id, count),
        };
    };
    if view.replicas.is_empty() {
        let detail = format!("no broker with a replica of partition {id} has been reached; start them");
        return problem_with(StatusCode::SERVICE_UNAVAILABLE, &uri, detail, json!({"reason": "NO_BROKER"}));
    }
    let Ok(permit) = permits.try_acquire_owned() else {
        let detail = format!("{VERIFICATIONS_MAX} partitions are being verified; retry when one is done");
        let reason = json!({"reason": "TOO_MANY_VERIFICATIONS"});
        return problem_with(StatusCode::TOO_MANY_REQUESTS, &uri, detail, reason);
    };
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
        unsent.poll_recv(cx).map(|line| line.map(|line| Ok::<_, Infallible>(format!("{line}\n"))))
    });
    let headers = [(header::CONTENT_TYPE, "application/x-ndjson"), (header::CACHE_CONTROL, "no-store")];
    (headers, Extension(StartedOnly), Body::from_stream(body)).into_response()
}

struct Verification {
    state: HttpState,
    partition: PartitionId,
    replicas: Vec<NodeId>,
    /// Who asked, for the audit.
    caller: Entry,
}

impl Verification {
    /// Ends without a result if the client hangs up or the gateway stops while the replicas hash.
    async fn run(self, lines: mpsc::Sender<Value>) {
        // The result has a slot of its own. Progress is dropped while the client does not read.
        let Ok(last_line) = lines.reserve().await else { return };
        let progress = watch::Sender::new(Progress::new());
        let mut hashing =
            Box::pin(hash_replicas(&self.state.router, self.partition, &self.replicas, &progress));
        let mut tick = tokio::time::interval(PROGRESS_INTERVAL);
        let hashes = loop {
            tokio::select! {
                hashes = &mut hashing => break hashes,
                _ = tick.tick() => drop(lines.try_send(progress_json(self.partition, &progress.borrow()))),
                () = lines.closed() => return,
                () = self.state.stopping.cancelled() => return,
            }
        };
        let comparison = compare(self.partition, hashes);
        let mut quarantines = BTreeMap::new();
        for node in comparison.outvoted() {
            quarantines.insert(node, self.quarantine(node, comparison.position.unwrap_or_default()).await);
        }
        last_line.send(result_json(&comparison, &quarantines));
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

fn progress_json(partition: PartitionId, progress: &Progress) -> Value {
    json!({
        "event": "progress",
        "partitionId": partition,
        "recordsHashed": progress.values().map(|(hashed, _)| hashed).sum::<u64>(),
        "recordsTotal": progress.values().map(|(_, total)| total).sum::<u64>(),
    })
}

fn result_json(comparison: &Comparison, quarantines: &BTreeMap<NodeId, Result<(), String>>) -> Value {
    let replicas = comparison.replicas.iter().map(|(node, replica)| {
        let hashed = replica.as_ref().ok();
        json!({
            "nodeId": node,
            "records": hashed.map(|hashed| hashed.records),
            "hash": hashed.map(|hashed| format!("{:016x}", hashed.hash)),
            "notVerified": replica.as_ref().err().map(<&str>::from),
        })
    });
    let mut problems = comparison.problems();
    let mut quarantined = Vec::new();
    for (node, result) in quarantines {
        match result {
            Ok(()) => quarantined.push(node),
            Err(why) => problems
                .push(format!("broker {node} may still serve its replica ({why}); stop that broker now")),
        }
    }
    json!({
        "event": "result",
        "partitionId": comparison.partition,
        "verdict": comparison.verdict,
        "position": comparison.position,
        "replicas": replicas.collect::<Vec<_>>(),
        "groups": comparison.groups,
        "quarantined": quarantined,
        "problems": problems,
    })
}
