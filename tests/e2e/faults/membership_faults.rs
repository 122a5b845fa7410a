//! Changes of membership under faults that have broken other systems.
//!
//! A fault strikes as soon as the gateway reports a step, which may be over by then. The simulation and
//! `membership_steps` strike between exact steps.

use evenkeel_api::changes::{Change, MapBrokerState, MoveState};
use evenkeel_harness::{
    ChangesApi, Cluster, Load, Spec, evenkeel, holders, leaders, relaxed, settled, state_of, wait_until,
};
use evenkeel_protocol::partition_of;
use serde_json::{Value, json};

const STEPS: [MoveState; 3] = [MoveState::Pending, MoveState::Copying, MoveState::Switching];

/// Waits until a move of the change has got at least this far.
async fn reached(api: &ChangesApi, id: u64, step: MoveState) -> Change {
    api.wait_for(id, &format!("to reach {step:?}"), |change| {
        change
            .moves
            .iter()
            .any(|planned| planned.state.known().is_some_and(|state| state as u8 >= step as u8))
    })
    .await
}

/// Waits until part of a snapshot has arrived, and not all of it.
async fn copying(api: &ChangesApi, id: u64) {
    api.wait_for(id, "to be in the middle of a copy", |change| {
        assert_eq!(change.ended_at, None, "the copies were too quick");
        let mut partitions = change.moves.iter().filter(|planned| planned.partition_id != 0);
        partitions.any(|planned| planned.state == MoveState::Copying && planned.bytes_done > 0)
    })
    .await;
}

fn moving(from: u64, to: u64) -> Value {
    json!({"moves": [{"partitionId": 1, "from": from, "to": to}]})
}

/// Starts a cluster in which a new replica needs a snapshot that takes some seconds.
async fn with_slow_copies(spec: Spec) -> Cluster {
    const BYTES_PER_S: i64 = 1 << 20;
    let spec = spec
        .broker("raft.snapshot_after_entries", 50)
        .broker("raft.log_entries_kept", 10)
        .broker("raft.catch_up_bytes_per_s_min", BYTES_PER_S)
        .broker("raft.catch_up_bytes_per_s_max", BYTES_PER_S);
    let cluster = Cluster::start(spec).await;
    let (client, partitions) = (&cluster.client(), cluster.spec.partitions);
    let fill = async |partition: u32| {
        let keys = (0..).map(|number| format!("filler-{number}"));
        // openraft purges no fewer than 256 entries at once.
        for key in keys.filter(|key| partition_of(key.as_bytes(), partitions).0 == partition).take(330) {
            let mut value = vec![0u8; 8 << 10];
            rand::fill(&mut value[..]);
            client.put(key, value, None).await.unwrap();
        }
    };
    futures::future::join_all((1..=partitions).map(fill)).await;
    cluster
}

async fn conclude(cluster: &Cluster, load: Load) {
    load.progress(20).await;
    let ledger = load.stop().await;
    ledger.assert_no_failures();
    ledger.check(&cluster.client()).await;
}

/// As in camunda/camunda 56808.
#[tokio::test(flavor = "multi_thread")]
async fn one_replica_becomes_three_although_the_newcomer_fails_at_every_step() {
    let mut spec = relaxed(3, 1).broker("raft.lease", "1s");
    spec.replication_factor = 1;
    let mut cluster = Cluster::start(spec).await;
    let api = cluster.changes_api(0);
    let load = Load::with_retries(&cluster.client(), 1);
    for kills in [true, false] {
        let id = api.start(&json!({"replicationFactor": 3})).await;
        for (index, step) in [0, 1].into_iter().flat_map(|index| STEPS.map(|step| (index, step))) {
            let has_reached =
                |change: &Change| change.moves[index].state.known().unwrap() as u8 >= step as u8;
            let change = api.wait_for(id, &format!("to reach {step:?} in move {index}"), has_reached).await;
            let newcomer = change.moves[index].to.unwrap();
            let node = usize::try_from(newcomer).unwrap();
            if kills {
                cluster.kill(node);
                cluster.restart(node);
                wait_until("the newcomer to start", async || cluster.status_of(node).await).await;
            } else {
                cluster.pause(node);
                // Longer than the lease.
                tokio::time::sleep(std::time::Duration::from_millis(1_200)).await;
                cluster.resume(node);
            }
        }
        api.completed(id).await;
        assert_eq!(holders(&settled(&cluster).await, 1).len(), 3);
        api.apply(&json!({"replicationFactor": 1})).await;
        assert_eq!(holders(&settled(&cluster).await, 1).len(), 1);
    }
    conclude(&cluster, load).await;
}

