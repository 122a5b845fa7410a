//! The rebalance API of one gateway.

use std::collections::{BTreeMap, BTreeSet};

use http::Method;
use serde_json::{Value, json};

use crate::http::{HttpResponse, http, send};
use crate::waiting::wait_until;

const PATH: &str = "/cluster/v2/rebalance";

/// The results of a transfer that took longer than the leader allows. With `LEADER_CHANGED`, the next
/// candidate was faster than the target.
const OVERRUNS: [&str; 4] =
    ["PAUSE_FAILED", "REPLICATION_TIMED_OUT", "TIMEOUT_NOW_EXHAUSTED", "LEADER_CHANGED"];

/// One gateway's `/cluster/v2/rebalance`.
#[derive(Clone, Debug)]
pub struct RebalanceApi {
    /// URL of the API port, without a path.
    pub base: String,
}

impl RebalanceApi {
    /// `POST` with this body. The response is not checked.
    pub async fn post(&self, body: &Value) -> HttpResponse {
        self.post_as("", &[("content-type", "application/json")], &body.to_string()).await
    }

    /// `POST` with a query (including its `?`), headers and a body of the caller's choice.
    pub async fn post_as(&self, query: &str, headers: &[(&str, &str)], body: &str) -> HttpResponse {
        send(Method::POST, &format!("{}{PATH}{query}", self.base), headers, body.to_owned()).await.unwrap()
    }

    /// Starts a run, which must succeed, and returns its id.
    pub async fn start(&self, body: &Value) -> u64 {
        let response = self.post(body).await;
        let status = (response.status.as_u16(), response.header("rebalance-status"));
        assert_eq!(status, (202, Some("started")), "{}", response.text());
        run_of(&response).unwrap_or_else(|| panic!("no run started: {}", response.text()))
    }

    /// Starts a run and follows it to its end.
    pub async fn run_to_the_end(&self, body: &Value) -> Value {
        let id = self.start(body).await;
        self.finished(id).await
    }

    /// What a run would do now: the response's `runningRebalance`.
    pub async fn dry_run(&self, body: &Value) -> Value {
        let response = self.post_as("?dryRun=true", &[], &body.to_string()).await;
        assert_eq!(
            (response.status.as_u16(), response.header("location")),
            (202, None),
            "{}",
            response.text()
        );
        response.json()["runningRebalance"].take()
    }

    /// `GET` without an id.
    pub async fn balance(&self) -> Value {
        self.get("").await.unwrap()
    }

    /// One run.
    pub async fn run(&self, id: u64) -> Value {
        self.get(&format!("/{id}")).await.unwrap()
    }

    /// The summaries of all runs, newest first.
    pub async fn history(&self) -> Vec<Value> {
        let Value::Array(runs) = self.get("/history").await.unwrap()["rebalances"].take() else {
            panic!("the history is no list")
        };
        runs
    }

    async fn get(&self, path: &str) -> Result<Value, String> {
        let response = http(Method::GET, &format!("{}{PATH}{path}", self.base)).await?;
        if response.status == 200 { Ok(response.json()) } else { Err(response.text()) }
    }

    /// `DELETE`; returns whether a run was in progress.
    pub async fn cancel(&self) -> bool {
        let response = http(Method::DELETE, &format!("{}{PATH}", self.base)).await.unwrap();
        assert_eq!(response.status, 200, "{}", response.text());
        let body = response.json();
        let was_running = body["wasRunning"].as_bool().unwrap();
        assert_eq!(body, json!({"wasRunning": was_running}));
        was_running
    }

    /// Waits until this holds for a run.
    pub async fn wait_for(&self, id: u64, what: &str, holds: impl Fn(&Value) -> bool) -> Value {
        wait_until(&format!("run {id}: {what}"), async || {
            let run = self.get(&format!("/{id}")).await?;
            if holds(&run) { Ok(run) } else { Err(run.to_string()) }
        })
        .await
    }

    /// Waits until a run has ended.
    pub async fn finished(&self, id: u64) -> Value {
        self.wait_for(id, "to end", |run| run["finishedAt"].is_string()).await
    }

