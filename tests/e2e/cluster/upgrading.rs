//! Data of a newer version, and peers without a common wire version, are refused.

use std::path::Path;

use evenkeel_harness::{Cluster, Spec, all_led};
use evenkeel_protocol::internal::v1::broker_client::BrokerClient;
use evenkeel_protocol::internal::v1::raft_client::RaftClient;
use evenkeel_protocol::internal::v1::{ProbeRequest, WatchStatusRequest};
use tonic::Code;
use tonic::transport::Endpoint;

#[tokio::test(flavor = "multi_thread")]
async fn data_of_a_newer_version_is_refused_untouched() {
    let mut cluster = Cluster::start(Spec::new(1, 1)).await;
    cluster.client().put("key", "value", None).await.unwrap();
    cluster.wait_for_data_format(5).await;
    cluster.kill(0);
    let folder = cluster.data_directory(0);
    let segment = folder.join("log").join("00000000000000000001.log");
    type Raise = fn(&mut Vec<u8>);
    let cases: [(&Path, &str, Raise); 2] = [
        (&folder.join("identity.json"), "newer than 5", |bytes| {
            let text = String::from_utf8(std::mem::take(bytes)).unwrap();
            *bytes = text.replace("\"format\": 5", "\"format\": 7").into_bytes();
        }),
        (&segment, "newer than 2", |bytes| bytes[8] = 7),
    ];
    for (path, newest, raise) in cases {
        let before = std::fs::read(path).unwrap();
        let mut newer = before.clone();
        raise(&mut newer);
        assert_ne!(newer, before);
        std::fs::write(path, &newer).unwrap();
        cluster.restart(0);
        assert_eq!(cluster.brokers[0].ended().await.code(), Some(2));
        let log = cluster.brokers[0].log();
        let error = log.lines().rev().find_map(|line| line.strip_prefix("error: ")).unwrap();
        for part in ["format 7", newest, "run the version that wrote it or a later one"] {
            assert!(error.contains(part), "{part:?} is missing in: {error}");
        }
        assert_eq!(std::fs::read(path).unwrap(), newer);
        std::fs::write(path, before).unwrap();
    }
    cluster.restart(0);
    cluster.wait_for("the broker to be back", all_led).await;
    assert!(cluster.client().get("key", Default::default()).await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_with_only_older_or_newer_versions_is_refused() {
    let cluster = Cluster::start(Spec::new(1, 1)).await;
    let broker = Endpoint::from_shared(format!("http://127.0.0.1:{}", cluster.ports.brokers[0].0)).unwrap();
    for (oldest, newest) in [(1, 4), (8, 9)] {
        let peer =
            broker.clone().user_agent(format!("evenkeel-wire/{oldest}-{newest}")).unwrap().connect_lazy();
        let as_gateway =
            BrokerClient::new(peer.clone()).watch_status(WatchStatusRequest::default()).await.unwrap_err();
        let as_broker = RaftClient::new(peer).probe(ProbeRequest::default()).await.unwrap_err();
        for refused in [as_gateway, as_broker] {
            assert_eq!(refused.code(), Code::FailedPrecondition);
            for part in [&*format!("{oldest} to {newest}"), "5 to 5", "stop the one with the older versions"]
            {
                assert!(refused.message().contains(part), "{part:?} is missing in: {}", refused.message());
            }
        }
    }
}
