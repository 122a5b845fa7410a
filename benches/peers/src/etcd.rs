//! Writes to etcd: its `KV.Put` over gRPC, with the two messages that this needs.

use std::time::{Duration, Instant};

use bytes::Bytes;
use evenkeel_transport::Dialer;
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
}

/// The response header is ignored.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PutResponse {}

/// A connection to one of the servers, opened on first use. Each request is sent in one piece, like those of
/// Evenkeel's client.
pub fn connect(endpoint: &str) -> anyhow::Result<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{endpoint}"))?;
    Ok(Dialer::plain().channel(&endpoint.timeout(CALL_TIMEOUT)))
}

pub async fn write(
    channel: Channel,
    mut keys: ClientKeys,
    value: Bytes,
    mut recorder: Recorder,
) -> anyhow::Result<Recorder> {
    let mut grpc = Grpc::new(channel);
    while !recorder.is_stopped() {
        let began = Instant::now();
        let request = PutRequest { key: keys.take().into(), value: value.clone() };
        recorder.record(began, put(&mut grpc, request).await).await;
    }
    Ok(recorder)
}

async fn put(grpc: &mut Grpc<Channel>, request: PutRequest) -> anyhow::Result<()> {
    grpc.ready().await?;
    let path = PathAndQuery::from_static("/etcdserverpb.KV/Put");
    let codec: ProstCodec<PutRequest, PutResponse> = ProstCodec::default();
    grpc.unary(tonic::Request::new(request), path, codec).await?;
    Ok(())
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
