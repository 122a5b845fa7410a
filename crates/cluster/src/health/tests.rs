use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use evenkeel_protocol::internal::v1::split_state::Phase;
use evenkeel_protocol::internal::v1::{ExportGaps, ExportVitals, PeerLink, SplitState};
use evenkeel_protocol::v1::Role;
use evenkeel_protocol::{Epoch, NodeId, PartitionId};

use super::State::{Degraded, Healthy, Unhealthy};
use super::{FindingKind as K, *};
use crate::topology::{BrokerView, PartitionView, ReplicaView};

const NOW: u64 = 1_800_000_000;

type Fault = fn(&mut Topology, &mut Operations);

/// Broker 0 of three leads the only partition.
fn sound() -> Topology {
    let broker = |node| {
        let role = if node == 0 { Role::Leader } else { Role::Follower };
        BrokerView {
            replicas: vec![ReplicaView { role, lag_entries: Some(0), ..ReplicaView::following(1) }],
            ..BrokerView::reachable(node)
        }
    };
    let (leader, replicas) = (Some(NodeId(0)), (0..3).map(NodeId).collect());
    Topology {
        partitions_count: 1,
        priority_election: true,
        brokers: (0..3).map(broker).collect(),
        partitions: vec![PartitionView {
            leader,
            preferred_leader: leader,
            replicas,
            epoch: Some(Epoch { term: 1, node: NodeId(0) }),
            ..PartitionView::unknown(1)
        }],
        ..Topology::default()
    }
}

fn by_priority(
    topology: &Topology,
    operations: &Operations,
    gateway: &Observations,
    now: SystemTime,
) -> Assessment {
    judge(topology, &topology.balance_by_priority(), operations, gateway, now)
}

fn judged(fault: Fault) -> Assessment {
    let (mut topology, mut operations) = (sound(), Operations::default());
    fault(&mut topology, &mut operations);
    by_priority(&topology, &operations, &Observations::default(), UNIX_EPOCH + Duration::from_secs(NOW))
}

fn assert_found(kind: FindingKind, state: State, fault: Fault) {
    let found = judged(fault);
    assert!(found.state == state && found.findings().any(|found| found.kind == kind), "{kind:?}: {found:?}");
    assert_eq!(severity(&found) > 2, state > Healthy, "{kind:?}");
    let leads_with_balance =
        found.verdict.starts_with("balanced") || found.verdict.starts_with("1 of 1 leaders");
    assert!(state == Healthy || !leads_with_balance, "the cause comes first: {}", found.verdict);
}

#[test]
fn a_slow_preferred_leader_is_unbalanced_and_the_advice_names_its_disk() {
    let slow = judged(|topology, _| {
        topology.brokers[1].vitals.storage_lags = true;
        topology.partitions[0].preferred_leader = Some(NodeId(1));
    });
    assert_eq!((slow.healthy, slow.balanced, severity(&slow)), (true, false, 2));
    assert_eq!(
        slow.verdict,
        "1 of 1 leaders are not the preferred ones: repair the slow disk of broker 1 as \
         docs/runbooks/EvenkeelSlowFsync.md describes"
    );
    assert!(slow.findings().all(|finding| !finding.fix.contains("`evenkeel")), "no command helps: {slow:?}");
}

