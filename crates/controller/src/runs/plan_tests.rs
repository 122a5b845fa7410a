use evenkeel_cluster::topology::{BrokerView, PartitionView, ReplicaView};
use evenkeel_protocol::Epoch;
use evenkeel_protocol::internal::v1::step_down_response::Result as StepDown;
use evenkeel_protocol::internal::v1::{BrokerStatus, FollowerLag, PassedOver, ReplicaStatus, Setbacks};
use evenkeel_protocol::v1::{Health, Role};

use super::*;
use crate::leader_reports::{LeaderReports, cluster_view};
use crate::planner::{ClusterView, plan};
use crate::runs::model::RunResult;
use crate::steps::outcome::{Outcome, PartitionResult, Phases};
use crate::steps::planned::{all_planned, plan_partitions};
use crate::steps::transfer_outcome::{result_of, review_transfer};

/// Two brokers, each with a replica of every partition. The arguments are leader and preferred leader of each
/// partition.
pub(crate) fn topology(partitions: &[(Option<u64>, Option<u64>)]) -> Topology {
    let priority = |preferred: Option<u64>, node: u64| match preferred {
        Some(preferred) => u32::from(preferred == node) + 1,
        None => 1,
    };
    let broker = |node: u64| BrokerView {
        replicas: (1..)
            .zip(partitions)
            .map(|(id, &(_, preferred))| ReplicaView {
                partition: PartitionId(id),
                role: Role::Follower,
                health: Health::Healthy,
                priority: priority(preferred, node),
                term: 4,
                lag_entries: Some(0),
                lag_bytes: Some(0),
                ..ReplicaView::following(0)
            })
            .collect(),
        ..BrokerView::reachable(node)
    };
    Topology {
        cluster_size: 2,
        partitions_count: partitions.len() as u32,
        replication_factor: 2,
        priority_election: true,
        brokers: vec![broker(0), broker(1)],
        partitions: (1..)
            .zip(partitions)
            .map(|(id, &(leader, preferred))| PartitionView {
                id: PartitionId(id),
                leader: leader.map(NodeId),
                epoch: leader.map(|node| Epoch { term: 4, node: NodeId(node) }),
                preferred_leader: preferred.map(NodeId),
                replicas: vec![NodeId(0), NodeId(1)],
                records: 0,
                leader_caught_up: true,
                ..PartitionView::unknown(0)
            })
            .collect(),
        ..Topology::default()
    }
}

/// The partitions that take part in a run, or why it is refused.
type Decided = Result<Vec<PlannedPartition>, RefusedBecause>;

fn decide(topology: &Topology, view: &ClusterView, settings: &RunSettings) -> Decided {
    let plan = plan(view, &settings.plan_request());
    check_plan(&plan, topology, settings).map(|()| unbalanced(&plan, topology))
}

fn decided(topology: &Topology, settings: &RunSettings) -> Decided {
    decide(topology, &cluster_view(topology, &LeaderReports::default()), settings)
}

pub(crate) fn planned_of(topology: &Topology) -> Vec<PlannedPartition> {
    decided(topology, &RunSettings::default()).unwrap()
}

/// What a run reports about a partition once it has seen the obstacle for a while.
fn replanned(topology: &Topology, reports: &LeaderReports, partition: u32) -> PlannedPartition {
    let (view, asked_for) = (cluster_view(topology, reports), [PartitionId(partition)].into());
    plan_partitions(asked_for, topology, &view, &RunSettings::default()).remove(0)
}

#[test]
fn only_unbalanced_partitions_take_part() {
    let skewed = topology(&[(Some(0), Some(0)), (Some(0), Some(1)), (None, Some(1)), (Some(1), None)]);
    let taking_part: Vec<_> = planned_of(&skewed).iter().map(|p| (p.partition.0, p.result)).collect();
    assert_eq!(taking_part, [(2, None), (3, None)], "the third may have a leader soon");
    let balanced = topology(&[(Some(0), Some(0)), (Some(1), Some(1)), (Some(1), None)]);
    assert_eq!(decided(&balanced, &RunSettings::default()), Ok(Vec::new()));
}

#[test]
fn deferred_partitions_are_planned_separately() {
    let elected = topology(&[(Some(0), Some(1)), (Some(0), Some(1)), (Some(1), Some(1)), (None, Some(1))]);
    let view = cluster_view(&elected, &LeaderReports::default());
    let late = [2, 3, 4].map(PartitionId).into();
    let planned = plan_partitions(late, &elected, &view, &RunSettings::default());
    let reported: Vec<_> = planned.iter().map(|p| (p.partition.0, p.candidates.first(), p.result)).collect();
    let (balanced_result, nobody) = (Some(PartitionResult::AlreadyLeader), Some(PartitionResult::NoLeader));
    assert_eq!(reported, [(2, Some(&NodeId(1)), None), (3, None, balanced_result), (4, None, nobody)]);
}

