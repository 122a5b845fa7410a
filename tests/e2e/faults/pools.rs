//! Pools, locks, fences and mirrors, through the Rust client and over HTTP.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use evenkeel_client::{Client, JoinOptions, Member, Unload};
use evenkeel_harness::{Cluster, HttpResponse, Spec, http, send, wait_until};
use futures::{StreamExt, stream};
use http::Method;
use http_body_util::{BodyExt, Empty};
use hyper_util::rt::TokioExecutor;
use rustix::process::Signal;
use serde_json::{Value, json};

const POOL: &str = "work";
/// Long enough for a machine that is overloaded.
const LONG: Duration = Duration::from_secs(120);

/// What the members' own callbacks have seen.
#[derive(Default)]
struct Loads {
    owners: BTreeMap<u32, String>,
    overlaps: Vec<String>,
}

#[derive(Clone)]
struct Fleet {
    client: Client,
    shards: u32,
    loads: Arc<Mutex<Loads>>,
}

impl Fleet {
    fn new(cluster: &Cluster, shards: u32) -> Self {
        Self { client: cluster.client(), shards, loads: Arc::default() }
    }

    fn options(&self, name: &str, timeout: Duration) -> JoinOptions {
        let mut options = JoinOptions::new(POOL, self.shards, name);
        options.timeout = timeout;
        options
    }

    /// The member declines to unload `keeps`.
    async fn join(&self, options: JoinOptions, keeps: Option<u32>) -> Member {
        let (name, on_load, on_unload) = (options.name.clone(), self.loads.clone(), self.loads.clone());
        let joined = self.client.join(
            options,
            move |shard| {
                let mut loads = on_load.lock().unwrap();
                if let Some(other) = loads.owners.insert(shard.shard(), name.clone()) {
                    loads.overlaps.push(format!("{name} loads {}, which {other} has", shard.fence()));
                }
                async {}
            },
            move |shard, why| {
                let loads = on_unload.clone();
                async move {
                    // A new owner that did not wait would overlap.
                    tokio::time::sleep(Duration::from_millis(20)).await;
                    let declines = why == Unload::Asked && keeps == Some(shard.shard());
                    !declines && loads.lock().unwrap().owners.remove(&shard.shard()).is_some()
                }
            },
        );
        joined.await.unwrap()
    }

    async fn until_loaded(&self, expected: &[usize]) {
        wait_until("the shards to be loaded", async || self.has_loaded(expected)).await;
    }

    /// Whether the counts of loaded shards, in descending order, are these.
    fn has_loaded(&self, expected: &[usize]) -> Result<(), String> {
        let loads = self.loads.lock().unwrap();
        assert_eq!(loads.overlaps, [""; 0]);
        let mut by_name = BTreeMap::<&str, usize>::new();
        loads.owners.values().for_each(|name| *by_name.entry(name).or_default() += 1);
        let mut counts: Vec<usize> = by_name.values().copied().collect();
        counts.sort_by(|a, b| b.cmp(a));
        if counts == expected { Ok(()) } else { Err(format!("{by_name:?}")) }
    }
}

async fn call(cluster: &Cluster, method: Method, path: &str, body: Value) -> HttpResponse {
    send(method, &cluster.api(path), &[], body.to_string()).await.unwrap()
}

async fn put(cluster: &Cluster, path: &str) -> HttpResponse {
    http(Method::PUT, &cluster.api(path)).await.unwrap()
}

fn refusal(response: &HttpResponse) -> String {
    format!(
        "{} {}",
        response.status.as_u16(),
        response.json()["reason"].as_str().unwrap_or("without a reason")
    )
}

