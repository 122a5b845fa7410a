//! A cluster that requires credentials.

use evenkeel_harness::{ADMIN, Cluster, READER, Secured, Spec};

use super::assert_clean;
use super::chromium::Page;

async fn sign_in(page: &Page, token: &str) {
    page.until_contains("main", "Sign in").await;
    page.until_true("document.activeElement?.id === 'token'").await;
    page.type_text(token).await;
    page.press("Enter").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn a_token_is_kept_per_tab_and_sent_only_to_the_gateway() {
    let secured = Secured::new().await;
    secured.add_token("shop", "write --prefix orders/ --read-prefix bücher/").await;
    let cluster = Cluster::start(Spec::new(1, 3).secured(&secured)).await;
    let page = Page::open().await;
    let origin = cluster.api("/");
    page.go(&origin).await;
    sign_in(&page, "not-a-token").await;
    page.until_contains("[role=alert]", "token").await;
    page.picture("console-sign-in").await;

    // A reader may look, but not act. After signing in they are on the page that they had gone to before.
    page.click("#pages a[href='#/partitions']").await;
    page.click("#token").await;
    // Copied from a chat, with a zero-width space at its end.
    sign_in(&page, &format!("{}\u{200b}", secured.token_text(READER))).await;
    page.until_contains("#matrix", "leads").await;
    page.click("header .brand").await;
    page.until_contains("#verdict", "Healthy").await;
    page.until_contains("#caller", "view only").await;
    page.until_true("compare.disabled && rebalance.disabled && rebalance.title.includes('operate')").await;
    page.until_true("document.querySelector('[href=\"#/audit\"]').hidden").await;
    for (hash, button) in [("#/brokers/0", "#drain"), ("#/cluster", "#decommission-0")] {
        page.show(hash).await;
        page.until_true(&format!("document.querySelector('{button}').disabled")).await;
    }
    page.show("#/audit").await;
    page.until_contains("main [role=alert]", "operate").await;

    page.click("#sign-out").await;
    sign_in(&page, &secured.token_text(ADMIN)).await;
    page.until_contains("main", "Audit").await;
    page.until_true("!document.querySelector('main [role=alert]')").await;
    page.go(&cluster.api("/#/brokers/0")).await;
    page.until_contains("main", "expires in").await;
    page.until("#caller", "their name alone", |text| text == ADMIN).await;
    assert_eq!(page.value("drain.disabled || rebalance.disabled").await, false);
    let kept = page.value("[sessionStorage.length, localStorage.length, document.cookie]").await;
    assert_eq!(kept, serde_json::json!([1, 0, ""]));

    // A token with prefixes opens on the first of them, and is offered no page that it cannot read.
    for key in ["orders/1001", "orders/1002", "bücher/faust", "payroll/ann"] {
        cluster.client().put(key, "{}", None).await.unwrap();
    }
    page.show("#/").await;
    page.click("#sign-out").await;
    sign_in(&page, &secured.token_text("shop")).await;
    page.until_contains("#records", "orders/1002").await;
    page.until_contains("#connection", "live").await;
    let offered =
        page.value("[...document.querySelectorAll('#pages a:not([hidden])')].map((a) => a.text)").await;
    assert_eq!(offered, serde_json::json!(["Records"]));
    page.picture("console-own-prefixes").await;
    page.click("#own-prefixes button[aria-pressed=false]").await;
    page.until_contains("#records", "bücher/faust").await;
    // Refusals are expected: this test is about them.
    assert_clean(&page, &origin, |url| url.starts_with(&origin));
    assert!(page.requests().iter().all(|url| !url.contains(&secured.token_text(ADMIN))));
}