    /// Waits until a run of the default policy has ended, and returns it. If it overran, further runs
    /// move what it left, within the bound of [`Overruns`]. Any other failure is left for the test to find.
    pub async fn finished_despite_overruns(&self, id: u64) -> Value {
        let first = self.finished(id).await;
        let mut overruns = Overruns::default();
        if overruns.count(&first) {
            wait_until("further runs to move what overran", async || {
                let response = self.post(&json!({})).await;
                if !response.status.is_success() {
                    return Err(response.text());
                }
                let Some(id) = run_of(&response) else { return Ok(()) };
                let run = self.finished(id).await;
                // If a transfer fails, the next best replica may take the partition.
                let moved = partitions_where(&run, |partition| partition["result"] == "TRANSFERRED");
                if overruns.count(&run) || !moved.is_empty() { Err(run.to_string()) } else { Ok(()) }
            })
            .await;
        }
        first
    }

    /// Waits until a run would give these partitions these leaders. The system group is then available, and
    /// each target has caught up and answers its leader.
    pub async fn wait_until_planned(&self, leaders: &BTreeMap<u32, u64>) {
        assert!(!leaders.is_empty(), "no leaders to wait for");
        wait_until(&format!("a plan with the leaders {leaders:?}"), async || {
            let response = self.post_as("?dryRun=true", &[], "{}").await;
            if response.status != 202 {
                return Err(response.text());
            }
            let plan = response.json()["runningRebalance"].take();
            let is_planned = |(id, node): (&u32, &u64)| {
                let partition = partition_of(&plan, *id);
                let leader = partition["to"].as_str().or(partition["currentLeader"].as_str());
                leader == Some(&node.to_string())
            };
            if leaders.iter().all(is_planned) { Ok(()) } else { Err(plan.to_string()) }
        })
        .await;
    }
}

fn is_overrun(partition: &Value) -> bool {
    OVERRUNS.iter().any(|result| partition["result"] == *result)
}

/// Counts the transfers that *overran*: their leader abandoned them because they took too long.
///
/// A transfer may pause writes for about 90 ms, and no setting raises that. So no precondition rules this out
/// on a busy machine, where a process may wait longer for a CPU. The documented remedy is another run. A test may
/// need only a few, so that transfers which usually fail cannot pass.
#[derive(Debug, Default)]
pub struct Overruns {
    /// The partitions whose transfer was tried.
    tried: BTreeSet<u32>,
    count: usize,
}

impl Overruns {
    /// A busy moment may fail this many transfers, or those of two partitions in three.
    const ALLOWED_MIN: usize = 2;

    /// Adds a run that has ended, and returns whether it overran. Panics if that has happened too often.
    #[track_caller]
    pub fn count(&mut self, run: &Value) -> bool {
        let overran = partitions_where(run, is_overrun).len();
        self.tried.extend(partitions_where(run, |of| is_overrun(of) || of["result"] == "TRANSFERRED"));
        self.count += overran;
        let (count, partitions) = (self.count, self.tried.len());
        if overran > 0 {
            println!("{count} transfers of {partitions} partitions have overrun");
        }
        assert!(
            count <= Self::ALLOWED_MIN.max(partitions * 2 / 3),
            "{count} transfers of {partitions} partitions have overrun, which is more than a busy machine explains: {run}"
        );
        overran > 0
    }
}

/// The id of the run that a response's `Location` names.
pub fn run_of(response: &HttpResponse) -> Option<u64> {
    let location = response.header("location")?;
    let id = location.strip_prefix(PATH)?.strip_prefix('/')?;
    Some(id.parse().unwrap_or_else(|error| panic!("{error}: Location {location}")))
}

/// The partitions of a run for which this holds, in order.
pub fn partitions_where(run: &Value, holds: impl Fn(&Value) -> bool) -> Vec<u32> {
    let partitions = run["partitions"].as_array().unwrap().iter();
    partitions
        .filter(|p| holds(p))
        .map(|p| u32::try_from(p["partitionId"].as_u64().unwrap()).unwrap())
        .collect()
}

/// One partition of a run.
pub fn partition_of(run: &Value, id: u32) -> &Value {
    let mut partitions = run["partitions"].as_array().unwrap().iter();
    partitions.find(|p| p["partitionId"] == id).unwrap_or_else(|| panic!("no partition {id} in {run}"))
}
