//! The HTTP calls of `evenkeel verify`.

use std::time::Duration;

use evenkeel_api::misplaced::{
    DropMisplacedRequest, DroppedMisplaced, MisplacedVersion, MoveMisplacedRequest, MovedMisplaced,
};
use evenkeel_api::partitions::PartitionList;
use evenkeel_api::problem::Problem;
use evenkeel_api::records::Record;
use evenkeel_api::verify::{VerifyLine, VerifyProgress, VerifyResult};
use futures::StreamExt;
use futures::future::select_ok;
use http::Method;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::client::cluster_api::{ClusterApi, PARTITIONS_PATH};
use crate::client::errors::{describe_foreign_error, lacks_route, missing_route};
use crate::client::http::{Http, HttpResponse, join};
use crate::failure::{EXIT_AUTH, Failure};

/// The gateway reports progress once a second, except while it quarantines replicas.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// A result takes a few hundred bytes for each replica, and has five keys at most.
const LINE_BYTES_MAX: usize = 2 << 20;
/// A step of a repair searches, copies and deletes, and each may wait for a leader.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// A gateway that has discovered its cluster.
pub struct VerifyApi {
    http: Http,
    base: String,
    partitions_count: u32,
}

impl VerifyApi {
    /// Chooses the first gateway that names the partitions.
    pub async fn connect(http: Http, api: &ClusterApi) -> Result<Self, Failure> {
        let gateways = api.of_each_gateway();
        if gateways.is_empty() {
            return Err(Failure::usage("no gateway is named; give --gateway or --api"));
        }
        let attempts = gateways.into_iter().map(|one| Box::pin(Self::connect_to(http.clone(), one)));
        select_ok(attempts).await.map(|(api, _)| api)
    }

    async fn connect_to(http: Http, gateway: ClusterApi) -> Result<Self, Failure> {
        let base = gateway.base().await?;
        let url = join(&base, PARTITIONS_PATH);
        let response = http.get(&url).await?;
        let list = serde_json::from_slice::<PartitionList>(&response.body).ok();
        match list.map(|list| list.partitions.len() as u32) {
            None => Err(refusal(&url, &response)),
            Some(0) => Err(Failure::unreachable(format!("the gateway at {base} has reached no broker yet"))),
            Some(partitions_count) => Ok(Self { http, base, partitions_count }),
        }
    }

    pub fn partitions_count(&self) -> u32 {
        self.partitions_count
    }

    /// Verifies one partition. Returns the result with its original JSON.
    pub async fn verify(
        &self,
        partition: u32,
        on_progress: impl Fn(VerifyProgress),
    ) -> Result<(VerifyResult, Value), Failure> {
        let url = join(&self.base, &format!("{PARTITIONS_PATH}/{partition}/verify"));
        let mut body = match self.http.stream(&Method::POST, &url).await? {
            Ok(body) => body,
            Err(response) => return Err(refusal(&url, &response)),
        };
        let no_result = |why: &dyn std::fmt::Display| {
            Failure::timed_out(format!(
                "partition {partition} has no result: {why}; run `evenkeel verify` again"
            ))
        };
        let mut unread = Vec::new();
        while unread.len() <= LINE_BYTES_MAX {
            let piece = tokio::time::timeout(SILENCE_MAX, body.next()).await;
            let piece = piece.map_err(|_| no_result(&"the gateway stopped responding"))?;
            let piece = piece.ok_or_else(|| no_result(&"the gateway stopped"))?;
            unread.extend_from_slice(&piece.map_err(|error| no_result(&error))?);
            while let Some(end) = unread.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = unread.drain(..=end).collect();
                let raw: Value = serde_json::from_slice(&line).map_err(|error| no_result(&error))?;
                match VerifyLine::deserialize(&raw).map_err(|error| no_result(&error))? {
                    VerifyLine::Progress(progress) => on_progress(progress),
                    VerifyLine::Result(verified) => return Ok((verified, raw)),
                    VerifyLine::Unknown => {}
                }
            }
        }
        Err(no_result(&"a line of the response is too long"))
    }

    /// Moves the next misplaced records of a partition to their own partitions.
    pub async fn move_misplaced(
        &self,
        partition: u32,
        page_token: Option<String>,
    ) -> Result<MovedMisplaced, Failure> {
        self.repair(partition, "move", json!(MoveMisplacedRequest { page_token })).await
    }

    /// Deletes the misplaced records that [`Self::move_misplaced`] has reported as superseded.
    pub async fn drop_misplaced(
        &self,
        partition: u32,
        records: Vec<Record>,
    ) -> Result<DroppedMisplaced, Failure> {
        let named = |Record { key, key_base64, version, .. }| MisplacedVersion { key, key_base64, version };
        let request = DropMisplacedRequest { records: records.into_iter().map(named).collect() };
        self.repair(partition, "drop", json!(request)).await
    }

    async fn repair<T: DeserializeOwned>(
        &self,
        partition: u32,
        step: &str,
        body: Value,
    ) -> Result<T, Failure> {
        let url = join(&self.base, &format!("{PARTITIONS_PATH}/{partition}/misplaced/{step}"));
        let response = self.http.with_timeout(STEP_TIMEOUT).send(&Method::POST, &url, Some(&body)).await?;
        let parsed = serde_json::from_slice(&response.body).ok().filter(|_| response.status.is_success());
        parsed.ok_or_else(|| refusal(&url, &response))
    }
}

fn refusal(url: &str, response: &HttpResponse) -> Failure {
    if lacks_route(response) {
        return missing_route(url);
    }
    let problem = serde_json::from_slice::<Problem>(&response.body).ok();
    match (response.status.as_u16(), problem.map(|problem| problem.detail)) {
        (401 | 403, Some(detail)) => Failure::new(EXIT_AUTH, detail),
        (_, Some(detail)) => Failure::refused(detail),
        (_, None) => Failure::unreachable(describe_foreign_error(url, response)),
    }
}
