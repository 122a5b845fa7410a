//! Leaders measure their load, and the policy `load` spreads it.

use evenkeel_harness::{Cluster, ENDLESS_LEASE, Overruns, http, partitions_where, relaxed, wait_until};
use evenkeel_protocol::partition_of;
use evenkeel_protocol::v1::Consistency;
use http::Method;
use serde_json::{Value, json};

const PARTITIONS: u32 = 3;
/// A read of this much counts as 65, so that even a slow machine makes a broker busy.
const VALUE_BYTES: usize = 256 << 10;

fn per_broker(plan: &Value, field: &str) -> Vec<f64> {
    plan["brokers"].as_array().unwrap().iter().map(|broker| broker[field]["work"].as_f64().unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn hot_partitions_on_one_broker_are_spread_once() {
    let cluster = Cluster::start_balanced(relaxed(3, PARTITIONS).broker("raft.lease", ENDLESS_LEASE)).await;
    let (api, client, by_load) = (cluster.rebalance_api(0), cluster.client(), json!({"policy": "load"}));
    let idle = api.dry_run(&by_load).await;
    assert!(idle["note"].as_str().is_some_and(|note| note.contains("is idle")), "{idle}");

    let key_in =
        |id| (0..).map(|i| format!("k{i}")).find(|key| partition_of(key.as_bytes(), PARTITIONS).0 == id);
    let keys: Vec<String> = (1..=PARTITIONS).filter_map(key_in).collect();
    for key in &keys {
        client.put(key.clone(), vec![b'x'; VALUE_BYTES], None).await.unwrap();
    }
    // Every partition gets the same reads, however slow the machine is.
    let read_all = async || {
        for key in keys.iter().cycle().take(10 * keys.len()) {
            client.get(key.clone(), Consistency::Linearizable).await.map_err(|error| error.to_string())?;
        }
        Ok::<_, String>(())
    };
    let mut overruns = Overruns::default();
    // Repeats the set-up only if a transfer overran its pause budget.
    let (run, load) = wait_until("a run whose transfers are in time", async || {
        for partition in 1..=PARTITIONS {
            cluster.give(partition, 0).await;
        }
        let load = wait_until("the load to be measured", async || {
            read_all().await?;
            let plan = api.dry_run(&by_load).await;
            let (before, after) = (per_broker(&plan, "loadBefore"), per_broker(&plan, "loadAfter"));
            let is_spread = before[0] >= 600.0 && after.iter().all(|work| *work >= before[0] / 5.0);
            if is_spread { Ok(before[0]) } else { Err(plan.to_string()) }
        })
        .await;
        let run = api.run_to_the_end(&by_load).await;
        if overruns.count(&run) { Err(run.to_string()) } else { Ok((run, load)) }
    })
    .await;
    assert_eq!(partitions_where(&run, |partition| partition["result"] == "TRANSFERRED").len(), 2, "{run}");
    // A leader that is slow to answer counts as silent, and its partition is left open.
    let again = wait_until("a plan that moves nothing", async || {
        let again = api.dry_run(&by_load).await;
        assert!(
            partitions_where(&again, |partition| !partition["to"].is_null()).is_empty(),
            "{run}\nthen {again}"
        );
        let open = partitions_where(&again, |partition| partition["result"] != "ALREADY_LEADER");
        if open.is_empty() { Ok(again) } else { Err(again.to_string()) }
    })
    .await;
    // The new leaders have served nothing yet, and must not look idle. Each has a third of the load, but
    // that average falls for as long as the run takes.
    assert!(per_broker(&again, "loadBefore").iter().all(|work| *work > load / 30.0), "{run}\nthen {again}");
    assert_eq!(run["policy"], "load", "{run}");
    assert!(run["note"].as_str().is_some_and(|note| note.contains("rebalance.policy")), "{run}");

    wait_until("reads, writes and sizes to be shown", async || {
        read_all().await?;
        for key in &keys {
            client
                .put(key.clone(), vec![b'y'; VALUE_BYTES], None)
                .await
                .map_err(|error| error.to_string())?;
        }
        let list = http(Method::GET, &cluster.api("/cluster/v2/partitions")).await?.json();
        let is_shown = |partition: &Value| {
            let rate = |name: &str| partition["load"][name].as_f64().unwrap_or(0.0);
            rate("writesPerSecond") > 0.0
                && rate("readsPerSecond") > rate("writesPerSecond")
                && rate("bytesPerSecond") > rate("readsPerSecond") * VALUE_BYTES as f64 / 2.0
                && partition["sizeBytes"].as_u64() > Some(0)
        };
        if partitions_where(&list, is_shown).len() == keys.len() { Ok(()) } else { Err(list.to_string()) }
    })
    .await;
}
