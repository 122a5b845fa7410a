//! An action does what its preview showed, or nothing, and says so beside its button.

use evenkeel_harness::{Cluster, Spec, wait_until};
use serde_json::json;

use super::chromium::{Page, SCREENS};
use super::membership::set_ownership;
use super::rebalancing::{start_until, steady, until_planned};
use super::{assert_clean, is_retried};

const ALERT: &str = "dialog [role=alert]";

/// Confirms a plan that `outdate` has overtaken before the page could notice, so that the gateway has to refuse it.
async fn assert_refused_after(page: &Page, outdate: impl Future<Output = ()>) {
    page.hold("dryRun").await;
    let shown = page.until_contains("#plan-sentence", "").await;
    outdate.await;
    page.click_until("#start", "document.querySelector('dialog').innerText.includes('Nothing was started')")
        .await;
    page.until_seen(ALERT, "Press Plan again").await;
    assert_eq!(
        page.until_contains("dialog .stale #plan-sentence", "").await,
        shown,
        "the plan is not swapped"
    );
    assert!(!page.until_contains("dialog", "").await.contains("Now is a good time"));
    assert_eq!(page.value("document.querySelector('#start').disabled").await, true);
    page.release().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn an_outdated_rebalance_starts_nothing() {
    let mut cluster = Cluster::start_balanced(steady(Spec::new(3, 6))).await;
    let runs = cluster.rebalance_api(0).history().await.len();
    cluster.give(1, 1).await;
    let page = Page::open().await;
    page.go(&cluster.api("/")).await;
    for (width, height) in SCREENS {
        page.size(width, height).await;
        page.click("#rebalance").await;
        until_planned(&page, "1 partition would move").await;
        assert_refused_after(&page, cluster.give(2, 2)).await;
        until_planned(&page, "2 partitions would move").await;
        // Given a moment, the page notices by itself.
        cluster.give(2, 1).await;
        page.until_seen(ALERT, "Out of date").await;
        page.press("Escape").await;
    }

    // The target of a plan by load dies.
    cluster.give(4, 1).await;
    page.click("#rebalance").await;
    page.choose("#policy", "load").await;
    until_planned(&page, "--policy load --partition 1,4 --target 1=0,4=0").await;
    assert_refused_after(&page, async { cluster.kill(0) }).await;
    assert_eq!(cluster.rebalance_api(0).history().await.len(), runs);
    assert_clean(&page, &cluster.api("/"), is_retried);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn an_outdated_decommission_starts_nothing() {
    let cluster = Cluster::start_balanced(steady(Spec::new(4, 4))).await;
    let api = cluster.changes_api(0);
    let page = Page::open().await;
    page.go(&cluster.api("/#/cluster")).await;
    for ((width, height), (from, to)) in SCREENS.into_iter().zip([(2, 3), (3, 2)]) {
        page.size(width, height).await;
        page.click("#decommission-3").await;
        until_planned(&page, "would be copied").await;
        let moved = json!({"moves": [{"partitionId": 1, "from": from, "to": to}]});
        assert_refused_after(&page, async { drop(api.apply(&moved).await) }).await;
        page.press("Escape").await;
    }
    assert_eq!(wait_until("the changes", async || api.history().await).await.len(), 2, "only the moves");
    assert_clean(&page, &cluster.api("/"), is_retried);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn refusals_are_on_the_screen_and_name_a_button() {
    let cluster = Cluster::start_balanced(steady(Spec::new(2, 40))).await;
    set_ownership(&cluster, "pause").await;
    let page = Page::open().await;
    page.go(&cluster.api("/")).await;
    for (width, height) in SCREENS {
        page.size(width, height).await;
        page.show("#/brokers/1").await;
        page.click("#drain").await;
        page.click_until("#start", "document.querySelector('dialog').innerText.includes('paused')").await;
        page.until_seen(ALERT, "ownership is paused; resume it with Resume on the overview").await;
        page.click("dialog [role=alert] a").await;

        // A button without a dialog gets one for its refusal.
        page.hold("/resume").await;
        page.click("#resume").await;
        page.value("held.pop().fail(new TypeError())").await;
        page.until_seen(ALERT, "It may still carry this out").await;
        page.press("Escape").await;
        page.release().await;
    }
    assert_clean(&page, &cluster.api("/"), |url| is_retried(url) || url.ends_with("/drain"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn a_pause_budget_is_checked_and_previewed() {
    let cluster = Cluster::start_balanced(steady(Spec::new(2, 6))).await;
    let page = Page::open().await;
    page.go(&cluster.api("/")).await;
    let enter = async |text: &str| {
        page.click("#budget").await;
        page.value("document.querySelector('#budget').select()").await;
        page.type_text(text).await;
    };
    for (width, height) in SCREENS {
        page.size(width, height).await;
        for partition in [1, 3, 5] {
            cluster.give(partition, 1).await;
        }
        page.click("#rebalance").await;
        until_planned(&page, "Move 3 partitions").await;
        for invalid in ["0", "-5", "1.5"] {
            enter(invalid).await;
            page.until_seen(ALERT, "give a pause budget of 1 to").await;
            assert_eq!(page.value("document.querySelector('#start').disabled").await, true, "{invalid}");
        }
        // No election takes as little as that.
        enter("1").await;
        page.until_contains("#plan-sentence", "Up to 3 partitions would move").await;
        page.until_contains("#start", "Move up to 3 partitions").await;
        page.hold("/cluster/v2/rebalance$").await;
        page.click("#start").await;
        assert_eq!(
            page.value("held.some(({method}) => method === 'POST')").await,
            true,
            "one click starts it"
        );
        page.release().await;
        start_until(&page, "location.hash.startsWith('#/runs/')").await;
        page.until_contains("#run-state", "Stopped, because the pause budget was spent").await;
        page.show("#/").await;
    }
    assert_clean(&page, &cluster.api("/"), is_retried);
}
