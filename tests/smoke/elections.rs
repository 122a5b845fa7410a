//! `evenkeel.v3` and its HTTP routes: elections, sessions, batches that read or keep a TTL, ranges, and watches of a key.

use evenkeel_harness::{Cluster, Spec, WAIT_TIMEOUT, command, send, until_printed};
use evenkeel_protocol::v1::RequestId;
use evenkeel_protocol::v3::elections_client::ElectionsClient;
use evenkeel_protocol::v3::records_client::RecordsClient;
use evenkeel_protocol::v3::{
    CampaignRequest, Held, ObserveRequest, ObserveResponse, ProclaimRequest, SessionRequest, WatchRequest,
};
use http::Method;
use serde_json::{Value, json};
use tokio::time::timeout;
use tonic::Streaming;

const HOUR_MS: u64 = 3_600_000;

async fn call(cluster: &Cluster, method: Method, path: &str, headers: &[(&str, &str)], body: &str) -> Value {
    send(method, &cluster.api(path), headers, body.to_owned()).await.unwrap().json()
}

async fn post(cluster: &Cluster, path: &str, body: Value) -> Value {
    call(cluster, Method::POST, path, &[("content-type", "application/json")], &body.to_string()).await
}

async fn get(cluster: &Cluster, path: &str) -> Value {
    call(cluster, Method::GET, path, &[], "").await
}

async fn batch(cluster: &Cluster, operations: Value) -> Value {
    post(cluster, "/v2/batch", json!({"operations": operations})).await
}

