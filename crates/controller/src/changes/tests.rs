//! Whole controllers against the model of a cluster, on a paused clock.

#[path = "doubling_tests.rs"]
mod doubling;

use evenkeel_api::changes::{ChangeRequest, MoveState};
use evenkeel_cluster::map::{GroupEntry, MemberState, Placed};
use evenkeel_protocol::{NodeId, Priority};

use super::*;
use crate::fake_cluster::{FakeCluster, Gateway, TICK, World, seed};
use crate::triggers::esc::Rebalanced;

/// A cluster with a map, `spares` brokers that are waiting, and one gateway.
async fn cluster(
    brokers: u64,
    partitions: u64,
    replication_factor: u32,
    spares: u64,
) -> (FakeCluster, Gateway) {
    let cluster = FakeCluster::start(seed(brokers, partitions, replication_factor));
    (brokers..brokers + spares).for_each(|node| cluster.world().start_broker(node));
    let gateway = cluster.gateway();
    cluster.until("all brokers have the map", World::is_settled).await;
    sleep(2 * TICK).await;
    (cluster, gateway)
}

async fn request(
    gateway: &Gateway,
    json: &str,
    dry_run: bool,
    key: Option<&str>,
) -> Result<Change, ChangeError> {
    let request: ChangeRequest = serde_json::from_str(json).unwrap();
    gateway.controller.changes.start(&request, dry_run, "ops", key).await
}

async fn start(gateway: &Gateway, json: &str) -> u64 {
    request(gateway, json, false, None).await.unwrap().id
}

async fn shown(gateway: &Gateway, id: u64, is_due: impl Fn(&Change) -> bool) -> Change {
    let mut last = None;
    for _ in 0..3_000 {
        last = gateway.controller.changes.get(id).await.ok();
        if let Some(change) = last.take_if(|change| is_due(change)) {
            return change;
        }
        sleep(2 * TICK).await;
    }
    panic!("change {id} stays at {last:?}");
}

async fn ended(cluster: &FakeCluster, gateway: &Gateway, id: u64) -> Change {
    let change = shown(gateway, id, |change| change.ended_at.is_some()).await;
    cluster.until("logs and disks match the map", World::is_settled).await;
    change
}

async fn stall(gateway: &Gateway, id: u64) -> String {
    shown(gateway, id, |change| change.stalled.is_some()).await.stalled.unwrap()
}

fn state(cluster: &FakeCluster, node: u64) -> MemberState {
    cluster.world().map().brokers[&NodeId(node)].state
}

fn replicas_on(cluster: &FakeCluster, node: u64) -> usize {
    cluster.world().map().placed_on(NodeId(node)).count()
}

fn is_balanced(world: &World) -> bool {
    world
        .map()
        .groups
        .iter()
        .zip(&world.groups)
        .skip(1)
        .all(|(entry, group)| entry.replicas[0].node == group.epoch.node)
}

