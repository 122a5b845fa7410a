//! Disk space returns by itself.

use evenkeel_harness::{Cluster, Spec, wait_until};
use evenkeel_protocol::v1::Consistency;

const MIB: u64 = 1 << 20;

async fn until_state_takes(cluster: &Cluster, range: std::ops::Range<u64>) {
    wait_until(&format!("the state to take {range:?} bytes"), async || {
        let used = cluster.status_of(0).await?.vitals.and_then(|vitals| vitals.disk_use).unwrap_or_default();
        if range.contains(&used.state) { Ok(()) } else { Err(format!("{used:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_records_and_old_changes_free_their_space_while_idle() {
    let mut cluster = Cluster::start(Spec::new(1, 2).broker("data.changes_retained_for", "5s")).await;
    let client = cluster.client();
    client.put("kept", "v", None).await.unwrap();
    let value: Vec<u8> = (0..MIB / 2).map(|_| rand::random()).collect();
    for number in 0..200 {
        client.put(format!("k{number}"), value.clone(), None).await.unwrap();
    }
    until_state_takes(&cluster, 96 * MIB..u64::MAX).await;
    for number in 0..200 {
        client.delete(format!("k{number}"), None).await.unwrap();
    }
    until_state_takes(&cluster, 0..64 * MIB).await;
    wait_until("the WAL to be trimmed", async || {
        let bytes = cluster.scrape_broker(0).await?.value("evenkeel_data_bytes", &[("kind", "wal")]).unwrap();
        if bytes < (32 * MIB) as f64 { Ok(()) } else { Err(format!("{bytes}")) }
    })
    .await;

    cluster.kill(0);
    cluster.restart(0);
    assert!(client.get("kept", Consistency::Linearizable).await.unwrap().is_some());
    assert_eq!(client.get("k7", Consistency::Linearizable).await.unwrap(), None);
}
