//! Writes to Evenkeel through its client.

use std::time::Instant;

use evenkeel_client::v1::{BatchOperation, BatchPut, batch_operation};
use evenkeel_client::{Client, Options, Pipeline};
use evenkeel_transport::ClientTls;
use futures::StreamExt;
use futures::stream::FuturesUnordered;

use crate::keys::ClientKeys;
use crate::load::Recorder;

pub async fn connect(endpoints: &[String], tls: Option<ClientTls>) -> anyhow::Result<Client> {
    let mut options = Options::new(endpoints.to_vec());
    options.tls = tls;
    Ok(Client::connect_with(options).await?)
}

pub async fn write(
    cluster: Client,
    mut keys: ClientKeys,
    mut recorder: Recorder,
) -> anyhow::Result<Recorder> {
    while !recorder.is_stopped() {
        let began = Instant::now();
        let result = cluster.put(keys.take(), recorder.value(), None).await;
        recorder.record(began, result.map_err(Into::into)).await;
    }
    Ok(recorder)
}

pub async fn stream(
    pipeline: Pipeline,
    mut keys: ClientKeys,
    in_flight: usize,
    mut recorder: Recorder,
) -> anyhow::Result<Recorder> {
    let mut under_way = FuturesUnordered::new();
    loop {
        while under_way.len() < in_flight && !recorder.is_stopped() {
            let put = BatchPut { key: keys.take().into(), value: recorder.value(), precondition: None };
            let operation = BatchOperation { operation: Some(batch_operation::Operation::Put(put)) };
            let began = Instant::now();
            let submitted = pipeline.submit(vec![operation]).await;
            under_way.push(async move { (began, submitted.await) });
        }
        let Some((began, result)) = under_way.next().await else { return Ok(recorder) };
        recorder.record(began, result.map_err(Into::into)).await;
    }
}
