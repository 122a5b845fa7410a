use evenkeel_cluster::topology::{BrokerView, PartitionView, ReplicaView};
use evenkeel_protocol::Epoch;
use evenkeel_protocol::internal::v1::{BrokerStatus, FollowerLag, ReplicaStatus, Setbacks};
use evenkeel_protocol::v1::{Health, Role};

use super::*;
use crate::leader_reports::{LeadersNow, cluster_view};

/// Two brokers, each with a replica of every partition. The arguments are leader and primary of each
/// partition.
pub fn topology(partitions: &[(Option<u64>, Option<u64>)]) -> Topology {
    let priority = |primary: Option<u64>, node: u64| match primary {
        Some(primary) => u32::from(primary == node) + 1,
        None => 1,
    };
    let broker = |node: u64| BrokerView {
        replicas: (1..)
            .zip(partitions)
            .map(|(id, &(_, primary))| ReplicaView {
                partition: PartitionId(id),
                role: Role::Follower,
                health: Health::Healthy,
                priority: priority(primary, node),
                term: 4,
                lag_entries: Some(0),
                lag_bytes: Some(0),
                indices: evenkeel_cluster::topology::Indices::default(),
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
            .map(|(id, &(leader, primary))| PartitionView {
                id: PartitionId(id),
                leader: leader.map(NodeId),
                epoch: leader.map(|node| Epoch { term: 4, node: NodeId(node) }),
                preferred_leader: primary.map(NodeId),
                replicas: vec![NodeId(0), NodeId(1)],
                records: 0,
                leader_caught_up: true,
            })
            .collect(),
        ..Topology::default()
    }
}

fn decided(topology: &Topology, settings: &RunSettings) -> Decision {
    decide(topology, &cluster_view(topology, &LeadersNow::default()), settings).0
}

pub fn planned_of(topology: &Topology) -> Vec<PlannedPartition> {
    match decided(topology, &RunSettings::default()) {
        Decision::Run(planned) => planned,
        other => panic!("no run: {other:?}"),
    }
}

/// What a run reports about a partition once it has seen the obstacle for a while.
fn settled(topology: &Topology, now: &LeadersNow, partition: u32) -> PlannedPartition {
    let (view, asked_for) = (cluster_view(topology, now), [PartitionId(partition)].into());
    plan_of(asked_for, topology, &view, &RunSettings::default()).remove(0)
}

#[test]
fn only_partitions_that_their_primary_does_not_lead_take_part() {
    let skewed = topology(&[(Some(0), Some(0)), (Some(0), Some(1)), (None, Some(1)), (Some(1), None)]);
    let taking_part: Vec<_> = planned_of(&skewed).iter().map(|p| (p.partition.0, p.result)).collect();
    assert_eq!(taking_part, [(2, None), (3, None)], "the third may have a leader soon");
    let balanced = topology(&[(Some(0), Some(0)), (Some(1), Some(1)), (Some(1), None)]);
    assert_eq!(decided(&balanced, &RunSettings::default()), Decision::Balanced);
}

#[test]
fn partitions_that_had_no_leader_are_planned_by_themselves_once_they_have() {
    let elected = topology(&[(Some(0), Some(1)), (Some(0), Some(1)), (Some(1), Some(1)), (None, Some(1))]);
    let view = cluster_view(&elected, &LeadersNow::default());
    let late = [2, 3, 4].map(PartitionId).into();
    let planned = plan_of(late, &elected, &view, &RunSettings::default());
    let told: Vec<_> = planned.iter().map(|p| (p.partition.0, p.candidates.first(), p.result)).collect();
    let (at_home, nobody) = (Some(PartitionResult::AlreadyLeader), Some(PartitionResult::NoLeader));
    assert_eq!(told, [(2, Some(&NodeId(1)), None), (3, None, at_home), (4, None, nobody)]);
}

#[test]
fn partitions_asked_for_by_name_are_told_about_and_others_left_out() {
    let skewed = topology(&[(Some(0), Some(0)), (Some(0), Some(1)), (Some(0), Some(1))]);
    let settings =
        RunSettings { partitions: Some([PartitionId(1), PartitionId(2)].into()), ..RunSettings::default() };
    let Decision::Run(planned) = decided(&skewed, &settings) else { panic!("no run") };
    let told: Vec<_> = planned.iter().map(|p| (p.partition.0, p.result)).collect();
    assert_eq!(told, [(2, None)]);
    let view = cluster_view(&skewed, &LeadersNow::default());
    let alone = left_alone(&crate::planner::plan(&view, &settings.plan_request()));
    let reason = Reason::AlreadyLeader;
    assert_eq!(alone, [LeftAlone { leader: NodeId(0), reason, partitions: vec![PartitionId(1)] }]);
}

#[test]
fn a_primary_that_lags_is_told_at_once_and_one_that_is_away_when_it_stays_so() {
    let mut lagging = topology(&[(Some(0), Some(1))]);
    lagging.brokers[1].replicas[0].lag_bytes = Some(u64::MAX);
    assert_eq!(planned_of(&lagging)[0].result, Some(PartitionResult::LagTooHigh));
    let mut away = topology(&[(Some(0), Some(1))]);
    away.brokers[1].reachable = false;
    assert!(planned_of(&away)[0].is_unsettled());
    let planned = settled(&away, &LeadersNow::default(), 1);
    assert_eq!(
        (planned.result, planned.reason),
        (Some(PartitionResult::Unreachable), Reason::PrimaryUnreachable)
    );
}

#[test]
fn what_a_leader_says_of_its_followers_decides_before_what_the_gateway_sees() {
    let skewed = topology(&[(Some(0), Some(1))]);
    let told = |follower: FollowerLag| {
        let mut now = LeadersNow::default();
        now.take(&BrokerStatus {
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
        let planned = settled(&skewed, &now, 1);
        (planned.result, planned.reason)
    };
    let near =
        FollowerLag { node_id: 1, entries: Some(1), bytes: Some(100), unreachable: false, silent: false };
    assert_eq!(told(near), (None, Reason::Misplaced));
    let cut_off = FollowerLag { unreachable: true, ..near };
    assert_eq!(told(cut_off), (Some(PartitionResult::Unreachable), Reason::PrimaryUnreachable));
    let hangs = FollowerLag { silent: true, ..near };
    assert_eq!(told(hangs), (Some(PartitionResult::Unreachable), Reason::PrimaryUnreachable));
    // Leaders check the lag before they probe, so that is reported first.
    let hangs_and_lags = FollowerLag { bytes: Some(u64::MAX), ..hangs };
    assert_eq!(told(hangs_and_lags), (Some(PartitionResult::LagTooHigh), Reason::PrimaryLagging));
    let unheard = FollowerLag { entries: None, bytes: None, ..near };
    assert_eq!(told(unheard), (Some(PartitionResult::NotReplicating), Reason::NotReplicating));
    let behind_the_log = FollowerLag { bytes: None, ..near };
    assert_eq!(told(behind_the_log), (Some(PartitionResult::LagTooHigh), Reason::PrimaryLagging));
}

#[test]
fn leaders_that_are_uneven_only_until_a_broker_has_caught_up_are_not_called_balanced() {
    let mut skewed = topology(&[(Some(0), Some(0)); 4]);
    for replica in &mut skewed.brokers[1].replicas {
        (replica.lag_entries, replica.lag_bytes) = (Some(9_000), Some(u64::MAX));
    }
    for partition in &mut skewed.partitions {
        partition.records = 100;
    }
    for policy in [Policy::EvenCount, Policy::Records] {
        let settings = RunSettings { policy, ..RunSettings::default() };
        let Decision::Run(planned) = decided(&skewed, &settings) else { panic!("called balanced") };
        let told: Vec<_> = planned.iter().map(|p| (p.partition.0, p.desired, p.result)).collect();
        let waits = |partition| (partition, Some(NodeId(1)), Some(PartitionResult::LagTooHigh));
        assert_eq!(told, [waits(1), waits(2)], "the others would stay in any case");
        let mut away = skewed.clone();
        away.brokers[1].reachable = false;
        assert_eq!(decided(&away, &settings), Decision::Balanced, "nobody waits for who is not there");
    }
}

#[test]
fn whom_its_leader_lately_asked_in_vain_is_planned_after_the_others() {
    let mut skewed = topology(&[(Some(0), Some(1))]);
    skewed.brokers.push(BrokerView { node: NodeId(2), ..skewed.brokers[1].clone() });
    skewed.partitions[0].replicas.push(NodeId(2));
    for (broker, priority) in skewed.brokers.iter_mut().zip([1, 3, 2]) {
        broker.replicas[0].priority = priority;
    }
    let candidates = |setbacks: Vec<Setbacks>| {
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
        let mut now = LeadersNow::default();
        now.take(&BrokerStatus { node_id: 0, replicas: vec![led], ..BrokerStatus::default() });
        let planned = settled(&skewed, &now, 1);
        assert_eq!(planned.desired, Some(NodeId(1)), "the primary should lead all the same");
        planned.candidates
    };
    assert_eq!(candidates(vec![]), [NodeId(1), NodeId(2)], "older brokers tell of none");
    assert_eq!(candidates(vec![Setbacks { node_id: 1, count: 1 }]), [NodeId(2), NodeId(1)]);
}

#[test]
fn what_went_to_the_next_best_is_told_as_moved_only_where_a_plan_would_have_wanted_that() {
    use PartitionResult::{LeaderChanged, Transferred};
    let planned = PlannedPartition {
        leader: Some(NodeId(3)),
        desired: Some(NodeId(0)),
        candidates: [0, 2, 1].map(NodeId).to_vec(),
        ..planned_of(&topology(&[(Some(0), Some(1))])).remove(0)
    };
    let (misplaced, unreachable) = (Reason::Misplaced, Reason::PrimaryUnreachable);
    let in_vain = StepDown::ReplicationTimedOut;
    let table = [
        (misplaced, vec![(0, StepDown::Unreachable), (2, StepDown::LagTooHigh)], Transferred, 1, unreachable),
        (misplaced, vec![(0, StepDown::Unreachable), (2, in_vain)], LeaderChanged, 2, unreachable),
        (misplaced, vec![(0, in_vain), (2, StepDown::Unreachable)], LeaderChanged, 0, misplaced),
        // Older brokers do not report it.
        (misplaced, vec![], LeaderChanged, 0, misplaced),
        (Reason::Drained, vec![(0, in_vain), (2, in_vain)], Transferred, 1, Reason::Drained),
    ];
    for (reason, passed_over, result, desired, told) in table {
        let planned = PlannedPartition { reason, ..planned.clone() };
        let passed =
            passed_over.iter().map(|(node_id, why)| PassedOver { node_id: *node_id, why: *why as i32 });
        let passed: Vec<PassedOver> = passed.collect();
        let moved = outcome(Transferred, Some(reason));
        let outcome = moved.in_hindsight(&planned, Some(NodeId(0)), &passed).judged();
        let expected = (result, Some(NodeId(desired)), Some(told));
        assert_eq!((outcome.result, outcome.desired, outcome.reason), expected, "{passed_over:?}");
        let explains = outcome.detail.contains(&format!("broker {desired} was to lead it, but did not"));
        assert_eq!(explains, result == LeaderChanged, "{}", outcome.detail);
    }
}

#[test]
fn where_the_next_best_is_asked_first_the_primary_is_still_who_should_lead() {
    let planned = PlannedPartition {
        candidates: [2, 1].map(NodeId).to_vec(),
        ..planned_of(&topology(&[(Some(0), Some(1))])).remove(0)
    };
    let in_vain = [PassedOver { node_id: 2, why: StepDown::ReplicationTimedOut as i32 }];
    let table: [(u64, &[PassedOver], PartitionResult); 3] = [
        (1, &in_vain, PartitionResult::Transferred),
        // Elected while its leader was being asked.
        (1, &[], PartitionResult::Transferred),
        (2, &[], PartitionResult::LeaderChanged),
    ];
    for (to, passed_over, result) in table {
        let moved = outcome(PartitionResult::Transferred, Some(Reason::Misplaced));
        let moved = Outcome { to: Some(NodeId(to)), ..moved };
        let told = moved.in_hindsight(&planned, Some(NodeId(1)), passed_over).judged();
        assert_eq!((told.result, told.desired), (result, Some(NodeId(1))), "{passed_over:?}");
        let explains = told.detail.ends_with("broker 1 was to lead it, but was lately asked in vain");
        assert_eq!(explains, to == 2, "{}", told.detail);
    }
}

#[test]
fn a_leader_that_was_asked_and_said_nothing_is_not_taken_for_well_placed() {
    let balanced = topology(&[(Some(0), Some(0)), (Some(1), Some(1))]);
    let mut now = LeadersNow::default();
    now.asked(NodeId(0));
    now.asked(NodeId(1));
    now.answers(NodeId(1));
    let (decision, _) = decide(&balanced, &cluster_view(&balanced, &now), &RunSettings::default());
    let Decision::Run(planned) = decision else { panic!("{decision:?}") };
    assert_eq!((planned.len(), planned[0].partition.0, planned[0].is_unsettled()), (1, 1, true));
    let told = settled(&balanced, &now, 1);
    assert_eq!((told.result, told.leader), (Some(PartitionResult::NoResponse), Some(NodeId(0))));
}

#[test]
fn what_a_drained_broker_cannot_give_away_is_told_by_what_keeps_the_others() {
    let mut drained = topology(&[(Some(0), Some(0))]);
    drained.brokers[0].drained = true;
    let mut told = |lag_bytes: Option<u64>, reachable: bool| {
        let broker = &mut drained.brokers[1];
        broker.reachable = reachable;
        (broker.replicas[0].lag_entries, broker.replicas[0].lag_bytes) = (lag_bytes, lag_bytes);
        let planned = settled(&drained, &LeadersNow::default(), 1);
        assert_eq!(planned.reason, Reason::NoCandidate);
        planned.result
    };
    assert_eq!(told(Some(u64::MAX), true), Some(PartitionResult::LagTooHigh));
    assert_eq!(told(None, true), Some(PartitionResult::NotReplicating));
    assert_eq!(told(Some(0), false), Some(PartitionResult::Unreachable));
}

#[test]
fn a_drained_broker_that_the_request_names_is_not_called_the_leader() {
    let mut skewed = topology(&[(Some(0), Some(0))]);
    skewed.brokers[1].drained = true;
    let settings = RunSettings { targets: [(PartitionId(1), NodeId(1))].into(), ..RunSettings::default() };
    let Decision::Run(planned) = decided(&skewed, &settings) else { panic!("no run") };
    assert_eq!((planned[0].result, planned[0].reason), (Some(PartitionResult::Cancelled), Reason::Drained));
}

#[test]
fn what_leaves_a_drained_broker_for_somebody_else_than_the_request_names_is_not_where_it_was_to_be() {
    let mut drained = topology(&[(Some(0), Some(0))]);
    drained.brokers.push(BrokerView { node: NodeId(2), ..drained.brokers[1].clone() });
    drained.partitions[0].replicas.push(NodeId(2));
    drained.brokers[0].drained = true;
    drained.brokers[1].replicas[0].lag_bytes = Some(u64::MAX);
    for (named, why_not) in [(1, "broker 1 (priority 1) lacks"), (7, "broker 7 holds no replica of it")] {
        let settings =
            RunSettings { targets: [(PartitionId(1), NodeId(named))].into(), ..RunSettings::default() };
        let Decision::Run(planned) = decided(&drained, &settings) else { panic!("no run") };
        assert_eq!(planned[0].candidates, [NodeId(2)], "{planned:?}");
        let moved = outcome(PartitionResult::Transferred, Some(Reason::Drained));
        let moved = Outcome { to: Some(NodeId(2)), ..moved };
        let told = moved.in_hindsight(&planned[0], Some(NodeId(2)), &[]).judged();
        assert_eq!((told.result, told.desired), (PartitionResult::LeaderChanged, Some(NodeId(named))));
        assert!(told.detail.contains(why_not), "{}", told.detail);
    }
}

#[test]
fn a_rebalance_that_cannot_work_is_refused_with_the_reason() {
    let mut unreachable = topology(&[(Some(0), Some(1))]);
    for broker in &mut unreachable.brokers {
        broker.reachable = false;
    }
    assert_eq!(refused(&unreachable, Policy::Records), Some(RefusedBecause::NoBroker));

    let mut switched_off = topology(&[(Some(0), Some(1))]);
    switched_off.priority_election = false;
    assert_eq!(refused(&switched_off, Policy::Primary), Some(RefusedBecause::PriorityElectionDisabled));
    assert_eq!(refused(&switched_off, Policy::EvenCount), None);

    let no_primary = topology(&[(Some(0), None), (Some(1), None)]);
    assert_eq!(refused(&no_primary, Policy::Primary), Some(RefusedBecause::NoPrimary));

    // A leader that the request names is wanted, whatever the policy.
    let named = RunSettings { targets: [(PartitionId(1), NodeId(1))].into(), ..RunSettings::default() };
    for (cluster, because) in
        [(switched_off, RefusedBecause::PriorityElectionDisabled), (no_primary, RefusedBecause::NoPrimary)]
    {
        assert_eq!(decided(&cluster, &RunSettings::default()), Decision::Refused(because));
        let Decision::Run(planned) = decided(&cluster, &named) else { panic!("no run") };
        let moved: Vec<_> = planned.iter().map(|p| (p.partition.0, &p.candidates[..])).collect();
        assert_eq!(moved, [(1, &[NodeId(1)][..])]);
        let view = ClusterView { paused: true, ..cluster_view(&cluster, &LeadersNow::default()) };
        let (put_off, _) = decide(&cluster, &view, &named);
        assert!(matches!(put_off, Decision::Run(_)), "a pause is in the way, and nothing else: {put_off:?}");
        let led = RunSettings { targets: [(PartitionId(1), NodeId(0))].into(), ..RunSettings::default() };
        assert_eq!(decided(&cluster, &led), Decision::Balanced);
        let mut lagging = cluster.clone();
        lagging.brokers[1].replicas[0].lag_bytes = Some(u64::MAX);
        let Decision::Run(planned) = decided(&lagging, &named) else { panic!("no run") };
        assert_eq!(planned[0].result, Some(PartitionResult::LagTooHigh));
    }
}

#[test]
fn where_priorities_do_not_decide_nobody_but_the_leader_is_said_to_be_wanted() {
    let mut switched_off = topology(&[(Some(0), Some(1)), (Some(0), Some(1))]);
    switched_off.priority_election = false;
    let named = RunSettings { targets: [(PartitionId(1), NodeId(1))].into(), ..RunSettings::default() };
    let plan = plan(&cluster_view(&switched_off, &LeadersNow::default()), &named.plan_request());
    let told = all_planned(&switched_off, &plan).into_iter().map(|p| (p.partition.0, p.desired));
    assert_eq!(told.collect::<Vec<_>>(), [(1, Some(NodeId(1))), (2, Some(NodeId(0)))]);
}

pub fn outcome(result: PartitionResult, reason: Option<Reason>) -> Outcome {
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
fn a_run_is_completed_only_when_every_partition_is_well_led() {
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
fn every_answer_has_a_result_name_and_names_serialize_as_metrics_label_them() {
    let answers: Vec<StepDown> = (0..).map_while(|number| StepDown::try_from(number).ok()).collect();
    assert!(answers.contains(&StepDown::NotReplicating), "all of them: {answers:?}");
    for answer in answers {
        let (result, _) = result_of(answer, Reason::Misplaced);
        assert_eq!(serde_json::to_value(result).unwrap(), result.name());
        if !matches!(answer, StepDown::Transferred | StepDown::AlreadyLeader) {
            assert!(!result.is_success(), "{answer:?}");
        }
    }
}

#[test]
fn what_stands_in_a_transfers_way_has_the_reason_that_a_plan_gives_it() {
    let reason = |answer, planned| result_of(answer, planned).1;
    assert_eq!(reason(StepDown::Unreachable, Reason::Misplaced), Some(Reason::PrimaryUnreachable));
    assert_eq!(reason(StepDown::Unreachable, Reason::Override), Some(Reason::TargetUnreachable));
    assert_eq!(reason(StepDown::LagTooHigh, Reason::Override), Some(Reason::TargetLagging));
    assert_eq!(reason(StepDown::Unreachable, Reason::Uneven), None, "the target is nobody's primary");
}

#[test]
fn what_a_leader_says_of_itself_keeps_its_name_and_is_asked_again() {
    for (answer, name) in [
        (StepDown::LeaderInitializing, "LEADER_INITIALIZING"),
        (StepDown::PauseFailed, "PAUSE_FAILED"),
        (StepDown::NotReplicating, "NOT_REPLICATING"),
        (StepDown::TransferInProgress, "TRANSFER_IN_PROGRESS"),
        (StepDown::ReplicationTimedOut, "REPLICATION_TIMED_OUT"),
    ] {
        let (result, _) = result_of(answer, Reason::Misplaced);
        assert_eq!(result.name(), name);
        assert!(result.is_worth_a_retry(), "{name}");
    }
}

#[test]
fn outcomes_stored_before_phases_were_told_stay_readable() {
    let told = outcome(PartitionResult::Transferred, None);
    let mut stored = serde_json::to_value(&told).unwrap();
    assert_eq!(serde_json::from_value::<Outcome>(stored.clone()).unwrap(), told);
    stored.as_object_mut().unwrap().remove("phases").unwrap();
    let read: Outcome = serde_json::from_value(stored).unwrap();
    assert_eq!(read, Outcome { phases: None, ..told });
}