#[test]
fn the_condition_of_every_alert_is_a_finding() {
    assert_eq!(judged(|_, _| ()).findings().count(), 0);
    let rules = include_str!("../../../../dashboards/rules/alerts.yml");
    let alerts: Vec<&str> =
        rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: Evenkeel")).collect();
    assert!(!alerts.is_empty());
    for alert in alerts {
        let (kind, state, fault): (_, _, Fault) = match alert {
            "ClusterDown" => (K::Down, Unhealthy, |t, _| *t = Topology::default()),
            "PartitionLeaderless" => (K::Leaderless, Unhealthy, |t, _| t.partitions[0].leader = None),
            "QuorumMarginZero" => (K::Unreachable, Degraded, |t, _| t.brokers[1].reachable = false),
            "LeadersUnbalanced" => {
                (K::Unbalanced, Healthy, |t, _| t.partitions[0].preferred_leader = Some(NodeId(1)))
            }
            "RebalanceStuck" => (K::RebalanceStuck, Healthy, |_, o| {
                (o.intent.running, o.run_idle_for) = (Some(1), Duration::MAX)
            }),
            "RebalanceSkippedForLag" => (K::RebalanceSkipped, Healthy, |t, o| {
                (t.partitions[0].preferred_leader, o.skipped_for_lag) =
                    (Some(NodeId(1)), vec![PartitionId(1)])
            }),
            "ClusterChangeStalled" => {
                (K::ChangeStalled, Healthy, |_, o| o.stalled_change = Some((1, "why".into())))
            }
            "ShardsUnowned" => (K::ShardsUnowned, Healthy, |_, o| o.unowned_pools.push("mailers".into())),
            "FollowerLag" => {
                (K::ReplicaLag, Degraded, |t, _| t.brokers[1].replicas[0].lag_bytes = Some(9 << 20))
            }
            "SlowFsync" => (K::SlowDisk, Healthy, |t, _| t.brokers[1].vitals.slow_sync_ms = 150),
            "DiskHangs" => (K::DiskHangs, Degraded, |t, _| t.brokers[1].facts.disk_hangs = true),
            "DiskFilling" => (K::DiskFilling, Healthy, |t, _| {
                let facts = &mut t.brokers[1].facts;
                (facts.disk_free_bytes, facts.disk_size_bytes) = (Some(9), Some(100));
            }),
            "StateDamaged" => (K::StateDamaged, Degraded, |t, _| t.brokers[1].facts.state_damaged = true),
            "ReplicaDiverged" => (K::Diverged, Degraded, |t, _| t.brokers[1].integrity.quarantined.push(1)),
            "CertificateExpiring" => {
                (K::Certificate, Healthy, |t, _| t.brokers[1].vitals.certificates_expire_at = Some(NOW + 1))
            }
            "SecurityFileUnusable" => {
                (K::UnusableFile, Healthy, |t, _| t.brokers[1].vitals.unusable_file = "empty".into())
            }
            "MaintenanceForgotten" => (K::Maintenance, Healthy, |_, o| o.intent.paused = true),
            "BackupTooOld" => (K::BackupOld, Healthy, |_, o| o.no_backup_since = Some(UNIX_EPOCH)),
            "BackupBehind" => (K::BackupBehind, Healthy, |_, o| o.continuous_backups = following(60, 181)),
            "RestoreUnfinished" => {
                (K::Restoring, Unhealthy, |_, o| o.restoring = Some(("noon".into(), Default::default())))
            }
            // It is about Prometheus, which a cluster need not have.
            "BrokerNotScraped" => continue,
            // It counts restarts, of which only Prometheus keeps a history.
            "CrashLooping" => continue,
            // These need requests, and have their own tests.
            "RequestsFailing" | "Overloaded" | "LimitReached" => continue,
            _ => panic!("the alert {alert} has no finding"),
        };
        assert_found(kind, state, fault);
    }
}

#[test]
fn a_survivor_that_restarts_is_not_given_up() {
    fn lose_all(topology: &mut Topology) {
        topology.partitions[0].leader = None;
        for replica in topology.brokers.iter_mut().flat_map(|broker| &mut broker.replicas) {
            (replica.role, replica.recovering) = (Role::Inactive, true);
        }
    }
    assert!(judged(|t, _| lose_all(t)).verdict.contains("accept-loss"));
    let found = judged(|t, _| {
        lose_all(t);
        let survivor = &mut t.brokers[2].replicas[0];
        (survivor.recovering, survivor.indices.last_log) = (false, 40);
    });
    assert!(
        found.verdict.contains("wait until broker 2") && !found.verdict.contains("accept-loss"),
        "{found:?}"
    );
}

