//! An operator who doubles the partitions, and repeats the request if it is refused or cancelled.

use std::time::Duration;

use anyhow::{Error, Result, bail, ensure};
use axum::Router;
use evenkeel_api::changes::{Change, ChangeList, ChangeStatus};
use http::StatusCode;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::checker::Shared;
use crate::final_checks::describe;
use crate::http_call::{self, Answer};
use crate::scripted::POLL_INTERVAL;

const CHANGES: &str = "/cluster/v2/changes";
/// With all of its faults.
const DOUBLES_WITHIN: Duration = Duration::from_secs(150);

pub struct Operator {
    pub routes: Router,
    pub shared: Shared,
}

impl Operator {
    /// Returns once the same request has nothing left to do.
    pub async fn double_to(&self, partitions: u32) -> Result<()> {
        let deadline = Instant::now() + DOUBLES_WITHIN;
        while let Err(last) = self.request(partitions).await {
            ensure!(
                Instant::now() < deadline,
                "the doubling to {partitions} does not finish: {last}\n{}",
                describe(&self.shared.lock())
            );
            sleep(POLL_INTERVAL).await;
        }
        self.shared.lock().event("doublings", &format!("operator: there are {partitions} partitions"));
        Ok(())
    }

    async fn request(&self, partitions: u32) -> Result<()> {
        if let Some(running) = self.running().await? {
            bail!("{running:?}");
        }
        let request = json!({"partitions": partitions, "breakBatches": true}).to_string();
        let change = self.call("POST", CHANGES, request.into()).await.json::<Change>();
        let status = change.map(|change| change.status.known());
        self.shared.lock().note(&format!("operator: {partitions} partitions: {status:?}"));
        ensure!(matches!(status, Ok(Some(ChangeStatus::Unchanged))), "{status:?}");
        Ok(())
    }

    /// Tries once.
    pub async fn cancel(&self) {
        let Ok(Some(running)) = self.running().await else { return };
        if self.call("DELETE", &format!("{CHANGES}/{}", running.id), Vec::new()).await.status.is_success() {
            self.shared
                .lock()
                .event("doublings cancelled", &format!("operator: cancel change {}", running.id));
        }
    }

    async fn running(&self) -> Result<Option<Change>> {
        let ChangeList { changes } =
            self.call("GET", CHANGES, Vec::new()).await.json().map_err(Error::msg)?;
        let is_running = |status| matches!(status, ChangeStatus::Running | ChangeStatus::Cancelling);
        Ok(changes.into_iter().find(|change| change.status.known().is_some_and(is_running)))
    }

    async fn call(&self, method: &str, path: &str, json: Vec<u8>) -> Answer {
        let answer = http_call::call(self.routes.clone(), method, path, json).await;
        if answer.status == StatusCode::INTERNAL_SERVER_ERROR {
            self.shared.lock().fail(format!("{method} {path}: {answer}"));
        }
        answer
    }
}
