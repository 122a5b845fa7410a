//! The console tells what the command line tells, and names its own buttons.

use evenkeel_harness::faulty_syncs::Syncs;
use evenkeel_harness::{Cluster, Secured, Spec, evenkeel};
use serde_json::json;

use super::busy::keep_busy;
use super::chromium::{Page, SCREENS};
use super::membership::set_ownership;
use super::rebalancing::relaxed;
use super::scale::LARGE;
use super::{assert_clean, is_retried};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn brokers_and_remedies_are_worded_as_on_the_command_line() {
    let folder = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(relaxed(Spec::new(3, 3))).await;
    let is_slow = Syncs::AreSlow.flag(folder.path(), 1);
    cluster.stop(1).await;
    Syncs::AreSlow.arm(&mut cluster.brokers[1], &is_slow);
    cluster.restart(1);
    cluster.wait_until_caught_up(1).await;
    let page = Page::open().await;
    page.go(&cluster.api("/#/brokers/2")).await;
    page.click("#drain").await;
    page.click_until("#start", "!document.querySelector('dialog')").await;
    page.show("#/brokers/2").await;
    page.until_contains("main .facts", "Leads\n0 of").await;
    set_ownership(&cluster, "pause").await;
    cluster.kill(2);
    std::fs::write(&is_slow, "").unwrap();
    let _load = keep_busy(&cluster, &[1, 2, 3]);

    let states = ["disk slow", "down, drained"];
    for (width, height) in SCREENS {
        page.size(width, height).await;
        for hash in ["#/partitions", "#/partitions/1", "#/cluster", "#/"] {
            page.show(hash).await;
            page.until("main", "both states", |text| states.iter().all(|state| text.contains(state))).await;
        }
        page.until_contains(".verdict", "Undrain on the page of broker 2 lets it lead again").await;
        let verdict = page.until_contains(".verdict", "Resume allows rebalances again").await;
        assert!(!verdict.contains('`') && !verdict.contains("evenkeel "), "{verdict}");
    }
    let gateway = format!("127.0.0.1:{}", cluster.ports.gateways[0][0]);
    let printed = evenkeel(["brokers", "--gateway", &gateway, "--api", &cluster.api("")]).await;
    let printed = String::from_utf8_lossy(&printed.stdout);
    assert!(states.iter().all(|state| printed.contains(state)), "{printed}");
    assert_clean(&page, &cluster.api("/"), |url| is_retried(url) || url.ends_with("/drain"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn an_outage_is_listed_although_the_same_leader_returns() {
    let cluster = Cluster::start(Spec::new(1, 1)).await;
    let page = Page::open().await;
    page.prepare(LARGE).await;
    page.go(&cluster.api("/")).await;
    page.until_contains("#verdict", "Healthy and balanced.").await;
    page.value("change(1, null)").await;
    page.until_contains("[aria-labelledby=changes] tbody", "broker 0\tnone\tsince then").await;
    page.value(
        "import('/console/cluster.js').then(({cluster}) => (cluster.changes[0].at -= 69_000, change(1, 0)))",
    )
    .await;
    page.until_contains("[aria-labelledby=changes] tbody", "broker 0\tbroker 0 again\t1 min").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn the_api_reference_needs_no_token_and_shows_roles_and_fields() {
    let secured = Secured::new().await;
    let cluster = Cluster::start(Spec::new(1, 1).secured(&secured)).await;
    let page = Page::open().await;
    page.go(&cluster.api("/openapi")).await;
    page.until_contains("body", "Starts a rebalance, or shows its plan (role operate)").await;
    page.value("document.querySelectorAll('details').forEach((details) => (details.open = true))").await;
    for (width, height) in SCREENS {
        page.size(width, height).await;
        page.click("a[href='#RebalanceRequest']").await;
        page.until_seen("#RebalanceRequest", "RebalanceRequest").await;
        page.until_contains(
            "#RebalanceRequest ~ table",
            "pauseBudget (optional)\tstring\tThe rebalance stops",
        )
        .await;
        assert_eq!(page.value("document.documentElement.scrollWidth <= innerWidth").await, json!(true));
    }
}