fn following(every_s: u64, age_s: u64) -> BTreeMap<String, ContinuousBackup> {
    let cut_at = UNIX_EPOCH + Duration::from_secs(NOW - age_s);
    [("/srv/ann's backups".to_owned(), ContinuousBackup { every: Duration::from_secs(every_s), cut_at })]
        .into()
}

#[test]
fn a_continuous_backup_may_miss_two_cuts_or_a_minute() {
    assert_eq!(judged(|_, o| o.continuous_backups = following(60, 180)).findings().count(), 0);
    assert_eq!(judged(|_, o| o.continuous_backups = following(10, 60)).findings().count(), 0);
    let behind = judged(|_, o| o.continuous_backups = following(10, 61));
    assert!(
        behind.warnings[0].fix.ends_with(r"`evenkeel backup forget '/srv/ann'\''s backups'`"),
        "{behind:?}"
    );
}

#[test]
fn half_failures_are_found() {
    assert_found(K::ApplyLag, Unhealthy, |t, _| t.brokers[0].vitals.unapplied.push(1));
    assert_found(K::ApplyLag, Degraded, |t, _| t.brokers[1].vitals.unapplied.push(1));
    assert_found(K::Descriptors, Degraded, |t, _| t.brokers[1].vitals.out_of_descriptors = true);
    assert_found(K::Certificate, Degraded, |t, _| t.brokers[1].vitals.certificates_expire_at = Some(NOW));
    assert_found(K::Throttled, Healthy, |t, _| t.brokers[1].vitals.throttles = true);
    assert_found(K::Relayed, Healthy, |t, _| t.brokers[1].route.via = Some(NodeId(0)));
}

#[test]
fn an_isolated_gateway_says_that_it_may_be() {
    let found = judged(|topology, _| {
        topology.partitions[0].leader = None;
        topology.brokers[1..].iter_mut().for_each(|broker| broker.reachable = false);
    });
    assert!(found.verdict.contains("broker 1, 2; if they run, this gateway is cut off"), "{found:?}");
    assert!(!judged(|topology, _| topology.brokers[1].reachable = false).verdict.contains("cut off"));
}

#[test]
fn unexported_changes_are_reported() {
    assert_found(K::ExportBacklog, Healthy, |t, _| {
        t.brokers[1].vitals.exports = Some(ExportVitals { backlog_bytes: 3 << 30, gaps: Vec::new() });
    });
    assert_found(K::ExportGap, Healthy, |t, _| {
        let gaps = vec![ExportGaps { exporter: "index".into(), partitions: vec![1] }];
        t.brokers[1].vitals.exports = Some(ExportVitals { backlog_bytes: 0, gaps });
    });
}

#[test]
fn only_distance_calls_for_a_longer_lease() {
    fn delay(topology: &mut Topology, round_trip_ms: u32, round_trip_floor_ms: Option<u32>) {
        let peers = vec![PeerLink { node_id: 0, round_trip_ms, round_trip_floor_ms }];
        topology.brokers[1].vitals = Vitals { lease_ms: 500, peers, ..Vitals::default() };
    }
    assert_found(K::Distance, Healthy, |t, _| delay(t, 300, Some(290)));
    assert_found(K::Distance, Healthy, |t, _| delay(t, 300, None));
    assert_found(K::Congestion, Healthy, |t, _| delay(t, 300, Some(1)));
    assert_found(K::Congestion, Healthy, |t, _| delay(t, 20_000, None));
}

#[test]
fn a_cut_link_costs_the_quorum_margin() {
    let found = judged(|t, _| t.brokers[1].replicas[0].cut_off = true);
    assert_eq!(
        (&*found.problems[0].what, found.quorum_margin_min, severity(&found)),
        ("broker 0 cannot reach broker 1", 0, 5)
    );
}

#[test]
fn an_expired_certificate_or_an_unusable_file_forbids_a_restart() {
    for (expires_at, file, is_unable) in [(NOW + 60, "", false), (NOW, "", true), (NOW + 60, "empty", true)] {
        let vitals = Vitals {
            certificates_expire_at: Some(expires_at),
            unusable_file: file.into(),
            ..Vitals::default()
        };
        assert_eq!(why_unable_to_return(&vitals, UNIX_EPOCH + Duration::from_secs(NOW)).is_some(), is_unable);
    }
}