#[test]
fn only_requested_partitions_are_reported() {
    let skewed = topology(&[(Some(0), Some(0)), (Some(0), Some(1)), (Some(0), Some(1))]);
    let settings =
        RunSettings { partitions: Some([PartitionId(1), PartitionId(2)].into()), ..RunSettings::default() };
    let planned = decided(&skewed, &settings).unwrap();
    let reported: Vec<_> = planned.iter().map(|p| (p.partition.0, p.result)).collect();
    assert_eq!(reported, [(2, None)]);
    let view = cluster_view(&skewed, &LeaderReports::default());
    let groups = unchanged(&plan(&view, &settings.plan_request()));
    let reason = Reason::AlreadyLeader;
    assert_eq!(groups, [Unchanged { leader: NodeId(0), reason, partitions: vec![PartitionId(1)] }]);
}

#[test]
fn lag_is_final_but_unreachability_is_deferred() {
    let mut lagging = topology(&[(Some(0), Some(1))]);
    lagging.brokers[1].replicas[0].lag_bytes = Some(u64::MAX);
    assert_eq!(planned_of(&lagging)[0].result, Some(PartitionResult::LagTooHigh));
    let mut down = topology(&[(Some(0), Some(1))]);
    down.brokers[1].reachable = false;
    assert!(planned_of(&down)[0].is_deferred());
    let planned = replanned(&down, &LeaderReports::default(), 1);
    assert_eq!(
        (planned.result, planned.reason),
        (Some(PartitionResult::Unreachable), Reason::PrimaryUnreachable)
    );
}

#[test]
fn a_leaders_report_overrides_the_topology() {
    let skewed = topology(&[(Some(0), Some(1))]);
    let reported = |follower: FollowerLag| {
        let mut reports = LeaderReports::default();
        reports.add(&BrokerStatus {
            node_id: 0,
            replicas: vec![ReplicaStatus {
                partition_id: 1,
                role: Role::Leader.into(),
                term: 4,
                followers: vec![follower],
                ..ReplicaStatus::default()
            }],
            ..BrokerStatus::default()
        });
        let planned = replanned(&skewed, &reports, 1);
        (planned.result, planned.reason)
    };
    let near =
        FollowerLag { node_id: 1, entries: Some(1), bytes: Some(100), unreachable: false, silent: false };
    assert_eq!(reported(near), (None, Reason::Misplaced));
    let cut_off = FollowerLag { unreachable: true, ..near };
    assert_eq!(reported(cut_off), (Some(PartitionResult::Unreachable), Reason::PrimaryUnreachable));
    let hangs = FollowerLag { silent: true, ..near };
    assert_eq!(reported(hangs), (Some(PartitionResult::Unreachable), Reason::PrimaryUnreachable));
    // Leaders check the lag before they probe, so that is reported first.
    let hangs_and_lags = FollowerLag { bytes: Some(u64::MAX), ..hangs };
    assert_eq!(reported(hangs_and_lags), (Some(PartitionResult::LagTooHigh), Reason::PrimaryLagging));
    let unknown_lag = FollowerLag { entries: None, bytes: None, ..near };
    assert_eq!(reported(unknown_lag), (Some(PartitionResult::NotReplicating), Reason::NotReplicating));
    let behind_the_log = FollowerLag { bytes: None, ..near };
    assert_eq!(reported(behind_the_log), (Some(PartitionResult::LagTooHigh), Reason::PrimaryLagging));
}

#[test]
fn a_lagging_target_does_not_make_the_cluster_balanced() {
    let mut skewed = topology(&[(Some(0), Some(0)); 4]);
    for replica in &mut skewed.brokers[1].replicas {
        (replica.lag_entries, replica.lag_bytes) = (Some(9_000), Some(u64::MAX));
    }
    for partition in &mut skewed.partitions {
        partition.records = 100;
    }
    for policy in [Policy::EvenCount, Policy::Records] {
        let settings = RunSettings { policy, ..RunSettings::default() };
        let planned = decided(&skewed, &settings).unwrap();
        let reported: Vec<_> = planned.iter().map(|p| (p.partition.0, p.desired, p.result)).collect();
        let waits = |partition| (partition, Some(NodeId(1)), Some(PartitionResult::LagTooHigh));
        assert_eq!(reported, [waits(1), waits(2)], "the others would stay in any case");
        let mut down = skewed.clone();
        down.brokers[1].reachable = false;
        assert_eq!(decided(&down, &settings), Ok(Vec::new()), "a broker that is down is not waited for");
    }
}