/// As in cockroachdb/cockroach 12768.
#[tokio::test(flavor = "multi_thread")]
async fn a_move_keeps_its_quorum_whichever_zone_is_cut_off() {
    let mut cluster = Cluster::start(relaxed(3, 1).zones("abcc").broker("raft.lease", "1s")).await;
    let api = cluster.changes_api(0);
    cluster.join(1).await;
    api.apply(&json!({"add": [3], "keepReplicas": true})).await;
    let load = Load::with_retries(&cluster.client(), 2);
    let (mut from, mut to) = (2, 3);
    for zone in [&[0][..], &[1], &[2, 3]] {
        let id = api.start(&moving(from, to)).await;
        for step in STEPS {
            reached(&api, id, step).await;
            zone.iter().for_each(|node| cluster.pause(*node));
            // More than can have been committed before.
            load.progress(10).await;
            zone.iter().for_each(|node| cluster.resume(*node));
        }
        api.completed(id).await;
        assert!(holders(&settled(&cluster).await, 1).contains(&to));
        (from, to) = (to, from);
    }
    conclude(&cluster, load).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_is_rebuilt_although_others_moved_while_it_was_down() {
    let mut cluster = Cluster::start(relaxed(3, 1)).await;
    let api = cluster.changes_api(0);
    cluster.client().put("key", "value", None).await.unwrap();
    let version = cluster.wait_for_map("the first map", |map| map.version > 0).await.version;
    wait_until("broker 2 to cache the map", async || {
        let cached = cluster.status_of(2).await?.map_version;
        if cached >= version { Ok(()) } else { Err(format!("it has version {cached}")) }
    })
    .await;
    cluster.kill(2);
    cluster.join(1).await;
    api.apply(&json!({"add": [3], "keepReplicas": true})).await;
    api.apply(&moving(1, 3)).await;

    // Its cached map knows neither broker 3 nor the move.
    let file = cluster.config_file(2).display().to_string();
    let output = evenkeel(["broker", "rebuild", "--config", &file, "--partition", "1"]).await;
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    cluster.restart(2);
    cluster.wait_for_map("broker 2 to return", |map| map.brokers.iter().all(|broker| broker.reachable)).await;
    let mut holders = holders(&settled(&cluster).await, 1);
    holders.sort_unstable();
    assert_eq!(holders, [0, 2, 3]);
}

/// As in tikv/pd 6559.
#[tokio::test(flavor = "multi_thread")]
async fn a_dead_broker_is_replaced_although_the_leader_changes_during_the_copy() {
    let mut cluster = with_slow_copies(relaxed(3, 1)).await;
    let api = cluster.changes_api(0);
    cluster.join(1).await;
    cluster.kill(2);
    let load = Load::with_retries(&cluster.client(), 1);
    let id = api.start(&json!({"add": [3], "remove": [2]})).await;
    copying(&api, id).await;
    let leader = leaders(&cluster.wait_until_failed_over(2).await)[&1];
    let node = usize::try_from(leader).unwrap();
    // With broker 2 dead, the group has no majority until this one is back.
    cluster.kill(node);
    cluster.restart(node);
    cluster.give(1, 1 - leader).await;
    api.completed(id).await;
    let map = settled(&cluster).await;
    assert_eq!((holders(&map, 0), holders(&map, 1)), (vec![0, 1, 3], vec![0, 1, 3]));
    conclude(&cluster, load).await;
}

/// Starts a move to broker 3, lets `fail` stop it, cancels it, and moves to broker 4 instead.
async fn cancel_and_plan_again(spec: Spec, fail: impl FnOnce(&mut Cluster), reason: &str) -> Cluster {
    let mut cluster = with_slow_copies(spec).await;
    let api = cluster.changes_api(0);
    cluster.join(2).await;
    api.apply(&json!({"add": [3, 4], "keepReplicas": true})).await;
    let load = Load::with_retries(&cluster.client(), 1);
    let id = api.start(&moving(2, 3)).await;
    copying(&api, id).await;
    fail(&mut cluster);
    let names_the_cause = |change: &Change| {
        change.stalled.as_ref().is_some_and(|why| why.contains("broker 3") && why.contains(reason))
    };
    api.wait_for(id, "to say why it is stalled", names_the_cause).await;
    api.assert_refused(&moving(2, 4), 409, &format!("change {id}")).await;
    assert_eq!(api.cancel(id).await.moves[0].state, MoveState::Cancelled);
    assert_eq!(holders(&settled(&cluster).await, 1), [0, 1, 2]);
    api.assert_refused(&moving(2, 3), 409, "broker 3").await;
    api.apply(&moving(2, 4)).await;
    assert_eq!(holders(&settled(&cluster).await, 1), [0, 1, 4]);
    conclude(&cluster, load).await;
    cluster
}

/// As in linkedin/cruise-control 664.
#[tokio::test(flavor = "multi_thread")]
async fn a_move_to_a_dead_broker_is_cancelled_and_planned_again() {
    let mut cluster = cancel_and_plan_again(relaxed(3, 1), |cluster| cluster.kill(3), "").await;
    // It deletes the half of a copy that it has.
    cluster.restart(3);
    cluster.wait_for_map("broker 3", |map| state_of(map, 3) == Some((MapBrokerState::Active, true))).await;
    settled(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, to mount a tmpfs"]
async fn a_move_to_a_full_disk_is_cancelled_and_planned_again() {
    let spec = relaxed(3, 1).disks_of(192 << 20).broker("data.free_bytes_min", 48 << 20);
    // On a busy machine, filling the disk takes longer than the copy.
    let fill = |cluster: &mut Cluster| {
        cluster.pause(3);
        cluster.disks[3].fill(1 << 20);
        cluster.resume(3);
    };
    cancel_and_plan_again(spec, fill, "disk").await;
}