/// The value and the token of the next leader, past any vacancy.
async fn next_leader(observer: &mut Streaming<ObserveResponse>) -> (String, u64) {
    let next = async {
        loop {
            if let ObserveResponse { leader: Some(leader), token, .. } =
                observer.message().await.unwrap().unwrap()
            {
                return (String::from_utf8(leader.value.to_vec()).unwrap(), token);
            }
        }
    };
    timeout(WAIT_TIMEOUT, next).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_keeps_its_lock_through_writes_until_it_resigns() {
    let mut cluster = Cluster::start(Spec::new(1, 3)).await;
    let mut elections = ElectionsClient::new(cluster.channel(0));
    let candidate = CampaignRequest {
        key: "leader".into(),
        value: "a".into(),
        ttl_ms: HOUR_MS,
        wait_ms: 0,
        request_id: Some(RequestId { client_id: 1, sequence: 1 }),
    };
    let first = elections.campaign(candidate.clone()).await.unwrap().into_inner();
    assert_eq!(elections.campaign(candidate.clone()).await.unwrap().into_inner(), first);
    let rival = CampaignRequest { request_id: None, wait_ms: 50, ..candidate };
    assert_eq!(elections.campaign(rival).await.unwrap().into_inner().lock, None);
    let mut observer = elections
        .observe(ObserveRequest { key: "leader".into(), any_record: false })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(next_leader(&mut observer).await, ("a".to_owned(), first.token));

    assert_eq!(call(&cluster, Method::PUT, "/v2/records/leader", &[], "x").await["reason"], "KEY_LOCKED");
    let permanent = json!([{"setTtl": {"key": "leader", "permanent": true}}]);
    assert_eq!(batch(&cluster, permanent).await["reason"], "KEY_LOCKED");
    let proclamation = ProclaimRequest { lock: first.lock.clone(), value: "b".into(), request_id: None };
    elections.proclaim(proclamation.clone()).await.unwrap();
    assert_eq!(next_leader(&mut observer).await, ("b".to_owned(), first.token));
    cluster.kill(0);
    cluster.restart(0);
    cluster.client().put("restarted", "", None).await.unwrap();
    let session = SessionRequest { records: first.lock.iter().cloned().collect(), fence: None };
    assert!(
        RecordsClient::new(cluster.channel(0)).renew(session).await.unwrap().into_inner().lost.is_empty()
    );

    let mut observer = elections
        .observe(ObserveRequest { key: "leader".into(), any_record: false })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(next_leader(&mut observer).await, ("b".to_owned(), first.token));
    let waiter = json!({"key": "leader", "value": "c", "ttlMs": HOUR_MS, "waitMs": 25_000});
    let (second, resigned) = tokio::join!(
        post(&cluster, "/v2/elections/campaign", waiter),
        elections.resign(first.lock.clone().unwrap())
    );
    assert!(resigned.unwrap().into_inner().was_held);
    let token = second["token"].as_u64().unwrap();
    assert!(token > first.token);
    assert_eq!(next_leader(&mut observer).await, ("c".to_owned(), token));
    assert!(elections.proclaim(proclamation).await.unwrap_err().message().contains("passed on"));
    assert!(!elections.resign(first.lock.unwrap()).await.unwrap().into_inner().was_held);

    let lock = json!({"key": "leader", "revision": second["revision"]});
    let proclamation = json!({"key": "leader", "revision": second["revision"], "value": "d"});
    assert_eq!(post(&cluster, "/v2/elections/proclaim", proclamation).await, json!({}));
    let election = get(&cluster, "/v2/elections/leader?key=leader").await;
    assert_eq!((&election["leader"]["value"], &election["token"]), (&json!("d"), &json!(token)));
    assert_eq!(post(&cluster, "/v2/elections/resign", lock).await["wasHeld"], true);
    assert_eq!(
        get(&cluster, "/v2/elections/leader?key=leader").await,
        json!({"leader": null, "token": null})
    );

    let candidate = json!({"key": "leader", "ttlMs": HOUR_MS}).to_string();
    let repeat =
        || call(&cluster, Method::POST, "/v2/elections/campaign", &[("idempotency-key", "k")], &candidate);
    let won = repeat().await;
    assert!(won["elected"] == true && repeat().await["token"] == won["token"], "{won}");
    let waiter = json!({"key": "leader", "ttlMs": HOUR_MS, "waitMs": 25_000}).to_string();
    let (next, _) = tokio::join!(
        call(&cluster, Method::POST, "/v2/elections/campaign", &[("idempotency-key", "next")], &waiter),
        post(&cluster, "/v2/elections/resign", json!({"key": "leader", "revision": won["revision"]})),
    );
    assert_eq!((&next["elected"], &repeat().await["elected"]), (&json!(true), &json!(false)));

    let plain = call(&cluster, Method::PUT, "/v2/records/plain", &[], "x").await;
    assert_eq!(get(&cluster, "/v2/elections/leader?key=plain").await, json!({"leader": null, "token": null}));
    let revision = plain["revision"].as_str().unwrap();
    let proclamation = json!({"key": "plain", "revision": revision, "value": "y"});
    assert_eq!(post(&cluster, "/v2/elections/proclaim", proclamation).await["reason"], "NOT_A_LOCK");
    let (code, refusal) = command(&cluster, &format!("elect plain y --proclaim plain@{revision}")).await;
    assert!(code != 0 && refusal.contains("not taken by a campaign"), "{refusal}");
    until_printed(&cluster, "elect plain y --for 3s", "never expires").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn batches_ranges_sessions_and_watches_need_no_partition() {
    let cluster = Cluster::start(Spec::new(1, 5)).await;
    cluster.wait_for_version("0.5").await;
    let (client, mut records) = (cluster.client(), RecordsClient::new(cluster.channel(0)));
    client.colocate("a/", 0).await.unwrap();
    let watch = WatchRequest { key: "a/1".into(), ..WatchRequest::default() };
    let mut watch = records.watch(watch).await.unwrap().into_inner();
    watch.message().await.unwrap();
    client.put("a/10", "ten", None).await.unwrap();
    call(&cluster, Method::PUT, "/v2/records/a/1", &[("evenkeel-ttl-ms", "60000")], "x").await;
    let record = loop {
        if let Some(event) = watch.message().await.unwrap().unwrap().events.into_iter().next() {
            break event.record.unwrap();
        }
    };
    assert_eq!((&record.key[..], record.ttl_ms, record.expires_in_ms), (&b"a/1"[..], 60_000, 60_000));

    call(&cluster, Method::PUT, "/v2/records/a/1?keepTtl=true", &[], "y").await;
    let gets = json!([{"get": {"key": "a/none"}}, {"get": {"key": "a/1"}}, {"get": {"key": "a/10"}}]);
    let found = batch(&cluster, gets).await["results"].clone();
    assert_eq!(found[0], json!({"version": 0, "existed": false}));
    let seen = json!([found[1]["record"]["value"], found[1]["record"]["ttlMs"], found[2]["record"]["value"]]);
    assert_eq!(seen, json!(["y", 60_000, "ten"]));
    let mixed = json!([{"get": {"key": "a/none"}}, {"setTtl": {"key": "a/1", "ttlMs": HOUR_MS}}, {"get": {"key": "a/1"}}]);
    let record = batch(&cluster, mixed).await["results"][2]["record"].clone();
    assert_eq!((&record["value"], &record["ttlMs"]), (&json!("y"), &json!(HOUR_MS)));
    for (operation, reason) in [
        (json!({"update": {"key": "a/none", "value": ""}}), "PRECONDITION_FAILED"),
        (json!({"setTtl": {"key": "a/none", "ttlMs": HOUR_MS}}), "PRECONDITION_FAILED"),
        (json!({"setTtl": {"key": "a/1"}}), "BAD_BODY"),
        (json!({"increment": {"key": "a/2", "by": null}}), "BAD_BODY"),
    ] {
        assert_eq!(batch(&cluster, json!([operation])).await["reason"], reason);
    }

    let mut held = Vec::new();
    for number in 10..40 {
        let key = format!("k{number}");
        let written = client.put_with_ttl(key.clone(), "v", WAIT_TIMEOUT * 9).await.unwrap();
        held.push(Held { key: key.into(), revision: written.revision });
    }
    let (mut keys, mut token) = (Vec::new(), Some(String::new()));
    while let Some(after) = token {
        let page =
            get(&cluster, &format!("/v2/records?start=k12&end=k17&keysOnly=true&limit=2&pageToken={after}"))
                .await;
        keys.extend(page["records"].as_array().unwrap().iter().map(|of| json!([of["key"], of["value"]])));
        token = page["nextPageToken"].as_str().map(str::to_owned);
    }
    assert_eq!(keys, (12..17).map(|number| json!([format!("k{number}"), null])).collect::<Vec<_>>());
    assert_eq!(get(&cluster, "/v2/records?start=b&end=a").await["reason"], "BAD_RANGE");

    client.put("k13", "taken", None).await.unwrap();
    client.delete("k30", None).await.unwrap();
    let session = SessionRequest { records: held, fence: None };
    assert_eq!(records.renew(session.clone()).await.unwrap().into_inner().lost, [3, 20]);
    assert_eq!(records.release(session).await.unwrap().into_inner().lost, [3, 20]);
    assert_eq!(get(&cluster, "/v2/records?prefix=k").await["records"].as_array().unwrap().len(), 1);
}