/// Changes a sound cluster at these milliseconds, and expects the state after each change.
fn assert_states(steps: &[(u64, Fault, State)]) {
    let (mut topology, mut operations, mut history) = (sound(), Operations::default(), History::default());
    let began = Instant::now();
    history.observe(&topology, began);
    for (ms, change, state) in steps {
        change(&mut topology, &mut operations);
        let trends = history.observe(&topology, began + Duration::from_millis(*ms));
        let found = by_priority(
            &topology,
            &operations,
            &Observations { trends, ..Observations::default() },
            UNIX_EPOCH,
        );
        assert_eq!(found.state, *state, "at {ms} ms: {found:?}");
        assert_eq!(found.verdict.contains("balanced"), found.balanced, "at {ms} ms: {found:?}");
    }
}

#[test]
fn only_a_brief_change_of_leader_is_healthy() {
    let step_down: Fault = |t, _| {
        t.partitions[0].leader = None;
        t.brokers.iter_mut().for_each(|broker| broker.replicas[0] = ReplicaView::following(1));
    };
    let elect: Fault = |t, _| {
        t.partitions[0].leader = Some(NodeId(1));
        t.partitions[0].epoch = Some(Epoch { term: 2, node: NodeId(1) });
    };
    assert_states(&[(0, step_down, Healthy), (20, elect, Healthy), (2_020, |_, _| (), Degraded)]);
    assert_states(&[(0, step_down, Healthy), (2_000, |_, _| (), Unhealthy)]);
    assert_states(&[(0, step_down, Healthy), (1, |t, _| t.brokers[0].reachable = false, Unhealthy)]);
}

#[test]
fn a_lasting_cut_between_followers_is_found() {
    fn connect(topology: &mut Topology, to: &[u64]) {
        let peers = to.iter().map(|&node_id| PeerLink { node_id, ..PeerLink::default() }).collect();
        topology.brokers[1].vitals = Vitals { lease_ms: 500, peers, ..Vitals::default() };
    }
    assert_states(&[
        (0, |t, _| connect(t, &[0]), Healthy),
        (3_000, |_, _| (), Degraded),
        (3_001, |t, _| connect(t, &[0, 2]), Healthy),
    ]);
}

#[test]
fn lasting_timeouts_are_unhealthy_until_a_similar_request_succeeds() {
    let (topology, mut timeouts, start) = (sound(), outcomes::Timeouts::default(), Instant::now());
    let at = |ms| start + Duration::from_millis(ms);
    for (began, ended, bytes, is_answered, state) in [
        // Short deadlines.
        (0, 100, 4_000, false, Healthy),
        (6_000, 6_100, 4_000, false, Healthy),
        (7_000, 10_000, 4_000, false, Healthy),
        (10_000, 13_000, 4_000, false, Unhealthy),
        (13_000, 13_001, 50, true, Unhealthy),
        (14_000, 14_001, 3_900, true, Healthy),
        (20_000, 30_000, 4_000, false, Unhealthy),
        // No write has failed since.
        (42_000, 42_001, 0, true, Healthy),
    ] {
        let request = outcomes::Request { partition: PartitionId(1), bytes, began: at(began) };
        if is_answered {
            timeouts.answered(request)
        } else {
            timeouts.timed_out(request, &topology, at(ended))
        }
        timeouts.expire(&topology, at(ended));
        let gateway = Observations { failing: timeouts.lasting(), ..Observations::default() };
        assert_eq!(
            by_priority(&topology, &Operations::default(), &gateway, UNIX_EPOCH).state,
            state,
            "at {ended} ms"
        );
    }
}