#[test]
fn a_penalized_candidate_comes_last_only_in_a_drain() {
    let mut skewed = topology(&[(Some(0), Some(1))]);
    skewed.brokers.push(BrokerView { node: NodeId(2), ..skewed.brokers[1].clone() });
    skewed.partitions[0].replicas.push(NodeId(2));
    for (broker, priority) in skewed.brokers.iter_mut().zip([1, 3, 2]) {
        broker.replicas[0].priority = priority;
    }
    let mut candidates = |drained: bool, setbacks: Vec<Setbacks>| {
        skewed.brokers[0].drained = drained;
        let follower =
            |node_id| FollowerLag { node_id, entries: Some(0), bytes: Some(0), ..FollowerLag::default() };
        let led = ReplicaStatus {
            partition_id: 1,
            role: Role::Leader.into(),
            term: 4,
            followers: vec![follower(1), follower(2)],
            setbacks,
            ..ReplicaStatus::default()
        };
        let mut reports = LeaderReports::default();
        reports.add(&BrokerStatus { node_id: 0, replicas: vec![led], ..BrokerStatus::default() });
        replanned(&skewed, &reports, 1).candidates
    };
    let penalties = || vec![Setbacks { node_id: 1, count: 1 }];
    assert_eq!(candidates(true, vec![]), [NodeId(1), NodeId(2)]);
    assert_eq!(candidates(true, penalties()), [NodeId(2), NodeId(1)]);
    assert_eq!(candidates(false, penalties()), [NodeId(1), NodeId(2)]);
}

#[test]
fn a_transfer_to_the_next_best_succeeds_only_in_a_drain() {
    use PartitionResult::{LeaderChanged, Transferred};
    let planned = PlannedPartition {
        leader: Some(NodeId(3)),
        desired: Some(NodeId(0)),
        candidates: [0, 2, 1].map(NodeId).to_vec(),
        ..planned_of(&topology(&[(Some(0), Some(1))])).remove(0)
    };
    let table = [
        (Reason::Misplaced, Some(StepDown::Unreachable), LeaderChanged, 0),
        (Reason::Misplaced, Some(StepDown::LagTooHigh), LeaderChanged, 0),
        (Reason::Misplaced, Some(StepDown::ReplicationTimedOut), LeaderChanged, 0),
        (Reason::Misplaced, None, LeaderChanged, 0),
        (Reason::Drained, Some(StepDown::ReplicationTimedOut), Transferred, 1),
    ];
    for (reason, why, result, desired) in table {
        let planned = PlannedPartition { reason, ..planned.clone() };
        let passed = Vec::from_iter(why.map(|why| PassedOver { node_id: 0, why: why as i32 }));
        let outcome = review_transfer(outcome(Transferred, Some(reason)), &planned, &passed);
        assert_eq!((outcome.result, outcome.desired), (result, Some(NodeId(desired))), "{why:?}");
        let explains = outcome.detail.contains("broker 0 should lead it, but did not");
        assert_eq!(explains, result == LeaderChanged, "{}", outcome.detail);
    }
}

#[test]
fn an_unresponsive_leader_is_not_balanced() {
    let balanced = topology(&[(Some(0), Some(0)), (Some(1), Some(1))]);
    let mut reports = LeaderReports::default();
    reports.polled(NodeId(0));
    reports.polled(NodeId(1));
    reports.responded(NodeId(1));
    let decision = decide(&balanced, &cluster_view(&balanced, &reports), &RunSettings::default());
    let planned = decision.unwrap();
    assert_eq!((planned.len(), planned[0].partition.0, planned[0].is_deferred()), (1, 1, true));
    let reported = replanned(&balanced, &reports, 1);
    assert_eq!((reported.result, reported.leader), (Some(PartitionResult::NoResponse), Some(NodeId(0))));
}

#[test]
fn a_blocked_drain_reports_its_blocker() {
    let mut drained = topology(&[(Some(0), Some(0))]);
    drained.brokers[0].drained = true;
    let mut reported = |lag_bytes: Option<u64>, reachable: bool| {
        let broker = &mut drained.brokers[1];
        broker.reachable = reachable;
        (broker.replicas[0].lag_entries, broker.replicas[0].lag_bytes) = (lag_bytes, lag_bytes);
        let planned = replanned(&drained, &LeaderReports::default(), 1);
        assert_eq!(planned.reason, Reason::NoCandidate);
        planned.result
    };
    assert_eq!(reported(Some(u64::MAX), true), Some(PartitionResult::LagTooHigh));
    assert_eq!(reported(None, true), Some(PartitionResult::NotReplicating));
    assert_eq!(reported(Some(0), false), Some(PartitionResult::Unreachable));
}

