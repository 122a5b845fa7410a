//! etcd's gRPC calls, with the messages that they need.

use std::time::{Duration, Instant};

use bytes::Bytes;
use evenkeel_transport::{ClientTls, Dialer};
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;

use crate::keys::ClientKeys;
use crate::load::Recorder;

const CALL_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Clone, PartialEq, prost::Message)]
pub struct PutRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
    #[prost(int64, tag = "3")]
    lease: i64,
}

/// The response header is ignored.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PutResponse {}

/// A connection to one of the servers, opened on first use. Each request is sent in one piece, like those of
/// Evenkeel's client.
pub fn connect(endpoint: &str, tls: Option<&ClientTls>) -> anyhow::Result<Channel> {
    let dialer = tls.map_or_else(Dialer::plain, ClientTls::grpc);
    let endpoint = Endpoint::from_shared(format!("{}://{endpoint}", dialer.scheme()))?;
    Ok(dialer.channel(&endpoint.timeout(CALL_TIMEOUT)))
}

pub async fn write(
    channel: Channel,
    mut keys: ClientKeys,
    mut recorder: Recorder,
) -> anyhow::Result<Recorder> {
    while !recorder.is_stopped() {
        let began = Instant::now();
        let result = put(&channel, keys.take().into(), recorder.value(), 0).await;
        recorder.record(began, result).await;
    }
    Ok(recorder)
}

pub async fn put(channel: &Channel, key: Bytes, value: Bytes, lease: i64) -> anyhow::Result<()> {
    call(channel, "/etcdserverpb.KV/Put", PutRequest { key, value, lease }).await
}

/// `LockRequest`. Without the lease, it is also `UnlockRequest`.
#[derive(Clone, PartialEq, prost::Message)]
struct Named {
    #[prost(bytes = "bytes", tag = "1")]
    name: Bytes,
    #[prost(int64, tag = "2")]
    lease: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
struct LockResponse {
    #[prost(bytes = "bytes", tag = "2")]
    key: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct LeaseGrantRequest {
    #[prost(uint64, tag = "1")]
    seconds: u64,
    #[prost(int64, tag = "2")]
    id: i64,
}

pub async fn grant(channel: &Channel, ttl: Duration) -> anyhow::Result<i64> {
    let id = rand::random_range(1..i64::MAX);
    call(channel, "/etcdserverpb.Lease/LeaseGrant", LeaseGrantRequest { seconds: ttl.as_secs(), id })
        .await
        .map(|()| id)
}

pub async fn lock_and_release(channel: &Channel, name: Bytes, lease: i64) -> anyhow::Result<()> {
    let LockResponse { key } = call(channel, "/v3lockpb.Lock/Lock", Named { name, lease }).await?;
    call(channel, "/v3lockpb.Lock/Unlock", Named { name: key, lease: 0 }).await
}

#[derive(Clone, PartialEq, prost::Message)]
struct LeaseRevokeRequest {
    #[prost(int64, tag = "1")]
    id: i64,
}

pub async fn revoke(channel: &Channel, id: i64) -> anyhow::Result<()> {
    call(channel, "/etcdserverpb.Lease/LeaseRevoke", LeaseRevokeRequest { id }).await
}

#[derive(Clone, PartialEq, prost::Message)]
struct RangeRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "vec", tag = "2")]
    range_end: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RangeResponse {
    #[prost(message, repeated, tag = "2")]
    kvs: Vec<KeyValue>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct KeyValue {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(int64, tag = "3")]
    mod_revision: i64,
    #[prost(bytes = "bytes", tag = "5")]
    value: Bytes,
}

async fn range(channel: &Channel, key: Bytes, range_end: Vec<u8>) -> anyhow::Result<Vec<KeyValue>> {
    let RangeResponse { kvs } =
        call(channel, "/etcdserverpb.KV/Range", RangeRequest { key, range_end }).await?;
    Ok(kvs)
}

/// Gets a record, and returns the revision of its last change.
pub async fn revision(channel: &Channel, key: Bytes) -> anyhow::Result<Option<i64>> {
    Ok(range(channel, key, Vec::new()).await?.first().map(|record| record.mod_revision))
}

/// Lists a prefix of text keys with its values.
pub async fn count(channel: &Channel, prefix: Bytes) -> anyhow::Result<usize> {
    let end = [&prefix[..], &[u8::MAX]].concat();
    Ok(range(channel, prefix, end).await?.len())
}

#[derive(Clone, PartialEq, prost::Message)]
struct TxnRequest {
    #[prost(message, repeated, tag = "1")]
    compare: Vec<Compare>,
    #[prost(message, repeated, tag = "2")]
    success: Vec<RequestOp>,
}

/// It tests for equality.
#[derive(Clone, PartialEq, prost::Message)]
struct Compare {
    #[prost(int32, tag = "2")]
    target: i32,
    #[prost(bytes = "bytes", tag = "3")]
    key: Bytes,
    #[prost(int64, tag = "6")]
    mod_revision: i64,
}

const TARGET_MOD_REVISION: i32 = 2;

#[derive(Clone, PartialEq, prost::Message)]
struct RequestOp {
    #[prost(message, tag = "2")]
    request_put: Option<PutRequest>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct TxnResponse {
    #[prost(bool, tag = "2")]
    succeeded: bool,
}

/// Puts the records atomically. Fails if the key of `unchanged` has another revision.
pub async fn transact(
    channel: &Channel,
    unchanged: Option<(Bytes, i64)>,
    records: impl IntoIterator<Item = (Bytes, Bytes)>,
) -> anyhow::Result<()> {
    let compare =
        unchanged.map(|(key, mod_revision)| Compare { target: TARGET_MOD_REVISION, key, mod_revision });
    let put = |(key, value)| RequestOp { request_put: Some(PutRequest { key, value, lease: 0 }) };
    let request =
        TxnRequest { compare: Vec::from_iter(compare), success: records.into_iter().map(put).collect() };
    let TxnResponse { succeeded } = call(channel, "/etcdserverpb.KV/Txn", request).await?;
    anyhow::ensure!(succeeded, "the record has changed");
    Ok(())
}

async fn call<R: prost::Message + Default + 'static>(
    channel: &Channel,
    path: &'static str,
    request: impl prost::Message + 'static,
) -> anyhow::Result<R> {
    let mut grpc = Grpc::new(channel.clone());
    grpc.ready().await?;
    Ok(grpc
        .unary(tonic::Request::new(request), PathAndQuery::from_static(path), ProstCodec::default())
        .await?
        .into_inner())
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    #[test]
    fn the_leader_is_parsed_from_any_etcdctl_version() {
        // Bash reads this form as an exported function.
        let etcdctl = r#"() { if [ "$3" = endpoint ]; then echo "$STATUS"; else echo "$@"; fi; }"#;
        for before in ["3.5.9, 20 kB", "3.6.0, 3.6.0, 20 kB, 16 kB, 20%, 0 B"] {
            let line =
                |node: u8, leads: bool| format!("h:{node}, id{node}, {before}, {leads}, false, 2, 8, 8, ");
            let status = [line(1, false), line(2, true), line(3, false)].join("\n");
            let mut script = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/move-etcd-leader"));
            script.arg("h:1,h:2,h:3").env("BASH_FUNC_etcdctl%%", etcdctl).env("STATUS", status);
            let output = script.output().unwrap();
            let reported = String::from_utf8_lossy(&output.stdout);
            assert_eq!(reported, "--endpoints h:2 move-leader id3\n", "{before}: {output:?}");
        }
    }
}