fn counts([previous, requested, accepted, current]: [u64; 4]) -> Value {
    json!({
        "previous_configs_count": previous, "requested_unload_count": requested,
        "accepted_unload_count": accepted, "current_configs_count": current,
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn members_share_shards_through_rebalances_and_deaths() {
    let mut cluster = Cluster::start(Spec::new(3, 2).gateways(2)).await;
    cluster.wait_for_version("0.5").await;
    let fleet = Fleet::new(&cluster, 12);
    let rebalance = format!("/v1/pools/{POOL}/rebalance");
    let by_esc = format!("/ESCManager/internal/ownership/rebalance?pool={POOL}");
    let a = fleet.join(fleet.options("a", LONG), Some(11)).await;
    assert_eq!(refusal(&put(&cluster, &rebalance).await), "409 TOO_FEW_MEMBERS");
    let b = fleet.join(fleet.options("b", LONG), None).await;
    let c = fleet.join(fleet.options("c", Duration::from_secs(8)), None).await;
    fleet.until_loaded(&[12]).await;

    put(&cluster, "/ESCManager/internal/ownership/pause").await;
    assert_eq!(put(&cluster, &by_esc).await.json()["error"]["error_code"], 409);
    put(&cluster, "/ESCManager/internal/ownership/resume").await;
    let planned = put(&cluster, &format!("{rebalance}?dryRun=true")).await.json();
    assert_eq!(planned["a"], counts([12, 8, 8, 4]), "{planned}");
    // Heartbeats are 36 s apart, so this also shows that members hear of changes in between.
    let moved = put(&cluster, &by_esc).await.json();
    assert_eq!(
        moved,
        json!({"a": counts([12, 8, 7, 5]), "b": counts([0, 0, 0, 4]), "c": counts([0, 0, 0, 3])})
    );
    assert_eq!(put(&cluster, &rebalance).await.json()["a"], counts([5, 1, 1, 4]));
    assert_eq!(put(&cluster, &rebalance).await.json(), json!({"message": "No configs found for rebalance."}));
    fleet.until_loaded(&[4, 4, 4]).await;
    wait_until("the audit", async || {
        let audit = http(Method::GET, &cluster.api("/cluster/v2/audit")).await?.json();
        let entries = audit["entries"].as_array().unwrap().iter();
        let ours = entries.filter(|entry| entry["action"] == "pool-rebalance" && entry["target"] == POOL);
        if ours.count() == 5 { Ok(()) } else { Err(audit.to_string()) }
    })
    .await;

    let system_leader = cluster.topology().await.system_group.unwrap().leader.unwrap();
    cluster.kill(system_leader as usize);
    cluster.gateways[1].kill();
    drop(c);
    fleet.loads.lock().unwrap().owners.retain(|_, name| name != "c");
    fleet.until_loaded(&[6, 6]).await;

    let mut options = fleet.options("d", LONG);
    options.automatic = true;
    let d = fleet.join(options, None).await;
    fleet.until_loaded(&[4, 4, 4]).await;
    assert_eq!([&a, &b, &d].map(Member::rejoins), [0; 3]);
    a.leave().await.unwrap();
    fleet.until_loaded(&[6, 6]).await;
    let scrape = cluster.scrape_gateway(0).await.unwrap();
    assert_eq!(scrape.sum("evenkeel_pool_expiries_total", &[]), 1.0);

    let pool = cluster.api(&format!("/v1/pools/{POOL}"));
    assert_eq!(refusal(&http(Method::DELETE, &pool).await.unwrap()), "409 POOL_NOT_EMPTY");
    b.leave().await.unwrap();
    d.leave().await.unwrap();
    assert_eq!(http(Method::DELETE, &pool).await.unwrap().status, 204);
    fleet.until_loaded(&[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_needs_only_http_and_bad_requests_change_nothing() {
    let cluster = Cluster::start(Spec::new(1, 2)).await;
    cluster.wait_for_version("0.5").await;
    let join = |id: &str| json!({"memberId": id, "name": "<b>\u{1b}", "shards": 2, "timeoutMs": 300_000});
    let with = |field: &str, value: Value| {
        let mut body = join("c");
        body[field] = value;
        body
    };
    let members = "/v1/pools/p/members";
    let first = call(&cluster, Method::POST, members, join("a")).await.json();
    assert_eq!((first["keep"].as_array().unwrap().len(), &first["heartbeatMs"]), (2, &json!(90_000)));
    assert_eq!(call(&cluster, Method::POST, members, join("a")).await.json(), first);
    let second = call(&cluster, Method::POST, members, join("b")).await.json();
    let before = http(Method::GET, &cluster.api("/v1/pools")).await.unwrap().json();
    assert_eq!(before["pools"][0]["members"][0]["name"], "<b>\u{1b}");

    let (post, null) = (Method::POST, Value::Null);
    let table = [
        (&post, members, with("shards", json!(3)), "409 SHARDS_DIFFER"),
        (&post, members, with("timeoutMs", json!(0)), "400 BAD_TIMEOUT"),
        (&post, members, with("name", json!("n".repeat(129))), "400 BAD_MEMBER"),
        (&post, members, with("timeout", json!(1)), "400 BAD_BODY"),
        (&post, members, null.clone(), "400 BAD_BODY"),
        (&post, "/v1/pools/a%2Fb/members", join("c"), "400 BAD_POOL_NAME"),
        (&post, "/v1/pools/p/members/c/heartbeat", null.clone(), "410 MEMBER_GONE"),
        (&post, "/v1/pools/p/members/b/heartbeat", json!({"released": first["keep"]}), "409 NOT_OWNER"),
        (&Method::GET, "/v1/pools/q", null.clone(), "404 UNKNOWN_POOL"),
        (&Method::GET, "/v1/pools/p/members/a?waitMs=60001", null.clone(), "400 BAD_TIMEOUT"),
        (&Method::PUT, "/v1/pools/p/rebalance?dry_run=true", null.clone(), "400 BAD_PARAMETER"),
        (&Method::PUT, "/v1/pools/p/rebalance", json!({"dryRun": true}), "400 BAD_BODY"),
        (&Method::PUT, "/v1/fence", null, "400 BAD_FENCE"),
    ];
    for (method, path, body, expected) in table {
        assert_eq!(refusal(&call(&cluster, method.clone(), path, body).await), expected, "{method} {path}");
    }
    let write = async |path: &str, fence: &str| {
        send(Method::PUT, &cluster.api(path), &[("Evenkeel-Fence", fence)], String::new()).await.unwrap()
    };
    for fence in ["p/0", "p/0/0", "p/2/1", "p/0/9000000000000000"] {
        assert_eq!(refusal(&write("/v2/records/k", fence).await), "400 BAD_FENCE", "{fence}");
    }
    assert_eq!(http(Method::GET, &cluster.api("/v2/records/k")).await.unwrap().status, 404);
    assert_eq!(http(Method::GET, &cluster.api("/v1/pools")).await.unwrap().json(), before);

    let request = http::Request::get(cluster.api("/v1/pools/p")).header("accept", "text/event-stream");
    let connector = hyper_util::client::legacy::Client::builder(TokioExecutor::new()).build_http();
    let events = connector.request(request.body(Empty::<bytes::Bytes>::new()).unwrap()).await.unwrap();
    let mut events = events.into_body().into_data_stream();
    let awaited = cluster.api(&format!("{members}/b?afterRevision={}&waitMs=25000", second["revision"]));
    let (notice, _) = tokio::join!(
        http(Method::GET, &awaited),
        call(
            &cluster,
            Method::POST,
            "/v1/pools/p/members/a/heartbeat",
            json!({"released": [first["keep"][0]]})
        ),
    );
    let (old, new) = (&first["keep"][0]["token"], &notice.unwrap().json()["keep"][0]["token"]);
    let mut text = String::new();
    while !text.contains(&format!(r#"{{"shard":0,"token":{new}}}"#)) {
        let event = tokio::time::timeout(LONG, events.next()).await.unwrap().unwrap().unwrap();
        text += &String::from_utf8_lossy(&event);
    }
    assert!(text.starts_with("event: pool\n"), "{text}");

    assert_eq!(write("/v2/records/k", &format!("p/0/{old}")).await.status, 201);
    assert_eq!(write("/v1/fence", &format!("p/0/{new}")).await.json(), json!({"partitionIds": [1, 2]}));
    let fenced = write("/v2/records/k", &format!("p/0/{old}")).await;
    assert_eq!(
        (&*refusal(&fenced), &fenced.json()["metadata"]["current_token"]),
        ("412 FENCED", &json!(new.to_string()))
    );
    assert_eq!(write("/v2/records/k", &format!("p/0/{new}")).await.json()["version"], 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn many_members_keep_their_shards_through_a_rolling_restart() {
    const MEMBERS: usize = 256;
    let mut cluster = Cluster::start(Spec::new(3, 1).gateways(2)).await;
    cluster.wait_for_version("0.5").await;
    let fleet = Fleet::new(&cluster, 4_096);
    let join = async |number: usize| {
        fleet.join(fleet.options(&number.to_string(), Duration::from_secs(20)), None).await
    };
    let members: Vec<Member> = stream::iter(0..MEMBERS).map(join).buffer_unordered(8).collect().await;
    // On a busy machine, a member may miss the 3 s of its offer. Its shards then go to others.
    wait_until("even shares", async || {
        let status = put(&cluster, &format!("/v1/pools/{POOL}/rebalance")).await.status;
        fleet.has_loaded(&[16; MEMBERS]).map_err(|loaded| format!("{status}, and {loaded}"))
    })
    .await;
    let pool = cluster.api(&format!("/v1/pools/{POOL}"));
    let before = http(Method::GET, &pool).await.unwrap().json();

    for node in 0..3 {
        cluster.stop_and_return(node).await;
    }
    for gateway in [1, 0] {
        cluster.gateways[gateway].signal(Signal::TERM);
        assert!(cluster.gateways[gateway].ended().await.success());
        wait_until("heartbeats at the other gateway", async || {
            let written =
                cluster.scrape_gateway(1 - gateway).await?.sum("evenkeel_pool_heartbeats_total", &[]);
            if written > 0.0 { Ok(()) } else { Err("none yet".to_owned()) }
        })
        .await;
        cluster.gateways[gateway].restart();
        cluster.wait_for_gateway(gateway, "the cluster's UUID", |view| !view.cluster_uuid.is_empty()).await;
    }
    let after = http(Method::GET, &pool).await.unwrap().json();
    assert_eq!(members.iter().map(Member::rejoins).sum::<u64>(), 0);
    // Not the revision or the states: a member that responds late is marked silent for a while.
    for (member, field) in (0..MEMBERS).flat_map(|member| [(member, "memberId"), (member, "owns")]) {
        assert_eq!(
            after["members"][member][field], before["members"][member][field],
            "as a new gateway reads it"
        );
    }
    fleet.until_loaded(&[16; MEMBERS]).await;
}
