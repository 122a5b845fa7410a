//! An operator who changes the membership all the time, through a gateway of their own. It crashes with that
//! gateway, and remembers nothing.

use std::time::Duration;

use axum::Router;
use evenkeel_api::changes::{Change, ChangeList, ChangeRequest, ChangeStatus, Map, MapPartition};
use evenkeel_gateway::{InProcess, Options};
use http::StatusCode;
use tokio::time::sleep;

use crate::change_requests::{Requests, voters_min};
use crate::checker::Shared;
use crate::http_call::{self, Answer};
use crate::machine::contacts;
use crate::memberships::Nodes;
use crate::rng::SeededRng;
use crate::shape::Shape;
use crate::{direct_calls, network};

const CHANGES: &str = "/cluster/v2/changes";

struct ChangeOperator {
    /// Built once: that takes longer than a call.
    routes: Router,
    shared: Shared,
    rng: SeededRng,
    requests: Requests,
}

/// One incarnation of the gateway and its operator.
pub async fn run(seed: u64, shared: Shared, shape: Shape) -> turmoil::Result {
    let started_at = shared.lock().now;
    let rng = |purpose: &str| SeededRng::new(seed, &format!("{purpose} from {started_at:?}"));
    let mut options = Options::default();
    options.cluster.brokers = contacts(shape.brokers);
    tokio::spawn(direct_calls::transfer_to_learners(shared.clone(), rng("learners")));
    let gateway = InProcess::start(&options, &network::dialer())?;
    let mut operator = ChangeOperator {
        routes: gateway.api(),
        shared,
        rng: rng("changes"),
        requests: Requests::new(rng("requests"), shape.changes.is_some_and(|changes| changes.only_moves)),
    };
    while !operator.shared.lock().quiet {
        // An error means that the cluster cannot answer now.
        let _ = operator.act().await;
        sleep(operator.rng.millis(50, 400)).await;
    }
    loop {
        let layout = operator.final_layout().await;
        operator.shared.lock().final_layout = layout;
        sleep(Duration::from_millis(250)).await;
    }
}

impl ChangeOperator {
    async fn act(&mut self) -> Result<(), String> {
        if let Some(running) = self.running().await? {
            // More often if it is stalled, as when its target has died.
            if self.rng.percent(if running.stalled.is_some() { 10 } else { 2 }) {
                let status =
                    self.call("DELETE", &format!("{CHANGES}/{}", running.id), Vec::new()).await.status;
                self.shared
                    .lock()
                    .event("cancels", &format!("operator: cancel change {}: {status}", running.id));
            }
            return Ok(());
        }
        let map = self.map().await?;
        let Some((request, is_dead)) = self.requests.next(&map) else { return Ok(()) };
        if is_dead {
            self.shared.lock().to_kill = request.remove.first().map(|node| *node as usize);
            sleep(self.rng.millis(500, 2_500)).await;
        }
        self.start(&request, &voters_min(&map, &request)).await
    }

    async fn start(&self, request: &ChangeRequest, voters_min: &[usize]) -> Result<(), String> {
        // Before it is sent: a request that fails may take effect all the same.
        self.allow_voters(voters_min, usize::min);
        let json = serde_json::to_vec(request).map_err(|error| error.to_string())?;
        let answer = self.call("POST", CHANGES, json).await;
        let (counted, said) = match answer.json::<Change>() {
            Ok(change) if answer.status == StatusCode::ACCEPTED => {
                // Every earlier change has ended.
                self.allow_voters(voters_min, |_, least| least);
                let moves =
                    change.moves.iter().map(|planned| (planned.partition_id, planned.from, planned.to));
                (
                    "changes",
                    format!("change {}: {}: {:?}", change.id, change.summary, moves.collect::<Vec<_>>()),
                )
            }
            Ok(change) => ("changes that were met", change.summary),
            Err(problem) => ("changes refused", format!("{request:?}: {problem}")),
        };
        self.shared.lock().event(counted, &format!("operator: {said}"));
        Ok(())
    }

    fn allow_voters(&self, voters_min: &[usize], combine: impl Fn(usize, usize) -> usize) {
        for (group, least) in self.shared.lock().groups.iter_mut().zip(voters_min) {
            let known = &mut group.safety.memberships.voters_min;
            *known = combine(*known, *least);
        }
    }

    /// See [`Checker::final_layout`](crate::checker::Checker::final_layout).
    async fn final_layout(&self) -> Result<Vec<Nodes>, String> {
        if let Some(Change { id, summary, stalled, .. }) = self.running().await? {
            return Err(format!("change {id} ({summary}) has not ended; stalled: {stalled:?}"));
        }
        let placed = |partition: &MapPartition| match partition.target {
            Some(_) => Err(format!("no change runs, but the map still moves {partition:?}")),
            None => Ok(partition.replicas.iter().map(|replica| replica.node_id as usize).collect()),
        };
        self.map().await?.partitions.iter().map(placed).collect()
    }

    async fn running(&self) -> Result<Option<Change>, String> {
        let ChangeList { changes } = self.call("GET", CHANGES, Vec::new()).await.json()?;
        let is_running = |status| matches!(status, ChangeStatus::Running | ChangeStatus::Cancelling);
        Ok(changes.into_iter().find(|change| change.status.known().is_some_and(is_running)))
    }

    async fn map(&self) -> Result<Map, String> {
        self.call("GET", "/cluster/v2/map", Vec::new()).await.json()
    }

    async fn call(&self, method: &str, path: &str, json: Vec<u8>) -> Answer {
        let answer = http_call::call(self.routes.clone(), method, path, json).await;
        if answer.status == StatusCode::INTERNAL_SERVER_ERROR {
            self.shared.lock().fail(format!("{method} {path}: {answer}"));
        }
        answer
    }
}
