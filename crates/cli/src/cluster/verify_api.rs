//! The HTTP calls of `evenkeel verify`.

use std::time::Duration;

use futures::StreamExt;
use futures::future::select_ok;
use http::{Method, StatusCode};
use serde::Deserialize;
use serde_json::Value;

use crate::cluster::http::{Answer, Http, join};
use crate::output::outcome::{EXIT_AUTH, Failure};

const PARTITIONS_PATH: &str = "/cluster/v2/partitions";
/// The gateway reports progress once a second, except while it quarantines replicas.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// A result takes a few hundred bytes for each replica.
const LINE_BYTES_MAX: usize = 1 << 20;

/// Summed over the replicas of one partition.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Progress {
    pub records_hashed: u64,
    pub records_total: u64,
}

/// The result for one partition.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Verified {
    pub partition_id: u32,
    pub verdict: String,
    pub position: Option<u64>,
    pub replicas: Vec<VerifiedReplica>,
    pub quarantined: Vec<u64>,
    pub problems: Vec<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VerifiedReplica {
    pub node_id: u64,
    pub records: Option<u64>,
    pub hash: Option<String>,
}

impl Verified {
    /// Whether every replica was hashed, and all agree.
    pub fn is_consistent(&self) -> bool {
        self.verdict == "CONSISTENT"
    }
}

#[derive(Deserialize)]
#[serde(tag = "event", rename_all = "camelCase")]
enum Line {
    Progress(Progress),
    Result(Verified),
    #[serde(other)]
    Unknown,
}

/// One gateway that has found its cluster.
pub struct VerifyApi {
    http: Http,
    base: String,
    partitions_count: u32,
}

impl VerifyApi {
    /// Chooses the first of these API ports that names the partitions.
    pub async fn connect(http: Http, bases: Vec<String>) -> Result<Self, Failure> {
        if bases.is_empty() {
            return Err(Failure::usage("no gateway is named; give --gateway or --api"));
        }
        let attempts = bases.into_iter().map(|base| Box::pin(Self::connect_to(http.clone(), base)));
        select_ok(attempts).await.map(|(api, _)| api)
    }

    async fn connect_to(http: Http, base: String) -> Result<Self, Failure> {
        let url = join(&base, PARTITIONS_PATH);
        let answer = http.get(&url).await?;
        let body: Value = serde_json::from_slice(&answer.body).unwrap_or_default();
        match body["partitions"].as_array().map(|partitions| partitions.len() as u32) {
            None => Err(refusal(&url, &answer)),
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
        on_progress: impl Fn(Progress),
    ) -> Result<(Verified, Value), Failure> {
        let url = join(&self.base, &format!("{PARTITIONS_PATH}/{partition}/verify"));
        let mut body = match self.http.stream(&Method::POST, &url).await? {
            Ok(body) => body,
            Err(answer)
                if answer.status == StatusCode::NOT_FOUND && !answer.text().contains("UNKNOWN_PARTITION") =>
            {
                return Err(Failure::refused(format!(
                    "the gateway at {} cannot verify; upgrade it to 0.2",
                    self.base
                )));
            }
            Err(answer) => return Err(refusal(&url, &answer)),
        };
        let no_result = |why: &dyn std::fmt::Display| {
            Failure::timed_out(format!(
                "partition {partition} has no result: {why}; run `evenkeel verify` again"
            ))
        };
        let mut unread = Vec::new();
        while unread.len() <= LINE_BYTES_MAX {
            let piece = tokio::time::timeout(SILENCE_MAX, body.next()).await;
            let piece = piece.map_err(|_| no_result(&"the gateway fell silent"))?;
            let piece = piece.ok_or_else(|| no_result(&"the gateway stopped"))?;
            unread.extend_from_slice(&piece.map_err(|error| no_result(&error))?);
            while let Some(end) = unread.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = unread.drain(..=end).collect();
                let raw: Value = serde_json::from_slice(&line).map_err(|error| no_result(&error))?;
                match Line::deserialize(&raw).map_err(|error| no_result(&error))? {
                    Line::Progress(progress) => on_progress(progress),
                    Line::Result(verified) => return Ok((verified, raw)),
                    Line::Unknown => {}
                }
            }
        }
        Err(no_result(&"the answer has a line without an end"))
    }
}

fn refusal(url: &str, answer: &Answer) -> Failure {
    let problem: Value = serde_json::from_slice(&answer.body).unwrap_or_default();
    match (answer.status.as_u16(), problem["detail"].as_str()) {
        (401 | 403, Some(detail)) => Failure::new(EXIT_AUTH, detail),
        (_, Some(detail)) => Failure::refused(detail),
        (_, None) => {
            Failure::unreachable(format!("{url} answers {}; is that a gateway's API port?", answer.status))
        }
    }
}
