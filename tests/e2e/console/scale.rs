//! A large cluster: a thousand partitions on five brokers, as the gateway would stream them.

use evenkeel_harness::{Cluster, Spec};

use super::accessibility::assert_accessible;
use super::assert_clean;
use super::chromium::Page;

/// Replaces the stream of the topology, in the same format; everything else comes from the gateway.
/// `window.change(partition, leader)` reports a new leader. `window.fill(nodes)` says whose disks are full,
/// `window.hang(nodes)` whose do not answer. `window.damage(nodes, reachable)` says whose disks have damaged
/// something, and whether those brokers still run. `window.broker(node, facts)` overrides a broker's fields.
/// `window.replica(partition, node, facts)` says what is different about a replica while the preferred leader
/// leads. `window.comment()` says nothing, as a gateway does after each second. `window.streams` counts
/// the open streams.
pub const LARGE: &str = r#"(() => {
    const partition = (id, leader, term) => ({
        partitionId: id, leader, primary: (id - 1) % 5, term, records: id, balanced: leader === (id - 1) % 5, quorumMargin: 1,
        sizeBytes: 1000 - id, load: { work: id === 500 ? 900 : id === 12 ? 800 : 0, writesPerSecond: 0, readsPerSecond: 0 },
        replicas: [0, 1, 2].map((j) => (id - 1 + j) % 5).map((nodeId, j) => ({
            nodeId, role: nodeId === leader ? "leader" : "follower", health: "healthy", priority: 3 - j, lagEntries: 0, lagBytes: 0 })),
    });
    const partitions = Array.from({ length: 1000 }, (_, i) => partition(i + 1, i % 5, 1));
    const brokers = [0, 1, 2, 3, 4].map((nodeId) => ({ nodeId, host: "b", port: 1, version: "1", uuid: "u", state: "up", reachable: true, drained: false,
        stopping: false, leaders: 200, primaries: 200, replicas: 600, records: 1, replicatedBytesTotal: 0, diskFreeBytes: 1, diskSizeBytes: 2, diskFull: false, diskHangs: false, stateDamaged: false, certificateExpiresAt: null }));
    const health = { state: "healthy", healthy: true, balanced: true, policy: "primary", problems: [], warnings: [] };
    const snapshot = { health, clusterSize: 5, partitionsCount: 1000, replicationFactor: 3, priorityElection: true, gatewayVersion: "1", systemLeader: 0, brokers, partitions };
    const real = window.fetch;
    window.fetch = (path, options) => {
        if (path !== "/cluster/v2/topology/events") return real(path, options);
        const encoder = new TextEncoder();
        const body = new ReadableStream({
            start(stream) {
                window.streams = (window.streams ?? 0) + 1;
                const alive = setInterval(() => comment(), 1000);
                options.signal.addEventListener("abort", () => {
                    clearInterval(alive);
                    window.streams -= 1;
                    stream.error(options.signal.reason);
                });
                const send = (name, data) => stream.enqueue(encoder.encode(`event: ${name}\ndata: ${JSON.stringify(data)}\n\n`));
                send("snapshot", snapshot);
                window.comment = () => stream.enqueue(encoder.encode(":\n\n"));
                window.change = (id, leader) => send("changed", { brokers: [], partitions: [partition(id, leader, 2)],
                    health: { ...health, warnings: leader === (id - 1) % 5 ? [] : [{ kind: "UNBALANCED", what: "a leader is away", fix: "rebalance" }] } });
                window.replica = (id, node, facts) => {
                    const one = partition(id, (id - 1) % 5, 1);
                    const replicas = one.replicas.map((held) => (held.nodeId === node ? { ...held, ...facts } : held));
                    send("changed", { brokers: [], partitions: [{ ...one, replicas }] });
                };
                window.judge = (found) => send("changed", { brokers: [], partitions: [], health: { ...health, ...found } });
            },
        });
        return Promise.resolve(new Response(body));
    };
})()"#;

