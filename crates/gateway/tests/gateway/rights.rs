//! What the services do with requests that have not passed the guard.

use std::sync::Arc;

use axum::body::Body;
use evenkeel_protocol::v1::pools_server::Pools;
use evenkeel_protocol::v1::records_server::Records;
use evenkeel_protocol::v2::records_server::Records as _;
use evenkeel_transport::{Caller, Prefixes, hashed};
use tonic::codegen::Service;
use tonic::{Code, Request};

use crate::fake_cluster::FakeCluster;
use crate::harness::{error_info, in_process, options_for, put};

fn empty<T: Default>() -> Request<T> {
    Request::new(T::default())
}

#[tokio::test(start_paused = true)]
async fn a_request_without_a_caller_is_refused_unless_authentication_is_off() {
    let cluster = FakeCluster::start(1).await;
    let mut options = options_for(&cluster);
    let open = in_process(&options);
    let tokens = format!("{}/tokens-{}", env!("CARGO_TARGET_TMPDIR"), std::process::id());
    std::fs::write(&tokens, format!("app write {}\n", hashed("token-of-app"))).unwrap();
    options.auth.tokens_file = tokens.as_str().into();
    let guarded = in_process(&options);
    std::fs::remove_file(tokens).unwrap();

    let write = || Request::new(put(&"k".into(), "v"));
    let (v1, v2, pools) = (guarded.records(), guarded.records_v2(), guarded.pools());
    let refused = [
        v1.put(write()).await.unwrap_err(),
        v1.delete(empty()).await.unwrap_err(),
        v1.batch(empty()).await.unwrap_err(),
        v1.get(empty()).await.unwrap_err(),
        v1.list(empty()).await.unwrap_err(),
        v2.write(empty()).await.unwrap_err(),
        v2.get(empty()).await.unwrap_err(),
        v2.list(empty()).await.unwrap_err(),
        v2.watch(empty()).await.err().unwrap(),
        pools.join(empty()).await.unwrap_err(),
        pools.heartbeat(empty()).await.unwrap_err(),
        pools.await_assignment(empty()).await.unwrap_err(),
        pools.watch_pool(empty()).await.err().unwrap(),
        pools.write(empty()).await.unwrap_err(),
        pools.raise_fence(empty()).await.unwrap_err(),
    ];
    for (call, status) in refused.iter().enumerate() {
        let reason = error_info(status).reason;
        assert_eq!((status.code(), &*reason), (Code::Unauthenticated, "NO_CREDENTIALS"), "call {call}");
    }
    let mut api = guarded.api();
    for (method, path) in [
        ("PUT", "/v2/records/k"),
        ("DELETE", "/v2/records/k"),
        ("GET", "/v2/records/k"),
        ("GET", "/v2/records"),
        ("POST", "/v2/batch"),
        ("PUT", "/v1/fence"),
        ("POST", "/v1/pools/p/members/m/heartbeat"),
        ("GET", "/cluster/v2/caller"),
    ] {
        let request = http::Request::builder().method(method).uri(path).body(Body::empty()).unwrap();
        assert_eq!(api.call(request).await.unwrap().status(), 401, "{method} {path}");
    }
    assert_eq!(cluster.version(1, b"k"), None);

    let caller =
        Caller { name: "app".into(), roles: "write".parse().unwrap(), prefixes: Prefixes::default() };
    let mut identified = write();
    identified.extensions_mut().insert(Arc::new(caller));
    assert_eq!(v1.put(identified).await.unwrap().into_inner().version, 1);
    assert_eq!(open.records().put(write()).await.unwrap().into_inner().version, 2);
}
