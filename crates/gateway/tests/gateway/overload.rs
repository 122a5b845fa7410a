//! A broker of known capacity, and a client that offers twice as much. The clock is virtual.

use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::v1::records_client::RecordsClient;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::harness::{Harness, error_info, http, put};

const WRITE_TIME: Duration = Duration::from_millis(4);
const FLOOD_TIME: Duration = Duration::from_secs(4);

/// Starts a put with a deadline of a second at every interval. Returns how many succeeded, and the other results.
async fn offer(channel: Channel, key: &'static str, interval: Duration) -> (u64, Vec<Status>) {
    let (mut calls, mut due) = (JoinSet::new(), tokio::time::interval(interval));
    for _ in 0..FLOOD_TIME.as_millis() / interval.as_millis() {
        due.tick().await;
        let (mut records, mut request) =
            (RecordsClient::new(channel.clone()), Request::new(put(&Bytes::from(key), "v")));
        request.set_timeout(Duration::from_secs(1));
        calls.spawn(async move { records.put(request).await.err() });
    }
    let count = calls.len();
    let errors: Vec<_> = calls.join_all().await.into_iter().flatten().collect();
    ((count - errors.len()) as u64, errors)
}

async fn reports_overload(harness: &Harness) -> bool {
    let health = http("GET", harness.addresses.api, "/v1/health").await.json();
    health["warnings"].as_array().unwrap().iter().any(|warning| warning["kind"] == "OVERLOADED")
}

#[tokio::test(start_paused = true)]
async fn the_excess_is_refused_unapplied_and_a_light_client_is_served() {
    let harness = Harness::start(1).await;
    harness.cluster.set_write_time(WRITE_TIME);
    assert!(!reports_overload(&harness).await);
    let ((acknowledged, refusals), (_, of_light)) = tokio::join!(
        offer(harness.new_channel(), "flood", WRITE_TIME / 2),
        offer(harness.new_channel(), "light", Duration::from_millis(100)),
    );
    assert!(of_light.is_empty(), "{of_light:?}");
    assert!(WRITE_TIME * acknowledged as u32 > FLOOD_TIME * 9 / 10, "{acknowledged}");
    assert!(!refusals.is_empty());
    refusals.iter().for_each(|refusal| assert_eq!(error_info(refusal).reason, "BROKER_OVERLOADED"));
    assert!(reports_overload(&harness).await);

    sleep(Duration::from_secs(3)).await;
    assert_eq!(harness.cluster.version(1, b"flood"), Some(acknowledged));
    assert!(!reports_overload(&harness).await);
    harness.stop().await;
}
