//! The charts, and balancing by load.

use evenkeel_harness::{Cluster, Spec, http};
use evenkeel_protocol::v1::PutRequest;
use http::Method;

use super::busy::keep_busy;
use super::chromium::Page;
use super::rebalancing::{relaxed, start_until, steady, until_planned};
use super::{assert_clean, is_retried};

/// Waits until every value in a chart's legend is known, and above zero.
async fn until_measured(page: &Page, chart: &str) {
    let values = format!("[...document.querySelectorAll('#chart-{chart} .values strong')]");
    page.until_true(&format!("{values}.length > 0 && {values}.every((e) => parseFloat(e.innerText) > 0)"))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn load_is_charted_and_the_charts_survive_a_reload() {
    let cluster = Cluster::start(steady(Spec::new(2, 2)).gateway("rebalance.idle_bytes_per_s", 1)).await;
    let page = Page::open().await;
    let origin = cluster.api("/");
    let load = keep_busy(&cluster, &[2; 4]);
    page.go(&origin).await;
    for chart in ["rates", "latency", "appends"] {
        until_measured(&page, chart).await;
    }
    page.until_contains("#chart-appends", "low load: 1 B/s").await;
    page.until_contains("#chart-latency", "this gateway").await;
    page.click("#rebalance").await;
    until_planned(&page, "so some writes will wait briefly.").await;
    page.until_true(
        "[...document.querySelectorAll('#before-after .gauge')].some((e) => parseFloat(e.innerText) > 0)",
    )
    .await;
    page.go(&cluster.api("/#/partitions")).await;
    page.until("#matrix tbody th", "the hottest", |text| text == "2").await;
    drop(load);

    // The first sample is older than the page.
    let activity = http(Method::GET, &cluster.api("/cluster/v2/activity")).await.unwrap().json();
    let first = format!("new Date({}).toTimeString().slice(0, 8)", activity["samples"][0]["at"]);
    page.go("about:blank").await;
    page.go(&origin).await;
    page.click("#span-60").await;
    page.until_true("moment.focus(), document.activeElement === moment").await;
    page.press("Home").await;
    page.until_true(&format!("moment.getAttribute('aria-valuetext') === {first}")).await;
    let refused = http(Method::GET, &cluster.api("/cluster/v2/activity?seconds=soon")).await.unwrap();
    assert_eq!(refused.status, 400, "{}", refused.text());
    assert_clean(&page, &origin, is_retried);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn failed_requests_stay_in_view_once_they_are_over() {
    let cluster = Cluster::start_balanced(steady(Spec::new(1, 1))).await;
    let page = Page::open().await;
    let origin = cluster.api("/");
    page.go(&origin).await;
    page.until_contains("#chart-failures", "in 5 s: 0").await;
    page.until_contains("#chart-failures figcaption", "attempts").await;
    // Those of the cluster's start.
    let before: u32 = page.until_contains("#chart-failures .total strong", "").await.parse().unwrap();
    for _ in 0..7 {
        cluster.records().put(PutRequest::default()).await.unwrap_err();
        let missing = http(Method::GET, &cluster.api("/v2/records/missing")).await.unwrap();
        assert_eq!(missing.status, 404, "which is no failure");
        let poll = http(Method::GET, &cluster.api("/cluster/v2/activity?seconds=soon")).await.unwrap();
        assert_eq!(poll.status, 400, "which is not a client's");
    }
    let lines = ["in 5 s: 0".to_owned(), format!("total: {}", before + 7)];
    page.until("#chart-failures .values", "the failures", |text| text.lines().eq(&lines)).await;
    assert_clean(&page, &origin, is_retried);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn the_lag_chart_shows_what_a_dead_leader_has_missed() {
    let mut cluster = Cluster::start_balanced(relaxed(Spec::new(3, 1))).await;
    let client = cluster.client();
    let write = async |count| {
        for _ in 0..count {
            client.put("k", "v", None).await.unwrap();
        }
    };
    let last_index = async |cluster: &Cluster, node| {
        let scrape = cluster.scrape_broker(node).await.unwrap();
        scrape.value("atomix_partition_raft_append_index", &[("partition", "1")]).unwrap() as u64
    };
    write(50).await;
    let had = last_index(&cluster, 0).await;
    cluster.kill(0);
    let leader = cluster.wait_until_failed_over(0).await.partitions[0].leader.unwrap();
    write(24).await;
    let page = Page::open().await;
    let origin = cluster.api("/");
    page.go(&origin).await;
    let missed = last_index(&cluster, leader as usize).await - had;
    let lines = [format!("broker 0: {missed}"), "broker 1: 0".to_owned(), "broker 2: 0".to_owned()];
    page.until("#chart-lag .values", "each broker's lag", |text| text.lines().eq(&lines)).await;
    page.until_contains("main .facts", &format!("Largest lag\n{missed} entries")).await;
    page.show("#/partitions").await;
    page.until_contains("#matrix td.down", &format!("+{missed}")).await;
    assert_clean(&page, &origin, is_retried);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn the_policy_load_runs_the_moves_that_were_shown() {
    let cluster = Cluster::start_balanced(steady(Spec::new(2, 2))).await;
    cluster.give(1, 1).await;
    let page = Page::open().await;
    let origin = cluster.api("/");
    page.go(&origin).await;
    page.click("#rebalance").await;
    page.choose("#policy", "load").await;
    until_planned(&page, "--policy load --partition 1 --target 1=0").await;
    page.until_contains("#plan-note", "The cluster is idle").await;
    start_until(&page, "location.hash.startsWith('#/runs/')").await;
    page.until_contains("main .facts", "Policy\nload").await;
    assert_clean(&page, &origin, is_retried);
}