#[test]
fn a_drained_target_is_cancelled() {
    let mut skewed = topology(&[(Some(0), Some(0))]);
    skewed.brokers[1].drained = true;
    let settings = RunSettings { targets: [(PartitionId(1), NodeId(1))].into(), ..RunSettings::default() };
    let planned = decided(&skewed, &settings).unwrap();
    assert_eq!((planned[0].result, planned[0].reason), (Some(PartitionResult::Cancelled), Reason::Drained));
}

#[test]
fn a_drain_that_misses_the_named_target_fails() {
    let mut drained = topology(&[(Some(0), Some(0))]);
    drained.brokers.push(BrokerView { node: NodeId(2), ..drained.brokers[1].clone() });
    drained.partitions[0].replicas.push(NodeId(2));
    drained.brokers[0].drained = true;
    drained.brokers[1].replicas[0].lag_bytes = Some(u64::MAX);
    for (named, why_not) in [(1, "broker 1 (priority 1) lags by"), (7, "broker 7 holds no replica of it")] {
        let settings =
            RunSettings { targets: [(PartitionId(1), NodeId(named))].into(), ..RunSettings::default() };
        let planned = decided(&drained, &settings).unwrap();
        assert_eq!(planned[0].candidates, [NodeId(2)], "{planned:?}");
        let moved = outcome(PartitionResult::Transferred, Some(Reason::Drained));
        let moved = Outcome { to: Some(NodeId(2)), ..moved };
        let reported = review_transfer(moved, &planned[0], &[]);
        assert_eq!(
            (reported.result, reported.desired),
            (PartitionResult::LeaderChanged, Some(NodeId(named)))
        );
        assert!(reported.detail.contains(why_not), "{}", reported.detail);
    }
}

#[test]
fn an_unworkable_policy_is_refused() {
    let mut unreachable = topology(&[(Some(0), Some(1))]);
    for broker in &mut unreachable.brokers {
        broker.reachable = false;
    }
    assert_eq!(check_policy(&unreachable, Policy::Records), Err(RefusedBecause::NoBroker));

    let mut switched_off = topology(&[(Some(0), Some(1))]);
    switched_off.priority_election = false;
    assert_eq!(check_policy(&switched_off, Policy::Primary), Err(RefusedBecause::PriorityElectionDisabled));
    assert_eq!(check_policy(&switched_off, Policy::EvenCount), Ok(()));
    assert!(matches!(check_policy(&switched_off, Policy::Load), Err(RefusedBecause::LoadUnknown { .. })));

    let no_primary = topology(&[(Some(0), None), (Some(1), None)]);
    assert_eq!(check_policy(&no_primary, Policy::Primary), Err(RefusedBecause::NoPrimary));

    // A leader that the request names is wanted, whatever the policy.
    let named = RunSettings { targets: [(PartitionId(1), NodeId(1))].into(), ..RunSettings::default() };
    for (cluster, because) in
        [(switched_off, RefusedBecause::PriorityElectionDisabled), (no_primary, RefusedBecause::NoPrimary)]
    {
        assert_eq!(decided(&cluster, &RunSettings::default()), Err(because));
        let planned = decided(&cluster, &named).unwrap();
        let moved: Vec<_> = planned.iter().map(|p| (p.partition.0, &p.candidates[..])).collect();
        assert_eq!(moved, [(1, &[NodeId(1)][..])]);
        let view = ClusterView { paused: true, ..cluster_view(&cluster, &LeaderReports::default()) };
        let put_off = decide(&cluster, &view, &named);
        assert!(
            put_off.as_ref().is_ok_and(|planned| !planned.is_empty()),
            "a pause is in the way, and nothing else: {put_off:?}"
        );
        let led = RunSettings { targets: [(PartitionId(1), NodeId(0))].into(), ..RunSettings::default() };
        assert_eq!(decided(&cluster, &led), Ok(Vec::new()));
        let mut lagging = cluster;
        lagging.brokers[1].replicas[0].lag_bytes = Some(u64::MAX);
        let planned = decided(&lagging, &named).unwrap();
        assert_eq!(planned[0].result, Some(PartitionResult::LagTooHigh));
    }
}

