//! Doublings of the partitions.

use std::collections::BTreeSet;

use evenkeel_api::changes::SplitStage;
use evenkeel_protocol::PartitionId;
use evenkeel_protocol::internal::v1::{Routing, TornBatch};
use evenkeel_protocol::v2::Colocation;
use serde_json::json;

use super::*;
use crate::leader_reports::{LeaderReports, cluster_view};
use crate::planner::{Ineligible, PlanRequest, Reason, plan};
use crate::system_store::{COLOCATIONS_KEY, Expect};

const DOUBLE: &str = r#"{"partitions":4}"#;

fn has_partitions(world: &World, count: u32) -> bool {
    let map = world.map();
    map.partitions_count() == count
        && splits::unfinished(&map).next().is_none()
        && world.groups[1..].iter().all(|group| group.split.is_settled() && group.split.modulus() == count)
}

/// A doubling from two partitions, both admitted, whose copies do not advance.
async fn stalled_doubling(brokers: u64) -> (FakeCluster, Gateway, u64) {
    let (cluster, gateway) = cluster(brokers, 2, 3, 0).await;
    cluster.world().split_stall = "slow".into();
    let id = start(&gateway, DOUBLE).await;
    assert!(stall(&gateway, id).await.starts_with("broker 0 does not split partition 1 (slow)"));
    (cluster, gateway, id)
}

async fn refusal(gateway: &Gateway, json: &str) -> String {
    request(gateway, json, false, None).await.unwrap_err().to_string()
}

