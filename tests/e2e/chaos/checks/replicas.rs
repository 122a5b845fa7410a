//! All replicas of a partition hold the same records, both by `evenkeel verify` and by reading each of them.

use evenkeel_client::ClientTls;
use evenkeel_harness::{holders, wait_until};
use evenkeel_protocol::internal::v1::broker_client::BrokerClient;
use evenkeel_protocol::internal::v1::{BrokerListRequest, broker_list_response};
use evenkeel_protocol::v1::Record;
use tonic::transport::{Channel, Endpoint};

use crate::chaos::cluster::Cluster;
use crate::chaos::site::{BROKER_PORT, CLUSTER, Site, url};

pub async fn check(cluster: &Cluster) {
    let map = cluster.map().await;
    let services: Vec<_> =
        (0..cluster.shape.brokers()).map(|broker| service(&cluster.site, broker)).collect();
    let doublings = cluster.shape.doublings;
    for partition in 1..=cluster.shape.last_partitions() {
        let brokers = holders(&map, partition);
        assert_eq!(
            brokers.len(),
            cluster.shape.replication_factor,
            "partition {partition} is on {brokers:?}"
        );
        wait_until(&format!("brokers {brokers:?} to hold the same of partition {partition}"), async || {
            let first = records(services[brokers[0] as usize].clone(), partition, doublings).await?;
            for broker in &brokers[1..] {
                let other = records(services[*broker as usize].clone(), partition, doublings).await?;
                if other != first {
                    let differs = other.iter().zip(&first).find(|(other, first)| other != first);
                    return Err(format!(
                        "broker {broker} has {} of {} records; {differs:?}",
                        other.len(),
                        first.len()
                    ));
                }
            }
            Ok(())
        })
        .await;
    }
    wait_until("`evenkeel verify` to pass", async || cluster.site.cli("verify").await.output()).await;
}

/// A broker's own service, which takes only the certificate of one of the cluster's processes.
fn service(site: &Site, broker: usize) -> BrokerClient<Channel> {
    let file = |name| site.folder.join(CLUSTER).join(name);
    let tls = ClientTls::load(&file("ca.crt"), Some((&file("broker-0.crt"), &file("broker-0.key")))).unwrap();
    let endpoint = Endpoint::from_shared(url(broker, BROKER_PORT, "")).unwrap();
    BrokerClient::new(tls.grpc().channel(&endpoint)).max_decoding_message_size(64 << 20)
}

/// In key order.
async fn records(
    mut service: BrokerClient<Channel>,
    partition_id: u32,
    doublings: u32,
) -> Result<Vec<Record>, String> {
    let mut records: Vec<Record> = Vec::new();
    loop {
        let request = BrokerListRequest {
            partition_id,
            after_key: records.last().map(|record| record.key.clone()).unwrap_or_default(),
            limit: 1_000,
            bytes_max: 4 << 20,
            stale: true,
            doublings,
            ..Default::default()
        };
        let page = service.list(request).await.map_err(|status| status.to_string())?.into_inner().result;
        let Some(broker_list_response::Result::Page(page)) = page else { return Err(format!("{page:?}")) };
        records.extend(page.records.into_iter().map(Record::from));
        if !page.more {
            return Ok(records);
        }
    }
}
