//! Counters with one writer each. An increment applies once, however often it is sent.

use evenkeel_api::batch::BatchApplied;
use evenkeel_protocol::v1::Consistency;
use http::Method;
use serde_json::json;

use crate::chaos::caller::Caller;

const PAUSE_MS: u64 = 60;

/// What the writer knows of its counter.
#[derive(Debug, Default)]
struct Counter {
    acknowledged: i64,
    /// Increments without a response, which may still apply.
    in_doubt: i64,
}

impl Counter {
    fn incremented(&mut self, sum: Option<i64>) {
        let Some(sum) = sum else { return self.in_doubt += 1 };
        let late = sum - self.acknowledged - 1;
        assert!((0..=self.in_doubt).contains(&late), "an increment returned {sum} after {self:?}");
        *self = Self { acknowledged: sum, in_doubt: self.in_doubt - late };
    }

    fn read(&self, value: &[u8], consistency: Consistency) {
        let value: i64 = String::from_utf8_lossy(value).parse().unwrap();
        let least = if consistency == Consistency::Stale { 1 } else { self.acknowledged };
        let possible = least..=self.acknowledged + self.in_doubt;
        assert!(possible.contains(&value), "a {consistency:?} read returned {value} after {self:?}");
    }
}

pub async fn over_grpc(caller: Caller) {
    const KEY: &str = "counters/grpc";
    let mut counter = Counter::default();
    while caller.goes_on_after(PAUSE_MS).await {
        counter.incremented(caller.answer(caller.client.increment(KEY, 1, None).await));
        if let Some(Some(record)) = caller.answer(caller.client.get(KEY, Consistency::Stale).await) {
            counter.read(&record.value, Consistency::Stale);
            caller.progressed();
        }
    }
}

/// Sends each increment twice with one idempotency key, mostly to different gateways.
pub async fn over_http(caller: Caller) {
    const KEY: &str = "counters/http";
    let batch = json!({"operations": [{"increment": {"key": KEY}}]});
    let mut counter = Counter::default();
    while caller.goes_on_after(2 * PAUSE_MS).await {
        let http = caller.http.with_idempotency_key();
        let increment = async || {
            let response = caller.request_with(&http, Method::POST, "/v2/batch", Some(&batch)).await?;
            let applied: BatchApplied = serde_json::from_slice(&response.body).unwrap();
            Some(applied.results[0].value.as_ref().unwrap().parse::<i64>().unwrap())
        };
        let (first, second) = (increment().await, increment().await);
        assert!(first.zip(second).is_none_or(|(a, b)| a == b), "{first:?} was repeated as {second:?}");
        counter.incremented(first.or(second));
        if counter.acknowledged > 0
            && let Some(response) = caller.request(Method::GET, &format!("/v2/records/{KEY}"), None).await
        {
            counter.read(&response.body, Consistency::Linearizable);
            caller.progressed();
        }
    }
}
