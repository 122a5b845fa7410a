//! What an operator sees and does, from the loss of a broker until the cluster is balanced again.

use std::time::Duration;

use evenkeel_harness::{
    Cluster, ENDLESS_LEASE, Overruns, RELAXED_LEASE, RELAXED_PROBE_TIMEOUT, RELAXED_STAGGER, Spec, all_led,
    require, run_of, shell, wait_until,
};
use serde_json::json;

use super::busy::keep_busy;
use super::chromium::{Page, pictures};
use super::membership::set_ownership;
use super::{assert_clean, is_retried};

const RECORDS: usize = 120;

async fn put_records(cluster: &Cluster) {
    let client = cluster.client();
    let writes = (0..RECORDS).map(|i| client.put(format!("order-{i}"), "v".repeat(200), None));
    futures::future::try_join_all(writes).await.unwrap();
}

/// The browser needs the CPUs that the brokers use.
pub fn relaxed(spec: Spec) -> Spec {
    spec.broker("raft.lease", RELAXED_LEASE).broker("transfer.probe_timeout", RELAXED_PROBE_TIMEOUT)
}

/// For tests in which no broker fails: leaders change only when they are asked to.
///
/// A new cluster refuses votes for the moment in which only some brokers have its UUID. With two replicas, no third
/// can elect another leader, so the candidate tries again after a lease. That must fit into the wait for the start.
pub fn steady(spec: Spec) -> Spec {
    let lease = if spec.brokers == 2 { "30s" } else { ENDLESS_LEASE };
    spec.broker("raft.lease", lease).broker("transfer.probe_timeout", RELAXED_PROBE_TIMEOUT)
}

/// Waits until the dialog contains this text. A plan is made once, and counts a broker that is silent for a moment
/// as hanging. It is therefore made again.
pub async fn until_planned(page: &Page, part: &str) {
    let is_planned = format!(
        "(() => {{
            const dialog = document.querySelector('dialog');
            // Disabled while leaders are asked.
            const anew = dialog?.querySelector('#replan:enabled');
            if (anew && !dialog.querySelector('[role=alert]') && dialog.innerText.includes({})) return true;
            anew?.click();
            return dialog?.innerText;
        }})()",
        json!(part)
    );
    page.until_true(&is_planned).await;
}

/// Confirms the dialog until an expression is true. A plan that a moment's silence has outdated is made again.
pub async fn start_until(page: &Page, expression: &str) {
    let replan = "document.querySelector('dialog:has([role=alert]) #replan')?.click()";
    page.click_until("#start", &format!("({replan}, {expression})")).await;
}

/// Starts the rebalance of the open dialog, and another only if a transfer overran its pause budget.
/// Returns what the last one says in the end, and which one that was. `press` uses a button.
pub async fn rebalance(cluster: &Cluster, page: &Page, press: impl AsyncFn(&str)) -> (String, u32) {
    let (mut run, mut overruns) = (1, Overruns::default());
    loop {
        // A plan that is out of date by then is refused, and a new one is made.
        while page.value("location.hash").await != format!("#/runs/{run}") {
            // What the button says if there is something to start.
            until_planned(page, "Move ").await;
            press("#start").await;
            page.until_true("!document.querySelector('dialog [aria-busy=true]')").await;
        }
        let has_ended = |text: &str| ["Completed", "Ended"].iter().any(|word| text.starts_with(word));
        let said = page.until("#run-state", "its end", has_ended).await;
        if said.starts_with("Completed") {
            return (said, run);
        }
        let ended = cluster.rebalance_api(0).run(run.into()).await;
        assert!(overruns.count(&ended), "{said}: {ended}");
        run += 1;
        page.go(&cluster.api("/")).await;
        page.until_contains("#verdict", "Healthy, but").await;
        press("#rebalance").await;
    }
}

