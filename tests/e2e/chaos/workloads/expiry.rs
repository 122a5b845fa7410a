//! Records with a TTL. None expires early, each expires in the end, and a watch sees that once.

use std::time::{Duration, Instant};

use evenkeel_client::{ClientError, Operation, WatchQuery};
use evenkeel_harness::WAIT_TIMEOUT;
use evenkeel_protocol::v1::Consistency;
use evenkeel_protocol::v1::watch_event::Kind;
use evenkeel_protocol::v2::WriteResponse;
use futures::future::join_all;
use tokio::time::{sleep, timeout};

use crate::chaos::caller::Caller;

const WORKERS: usize = 3;
const PAUSE_MS: u64 = 100;
const TTL_MS: std::ops::Range<u64> = 1_000..2_000;

pub async fn run(caller: Caller) {
    let work = async |caller: Caller| {
        let permanent = make_permanent(&caller).await;
        while caller.goes_on_after(PAUSE_MS).await {
            let_expire(&caller).await;
        }
        let record = caller.client.get_with_ttl(permanent.clone(), Consistency::Linearizable).await.unwrap();
        assert_eq!(record.map(|record| record.ttl_ms), Some(0), "{permanent} was put without a TTL");
    };
    join_all((0..WORKERS).map(|_| work(caller.clone()))).await;
}

/// Returns the key of a record that had a TTL. No fault has begun yet.
async fn make_permanent(caller: &Caller) -> String {
    let key = format!("expiry/permanent-{}", caller.unique());
    for ttl in [Some(Duration::from_millis(TTL_MS.start)), None] {
        caller.client.write([Operation::put(key.clone(), "", ttl)]).await.unwrap();
    }
    key
}

async fn let_expire(caller: &Caller) -> Option<()> {
    let key = format!("expiry/{}/", caller.unique());
    let ttl = Duration::from_millis(rand::random_range(TTL_MS));
    let mut renewed = Instant::now();
    // An increment's TTL applies to a new record.
    let create = match rand::random() {
        true => Operation::put(key.clone(), "1", Some(ttl)),
        false => Operation::increment(key.clone(), 1, Some(ttl)),
    };
    let written = caller.answer(caller.client.write([create]).await)?;
    if rand::random() {
        sleep(ttl / 2).await;
        let sent = Instant::now();
        let touched = caller.client.write([Operation::touch(key.clone())]).await;
        if let Ok(touched) = caller.answer_or_refusal(touched, ClientError::is_precondition_failed)? {
            assert_eq!(touched.results[0].version, 1, "a touch has changed the version of {key}");
            renewed = sent;
        }
    }
    let expiry = timeout(WAIT_TIMEOUT, watch_expiry(caller, &key, &written)).await;
    let expiry = expiry.unwrap_or_else(|_| panic!("{key} does not expire"));
    // A full disk shortens the history, and a split ends the watch of a named partition.
    if caller.answer_or_refusal(expiry, |error| error.code() == Some(tonic::Code::OutOfRange))?.is_err() {
        while caller.answer(caller.client.get(key.clone(), Consistency::Linearizable).await)?.is_some() {
            assert!(renewed.elapsed() < WAIT_TIMEOUT, "{key} does not expire");
            sleep(Duration::from_millis(PAUSE_MS)).await;
        }
    }
    assert!(renewed.elapsed() >= ttl, "{key} expired after {:?} of {ttl:?}", renewed.elapsed());
    let record = caller.answer(caller.client.get(key.clone(), Consistency::Linearizable).await)?;
    assert_eq!(record, None, "{key} has expired");
    caller.progressed();
    Some(())
}

async fn watch_expiry(caller: &Caller, key: &str, written: &WriteResponse) -> Result<(), ClientError> {
    let query = WatchQuery {
        prefix: key.to_owned().into(),
        partition_ids: vec![written.partition_id],
        after: [(written.partition_id, written.position)].into(),
    };
    let mut watch = caller.client.watch(query).await?;
    loop {
        match &watch.next_with_ttls().await?.events[..] {
            [] => {}
            [event] if event.kind() == Kind::Delete && event.expired => return Ok(()),
            events => panic!("in place of the expiry of {key}, a watch got {events:?}"),
        }
    }
}
