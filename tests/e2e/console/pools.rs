//! Who owns what in a pool.

use evenkeel_harness::{Cluster, Spec, http, send, wait_until};
use http::Method;
use serde_json::{Value, json};

use super::accessibility::assert_accessible;
use super::chromium::Page;
use super::{assert_clean, is_retried};

const MARKUP: &str = "<img src=x onerror=alert(1)><b>bold</b>\u{202e}";

async fn post(cluster: &Cluster, path: &str, body: &Value) -> Value {
    wait_until(path, async || {
        let headers = [("content-type", "application/json")];
        let response = send(Method::POST, &cluster.api(path), &headers, body.to_string()).await?;
        if response.status == 200 { Ok(response.json()) } else { Err(response.text()) }
    })
    .await
}

/// The member outlasts the test without a heartbeat. Returns its assignment.
async fn join(cluster: &Cluster, pool: &str, shards: u32, id: &str, name: &str) -> Value {
    let info = format!("{name}:8443");
    let body = json!({"memberId": id, "name": name, "shards": shards, "timeoutMs": 300_000, "info": info});
    post(cluster, &format!("/v1/pools/{pool}/members"), &body).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn a_pool_shows_who_owns_each_shard() {
    let cluster = Cluster::start(Spec::new(1, 1)).await;
    let first = join(&cluster, "deployments", 4_096, "a1", "worker-1").await;
    join(&cluster, "deployments", 4_096, "b2", "worker-2").await;
    join(&cluster, "deployments", 4_096, "c3", "worker-3").await;
    join(&cluster, "nightly", 1, "d4", MARKUP).await;
    join(&cluster, "nightly", 1, "e5", &"w".repeat(128)).await;
    join(&cluster, "registry", 0, "f6", "api-1").await;
    let page = Page::open().await;
    let origin = cluster.api("/");
    page.go(&origin).await;
    page.until_contains("#connection", "live").await;
    page.click("#pages a[href='#/pools']").await;
    page.until_contains("main tbody tr", "deployments\t3\t4,096\t0\t0 to 4,096").await;
    assert_accessible(&page, "pools").await;

    page.click("a[href='#/pools/deployments']").await;
    page.until_contains("#members tbody tr", "4,096\t0–4095").await;
    let released = &first["keep"].as_array().unwrap()[1_366..];
    post(&cluster, "/v1/pools/deployments/members/a1/heartbeat", &json!({"released": released})).await;
    page.until_contains("#members tbody tr", "1,366\t0–1365").await;
    let pool = http(Method::GET, &cluster.api("/v1/pools/deployments")).await.unwrap().json();
    let grant = &pool["members"][2]["owns"][700];
    page.click("#shard").await;
    page.type_text(&grant["shard"].to_string()).await;
    page.until_contains(
        "#owner",
        &format!("worker-3 owns shard {} with token {}.", grant["shard"], grant["token"]),
    )
    .await;
    let move_it = format!("button[aria-label='Move shard {}']", grant["shard"]);
    page.click(&move_it).await;
    page.until("#taker", "all but the owner", |text| text.lines().eq(["worker-1", "worker-2"])).await;
    page.press("Escape").await;
    let fits = page.value("shards.getBoundingClientRect().bottom <= innerHeight").await;
    assert_eq!(fits, true, "4,096 shards fit on one screen");
    assert_accessible(&page, "pool").await;
    page.picture("console-pool").await;
    page.click("#shard").await;
    page.type_text("99").await;
    page.until_contains("#owner", "Shards are 0 to 4095.").await;
    assert_eq!(page.value("document.querySelector('[aria-label^=Move]')").await, Value::Null);
    page.click("#members tbody tr:nth-child(2) button").await;
    page.until_true("document.querySelectorAll('#shards .faded').length === 2").await;
    // The middle of 32 rows of 128.
    page.click("#shards").await;
    page.until_true("[1983, 1984, 2111, 2112].includes(document.querySelector('#shard').valueAsNumber)")
        .await;

    let failure = json!({"grant": first["keep"][0], "error": MARKUP}).to_string();
    let failures = cluster.api("/v1/pools/deployments/members/a1/failures");
    assert_eq!(
        send(Method::POST, &failures, &[("content-type", "application/json")], failure).await.unwrap().status,
        204
    );
    page.until_contains("#failing", MARKUP).await;
    for (action, outcome) in [("Rebalance pool deployments", "Nothing to move."), ("Evict worker-3", "Done.")]
    {
        page.click(&format!("button[aria-label='{action}']")).await;
        page.click("dialog .primary").await;
        page.until_contains("dialog", outcome).await;
        page.click("dialog .quiet").await;
    }
    page.until_contains("#members", "evicted").await;

    page.go(&cluster.api("/#/pools/nightly")).await;
    page.until_contains("#members", MARKUP).await;
    assert_eq!(
        page.value("document.querySelectorAll('main img, main b').length").await,
        0,
        "names stay text"
    );
    assert_accessible(&page, "lock").await;
    page.go(&cluster.api("/#/pools/registry")).await;
    page.until_contains("#members", "api-1:8443").await;
    page.go(&cluster.api("/#/pools/missing")).await;
    page.until_contains("main [role=alert]", "missing").await;
    assert_clean(&page, &origin, |url| is_retried(url) || url.ends_with("/v1/pools/missing"));
}