#[test]
fn without_priorities_the_current_leader_is_desired() {
    let mut switched_off = topology(&[(Some(0), Some(1)), (Some(0), Some(1))]);
    switched_off.priority_election = false;
    let named = RunSettings { targets: [(PartitionId(1), NodeId(1))].into(), ..RunSettings::default() };
    let plan = plan(&cluster_view(&switched_off, &LeaderReports::default()), &named.plan_request());
    let reported = all_planned(&switched_off, &plan).into_iter().map(|p| (p.partition.0, p.desired));
    assert_eq!(reported.collect::<Vec<_>>(), [(1, Some(NodeId(1))), (2, Some(NodeId(0)))]);
}

pub(crate) fn outcome(result: PartitionResult, reason: Option<Reason>) -> Outcome {
    Outcome {
        result,
        reason,
        detail: String::new(),
        from: Some(NodeId(0)),
        to: Some(NodeId(1)),
        leader: Some(NodeId(1)),
        desired: None,
        frozen_us: Some(2_500),
        phases: Some(Phases { probe_us: 400, catch_up_us: 12_000, freeze_us: 1_000, election_us: 1_500 }),
    }
}

#[test]
fn a_run_completes_only_if_every_partition_is_balanced() {
    use PartitionResult::{AlreadyLeader, Cancelled, LagTooHigh, Transferred};
    let table = [
        ([Transferred, AlreadyLeader], None, false, RunResult::Completed),
        ([Transferred, AlreadyLeader], None, true, RunResult::Completed),
        ([Transferred, LagTooHigh], None, false, RunResult::Failed),
        ([Transferred, Cancelled], None, true, RunResult::Cancelled),
        ([Transferred, Cancelled], Some(Reason::BudgetSpent), false, RunResult::Cancelled),
        ([Transferred, Cancelled], Some(Reason::PriorityElectionDisabled), false, RunResult::Failed),
    ];
    for (results, reason, cancel_requested, expected) in table {
        let outcomes = results.map(|result| outcome(result, reason));
        assert_eq!(RunResult::of(&outcomes.each_ref()[..], cancel_requested), expected, "{results:?}");
    }
}

#[test]
fn every_response_has_a_result_named_as_in_metrics() {
    let responses: Vec<StepDown> = (0..).map_while(|number| StepDown::try_from(number).ok()).collect();
    assert!(responses.contains(&StepDown::NotReplicating), "all of them: {responses:?}");
    for response in responses {
        let (result, _) = result_of(response, Reason::Misplaced);
        assert_eq!(serde_json::to_value(result).unwrap(), result.name());
        if !matches!(response, StepDown::Transferred | StepDown::AlreadyLeader) {
            assert!(!result.is_success(), "{response:?}");
        }
    }
}

#[test]
fn a_failed_transfer_has_the_planners_reason() {
    let reason = |response, planned| result_of(response, planned).1;
    assert_eq!(reason(StepDown::Unreachable, Reason::Misplaced), Some(Reason::PrimaryUnreachable));
    assert_eq!(reason(StepDown::Unreachable, Reason::Override), Some(Reason::TargetUnreachable));
    assert_eq!(reason(StepDown::LagTooHigh, Reason::Override), Some(Reason::TargetLagging));
    assert_eq!(reason(StepDown::Unreachable, Reason::Uneven), None, "the target is nobody's primary");
}

#[test]
fn transient_leader_errors_are_retryable() {
    for (response, name) in [
        (StepDown::LeaderInitializing, "LEADER_INITIALIZING"),
        (StepDown::PauseFailed, "PAUSE_FAILED"),
        (StepDown::NotReplicating, "NOT_REPLICATING"),
        (StepDown::TransferInProgress, "TRANSFER_IN_PROGRESS"),
        (StepDown::ReplicationTimedOut, "REPLICATION_TIMED_OUT"),
    ] {
        let (result, _) = result_of(response, Reason::Misplaced);
        assert_eq!(result.name(), name);
        assert!(result.is_retryable(), "{name}");
    }
}

#[test]
fn outcomes_without_phases_are_readable() {
    let reported = outcome(PartitionResult::Transferred, None);
    let mut stored = serde_json::to_value(&reported).unwrap();
    assert_eq!(serde_json::from_value::<Outcome>(stored.clone()).unwrap(), reported);
    stored.as_object_mut().unwrap().remove("phases").unwrap();
    let read: Outcome = serde_json::from_value(stored).unwrap();
    assert_eq!(read, Outcome { phases: None, ..reported });
}