/// [`sound`] with a child. Without a phase, no replica of that runs.
fn doubled((phase, doublings): (Phase, u32), child: Option<Phase>) -> Topology {
    let split = |phase: Phase, doublings| {
        Arc::new(SplitState { phase: phase.into(), first_count: 1, doublings, ..SplitState::default() })
    };
    let mut topology = Topology { partitions_count: 2, ..sound() };
    topology.partitions[0].split = Some(split(phase, doublings));
    let (id, leader, split) = (PartitionId(2), child.map(|_| NodeId(0)), child.map(|phase| split(phase, 1)));
    topology.partitions.push(PartitionView { id, leader, split, ..topology.partitions[0].clone() });
    for broker in &mut topology.brokers {
        let role = if child.is_some() { broker.replicas[0].role } else { Role::Inactive };
        broker.replicas.push(ReplicaView { partition: id, role, ..broker.replicas[0].clone() });
    }
    topology.derive_owners(1);
    topology
}

#[test]
fn a_step_of_a_split_is_a_problem_only_if_it_lasts() {
    use Phase::{Sealed, Serving, Waiting};
    for (parent, child, state, text) in [
        ((Serving, 0), None, Degraded, "partition 2 owns no key yet"),
        ((Serving, 0), None, Degraded, "accept-loss --partition 2`, see"),
        ((Serving, 0), Some(Waiting), Healthy, "problems: []"),
        ((Sealed, 0), Some(Waiting), Unhealthy, "wait for a split"),
        ((Sealed, 0), None, Unhealthy, "wait for a split"),
        ((Serving, 1), Some(Waiting), Unhealthy, "wait for a split"),
        ((Serving, 0), Some(Serving), Unhealthy, "has lost its split"),
        ((Serving, 1), Some(Serving), Healthy, "problems: []"),
    ] {
        let (topology, mut history, began) = (doubled(parent, child), History::default(), Instant::now());
        history.observe(&sound(), began);
        let [first, later] = [0, 60].map(|seconds| {
            let trends = history.observe(&topology, began + Duration::from_secs(seconds));
            by_priority(
                &topology,
                &Operations::default(),
                &Observations { trends, ..Default::default() },
                UNIX_EPOCH,
            )
        });
        assert!(first.healthy && (first.partitions, first.quorum_margin_min) == (2, 1), "{first:?}");
        assert!(later.state == state && format!("{later:?}").contains(text), "{text}: {later:?}");
    }
}

#[test]
fn a_child_that_is_lost_with_its_parent_is_named_at_once() {
    let mut topology = doubled((Phase::Serving, 0), None);
    topology.partitions[0].leader = None;
    for broker in &mut topology.brokers {
        broker.replicas[0].role = Role::Inactive;
    }
    let trends = History::default().observe(&topology, Instant::now());
    let gateway = Observations { trends, ..Observations::default() };
    let found = by_priority(&topology, &Operations::default(), &gateway, UNIX_EPOCH);
    assert!(found.verdict.contains("accept-loss --partition 1-2` and refill"), "{found:?}");
}

#[test]
fn an_unfinished_doubling_is_a_warning_unless_a_change_may_run() {
    let json = r#"{"brokers": {}, "groups": [{"replicas": []}, {"replicas": []}, {"replicas": []}],
        "head": {"version": 7, "cluster_id": "c", "layout": "", "replication_factor": 3, "leader_zones": [],
                 "growth": {"first_count": 1, "unfinished": [2], "admitted": []}}}"#;
    let map = Some(Arc::new(serde_json::from_str(json).unwrap()));
    let topology = Topology { map, ..doubled((Phase::Serving, 0), Some(Phase::Waiting)) };
    let again = "run `evenkeel cluster set-partitions 2` again";
    for (no_change_after, fix) in [(None, None), (Some(6), None), (Some(7), Some(again))] {
        let operations = Operations { no_change_after, ..Operations::default() };
        let found = by_priority(&topology, &operations, &Observations::default(), UNIX_EPOCH);
        let warning = found.warnings.iter().find(|warning| warning.kind == K::SplitUnfinished);
        assert_eq!((found.healthy, warning.map(|warning| warning.fix.as_str())), (true, fix));
    }
}
