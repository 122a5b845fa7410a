//! `evenkeel bench --reads`: how many reads, and how fast.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clap::ValueEnum;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::note;
use evenkeel_client::Client;
use evenkeel_protocol::v1::Consistency;
use futures::future::try_join_all;
use serde_json::json;

use crate::bench::own_records::with_own_records;
use crate::bench::sampler::{Sampled, sample};
use crate::load::skew::Skew;
use crate::load::{keys_by_partition, random_value};

/// How many records are read. They are written first.
const RECORDS: usize = 1_024;

/// Which reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum Reads {
    /// Linearizable reads
    Lease,
    /// From any replica
    Stale,
}

impl Reads {
    fn consistency(self) -> Consistency {
        match self {
            Self::Lease => Consistency::Linearizable,
            Self::Stale => Consistency::Stale,
        }
    }
}

/// How to read.
#[derive(Clone, Copy, Debug)]
pub struct ReadPlan {
    pub reads: Reads,
    pub clients: usize,
    pub value_bytes: usize,
    pub seconds: u64,
}

pub async fn run(plan: ReadPlan, skew: Option<f64>, client: &Client, output: Output) -> Result<(), Failure> {
    // A gateway that has just started knows of no partitions, but keeps writes until it does.
    let partitions = client.found_topology().await?.partitions_count;
    let skew_over = skew.map(|exponent| (exponent, partitions.max(1)));
    let measure = async |prefix: &str| measure(plan, client, prefix, skew_over).await;
    let measured = with_own_records(client, partitions, measure).await?;
    let Sampled { per_s, p50_ms, p99_ms, p999_ms, max_ms, failed, last_failure } = measured;
    let name = <&str>::from(plan.reads);
    let to_text = || {
        format!(
            "{per_s} {name} reads/s  ({} clients, {} bytes, {} s)\n\
             latency      p50 {p50_ms:.2} ms   p99 {p99_ms:.2} ms   p99.9 {p999_ms:.2} ms   max {max_ms:.2} ms\n\
             failed       {failed}",
            plan.clients, plan.value_bytes, plan.seconds,
        )
    };
    let to_json = || {
        json!({
            "reads": name,
            "skew": skew,
            "clients": plan.clients,
            "value_bytes": plan.value_bytes,
            "reads_per_s": per_s,
            "p50_ms": p50_ms,
            "p99_ms": p99_ms,
            "p999_ms": p999_ms,
            "max_ms": max_ms,
            "failed": failed,
        })
    };
    output.show(to_text, to_json)?;
    if let Some(failure) = last_failure {
        note(format_args!("the last failure: {failure}"));
    }
    Ok(())
}

/// `skew` is an exponent and the number of partitions.
async fn measure(
    plan: ReadPlan,
    client: &Client,
    prefix: &str,
    skew: Option<(f64, u32)>,
) -> Result<Sampled, Failure> {
    let groups: Arc<[Vec<Bytes>]> = match skew {
        None => [(0..RECORDS).map(|n| Bytes::from(format!("{prefix}{n}"))).collect::<Vec<_>>()].into(),
        Some((_, partitions)) => keys_by_partition(prefix, partitions).into(),
    };
    let skew = skew.map(|(exponent, partitions)| Skew::new(exponent, partitions));
    let pipeline = client.pipeline(RECORDS);
    try_join_all(
        groups.concat().into_iter().map(|key| pipeline.put(key, random_value(plan.value_bytes), None)),
    )
    .await?;
    sample(client, plan.clients, Duration::from_secs(plan.seconds), move |client| {
        let keys = &groups[skew.as_ref().map_or(0, Skew::choose)];
        let key = keys[rand::random_range(0..keys.len())].clone();
        // A stale read may be older than what was written just now, and find nothing.
        async move { client.get(key, plan.reads.consistency()).await.map(drop).map_err(|error| error.to_string()) }
    })
    .await
}

#[cfg(test)]
mod tests {
    use evenkeel_admin::testing::FakeGateway;

    use super::*;

    #[tokio::test]
    async fn records_are_written_first_and_then_only_read() {
        let gateway = FakeGateway::default();
        let client = gateway.client().await;
        let plan = ReadPlan { reads: Reads::Lease, clients: 3, value_bytes: 8, seconds: 1 };
        let measured = measure(plan, &client, "k-", None).await.unwrap();
        assert_eq!((measured.failed, measured.last_failure), (0, None));
        assert!(measured.per_s > 0);
        let records = gateway.records.lock();
        assert_eq!(records.len(), RECORDS);
        assert!(records.values().all(|record| record.version == 1 && record.value.len() == 8));
    }
}