/// Waits until the matrix has so many rows, and begins with these partitions.
async fn until_listed(page: &Page, rows: usize, first: &[u32]) {
    let ids = "[...document.querySelectorAll('#matrix tbody th')].map((cell) => Number(cell.innerText))";
    let shown = format!("{ids}.length === {rows} && {first:?}.every((id, at) => {ids}[at] === id)");
    page.until_true(&shown).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn a_thousand_partitions_are_paged_and_redraw_only_what_changed() {
    let cluster = Cluster::start(Spec::new(1, 1)).await;
    let page = Page::open().await;
    let origin = cluster.api("/");
    page.prepare(LARGE).await;
    page.go(&cluster.api("/#/partitions")).await;
    until_listed(&page, 25, &[500, 12, 1, 2]).await;
    page.until_contains("#shown", "1,000 partitions").await;
    assert_accessible(&page, "a thousand partitions").await;
    page.click("#next").await;
    until_listed(&page, 25, &[25, 26]).await;
    assert_eq!(page.value("scrollY").await, 0);
    page.until_contains(".pager", "Page 2 of 40").await;
    page.choose("#sort", "records").await;
    until_listed(&page, 25, &[1000, 999]).await;
    page.click("#search").await;
    page.type_text("3, 10-20 leader 2").await;
    until_listed(&page, 3, &[18, 13, 3]).await;
    // The address has kept the choices.
    let address = page.value("location.href").await;
    page.go("about:blank").await;
    page.go(address.as_str().unwrap()).await;
    until_listed(&page, 3, &[18, 13, 3]).await;
    page.click("#search").await;
    page.type_text("?").await;
    page.until_contains("#shown", "Search for numbers").await;
    page.click("#pages a[href='#/partitions']").await;
    until_listed(&page, 25, &[500, 12]).await;

    // Marked cells were drawn once and not again.
    page.value("document.querySelectorAll('#matrix td').forEach((cell) => { cell.marked = true; cell.text = cell.innerText; })").await;
    page.value("change(500, 1)").await;
    page.until_true("document.querySelectorAll('#matrix .leader.off').length === 1").await;
    let others = "[...document.querySelectorAll('#matrix td')].filter((cell) => !cell.marked).length";
    assert_eq!(page.value(others).await, 0, "elements were made anew");
    page.value("replica(12, 2, { role: 'inactive', health: 'unhealthy' })").await;
    page.until_true("document.querySelectorAll('#matrix .inactive').length === 1").await;
    assert_eq!(page.value("document.querySelectorAll('#matrix .down').length").await, 0, "its broker runs");
    page.value("replica(12, 2, {})").await;
    page.choose("#filter", "off").await;
    page.until_contains("#shown", "1 of 1,000 partitions").await;
    page.value("change(7, 3)").await;
    page.until_contains("#shown", "2 of 1,000 partitions").await;
    page.value("change(500, 4)").await;
    page.until_contains("#shown", "1 of 1,000 partitions").await;
    assert_clean(&page, &origin, |url| url.ends_with("/cluster/v2/changes"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn the_gateways_verdict_is_shown_as_text() {
    let cluster = Cluster::start(Spec::new(1, 1)).await;
    let page = Page::open().await;
    let origin = cluster.api("/");
    page.prepare(LARGE).await;
    page.go(&origin).await;
    page.until_contains("#verdict", "Healthy and balanced.").await;

    for (state, tone) in [("degraded", "warn"), ("unhealthy", "bad")] {
        let findings = "problems: [{ what: '<b>first</b>', fix: 'run `this`' }], warnings: [{ what: 'second', fix: 'wait' }]";
        page.value(&format!("judge({{ state: '{state}', healthy: false, {findings} }})")).await;
        page.until_contains(&format!(".verdict.{tone}"), "<b>first</b>").await;
        page.until_contains(".remedy code", "this").await;
        page.until_contains(".finding", "Second: wait.").await;
    }
    page.value("judge({})").await;
    page.until_contains("#verdict", "Healthy and balanced.").await;
    assert_clean(&page, &origin, |url| url.ends_with("/cluster/v2/changes"));
}