#[tokio::test(start_paused = true)]
async fn two_doublings_end_with_even_leaders() {
    let (cluster, gateway) = cluster(3, 3, 3, 1).await;
    let planned = request(&gateway, r#"{"partitions":6}"#, true, None).await.unwrap();
    let pairs: Vec<_> = planned.splits.iter().map(|split| (split.partition_id, split.child_id)).collect();
    assert_eq!((pairs, cluster.world().map().partitions_count()), (vec![(1, 4), (2, 5), (3, 6)], 3));
    assert!(planned.warnings.iter().any(|warning| warning.contains("SEVERAL_PARTITIONS")));
    let first = ended(&cluster, &gateway, start(&gateway, r#"{"partitions":6}"#).await).await;
    assert!(first.splits.iter().all(|split| split.state == SplitStage::Done && split.pause_ms == Some(1.5)));
    assert_eq!(first.bytes_done, planned.bytes);

    let id = start(&gateway, r#"{"partitions":12,"add":[3]}"#).await;
    assert_eq!(state(&cluster, 3), MemberState::Waiting, "the splits come first");
    assert_eq!(ended(&cluster, &gateway, id).await.summary, "double the partitions to 12; add broker 3");
    assert_eq!(gateway.controller.changes.get(first.id).await.unwrap(), first);
    let again = request(&gateway, r#"{"partitions":12}"#, false, None).await.unwrap();
    assert_eq!(again.status, ChangeStatus::Unchanged);
    let world = cluster.world();
    assert!(has_partitions(&world, 12));
    let led = |node| world.groups[1..].iter().filter(|group| group.epoch.node == NodeId(node)).count();
    assert_eq!(([0, 1, 2, 3].map(led), world.admitted_max), ([3; 4], 3));
    let era = |id: usize| world.map().groups[id].refounding.as_ref().unwrap().losses;
    assert_eq!([4, 7, 10].map(era), [1, 1, 2]);
}

#[tokio::test(start_paused = true)]
async fn it_is_taken_over_at_every_step() {
    at_every_step(3, 3, DOUBLE, async |cluster, owner, id| {
        owner.set_frozen(true);
        let successor = cluster.gateway();
        assert_eq!(ended(cluster, &successor, id).await.status, ChangeStatus::Completed);
        let next = start(&successor, r#"{"partitions":8}"#).await;
        owner.set_frozen(false);
        ended(cluster, &successor, next).await;
        assert!(has_partitions(&cluster.world(), 8));
        successor.stopping.cancel();
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn it_is_cancelled_and_continued_at_every_step() {
    at_every_step(1, 1, DOUBLE, async |cluster, gateway, id| {
        gateway.controller.changes.cancel(id).await.unwrap();
        ended(cluster, gateway, id).await;
        assert!(cluster.world().map().head.growth.as_ref().unwrap().admitted.is_empty());
        let only_waiting_are_left = |world: &World| {
            splits::unfinished(&world.map()).all(|child| world.groups[child.0 as usize].split.is_waiting())
                && world.groups.iter().all(|group| !group.split.is_sealed())
        };
        cluster.until("upkeep has recorded the splits that were sealed", only_waiting_are_left).await;
        sleep(3 * TICK).await;
        ended(cluster, gateway, start(gateway, DOUBLE).await).await;
        assert!(has_partitions(&cluster.world(), 4));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn refusals_name_the_cause_and_change_nothing() {
    let (cluster, gateway) = cluster(3, 2, 3, 0).await;
    let map = cluster.world().map();
    let torn = |shared_bits| {
        Some(TornBatch { position: 1, keys: vec!["a".into(), "b\n".into()], shared_bits, later: Vec::new() })
    };
    let refused_for = async |cause: &str| {
        sleep(3 * TICK).await;
        let refused = refusal(&gateway, DOUBLE).await;
        assert!(refused.contains(cause), "{refused}");
    };
    let seal = async |sealed: Option<Colocation>| {
        let rules = json!({"routing": Routing { sealed, ..Routing::default() }});
        gateway.controller.changes.store().put(COLOCATIONS_KEY, &rules, Expect::Anything).await.unwrap();
    };
    seal(Some(Colocation { prefix: "o/".into(), segments: 1 })).await;
    refused_for(r#""o/" is sealed"#).await;
    seal(None).await;
    cluster.world().groups[2].recovery_id = 7;
    refused_for("`evenkeel restore --abandon --partition 2`").await;
    cluster.world().groups[2].recovery_id = 0;
    cluster.world().groups[2].torn_batch = torn(2);
    sleep(3 * TICK).await;
    assert!(request(&gateway, DOUBLE, true, None).await.is_ok(), "only the next doubling parts these keys");
    cluster.world().groups[2].torn_batch = torn(1);
    refused_for(r#""a" and "b\n""#).await;
    assert_eq!(cluster.world().map(), map);

    for _ in 0..2 {
        let change =
            request(&gateway, r#"{"partitions":4,"breakBatches":true}"#, false, Some("k")).await.unwrap();
        assert_eq!(
            (change.id, &*change.summary),
            (1, "double the partitions to 4, even if that breaks batches")
        );
        assert!(json!(change.request).get("breakBatches").is_none(), "the flag is stored beside the request");
    }
}

#[tokio::test(start_paused = true)]
async fn the_remedies_for_a_torn_batch_work() {
    let torn = Some(TornBatch {
        position: 1,
        keys: vec!["o/1/a".into(), "o/1/b".into()],
        shared_bits: 1,
        later: Vec::new(),
    });
    let (cluster, gateway, id) = stalled_doubling(3).await;
    gateway.controller.changes.cancel(id).await.unwrap();
    ended(&cluster, &gateway, id).await;
    cluster.world().groups[2].torn_batch = torn;
    sleep(3 * TICK).await;
    let refused = refusal(&gateway, DOUBLE).await;
    assert!(refused.contains("--break-batches") && !refused.contains("colocate"), "{refused}");

    let rules = vec![Colocation { prefix: "o/".into(), segments: 1 }];
    let rules = json!({"routing": Routing { rules, ..Routing::default() }});
    gateway.controller.changes.store().put(COLOCATIONS_KEY, &rules, Expect::Anything).await.unwrap();
    let refused = refusal(&gateway, DOUBLE).await;
    assert!(refused.contains("co-located now") && refused.contains("earlier ones"), "{refused}");
    request(&gateway, r#"{"partitions":4,"breakBatches":true}"#, true, None).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn colocated_records_must_all_fit() {
    let (cluster, gateway) = cluster(3, 2, 3, 0).await;
    let planned = request(&gateway, DOUBLE, true, None).await.unwrap();
    let half: u64 = planned.splits.iter().map(|split| split.bytes).sum();
    cluster.world().broker(1).disk_free_bytes = Some(half * 3 / 2);
    sleep(3 * TICK).await;
    request(&gateway, DOUBLE, true, None).await.unwrap();

    let rules = vec![Colocation { prefix: "o/".into(), segments: 0 }];
    let rules = json!({"routing": Routing { rules, ..Routing::default() }});
    gateway.controller.changes.store().put(COLOCATIONS_KEY, &rules, Expect::Anything).await.unwrap();
    let refused = refusal(&gateway, DOUBLE).await;
    assert!(refused.contains("may all move together") && refused.contains("broker 1"), "{refused}");
}

#[tokio::test(start_paused = true)]
async fn healing_does_not_wait_for_it() {
    let (cluster, gateway, id) = stalled_doubling(4).await;
    assert_eq!(request(&gateway, r#"{"remove":[2]}"#, false, None).await, Err(ChangeError::Active { id }));
    cluster.world().replace_after = Some(Duration::from_secs(5));
    cluster.world().broker(2).is_up = false;
    let healed = ended(&cluster, &gateway, id + 1).await;
    assert!(healed.warnings.iter().any(|warning| warning.contains("set-partitions 4")));
    assert_eq!(ended(&cluster, &gateway, id).await.splits[0].state, SplitStage::Cancelled);
    assert!(refusal(&gateway, r#"{"partitions":8}"#).await.contains("set-partitions 4"));
    cluster.world().split_stall.clear();
    ended(&cluster, &gateway, start(&gateway, DOUBLE).await).await;
    assert!(has_partitions(&cluster.world(), 4));
}

#[tokio::test(start_paused = true)]
async fn it_goes_on_after_an_accepted_loss() {
    for (lost, also_restore) in [(1, vec![3]), (3, vec![])] {
        let (cluster, gateway, id) = stalled_doubling(3).await;
        for node in 0..3 {
            cluster.world().broker(node).copies.get_mut(&PartitionId(lost)).unwrap().1 = 0;
        }
        sleep(3 * TICK).await;
        let groups = BTreeSet::from([PartitionId(lost)]);
        assert_eq!(
            gateway.controller.changes.accept_loss(&groups, false).await.unwrap().also_restore,
            also_restore
        );
        let keys = cluster.world().map().groups[lost as usize].refounding.as_ref().unwrap().keys.unwrap();
        assert_eq!((keys.doublings, keys.waiting, keys.is_new), (1, lost == 3, false));
        cluster.world().split_stall.clear();
        ended(&cluster, &gateway, id).await;
        assert!(has_partitions(&cluster.world(), 4));
    }
}

#[tokio::test(start_paused = true)]
async fn a_drain_moves_a_copying_parent_and_a_rebalance_does_not() {
    let (_cluster, gateway, _) = stalled_doubling(3).await;
    let mut view = cluster_view(&gateway.controller.changes.cluster.view(), &LeaderReports::default());
    view.partitions[0].leader = Some(NodeId(2));
    let held = plan(&view, &PlanRequest::default());
    assert_eq!((held.decisions[0].reason, held.transfers.len()), (Reason::Splitting, 0));
    assert!(!held.decisions[0].needs_no_move() && held.decisions[1].needs_no_move());
    view.brokers[2].ineligible = Some(Ineligible::Drained);
    assert_eq!(plan(&view, &PlanRequest::default()).transfers[0].partition, PartitionId(1));
}
