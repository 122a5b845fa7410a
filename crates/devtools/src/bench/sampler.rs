//! Measures the rate and latency of one kind of request, with one in flight for each caller.

use std::time::{Duration, Instant};

use evenkeel_admin::failure::Failure;
use evenkeel_client::Client;
use serde::Serialize;
use tokio::task::JoinSet;

use crate::load::Latencies;

const WARM_UP: Duration = Duration::from_secs(1);
const PAUSE_AFTER_FAILURE: Duration = Duration::from_millis(10);

/// What the callers saw. The field names are published.
#[derive(Debug, Serialize)]
pub struct Sampled {
    pub per_s: u64,
    pub p50_ms: f64,
    pub p99_ms: f64,
    pub p999_ms: f64,
    pub max_ms: f64,
    pub failed: u64,
    #[serde(skip)]
    pub last_failure: Option<String>,
}

/// Sends requests for `duration`, after a warm-up. Those count that begin within that time.
pub async fn sample<F: Future<Output = Result<(), String>> + Send + 'static>(
    client: &Client,
    callers: usize,
    duration: Duration,
    request: impl Fn(Client) -> F + Clone + Send + 'static,
) -> Result<Sampled, Failure> {
    sample_after(WARM_UP, client, callers, duration, request).await
}

/// The same, with this warm-up.
pub async fn sample_after<F: Future<Output = Result<(), String>> + Send + 'static>(
    warm_up: Duration,
    client: &Client,
    callers: usize,
    duration: Duration,
    request: impl Fn(Client) -> F + Clone + Send + 'static,
) -> Result<Sampled, Failure> {
    let from = Instant::now() + warm_up;
    let mut tasks = JoinSet::new();
    for _ in 0..callers {
        let client = client.clone();
        let request = request.clone();
        let mut latencies = Latencies::default();
        tasks.spawn(async move {
            let (mut failed, mut last_failure) = (0, None);
            loop {
                let began = Instant::now();
                if began >= from + duration {
                    return (latencies, failed, last_failure);
                }
                let response = request(client.clone());
                match response.await {
                    Ok(()) if began < from => {}
                    Ok(()) => latencies.0.saturating_record(began.elapsed().as_micros() as u64),
                    Err(error) => {
                        failed += 1;
                        last_failure = Some(error);
                        tokio::time::sleep(PAUSE_AFTER_FAILURE).await;
                    }
                }
            }
        });
    }
    let mut latencies = Latencies::default();
    let mut failed = 0u64;
    let mut last_failure = None;
    while let Some(ended) = tasks.join_next().await {
        let (own, own_failed, own_failure) =
            ended.map_err(|error| Failure::new(1, format!("a caller stopped: {error}")))?;
        latencies.0.add(own.0).map_err(|error| Failure::new(1, error.to_string()))?;
        failed += own_failed;
        last_failure = own_failure.or(last_failure);
    }
    let per_s = (latencies.0.len() as f64 / duration.as_secs_f64()).round() as u64;
    let [p50_ms, p99_ms, p999_ms, max_ms] = latencies.percentiles_ms();
    Ok(Sampled { per_s, p50_ms, p99_ms, p999_ms, max_ms, failed, last_failure })
}