/// Lets the charts of the documents' pictures fill.
async fn linger(seconds: u64) {
    if pictures().is_some() {
        tokio::time::sleep(Duration::from_secs(seconds)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn a_failover_is_shown_and_the_dialog_rebalances() {
    let spec = Spec::new(3, 12);
    let spec = if pictures().is_some() {
        // The documents say how long a failover takes by default, and their pictures have to agree.
        spec.broker("transfer.probe_timeout", RELAXED_PROBE_TIMEOUT)
    } else {
        relaxed(spec).broker("raft.stagger", RELAXED_STAGGER)
    };
    let mut cluster = Cluster::start_balanced(spec).await;
    put_records(&cluster).await;
    let busy = [(1..=12).collect(), vec![5, 5, 5, 3, 3, 7]].concat().repeat(3);
    let _load = pictures().map(|_| keep_busy(&cluster, &busy));
    linger(90).await;
    let page = Page::open().await;
    let origin = cluster.api("/");
    page.go(&origin).await;
    page.until("#verdict", "balanced", |text| text == "Healthy and balanced.").await;
    page.until_contains("#connection", "live").await;

    cluster.kill(1);
    page.until_contains("#verdict", "broker 1 is unreachable").await;
    cluster.wait_until_failed_over(1).await;
    let failed_over = |rows: &str| rows.matches("\tbroker 1\tbroker ").count() == 4;
    let rows = page.until("section[aria-labelledby=changes] tbody", "four failovers", failed_over).await;
    assert!(!rows.contains("none"), "a failover is one row: {rows}");
    page.until_contains("#marks", "from broker 1").await;
    linger(45).await;
    page.scheme("dark").await;
    page.picture("console-failover").await;
    page.scheme("light").await;
    page.go(&cluster.api("/#/partitions")).await;
    page.until_true("document.querySelectorAll('#matrix .down').length === 12").await;
    page.until_true("document.querySelectorAll('#matrix .leader.off').length === 4").await;
    put_records(&cluster).await;
    page.go(&cluster.api("/#/partitions/2")).await;
    page.until_contains("main", "the preferred leader is broker").await;
    page.until_true("document.querySelectorAll('.timeline rect').length > 1").await;
    page.picture("console-partition").await;

    cluster.restart(1);
    cluster.wait_until_caught_up(1).await;
    linger(45).await;
    page.go(&origin).await;
    page.until("#verdict", "unbalanced", |text| text.starts_with("Healthy, but 4 of 12 leaders")).await;
    page.click("#compare").await;
    page.until_contains("#comparison", "A rebalance now would move 4 partitions.").await;
    page.go(&cluster.api("/#/partitions")).await;
    page.until_true("document.querySelectorAll('#matrix .down').length === 0").await;
    page.scheme("dark").await;
    page.picture("console-matrix-dark").await;
    page.scheme("light").await;

    page.click("#rebalance").await;
    until_planned(&page, "4 partitions would move, 8 stay.").await;
    let dialog = page.until_contains("dialog", "evenkeel rebalance --plan ").await;
    assert!(dialog.contains(&format!("curl -X POST {origin}cluster/v2/rebalance -d")), "{dialog}");
    assert!(dialog.contains("Broker 1 takes"), "{dialog}");
    page.until_contains("#before-after", "broker 1\t0 → 4").await;
    page.picture("console-rebalance").await;
    let (said, run) = rebalance(&cluster, &page, async |button: &str| page.click(button).await).await;
    assert!(run > 1 || said == "Completed: 4 moved.", "{said}");
    page.picture("console-run").await;
    page.click("header .brand").await;
    page.until("#verdict", "balanced", |text| text == "Healthy and balanced.").await;
    page.until_contains("#marks", &format!("Rebalance {run} moved")).await;
    cluster.wait_until_balanced().await;
    linger(75).await;
    page.picture("console-overview").await;

    page.click("#pages a[href='#/history']").await;
    page.until_contains("main", said.trim_start_matches("Completed: ").trim_end_matches('.')).await;
    page.click("#pages a[href='#/audit']").await;
    page.until_contains("main", "anonymous").await;
    assert_clean(&page, &origin, is_retried);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn a_run_is_followed_and_cancelled_on_its_page() {
    let mut spec = Spec::new(2, 2);
    spec.replication_factor = 1;
    let mut cluster = Cluster::start(spec).await;
    // Partition 2 has no other replica, so a run waits for its leader until it is cancelled.
    cluster.kill(1);
    cluster.wait_for("partition 2 to lose its leader", |topology| !all_led(topology)).await;
    let api = cluster.rebalance_api(0);
    let page = Page::open().await;
    let origin = cluster.api("/");
    page.go(&origin).await;
    let follow = async || {
        let id = wait_until("a run to start", async || {
            let response = api.post(&json!({"leaderWaitTimeout": "PT1H", "partitions": [2]})).await;
            run_of(&response).ok_or_else(|| response.text())
        })
        .await;
        page.click(&format!("section[aria-labelledby=under-way] a[href='#/runs/{id}']")).await;
        page.until_contains("#run-state", "Running: 0 of 1 done").await;
        page.until_contains("main tbody", "pending").await;
        id
    };

    let id = follow().await;
    page.act_until("#cancel", "document.querySelector('#run-state').innerText.startsWith('Cancelled')").await;
    assert_eq!(api.finished(id).await["result"], "CANCELLED");

    // This one ends while nobody looks.
    page.click("header .brand").await;
    let id = follow().await;
    page.seen(false).await;
    cluster.restart(1);
    assert_eq!(api.finished(id).await["result"], "COMPLETED");
    page.seen(true).await;
    page.until_contains("#run-state", "Completed").await;
    assert_clean(&page, &origin, is_retried);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn a_partition_is_transferred_from_its_page() {
    let cluster = Cluster::start_balanced(steady(Spec::new(3, 1))).await;
    let page = Page::open().await;
    let origin = cluster.api("/");
    page.go(&cluster.api("/#/partitions/1")).await;
    cluster.give(1, 0).await;
    cluster.wait_until_caught_up(2).await;
    page.show("#/partitions/1").await;
    page.click("#transfer-2").await;
    until_planned(&page, "Broker 2 takes 1 partition over from broker 0").await;
    page.until_contains("dialog .command", "--partition 1 --target 1=2").await;
    start_until(&page, "location.hash.startsWith('#/runs/')").await;
    let said = page.until("#run-state", "its end", |text| !text.starts_with("Running")).await;
    let title = page.until_contains("h1", "Rebalance").await;
    assert_eq!(said, "Completed: 1 moved.");
    let run = title.to_lowercase();
    page.show("#/partitions/1").await;
    page.until_contains("main .headline", "Broker 2 leads").await;

    // The pause is estimated from that run, although a later one has moved nothing.
    let api = cluster.rebalance_api(0);
    let unmoved = wait_until("a run that moves nothing", async || {
        let response = api.post(&json!({"policy": "even-count"})).await;
        run_of(&response).ok_or_else(|| response.text())
    })
    .await;
    api.finished(unmoved).await;
    page.click("#rebalance").await;
    until_planned(&page, &format!("In {run}, 1 transfer took")).await;
    assert_clean(&page, &origin, is_retried);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium"]
async fn plans_explain_skips_and_brokers_can_be_drained() {
    let mut cluster = Cluster::start_balanced(relaxed(Spec::new(3, 6))).await;
    let page = Page::open().await;
    let origin = cluster.api("/");
    page.go(&cluster.api("/#/brokers/2")).await;
    page.until_contains("main", "free of").await;
    page.click("#drain").await;
    page.click("#start").await;
    let has_ended = |text: &str| text.starts_with("Completed") || text.starts_with("Ended");
    // If that run leaves something behind, it is moved soon after.
    page.until("#run-state", "its end", has_ended).await;
    page.go(&cluster.api("/#/partitions/3")).await;
    page.until_contains("main", "broker 2 drained").await;
    page.go(&cluster.api("/#/brokers/2")).await;
    page.until_contains("main", "Leads\n0 of 6 replicas").await;
    page.until_contains("section[aria-labelledby=risk]", "safe to restart").await;
    page.picture("console-broker").await;
    // That it was safe when somebody last looked says nothing about now.
    page.seen(false).await;
    page.hold("restart-risk").await;
    page.seen(true).await;
    page.until_contains("section[aria-labelledby=risk]", "is unknown").await;
    page.release().await;
    page.until_contains("section[aria-labelledby=risk]", "safe to restart").await;
    page.act_until("#undrain", "document.querySelector('#drain') !== null").await;

    set_ownership(&cluster, "pause").await;
    page.go(&origin).await;
    page.until_contains("#verdict", "ownership is paused").await;
    page.until_contains("section[aria-labelledby=under-way]", "Rebalancing is paused").await;
    page.act_until("#resume", "document.querySelector('#resume') === null").await;
    page.until_contains("section[aria-labelledby=under-way]", "Nothing").await;

    // The broker should lead two partitions, and cannot be asked.
    cluster.kill(2);
    page.go(&cluster.api("/#/brokers/2")).await;
    page.until_contains("main .tools", "down").await;
    page.click("#rebalance").await;
    until_planned(&page, "PRIMARY_UNREACHABLE").await;
    let reported = page.until_contains("dialog", "would be skipped").await;
    assert!(reported.contains("Skipped partitions") && reported.contains("broker 2"), "{reported}");
    page.until_contains("#timing", "Not a good time. Broker 2 is down.").await;
    page.until_true("document.querySelector('#start').disabled").await;
    assert_clean(&page, &origin, is_retried);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Chromium and curl"]
async fn the_dialogs_shell_commands_do_the_same() {
    require("curl", "curl");
    let cluster = Cluster::start_balanced(steady(Spec::new(3, 3))).await;
    let page = Page::open().await;
    let origin = cluster.api("/");
    for program in ["evenkeel ", "curl "] {
        let mut overruns = Overruns::default();
        // Repeats the set-up only if the plan was refused as out of date, which a leader that is silent for a
        // moment causes, or if the transfer overran its pause budget.
        wait_until("a command whose plan holds", async || {
            cluster.give(1, 1).await;
            page.go(&origin).await;
            page.until_contains("#verdict", "1 of 3 leaders").await;
            page.click("#rebalance").await;
            until_planned(&page, "1 partition would move").await;
            let shown = page.until_contains("dialog", program).await;
            let command = shown.lines().find(|line| line.starts_with(program)).unwrap();
            let api = cluster.rebalance_api(0);
            let runs_before = api.history().await.len();
            let output = shell(command).env("EVENKEEL_API", cluster.api("")).output().await.unwrap();
            let printed =
                String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned();
            if printed.contains("the cluster has changed since the dry run") {
                return Err(printed);
            }
            let history = api.history().await;
            assert_eq!(history.len(), runs_before + 1, "{command}: {output:?}");
            let run = api.finished(history[0]["rebalanceId"].as_u64().unwrap()).await;
            if overruns.count(&run) {
                return Err(run.to_string());
            }
            assert!(output.status.success() && run["result"] == "COMPLETED", "{command}: {output:?}: {run}");
            Ok(())
        })
        .await;
        page.press("Escape").await;
        page.until("#verdict", "balanced", |text| text == "Healthy and balanced.").await;
    }
    assert_clean(&page, &origin, is_retried);
}
