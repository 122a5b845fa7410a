//! The browser's own `EventSource`, which the console does not use but other pages do.

use evenkeel_harness::{Cluster, Spec, wait_until};

use super::chromium::Page;

/// Defines `watch()`, whose result records the reasons of errors and the keys of puts.
const WATCH: &str = "void (window.watch = () => {
    const source = Object.assign(new EventSource('/v2/records'), { reasons: [], keys: [] });
    source.addEventListener('error', ({ data }) => data && source.reasons.push(JSON.parse(data).reason));
    source.addEventListener('put', ({ data }) => source.keys.push(JSON.parse(data).key));
    return source;
})";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn an_event_source_outlasts_a_transient_error() {
    let cluster = Cluster::start(Spec::new(1, 1).gateway("limits.watchers_max", 1)).await;
    let page = Page::open().await;
    page.go(&cluster.api("/")).await;
    page.until_contains("#connection", "live").await;
    page.value(WATCH).await;
    page.value("void (window.first = watch())").await;
    page.until_true("first.readyState === EventSource.OPEN").await;
    page.value("void (window.second = watch())").await;
    page.until_true("second.reasons.length >= 2").await;
    assert_eq!(page.value("second.reasons[0]").await, "TOO_MANY_WATCHERS");

    page.value("first.close()").await;
    // The watch begins at some time after this, with the next change.
    wait_until("a change to arrive", async || {
        cluster.client().put("k", "v", None).await.unwrap();
        let keys = page.value("second.keys").await;
        if keys[0] == "k" { Ok(()) } else { Err(keys.to_string()) }
    })
    .await;
}
