//! Old data looks old, on every page and in every dialog.

use evenkeel_harness::{Cluster, Spec};
use rustix::process::Signal;
use serde_json::json;

use super::accessibility::assert_accessible;
use super::chromium::{Page, SCREENS};
use super::membership::set_ownership;
use super::rebalancing::{relaxed, steady, until_planned};
use super::{assert_clean, is_retried};

/// Stops the page's clock just short of 5 s after the gateway was last heard, so that what takes longer never
/// happens.
const FIVE_SECONDS_AT_MOST: &str = "(async () => {
    const { cluster } = await import('/console/cluster.js');
    const now = Date.now;
    Date.now = () => Math.min(now(), (cluster.connection.heardAt?.getTime() ?? now()) + 4750);
})()";

/// Finds what has the colour that says that all is well.
const GREEN: &str = "(() => {
    const sample = document.documentElement.appendChild(document.createElement('i'));
    sample.style.color = 'var(--good)';
    const green = getComputedStyle(sample).color;
    sample.remove();
    return [...document.querySelectorAll('body *')]
        .filter((element) => element.checkVisibility() && getComputedStyle(element).borderLeftColor === green)
        .map((element) => element.textContent);
})()";

async fn assert_looks_old(page: &Page, note: &str, place: &str) {
    for (width, height) in SCREENS {
        page.size(width, height).await;
        page.value("scrollTo(0, document.body.scrollHeight)").await;
        page.until_seen(note, "No update since").await;
        // A border takes a moment to fade.
        page.until_true(&format!("{GREEN}.length === 0")).await;
        let text = page.until_contains("body", "reconnecting").await;
        for advice in ["safe to restart", "Now is a good time"] {
            assert!(!text.contains(advice), "{place}: {text}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn every_page_looks_old_while_the_gateway_hangs_or_is_down() {
    let mut cluster = Cluster::start_balanced(steady(Spec::new(3, 3))).await;
    let page = Page::open().await;
    page.go(&cluster.api("/")).await;
    page.until_contains("#connection", "live").await;
    page.value(FIVE_SECONDS_AT_MOST).await;
    for (hash, current) in [
        ("#/", "Healthy and balanced."),
        ("#/partitions", "broker 2 up"),
        ("#/partitions/2", "The partition is balanced."),
        ("#/brokers/1", "safe to restart"),
        ("#/cluster", "active"),
    ] {
        page.size(1280, 800).await;
        page.show(hash).await;
        page.until_contains("body:not(.stale) main", current).await;
        assert_ne!(page.value(GREEN).await, json!([]), "{hash}");
        cluster.gateways[0].signal(Signal::STOP);
        assert_looks_old(&page, "#age", hash).await;
        cluster.gateways[0].signal(Signal::CONT);
    }

    page.show("#/").await;
    page.until_contains("body:not(.stale) #verdict", "Healthy and balanced.").await;
    cluster.give(1, 1).await;
    page.click("#rebalance").await;
    until_planned(&page, "Move 1 partition").await;
    page.until_contains("dialog", "Now is a good time.").await;
    cluster.gateways[0].kill();
    assert_looks_old(&page, "dialog .age", "dialog").await;
    page.until_true("document.querySelector('#start').disabled").await;
    page.press("Escape").await;
    assert_accessible(&page, "old overview").await;
    page.value("scrollTo(0, 0)").await;
    page.picture("console-old").await;

    cluster.gateways[0].restart();
    page.until_contains("body:not(.stale) #verdict", "1 of 3 leaders").await;
    assert_clean(&page, &cluster.api("/"), |_| true);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn without_a_quorum_only_what_cannot_be_read_looks_old() {
    let mut cluster = Cluster::start_balanced(relaxed(Spec::new(3, 3))).await;
    cluster.give(1, 1).await;
    let run = cluster.rebalance_api(0).start(&json!({})).await;
    cluster.rebalance_api(0).finished(run).await;
    let page = Page::open().await;
    page.go(&cluster.api("/#/brokers/0")).await;
    page.until_contains("main", "safe to restart").await;
    // From here on the verdict cannot be renewed, so only the news of the failure can withdraw it.
    page.hold("restart-risk").await;
    page.value("window.now = Date.now, Date.now = ((at) => () => at)(Date.now()), null").await;
    cluster.kill(2);
    page.until_contains("main", "Whether the broker can restart now is unknown.").await;
    page.value("Date.now = now, null").await;
    page.release().await;
    page.until_contains("main", "not safe").await;

    page.show("#/").await;
    page.until_contains("[aria-labelledby=under-way]", "Nothing.").await;
    cluster.kill(1);
    for (width, height) in SCREENS {
        page.size(width, height).await;
        page.show("#/").await;
        page.until_contains("body:not(.stale) .verdict.bad", "Brokers 1, 2 are unreachable").await;
        page.until_contains("main .facts", "Records\nunknown").await;
        page.until_contains("[aria-labelledby=under-way] .age", "No update since").await;
        page.show(&format!("#/runs/{run}")).await;
        page.until_seen("main [role=alert]", "system group").await;
    }
    // Runs are stored in the system group.
    assert_clean(&page, &cluster.api("/"), |url| is_retried(url) || url.contains("/cluster/v2/rebalance/"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn the_compared_plan_follows_the_cluster() {
    let cluster = Cluster::start_balanced(steady(Spec::new(2, 2))).await;
    cluster.give(1, 1).await;
    let page = Page::open().await;
    page.go(&cluster.api("/")).await;
    page.click("#compare").await;
    for (width, height) in SCREENS {
        page.size(width, height).await;
        set_ownership(&cluster, "pause").await;
        page.until_contains("#comparison", "would move 0 partitions; 1 partition would be skipped").await;
        page.until_contains("[aria-labelledby=under-way]", "Rebalancing is paused").await;
        page.act_until("#resume", "!document.querySelector('#resume')").await;
        page.until_contains("#comparison", "would move 1 partition.").await;
    }
    assert_clean(&page, &cluster.api("/"), is_retried);
}
