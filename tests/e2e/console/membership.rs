//! Adding, replacing and decommissioning brokers.

use evenkeel_harness::{Cluster, Spec, http, wait_until};
use http::Method;
use serde_json::json;

use super::accessibility::assert_accessible;
use super::chromium::Page;
use super::rebalancing::{relaxed, start_until, until_planned};
use super::{assert_clean, is_retried};

const COPIES: &str = "would be copied, about";

async fn choose(page: &Page, index: usize) {
    let choice = "document.querySelector('#choice')";
    page.value(&format!("{choice}.selectedIndex = {index}; {choice}.dispatchEvent(new Event('change'))"))
        .await;
}

pub async fn set_ownership(cluster: &Cluster, verb: &str) {
    wait_until(verb, async || {
        let response =
            http(Method::PUT, &cluster.api(&format!("/ESCManager/internal/ownership/{verb}"))).await?;
        if response.status == 200 { Ok(()) } else { Err(response.text()) }
    })
    .await;
}

/// The text of a broker's row.
async fn until_row(page: &Page, node: usize, part: &str) {
    page.until_contains(&format!("#brokers tbody tr:nth-child({})", node + 1), part).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn brokers_are_added_and_replaced_after_a_dry_run() {
    let mut cluster = Cluster::start_balanced(relaxed(Spec::new(3, 6).zones("abcab"))).await;
    for key in 0..60 {
        cluster.client().put(format!("key-{key}"), vec![b'v'; 8 << 10], None).await.unwrap();
    }
    cluster.join(2).await;
    let page = Page::open().await;
    let origin = cluster.api("/");
    page.go(&origin).await;
    page.until_contains("#connection", "live").await;
    page.click("#pages a[href='#/cluster']").await;
    until_row(&page, 4, "waiting\tb").await;
    page.until_contains("#changes", "No changes yet").await;

    page.click("#decommission-2").await;
    page.until_contains("dialog [role=alert]", "broker").await;
    assert_eq!(page.value("document.querySelector('#start').disabled").await, true, "too few would be left");
    page.press("Escape").await;

    // During a pause no move begins, so the change stays to be looked at.
    set_ownership(&cluster, "pause").await;
    page.click("#add-3").await;
    until_planned(&page, COPIES).await;
    page.until_contains("dialog .command", "evenkeel cluster add 3").await;
    let history = wait_until("the changes", async || cluster.changes_api(0).history().await).await;
    assert_eq!(history, [], "a dry run starts nothing");
    assert_accessible(&page, "plan of a change").await;
    start_until(&page, "location.hash === '#/changes/1'").await;
    page.until_contains("#change", "Change 1 is stalled").await;
    page.until_contains("#stalled", "paused").await;
    assert_accessible(&page, "change").await;
    page.click(".crumb a").await;
    page.until_contains("#stalled", "paused").await;
    page.until_true("document.querySelector('#add-4')?.disabled").await;
    assert_accessible(&page, "cluster").await;
    page.picture("console-cluster").await;
    page.act_until("#cancel-change", "changes.innerText.includes('cancel')").await;
    page.until_contains("#changes", "cancelled").await;
    set_ownership(&cluster, "resume").await;

    until_row(&page, 3, "waiting").await;
    page.click("#replace-1").await;
    until_planned(&page, COPIES).await;
    // Broker 3 is in the zone of broker 0.
    choose(&page, 1).await;
    page.until_contains("dialog [role=alert]", "zone").await;
    choose(&page, 0).await;
    until_planned(&page, COPIES).await;
    page.until_contains("dialog .command", "evenkeel cluster replace 1 --with 4").await;
    start_until(&page, "location.hash === '#/changes/2'").await;
    page.until_contains("#change", "Change 2 is completed").await;
    page.until_contains("main table", "done").await;
    page.click(".crumb a").await;
    until_row(&page, 1, "left").await;
    until_row(&page, 4, "active").await;
    page.until_contains("#changes tbody tr", "completed").await;
    // The other pages follow the members.
    page.click("#pages a[href='#/partitions']").await;
    page.until("#matrix thead", "the new members", |text| text.contains('4') && !text.contains('1')).await;

    let id = cluster.changes_api(0).start(&json!({"partitions": 12})).await;
    page.value(&format!("location.hash = '#/changes/{id}'")).await;
    page.until_contains("#change", "6 of 6 splits done").await;
    page.until_contains("main table tbody tr", "1\t7\t").await;
    assert_clean(&page, &origin, |url| is_retried(url) || url.contains("/cluster/v2/changes"));
}
