//! Runs of `/cluster/v2/rebalance`: how they are answered, what comes of them, and what is refused.

use std::collections::BTreeSet;

use evenkeel_harness::{
    Cluster, HELD, HeldRun, HttpResponse, RELAXED_LEASE, RELAXED_PROBE_TIMEOUT, RebalanceApi, Spec, http,
    leaders, leads_per_broker, partition_of, partitions_where, pending, run_of, terms, wait_until,
};
use evenkeel_protocol::internal::v1::{BrokerListRequest, broker_list_response};
use http::Method;
use serde_json::{Value, json};

const JSON: (&str, &str) = ("content-type", "application/json");

fn spec(partitions: u32) -> Spec {
    Spec::new(3, partitions)
        .broker("raft.lease", RELAXED_LEASE)
        .broker("transfer.probe_timeout", RELAXED_PROBE_TIMEOUT)
}

/// Waits until a dry run plans to move exactly these partitions, to brokers without lag: a new leader writes
/// an entry, which its followers may still have to sync.
async fn until_planned(api: &RebalanceApi, body: &Value, partitions: &[u32]) -> Value {
    wait_until(&format!("{partitions:?} to be planned"), async || {
        let planned = api.dry_run(body).await;
        let is_caught_up = pending(&planned).iter().all(|id| partition_of(&planned, *id)["lagEntries"] == 0);
        if pending(&planned) == partitions && is_caught_up { Ok(planned) } else { Err(planned.to_string()) }
    })
    .await
}

/// Checks that the response is a problem with this status, and returns its body.
fn problem(response: &HttpResponse, status: u16) -> Value {
    assert_eq!(response.status, status, "{}", response.text());
    assert_eq!(response.header("content-type"), Some("application/problem+json"));
    let body = response.json();
    assert_eq!((&body["status"], &body["type"]), (&json!(status), &json!("about:blank")), "{body}");
    assert_eq!(body["instance"], "/cluster/v2/rebalance", "{body}");
    assert!(body["title"].is_string() && body["detail"].is_string(), "{body}");
    body
}

fn keys(object: &Value) -> BTreeSet<&str> {
    object.as_object().unwrap().keys().map(String::as_str).collect()
}

/// (partition, from, to) of what a run moved, or a dry run would move.
fn moves(run: &Value) -> Vec<(u64, String, String)> {
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let partitions = run["partitions"].as_array().unwrap().iter();
    let moved = partitions.filter(|p| p["result"].is_null() || p["result"] == "TRANSFERRED");
    moved.map(|p| (p["partitionId"].as_u64().unwrap(), text(&p["from"]), text(&p["to"]))).collect()
}

