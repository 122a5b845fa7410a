//! A gateway responds too late, or a proxy refuses. A hidden page keeps no connections.

use evenkeel_harness::{Cluster, Spec};

use super::chromium::Page;
use super::scale::LARGE;

/// Leaves dry runs, runs and drains unanswered until `answer(response)` or `fail(error)` is called, and the checks of a
/// plan for ever.
const UNANSWERED: &str = "(() => {
    const real = window.fetch;
    window.fetch = (path, options) =>
        ['POST', 'PUT'].includes(options.method) && !(path.includes('dryRun') && options.body.includes('00ff'))
            ? new Promise((answer, fail) => Object.assign(window, { answer, fail }))
            : options.method === 'POST' ? new Promise(() => {}) : real(path, options);
})()";

/// Answers with a plan that moves a partition, or with the run that does so. Returns once everything that
/// follows from it is done.
const PLANNED: &str = "answer({
    ok: true,
    headers: new Headers({ location: '/cluster/v2/rebalance/7' }),
    json: async () => ({ state: 'UNBALANCED', lastCompletedRebalance: null, runningRebalance: {
        plan: '00ff',
        partitions: [{ partitionId: 1, from: '0', to: '1', result: null, lagBytes: 0, detail: null }],
    } }),
}), answer = null, new Promise((done) => setTimeout(done))";

/// Refuses the first stream, as a proxy does that has no route, or that wants to know who asks.
const REFUSED_ONCE: &str = "(() => {
    const real = window.fetch;
    let refused = false;
    window.fetch = (path, options) => {
        if (refused || !path.endsWith('/events')) return real(path, options);
        refused = true;
        return Promise.resolve(new Response('', { status: 403 }));
    };
})()";

/// Answers as a gateway does to a certificate without a role.
const FORBID: &str = "(() => {
    const problem = { status: 403, reason: 'FORBIDDEN', detail: 'webb has the role none and this needs read' };
    window.fetch = () => Promise.resolve(new Response(JSON.stringify(problem), { status: 403 }));
})()";

/// Sends a comment that says nothing, and returns whether the page counts itself as newer than the last
/// change.
const HEARD_SINCE: &str = "(async () => {
    comment();
    const { cluster } = await import('/console/cluster.js');
    return cluster.connection.heardAt > cluster.changes[0].at;
})()";

/// The page shows whole seconds, so a shorter silence may appear as one time instead of a span.
const SILENT_FOR_A_SECOND: &str = "(async () => {
    const { cluster } = await import('/console/cluster.js');
    return Date.now() - cluster.connection.heardAt >= 1000;
})()";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn a_late_response_does_not_navigate() {
    let cluster = Cluster::start(Spec::new(1, 1)).await;
    let page = Page::open().await;
    page.prepare(UNANSWERED).await;
    page.go(&cluster.api("/")).await;
    page.click("#compare").await;
    page.until_true("typeof fail === 'function'").await;
    page.click("#pages a[href='#/partitions']").await;
    let is_shown = "document.querySelector('#matrix') !== null";
    page.until_true(is_shown).await;
    // A timer comes after everything that follows from the failure.
    page.value("fail(new TypeError()), new Promise((done) => setTimeout(done))").await;
    assert_eq!(page.value(is_shown).await, true);

    // The drain has started a run, which would be shown.
    page.go(&cluster.api("/#/brokers/0")).await;
    page.value("window.answer = null").await;
    page.click("#drain").await;
    page.click("#start").await;
    page.until_true("answer !== null").await;
    page.press("Escape").await;
    page.click("#pages a[href='#/partitions']").await;
    page.until_true(is_shown).await;
    page.value("answer(new Response('{\"rebalanceId\": 7}'))").await;
    page.until_contains("#announcer", "Broker 0 is drained").await;
    assert_eq!(page.value("location.hash").await, "#/partitions");

    // What was to be started in the dialog goes on, and the dialog closes with its page.
    page.value("window.answer = null").await;
    page.click("#rebalance").await;
    page.until_true("answer !== null").await;
    let button = "document.querySelector('#start').textContent";
    assert_eq!(page.value(button).await, "Rebalance", "there is no plan yet");
    page.value(PLANNED).await;
    assert_eq!(page.value(button).await, "Move 1 partition");
    page.click("#start").await;
    page.until_true("answer !== null").await;
    page.go(&cluster.api("/#/history")).await;
    page.until_true("!document.querySelector('dialog') && document.activeElement.tagName === 'H1'").await;
    page.value(PLANNED).await;
    assert_eq!(page.value("location.hash").await, "#/history");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn a_hidden_page_closes_its_stream_until_shown() {
    let cluster = Cluster::start(Spec::new(1, 1)).await;
    let page = Page::open().await;
    page.prepare(LARGE).await;
    page.go(&cluster.api("/")).await;
    page.until_contains("#connection", "live").await;
    page.value("change(500, 1)").await;
    page.until_contains("#verdict", "a leader is away").await;
    // Nothing changes any more, and yet the page is as recent as what it hears.
    page.until_true(HEARD_SINCE).await;
    page.seen(false).await;
    page.until_true("streams === 0").await;
    page.until_true(SILENT_FOR_A_SECOND).await;
    // The partition's leader is back by then, and nobody can tell since when.
    page.seen(true).await;
    page.until("#verdict", "balanced", |text| text == "Healthy and balanced.").await;
    let changes = page.until_contains("section[aria-labelledby=changes]", "between ").await;
    assert_eq!(changes.matches("between ").count(), 1, "{changes}");

    // Unless the gateway does not answer: then what is shown is out of date.
    page.seen(false).await;
    page.value("window.fetch = () => new Promise(() => {}), null").await;
    page.seen(true).await;
    page.until_contains("#connection", "reconnecting").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn proxy_errors_are_retried_and_denials_ask_for_a_token() {
    let cluster = Cluster::start(Spec::new(1, 1)).await;
    let page = Page::open().await;
    page.prepare(REFUSED_ONCE).await;
    page.go(&cluster.api("/")).await;
    page.until_contains("#connection", "live").await;

    page.seen(false).await;
    page.value(FORBID).await;
    page.seen(true).await;
    page.until_contains("form [role=alert]", "needs read").await;
}