#[tokio::test(start_paused = true)]
async fn a_change_starts_only_with_the_plan_that_was_confirmed() {
    let (cluster, gateway) = cluster(4, 4, 3, 0).await;
    let confirming =
        |plan: &Change| format!(r#"{{"remove": [3], "plan": "{}"}}"#, plan.plan.as_ref().unwrap());
    let shown = request(&gateway, r#"{"remove": [3]}"#, true, None).await.unwrap();
    assert_eq!(request(&gateway, &confirming(&shown), true, None).await, Ok(shown.clone()));

    // Partition 1 is on brokers 0, 1 and 2.
    let moved = start(&gateway, r#"{"moves": [{"partitionId": 1, "from": 2, "to": 3}]}"#).await;
    ended(&cluster, &gateway, moved).await;
    let current = request(&gateway, r#"{"remove": [3]}"#, true, None).await.unwrap();
    assert_eq!(current.copies, shown.copies + 1);
    for dry_run in [true, false] {
        let refused = request(&gateway, &confirming(&shown), dry_run, None).await;
        assert_eq!(refused, Err(ChangeError::PlanChanged { now: current.plan.clone().unwrap() }));
    }

    let started = request(&gateway, &confirming(&current), false, Some("key")).await.unwrap();
    assert_eq!((started.id, &started.moves), (moved + 1, &current.moves));
    assert_eq!(request(&gateway, &confirming(&current), false, Some("key")).await.unwrap().id, started.id);
}

/// Runs a scenario once for every event of a change. It starts the change and waits for that event, and
/// `interfere` does the rest.
async fn at_every_step(
    brokers: u64,
    replication_factor: u32,
    json: &str,
    interfere: impl AsyncFn(&FakeCluster, &Gateway, u64),
) {
    let mut steps = None;
    for step in 0.. {
        println!("step {step} of {json}");
        let (cluster, gateway) = cluster(brokers, 2, replication_factor, 2).await;
        let before = cluster.world().events;
        let id = start(&gateway, json).await;
        let Some(steps) = steps else {
            assert_eq!(ended(&cluster, &gateway, id).await.status, ChangeStatus::Completed);
            steps = Some(cluster.world().events - before);
            gateway.stopping.cancel();
            continue;
        };
        // Moves may share a write of the map, so the number of events varies a little.
        while cluster.world().events < before + step
            && gateway.controller.changes.active_id().await.unwrap().is_some()
        {}
        interfere(&cluster, &gateway, id).await;
        gateway.stopping.cancel();
        if step == steps {
            return assert!(steps > 5);
        }
    }
}

const REPLACE: &str = r#"{"add":[3],"remove":[0]}"#;

#[tokio::test(start_paused = true)]
async fn a_cluster_grows_and_shrinks_back() {
    let (cluster, gateway) = cluster(3, 12, 3, 3).await;
    let planned = request(&gateway, r#"{"add":[3,4,5]}"#, true, None).await.unwrap();
    assert_eq!(
        (planned.id, &planned.status, state(&cluster, 3)),
        (1, &ChangeStatus::Planned.into(), MemberState::Waiting)
    );
    let preferred =
        || -> Vec<u64> { cluster.world().map().groups.iter().map(|of| of.replicas[0].node.0).collect() };
    let mut expected = preferred();
    let id = start(&gateway, r#"{"add":[3,4,5]}"#).await;
    let halfway = shown(&gateway, id, |change| {
        change.moves.iter().any(|m| m.state == MoveState::Copying && m.bytes_done > 0)
    })
    .await;
    assert!(halfway.bytes_done > 0 && halfway.bytes_done < halfway.bytes && halfway.stalled.is_none());
    let grown = ended(&cluster, &gateway, id).await;
    assert_eq!((grown.copies_done, grown.bytes_done), (planned.copies, planned.bytes));
    assert!(grown.rebalance_id.is_some() && is_balanced(&cluster.world()));
    for shown in &planned.preferred_leaders {
        let leader = &mut expected[shown.partition_id as usize];
        assert_eq!(shown.from, Some(std::mem::replace(leader, shown.to.unwrap())));
    }
    assert_eq!(preferred()[1..], expected[1..], "the dry run names every preferred leader that changes");
    assert_eq!(cluster.world().copies, planned.copies, "a step that is sent twice copies once");
    assert_eq!(cluster.world().learners_max, 2);

    let id = start(&gateway, r#"{"remove":[3,4,5]}"#).await;
    assert_eq!(state(&cluster, 3), MemberState::Leaving);
    ended(&cluster, &gateway, id).await;
    assert_eq!(
        (state(&cluster, 3), replicas_on(&cluster, 3), replicas_on(&cluster, 0)),
        (MemberState::Left, 0, 13)
    );
    let history = gateway.controller.changes.list().await.unwrap().changes;
    let summaries: Vec<&str> = history.iter().map(|change| &*change.summary).collect();
    assert_eq!(summaries, ["decommission brokers 3, 4, 5", "add brokers 3, 4, 5"]);
    assert_eq!(
        gateway.controller.changes.get(1).await.unwrap(),
        grown,
        "later changes do not alter its record"
    );

    sleep(Duration::from_secs(1)).await;
    let writes = cluster.world().writes;
    sleep(Duration::from_secs(30)).await;
    assert_eq!(cluster.world().writes, writes, "an idle cluster writes nothing");
    let audited = gateway.controller.audit.newest(1).await.unwrap().remove(0);
    assert_eq!((audited.target.as_deref(), &*audited.outcome), (Some("change 2"), "completed"));
}

#[tokio::test(start_paused = true)]
async fn another_gateway_takes_over_at_every_step() {
    at_every_step(3, 3, REPLACE, async |cluster, owner, id| {
        owner.set_frozen(true);
        let successor = cluster.gateway();
        assert_eq!(ended(cluster, &successor, id).await.status, ChangeStatus::Completed);
        assert_eq!(
            (state(cluster, 0), replicas_on(cluster, 3), cluster.world().copies),
            (MemberState::Left, 3, 3)
        );
        // The old owner wakes up while the replicas move back.
        let back = start(&successor, r#"{"add":[0],"remove":[3]}"#).await;
        owner.set_frozen(false);
        assert_eq!(ended(cluster, &successor, back).await.status, ChangeStatus::Completed);
        assert_eq!((replicas_on(cluster, 0), replicas_on(cluster, 3), cluster.world().copies), (3, 0, 6));
        successor.stopping.cancel();
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_change_is_cancelled_at_every_step() {
    for json in [REPLACE, r#"{"replicationFactor":1}"#] {
        at_every_step(3, 3, json, async |cluster, gateway, id| {
            let begun = gateway.controller.changes.cancel(id).await.unwrap();
            let change = ended(cluster, gateway, id).await;
            let map = cluster.world().map();
            for (before, after) in begun.moves.iter().zip(&change.moves) {
                let holds = |node| map.groups[after.partition_id as usize].on(NodeId(node)).is_some();
                assert_eq!(after.state == MoveState::Done, !after.from.is_some_and(holds), "{after:?}");
                assert!(before.state != MoveState::Pending || after.state == MoveState::Cancelled);
            }
            if change.status == ChangeStatus::Cancelled {
                assert_eq!((state(cluster, 0), map.head.replication_factor), (MemberState::Active, 3));
                assert_eq!(state(cluster, 3) == MemberState::Waiting, replicas_on(cluster, 3) == 0);
                let again = start(gateway, json).await;
                assert_eq!(ended(cluster, gateway, again).await.status, ChangeStatus::Completed);
            }
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_newcomer_restarts_at_every_step_from_one_replica_to_three() {
    at_every_step(1, 1, r#"{"add":[1,2],"replicationFactor":3}"#, async |cluster, gateway, id| {
        cluster.world().broker(1).is_up = false;
        sleep(Duration::from_millis(500)).await;
        cluster.world().broker(1).is_up = true;
        assert_eq!(ended(cluster, gateway, id).await.status, ChangeStatus::Completed);
        assert!(cluster.world().map().groups.iter().all(|entry| entry.replicas.len() == 3));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_stalled_change_names_its_obstacle_and_the_remedies_work() {
    let (cluster, gateway) = cluster(3, 6, 3, 2).await;
    let id = start(&gateway, REPLACE).await;
    cluster.world().broker(3).disk_full = true;
    assert!(stall(&gateway, id).await.starts_with("broker 3 has a full disk"));
    gateway.controller.ownership.set_paused(true).await.unwrap();
    cluster.world().broker(3).disk_full = false;
    shown(&gateway, id, |change| change.stalled.as_ref().is_some_and(|why| why.contains("paused"))).await;
    assert!(cluster.world().copies <= 1, "only the move in flight went on");
    cluster.world().broker(3).is_up = false;
    gateway.controller.ownership.set_paused(false).await.unwrap();
    shown(&gateway, id, |change| {
        change.stalled.as_ref().is_some_and(|why| why.starts_with("broker 3 is unreachable"))
    })
    .await;

    gateway.controller.changes.cancel(id).await.unwrap();
    assert_eq!(ended(&cluster, &gateway, id).await.status, ChangeStatus::Cancelled);
    let id = start(&gateway, r#"{"add":[4],"remove":[0,3]}"#).await;
    assert_eq!(ended(&cluster, &gateway, id).await.status, ChangeStatus::Completed);
}

#[tokio::test(start_paused = true)]
async fn requests_are_idempotent_and_refused_without_effect() {
    let (cluster, gateway) = cluster(4, 4, 3, 1).await;
    let other = cluster.gateway();
    let add = r#"{"add":[4]}"#;
    let (one, two) =
        tokio::join!(request(&gateway, add, false, Some("k")), request(&other, add, false, Some("k")));
    assert_eq!((one.unwrap().id, two.unwrap().id), (1, 1));
    assert_eq!(request(&other, r#"{"remove":[0]}"#, true, None).await, Err(ChangeError::Active { id: 1 }));
    assert_eq!(request(&other, "{}", true, None).await.unwrap().status, ChangeStatus::Unchanged);
    ended(&cluster, &gateway, 1).await;
    assert_eq!(request(&other, add, false, Some("k")).await.unwrap().status, ChangeStatus::Completed);
    assert!(matches!(request(&other, "{}", false, Some("k")).await, Err(ChangeError::Invalid(_))));

    let map = cluster.world().map();
    assert!(matches!(request(&other, r#"{"add":[9]}"#, false, None).await, Err(ChangeError::Invalid(_))));
    assert_eq!(other.controller.changes.cancel(7).await, Err(ChangeError::Unknown { id: 7 }));
    (0..3).for_each(|node| cluster.world().broker(node).is_up = false);
    sleep(3 * TICK).await;
    let refused = request(&other, r#"{"remove":[0,1],"force":true}"#, false, None).await.unwrap_err();
    assert!(refused.to_string().contains("has lost its majority"), "{refused}");
    assert_eq!(cluster.world().map(), map);
}

#[tokio::test(start_paused = true)]
async fn new_priorities_move_leaders_and_copy_nothing() {
    let (cluster, gateway) = cluster(3, 3, 3, 0).await;
    let id = start(&gateway, r#"{"priorities":[{"partitionId":1,"nodeId":2,"priority":9}]}"#).await;
    assert_eq!(ended(&cluster, &gateway, id).await.priorities.len(), 1);
    let world = cluster.world();
    assert_eq!((world.groups[1].epoch.node, world.copies), (NodeId(2), 0));
}

fn hand_ranked(cluster: &FakeCluster) -> Option<Vec<u32>> {
    Some(cluster.world().map().head.hand_ranked.as_ref()?.iter().map(|id| id.0).collect())
}

#[tokio::test(start_paused = true)]
async fn the_map_records_hand_made_priorities_until_they_are_evened_out() {
    let (cluster, gateway) = cluster(3, 3, 3, 1).await;
    let table = [
        // Broker 1 has this priority already.
        (r#"{"priorities":[{"partitionId":2,"nodeId":1,"priority":3}]}"#, vec![2]),
        (r#"{"partitions":6}"#, vec![2, 5]),
        (r#"{"add":[3]}"#, vec![2, 5]),
        (r#"{"evenOut":true}"#, vec![]),
    ];
    for (json, expected) in table {
        let id = start(&gateway, json).await;
        assert_eq!(ended(&cluster, &gateway, id).await.status, ChangeStatus::Completed);
        let map = cluster.world().map();
        assert!(expected.iter().all(|id| map.groups[*id as usize].preferred_leader() == Some(NodeId(1))));
        assert_eq!(hand_ranked(&cluster), Some(expected), "{json}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_first_write_of_a_change_stores_the_guess_for_a_map_without_the_record() {
    let (cluster, gateway) = cluster(3, 3, 3, 1).await;
    // As a gateway of 0.6.0 sets a priority.
    let maps = &gateway.controller.changes.maps;
    let stored = maps.current(Seeds::OfAll).await.unwrap();
    let mut next = stored.successor();
    (next.head.hand_ranked, next.groups[3].replicas[0].priority) = (None, Priority(9));
    maps.write(Some(&stored), next, Batch::default()).await.unwrap();
    request(&gateway, r#"{"add":[3]}"#, true, None).await.unwrap();
    assert_eq!(hand_ranked(&cluster), None);
    let id = start(&gateway, r#"{"add":[3]}"#).await;
    gateway.controller.changes.cancel(id).await.unwrap();
    assert_eq!(ended(&cluster, &gateway, id).await.status, ChangeStatus::Cancelled);
    assert_eq!(hand_ranked(&cluster), Some(vec![3]));
}

#[tokio::test(start_paused = true)]
async fn seeds_that_differ_are_named_until_they_agree() {
    let cluster = FakeCluster::start(seed(3, 3, 3));
    cluster.world().broker(2).seed.groups[1].replicas[0].priority = Priority(9);
    let gateway = cluster.gateway();
    sleep(Duration::from_secs(20)).await;
    let refused = request(&gateway, "{}", true, None).await.unwrap_err().to_string();
    assert!(
        refused.contains("on broker 2 differ from those on broker 0") && cluster.world().map.is_none(),
        "{refused}"
    );
    cluster.world().broker(2).seed = seed(3, 3, 3);
    cluster.until("the map is imported", World::is_settled).await;
    assert_eq!(cluster.world().map().head.version, 1);
}

#[tokio::test(start_paused = true)]
async fn the_system_group_is_wiped_at_every_step() {
    at_every_step(3, 3, REPLACE, async |cluster, gateway, _| {
        assert!(gateway.controller.changes.set_exporting(Exporting::Paused).await.unwrap());
        let version = cluster.world().map().head.version;
        cluster.world().records.clear();
        let is_restored = |world: &World| {
            let map = world.map();
            map.head.version > version + 100
                && world.is_settled()
                && map.brokers[&NodeId(0)].state != MemberState::Leaving
        };
        cluster.until("the map is restored, and its moves are finished", is_restored).await;
        assert_eq!(cluster.world().map().head.exporting, Some(Exporting::Paused));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn upkeep_removes_stray_learners_and_follows_the_log() {
    let (cluster, gateway) = cluster(4, 2, 3, 0).await;
    cluster.world().groups[1].members.learners.push(3);
    cluster.until("the learner is removed", World::is_settled).await;

    // As after a restore, the map omits a voter.
    let maps = &gateway.controller.changes.maps;
    let stored = maps.current(Seeds::OfAll).await.unwrap();
    let mut next = stored.successor();
    let replicas: Vec<Placed> = next.groups[1].replicas[..2].into();
    next.groups[1] = GroupEntry { replicas, ..GroupEntry::default() };
    maps.write(Some(&stored), next, Batch::default()).await.unwrap();
    cluster.until("the map shows the voters", World::is_settled).await;
    assert_eq!(cluster.world().map().groups, stored.map.groups);
}

#[tokio::test(start_paused = true)]
async fn a_broker_that_stays_down_is_replaced_unless_paused() {
    let (cluster, gateway) = cluster(4, 4, 3, 0).await;
    gateway.controller.drains.drain(NodeId(1)).await.unwrap();
    gateway.controller.ownership.set_paused(true).await.unwrap();
    cluster.world().replace_after = Some(Duration::from_secs(5));
    cluster.world().broker(1).is_up = false;
    sleep(Duration::from_secs(20)).await;
    assert!(gateway.controller.changes.list().await.unwrap().changes.is_empty());
    gateway.controller.ownership.set_paused(false).await.unwrap();
    assert_eq!(ended(&cluster, &gateway, 1).await.requested_by, "self-healing");
    assert_eq!((state(&cluster, 1), replicas_on(&cluster, 1)), (MemberState::Left, 0));
    sleep(Duration::from_secs(2)).await;
    assert!(
        gateway.controller.drains.drained_brokers().await.unwrap().0.is_empty(),
        "its drain is forgotten"
    );
}

#[tokio::test(start_paused = true)]
async fn an_ownership_rebalance_gives_a_new_broker_its_share() {
    for (brokers, before) in [(2, 300), (1, 600)] {
        let (cluster, gateway) = cluster(brokers, 6, brokers as u32, 1).await;
        let Ok(Rebalanced::Done { accounts, .. }) = gateway.controller.ownership.rebalance().await else {
            panic!("nothing was rebalanced");
        };
        let share = 600 / (brokers + 1);
        let counts = accounts.values().map(|a| {
            (
                a.previous_configs_count,
                a.requested_unload_count,
                a.accepted_unload_count,
                a.current_configs_count,
            )
        });
        let mut expected = vec![(before, before - share, before - share, share); brokers as usize];
        expected.push((0, 0, 0, share));
        assert_eq!(counts.collect::<Vec<_>>(), expected);
        assert_eq!(gateway.controller.ownership.rebalance().await, Ok(Rebalanced::Nothing));
        assert_eq!(state(&cluster, brokers), MemberState::Active);
    }
}