/// Checks that the leaders reported by a finished run are those that the cluster has.
async fn assert_matches_topology(cluster: &Cluster, run: &Value) {
    let leaders = leaders(&cluster.topology().await);
    let partitions = run["partitions"].as_array().unwrap();
    assert!(!partitions.is_empty(), "{run}");
    for partition in partitions {
        let id = u32::try_from(partition["partitionId"].as_u64().unwrap()).unwrap();
        assert_eq!(partition["currentLeader"], leaders[&id].to_string(), "partition {id}: {run}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_run_is_reported_in_zeebes_shape() {
    let cluster = Cluster::start_balanced(spec(6)).await;
    let api = cluster.rebalance_api(0);
    let balance = api.balance().await;
    let expected = ["lastCompletedRebalance", "partitions", "runningRebalance", "state"];
    assert_eq!(keys(&balance), expected.into(), "{balance}");
    assert_eq!(balance["state"], "BALANCED");
    assert_eq!(
        (&balance["runningRebalance"], &balance["lastCompletedRebalance"]),
        (&json!(null), &json!(null))
    );

    let ways: [(&[(&str, &str)], &str); 4] = [
        (&[], ""),
        (&[("content-type", "text/plain")], ""),
        (&[("content-type", "application/x-www-form-urlencoded")], "{\"policy\": \"primary\"}"),
        (
            &[JSON],
            "{\"replicationLagThreshold\": 1048576, \"replicationTimeout\": \"PT10S\", \
            \"leaderWaitTimeout\": \"PT1M\", \"maxTransferAttempts\": 3}",
        ),
    ];
    for (number, (headers, body)) in (1..).zip(ways) {
        cluster.give(3, 0).await;
        cluster.give(6, 1).await;
        let unbalanced = api.balance().await;
        assert_eq!(unbalanced["state"], "UNBALANCED");
        assert_eq!(partitions_where(&unbalanced, |p| p["state"] == "UNBALANCED"), [3, 6], "{unbalanced}");
        until_planned(&api, &json!({}), &[3, 6]).await;

        let response = api.post_as("", headers, body).await;
        assert_eq!(response.status, 202, "{body:?}: {}", response.text());
        assert_eq!(keys(&response.json()), expected.into(), "the answer is the balance");
        let id = run_of(&response).unwrap();
        assert_eq!(id, number, "ids count runs");
        let run = api.finished(id).await;
        assert_eq!(
            (&run["result"], &run["dryRun"], &run["cancelRequested"]),
            (&json!("COMPLETED"), &json!(false), &json!(false)),
            "{run}"
        );
        assert_eq!(moves(&run), [(3, "0".into(), "2".into()), (6, "1".into(), "2".into())]);
        assert_matches_topology(&cluster, &run).await;

        let balance = api.balance().await;
        assert_eq!((&balance["state"], &balance["lastCompletedRebalance"]), (&json!("BALANCED"), &run));
        assert!(balance["runningRebalance"].is_null(), "{balance}");
        assert_eq!(api.history().await[0]["rebalanceId"], id, "the newest first");
    }
    assert_shape(&api.balance().await);
    let history = api.history().await;
    assert_eq!(history.len(), 4);
    let (newest, run) = (&history[0], api.run(4).await);
    for reported_by_both in ["startedAt", "finishedAt", "result", "cancelRequested", "policy", "plan"] {
        assert_eq!(newest[reported_by_both], run[reported_by_both], "{reported_by_both}");
    }
    assert_eq!(newest["results"], json!({"TRANSFERRED": 2, "ALREADY_LEADER": 4}));
    let unknown = http(Method::GET, &cluster.api("/cluster/v2/rebalance/5")).await.unwrap();
    assert_eq!(unknown.status, 404, "{}", unknown.text());
}

/// Does what Zeebe's own tools do: takes the run's id from the response, and asks until that run is the last
/// one that ended.
async fn as_zeebes_clients_do(api: &RebalanceApi) -> Value {
    let response = api.post_as("", &[("accept", "application/json")], "").await;
    let run = response.json()["runningRebalance"].take();
    assert_eq!((response.status.as_u16(), &run["dryRun"]), (202, &json!(false)), "{}", response.text());
    wait_until("the run to be the last one that ended", async || {
        let balance = api.balance().await;
        let [running, last] = ["runningRebalance", "lastCompletedRebalance"].map(|name| &balance[name]);
        if last["rebalanceId"] == run["rebalanceId"] {
            return Ok(last.clone());
        }
        assert_eq!(
            running["rebalanceId"], run["rebalanceId"],
            "it is either under way or the last: {balance}"
        );
        Err(running.to_string())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_zeebe_client_finds_its_run_even_if_empty() {
    let cluster = Cluster::start_balanced(spec(3)).await;
    let api = cluster.rebalance_api(0);
    let before = terms(&cluster.topology().await);
    let run = as_zeebes_clients_do(&api).await;
    let left_alone =
        partitions_where(&run, |p| p["result"] == "ALREADY_LEADER" && p["progress"] == "COMPLETED");
    assert_eq!((&run["result"], left_alone), (&json!("COMPLETED"), vec![1, 2, 3]), "{run}");
    assert_eq!(terms(&cluster.topology().await), before, "nothing had to move");

    cluster.give(3, 0).await;
    let planned = until_planned(&api, &json!({}), &[3]).await;
    assert_eq!(
        (&planned["dryRun"], &api.balance().await["runningRebalance"]),
        (&json!(true), &json!(null)),
        "a plan is shown in the place of a run, and to nobody else"
    );
    let run = as_zeebes_clients_do(&api).await;
    assert_eq!(
        (&run["result"], moves(&run)),
        (&json!("COMPLETED"), vec![(3, "0".into(), "2".into())]),
        "{run}"
    );

    let quiet = wait_until("nothing to be to do", async || {
        let response = api.post(&json!({})).await;
        // A broker that is silent for a moment may be hanging, and then a run plans again.
        if response.header("rebalance-status") == Some("noop") { Ok(response) } else { Err(response.text()) }
    })
    .await;
    assert_eq!(quiet.json()["state"], "BALANCED");
    let results: Vec<Value> = api.history().await.iter().map(|run| run["results"].clone()).collect();
    assert_eq!(run_of(&quiet), Some(results.len() as u64));
    let nothing = json!({"ALREADY_LEADER": 3});
    let one = json!({"TRANSFERRED": 1, "ALREADY_LEADER": 2});
    assert_eq!(results[0], nothing);
    assert!(results.ends_with(&[one, nothing]), "all are remembered: {results:?}");
}

fn assert_shape(balance: &Value) {
    let partitions = balance["partitions"].as_array().unwrap();
    assert!(!partitions.is_empty(), "{balance}");
    for partition in partitions {
        let expected = ["currentLeader", "desiredLeader", "partitionId", "physicalTenantId", "state"];
        assert_eq!(keys(partition), expected.into());
        assert_eq!(
            (&partition["physicalTenantId"], &partition["state"]),
            (&json!("default"), &json!("BALANCED"))
        );
        assert_eq!(partition["currentLeader"], partition["desiredLeader"]);
    }
    let run = &balance["lastCompletedRebalance"];
    let zeebes =
        ["rebalanceId", "startedAt", "dryRun", "cancelRequested", "partitions", "finishedAt", "result"];
    assert_eq!(keys(run), zeebes.into_iter().chain(["policy", "plan"]).collect());
    for time in ["startedAt", "finishedAt"] {
        assert_is_time(run[time].as_str().unwrap());
    }
    for partition in run["partitions"].as_array().unwrap() {
        let zeebes =
            ["partitionId", "physicalTenantId", "currentLeader", "desiredLeader", "progress", "result"];
        let ours = ["lagEntries", "lagBytes", "from", "to", "gapMs", "phases", "reason", "detail"];
        assert_eq!(keys(partition), zeebes.into_iter().chain(ours).collect());
        assert_eq!(partition["currentLeader"], partition["desiredLeader"]);
        assert_eq!(partition["progress"], "COMPLETED");
    }
    assert_eq!(run["partitions"].as_array().map(Vec::len), Some(6), "those that were led as wanted, too");
    assert!(!partitions_where(run, |p| p["result"] == "TRANSFERRED").is_empty(), "{run}");
    for partition in run["partitions"].as_array().unwrap().iter().filter(|p| p["result"] != "ALREADY_LEADER")
    {
        assert_eq!((&partition["currentLeader"], &partition["result"]), (&json!("2"), &json!("TRANSFERRED")));
        assert_eq!((&partition["reason"], &partition["lagEntries"]), (&json!("MISPLACED"), &json!(0)));
        assert!(partition["gapMs"].as_f64().is_some_and(|gap| gap > 0.0), "{partition}");
        assert!(partition["detail"].as_str().is_some_and(|detail| detail.contains("moved")), "{partition}");
    }
}

/// Checks for a time in RFC 3339's format, in UTC.
fn assert_is_time(text: &str) {
    let shape: String = text.chars().map(|c| if c.is_ascii_digit() { '0' } else { c }).collect();
    assert_eq!(shape, "0000-00-00T00:00:00.000Z", "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dry_run_matches_the_run_until_the_topology_changes() {
    let cluster = Cluster::start_balanced(spec(9)).await;
    let api = cluster.rebalance_api(0);
    for (partition, to) in [(1, 1), (2, 2), (5, 0), (9, 1)] {
        cluster.give(partition, to).await;
    }
    let before = cluster.topology().await;
    // Brokers may be silent for a moment, or may not have answered a new leader yet. Either changes the plan.
    let planned = wait_until("a plan that stays the same", async || {
        let planned = until_planned(&api, &json!({}), &[1, 2, 5, 9]).await;
        let again = api.dry_run(&json!({})).await;
        if again["plan"] != planned["plan"] {
            return Err(format!("{planned}\n{again}"));
        }
        assert_eq!(moves(&again), moves(&planned), "nothing has changed");
        Ok(planned)
    })
    .await;
    assert_eq!(
        (&planned["dryRun"], &planned["rebalanceId"], &planned["result"]),
        (&json!(true), &json!(0), &json!(null)),
        "{planned}"
    );
    let others = partitions_where(&planned, |p| p["result"] == "ALREADY_LEADER");
    assert_eq!(others, [3, 4, 6, 7, 8], "{planned}");
    assert_eq!(terms(&cluster.topology().await), terms(&before), "a dry run moves nothing");
    assert!(api.history().await.is_empty() && api.balance().await["runningRebalance"].is_null());

    // The cluster is no longer the one that the plan was made for.
    cluster.give(4, 2).await;
    for query in ["", "?dryRun=true"] {
        let refused = api.post_as(query, &[JSON], &json!({"plan": planned["plan"]}).to_string()).await;
        let body = problem(&refused, 409);
        assert_eq!(body["reason"], "PLAN_CHANGED", "{body}");
        assert!(body["detail"].as_str().unwrap().contains(planned["plan"].as_str().unwrap()), "{body}");
    }
    assert!(api.history().await.is_empty(), "nothing was started");

    let (planned, run) = wait_until("a plan that holds until it is run", async || {
        let planned = until_planned(&api, &json!({}), &[1, 2, 4, 5, 9]).await;
        let response = api.post(&json!({"plan": planned["plan"]})).await;
        let Some(id) = run_of(&response) else {
            assert_eq!(problem(&response, 409)["reason"], "PLAN_CHANGED");
            return Err(response.text());
        };
        Ok((planned, api.finished(id).await))
    })
    .await;
    assert_eq!((&run["result"], &run["plan"]), (&json!("COMPLETED"), &planned["plan"]), "{run}");
    assert_eq!(moves(&run), moves(&planned), "what was planned was done");
    assert_matches_topology(&cluster, &run).await;
    let after = cluster.wait_until_balanced().await;
    assert_eq!(pending(&api.dry_run(&json!({})).await), [0; 0]);
    assert_eq!(problem(&api.post(&json!({"plan": planned["plan"]})).await, 409)["reason"], "PLAN_CHANGED");
    assert_eq!(terms(&cluster.topology().await), terms(&after));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_run_is_refused_while_one_is_active() {
    let mut cluster = Cluster::start_balanced(HeldRun::spec(2)).await;
    let held = HeldRun::start(&mut cluster, 0).await;
    let location = format!("/cluster/v2/rebalance/{}", held.id);
    for gateway in [0, 1] {
        let api = cluster.rebalance_api(gateway);
        let refused = api.post(&json!({})).await;
        let body = problem(&refused, 409);
        assert_eq!((&body["reason"], &body["rebalanceId"]), (&json!("ACTIVE"), &json!(held.id)), "{body}");
        assert_eq!(refused.header("location"), Some(&*location));
        let balance = api.balance().await;
        assert_eq!(balance["state"], "BALANCING");
        let in_flight = partitions_where(&balance, |p| p["state"] == "TRANSFERRING");
        assert!(in_flight.contains(&held.first), "{balance}");
        assert_eq!(balance["runningRebalance"]["rebalanceId"], held.id, "{balance}");
        let unfinished = &balance["runningRebalance"];
        assert!(unfinished.get("finishedAt").is_none() && unfinished.get("result").is_none(), "{balance}");
    }
    let actuator = cluster.rebalance().await;
    assert_eq!(
        (actuator.header("rebalance-status"), actuator.header("location")),
        (Some("running"), Some(&*location))
    );
    let ownership = cluster.api("/ESCManager/internal/ownership/rebalance");
    assert_eq!(
        http(Method::PUT, &ownership).await.unwrap().status,
        409,
        "runs of both kinds exclude each other"
    );

    // Through the gateway that does not carry out the run.
    let api = cluster.rebalance_api(1);
    assert!(api.cancel().await);
    let run = api.finished(held.id).await;
    assert_eq!((&run["result"], &run["cancelRequested"]), (&json!("CANCELLED"), &json!(true)), "{run}");
    assert_eq!(partitions_where(&run, |p| p["result"] == "CANCELLED"), HELD, "{run}");
    HeldRun::release(&mut cluster);
    assert_matches_topology(&cluster, &run).await;
    assert!(!api.cancel().await, "there is none any more");
    assert_eq!(api.run(held.id).await, run, "and nothing happened to it");

    until_planned(&api, &json!({}), &HELD).await;
    let run = api.run_to_the_end(&json!({})).await;
    assert_eq!(moves(&run).len(), HELD.len(), "by the other gateway: {run}");
    cluster.wait_until_balanced().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pause_applies_to_every_gateway() {
    let cluster = Cluster::start_balanced(spec(3).gateways(2)).await;
    cluster.give(1, 1).await;
    let [one, other] = [0, 1].map(|gateway| cluster.rebalance_api(gateway));
    until_planned(&one, &json!({}), &[1]).await;
    let before = cluster.topology().await;
    let ownership = |what: &str| cluster.api(&format!("/ESCManager/internal/ownership/{what}"));
    assert_eq!(http(Method::PUT, &ownership("pause")).await.unwrap().status, 200);
    for api in [&one, &other] {
        let body = problem(&api.post(&json!({})).await, 409);
        assert_eq!(body["reason"], "PAUSED", "{body}");
        wait_until("a dry run to say so, too", async || {
            let planned = api.dry_run(&json!({})).await;
            let partition = partition_of(&planned, 1);
            // Unless its leader takes too long to answer.
            let is_reported =
                (&partition["reason"], &partition["result"]) == (&json!("PAUSED"), &json!("CANCELLED"));
            if is_reported { Ok(()) } else { Err(planned.to_string()) }
        })
        .await;
    }
    assert_eq!(cluster.rebalance().await.header("rebalance-status"), Some("refused"));
    assert!(one.history().await.is_empty());
    assert_eq!(terms(&cluster.topology().await), terms(&before));

    assert_eq!(http(Method::PUT, &ownership("resume")).await.unwrap().status, 200);
    assert_eq!(other.run_to_the_end(&json!({})).await["result"], "COMPLETED");
    cluster.wait_until_balanced().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idempotency_key_returns_the_same_run() {
    const ROUNDS: usize = 12;
    let cluster = Cluster::start_balanced(spec(3).gateways(2)).await;
    let apis = [cluster.rebalance_api(0), cluster.rebalance_api(1)];
    for round in 1..=ROUNDS {
        cluster.give(1, 1 + round as u64 % 2).await;
        until_planned(&apis[0], &json!({}), &[1]).await;
        let key = format!("round {round}");
        let ask = |api: &RebalanceApi| {
            let (api, key) = (api.clone(), key.clone());
            // This is what a key is for: a client that got no response in time asks again.
            async move {
                wait_until("an answer", async || {
                    let response = api.post_as("", &[("idempotency-key", &key)], "").await;
                    if [503, 504].contains(&response.status.as_u16()) {
                        Err(response.text())
                    } else {
                        Ok(response)
                    }
                })
                .await
            }
        };
        let at_once = futures::future::join_all(apis.iter().chain(&apis).map(ask)).await;
        let id = run_of(&at_once[0]);
        for response in &at_once {
            assert_eq!((response.status.as_u16(), run_of(response)), (202, id), "{}", response.text());
        }
        // Whether its transfer succeeded or not, the key still names the run once that has ended.
        apis[1].finished(id.unwrap()).await;
        let late = ask(&apis[1]).await;
        assert_eq!((late.status.as_u16(), run_of(&late)), (202, id), "{}", late.text());
        assert_eq!(apis[0].history().await.len(), round, "one run a round");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_policy_balances_with_the_fewest_moves() {
    let cluster = Cluster::start_balanced(spec(6)).await;
    // Partition 1 has as many records as all the others together.
    let client = cluster.client();
    let keys = (0..).map(|i| format!("k{i}")).scan([0_u32; 6], |counts, key| {
        let at = evenkeel_protocol::partition_of(key.as_bytes(), 6).0 as usize - 1;
        let full = counts[at] == if at == 0 { 50 } else { 10 };
        counts[at] += u32::from(!full);
        (counts.iter().sum::<u32>() < 100 || !full).then_some((!full).then_some(key))
    });
    futures::future::try_join_all(keys.flatten().map(|key| client.put(key, "v", None))).await.unwrap();
    for (partition, to) in [(1, 0), (2, 0), (3, 0), (4, 0), (5, 0), (6, 2)] {
        cluster.give(partition, to).await;
    }
    let api = cluster.rebalance_api(0);
    let even_count = json!({"policy": "even-count"});
    wait_until("three moves to be planned", async || {
        let planned = api.dry_run(&even_count).await;
        if pending(&planned).len() == 3 { Ok(()) } else { Err(planned.to_string()) }
    })
    .await;
    let run = api.run_to_the_end(&even_count).await;
    assert_eq!((&run["result"], &run["policy"]), (&json!("COMPLETED"), &json!("even-count")), "{run}");
    let reasons = ["UNEVEN", "EVEN_ALREADY"].map(|reason| partitions_where(&run, |p| p["reason"] == reason));
    assert_eq!((moves(&run).len(), reasons.map(|those| those.len())), (3, [3, 3]), "{run}");
    assert_matches_topology(&cluster, &run).await;
    assert_eq!(leads_per_broker(&cluster.topology().await), [2, 2, 2]);

    // The broker that leads partition 1 has enough.
    let owned = async || {
        let response = http(Method::GET, &cluster.api("/ESCManager/internal/ownership")).await?.json();
        let brokers = response["brokers"].as_array().unwrap().iter();
        let mut records: Vec<u64> = brokers.map(|broker| broker["records"].as_u64().unwrap()).collect();
        records.sort_unstable();
        Ok::<_, String>(records)
    };
    wait_until("all records to be counted", async || match owned().await? {
        records if records.iter().sum::<u64>() == 100 => Ok(()),
        records => Err(format!("{records:?}")),
    })
    .await;
    let by_records = json!({"policy": "records"});
    wait_until("a move to be planned", async || {
        let planned = api.dry_run(&by_records).await;
        if pending(&planned).is_empty() { Err(planned.to_string()) } else { Ok(()) }
    })
    .await;
    let run = api.run_to_the_end(&by_records).await;
    assert_eq!((&run["result"], &run["policy"]), (&json!("COMPLETED"), &json!("records")), "{run}");
    assert_eq!(moves(&run).len(), 1, "{run}");
    assert_matches_topology(&cluster, &run).await;
    wait_until("records to be spread as evenly as partitions allow", async || match owned().await? {
        records if records == [20, 30, 50] => Ok(()),
        records => Err(format!("{records:?}")),
    })
    .await;
    assert_eq!(api.run_to_the_end(&json!({})).await["result"], "COMPLETED");
    cluster.wait_until_balanced().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_last_hundred_runs_are_kept() {
    const KEPT: u64 = 100;
    const RUNS: u64 = KEPT + 3;
    let cluster = Cluster::start_balanced(spec(1)).await;
    let api = cluster.rebalance_api(0);
    // Back and forth. Whether a transfer succeeds does not matter here.
    for number in 1..=RUNS {
        let led = cluster.wait_for("partition 1 to be led", |view| leaders(view).contains_key(&1)).await;
        let target = u64::from(leaders(&led)[&1] == 0);
        let run = api.run_to_the_end(&json!({"targets": {"1": target}})).await;
        assert_eq!(run["rebalanceId"], number, "{run}");
    }
    wait_until("older runs to be forgotten", async || {
        let ids: Vec<u64> =
            api.history().await.iter().map(|run| run["rebalanceId"].as_u64().unwrap()).collect();
        let forgotten = http(Method::GET, &cluster.api("/cluster/v2/rebalance/3")).await?;
        if ids == (RUNS - KEPT + 1..=RUNS).rev().collect::<Vec<u64>>() && forgotten.status == 404 {
            Ok(())
        } else {
            Err(format!("{ids:?}, {}", forgotten.text()))
        }
    })
    .await;
    assert_eq!(api.run(4).await["rebalanceId"], 4);
    let plans = BrokerListRequest {
        prefix: "rebalance/plan/".into(),
        limit: 1000,
        bytes_max: 1 << 20,
        stale: true,
        ..Default::default()
    };
    let listed = cluster.broker_service(0).list(plans).await.unwrap().into_inner().result;
    let Some(broker_list_response::Result::Page(page)) = listed else { panic!("{listed:?}") };
    assert_eq!(page.records.len() as u64, KEPT, "one plan for each run");
}
