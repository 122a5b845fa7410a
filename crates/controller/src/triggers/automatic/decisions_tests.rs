use super::*;

fn after(start: Instant, s: f64) -> Instant {
    start + Duration::from_secs_f64(s)
}

fn totals(of: &[(u64, u64)]) -> BTreeMap<NodeId, u64> {
    of.iter().map(|(node, total)| (NodeId(*node), *total)).collect()
}

#[test]
fn the_rate_is_unknown_when_a_broker_appears() {
    use Rate::{BytesPerS, NoBrokers, TooSoon, Unknown};
    let start = Instant::now();
    let mut rate = AppendRate::default();
    let table = [
        (0.0, vec![(0, 1_000), (1, 500)], Unknown, "nothing to compare with"),
        (1.0, vec![(0, 9_000), (1, 500)], TooSoon, "too soon"),
        (2.0, vec![(0, 9_000), (1, 2_500)], BytesPerS(5_000.0), "8,000 and 2,000 in 2 s"),
        (3.0, vec![(0, 99_000), (1, 2_500)], TooSoon, "too soon for another"),
        (4.0, vec![(0, 400), (1, 2_500)], BytesPerS(200.0), "broker 0 was restarted"),
        (5.0, vec![(0, 400), (1, 2_500), (2, 77_000)], Unknown, "broker 2 was not heard before"),
        (7.0, vec![(0, 400), (2, 79_000)], BytesPerS(1_000.0), "broker 1 is down"),
        (9.0, vec![], NoBrokers, "the gateway's network is down"),
        (11.0, vec![], NoBrokers, "that is not an idle cluster"),
        (13.0, vec![(0, 900_400), (2, 79_000)], Unknown, "it is back"),
        (15.0, vec![(0, 900_400), (2, 79_000)], BytesPerS(0.0), "now they can be compared"),
    ];
    for (s, reported, expected, name) in table {
        assert_eq!(rate.observe(totals(&reported), after(start, s)), expected, "{name}");
    }
}

#[test]
fn idleness_has_a_window_and_hysteresis() {
    use Activity::{Busy, Idle, Quieting};
    let start = Instant::now();
    let mut gate = IdleGate::new(100.0, Duration::from_secs(10));
    assert_eq!(gate.activity(), Activity::Unknown);
    let quieting = |s| Quieting { remaining: Duration::from_secs(s) };
    let table = [
        (1.0, 100.0, Busy { bytes_per_s: 100.0 }),
        (2.0, 99.0, quieting(10)),
        (8.0, 0.0, quieting(4)),
        (9.0, 150.0, Busy { bytes_per_s: 150.0 }),
        (10.0, 1.0, quieting(10)),
        (20.0, 99.0, Idle),
        (21.0, 199.0, Idle),
        (22.0, 200.0, Busy { bytes_per_s: 200.0 }),
        (23.0, 99.0, quieting(10)),
    ];
    for (s, rate, expected) in table {
        gate.observe(rate, after(start, s));
        assert_eq!(gate.activity(), expected, "at {s} s with {rate}");
    }
    gate.reset();
    assert_eq!(gate.activity(), Activity::Unknown);
    gate.observe(99.0, after(start, 90.0));
    assert_eq!(gate.activity(), quieting(10), "the window starts again");
}

fn decided(partition: u32, decision: Decision, reason: Reason, lag: Option<u64>) -> PartitionDecision {
    PartitionDecision {
        partition: PartitionId(partition),
        current: Some(NodeId(0)),
        desired: Some(NodeId(1)),
        lag_entries: lag,
        lag_bytes: lag,
        decision,
        reason,
        blocker: None,
        detail: String::new(),
    }
}

fn moved(partition: u32, lag: Option<u64>) -> PartitionDecision {
    let decision = Decision::Move { from: NodeId(0), to: NodeId(1), alternatives: Vec::new() };
    decided(partition, decision, Reason::Misplaced, lag)
}

fn plan(decisions: Vec<PartitionDecision>) -> Plan {
    Plan {
        decisions,
        transfers: Vec::new(),
        brokers: Vec::new(),
        records_optimal: 0,
        fingerprint: String::new(),
        by_load: false,
        note: None,
    }
}

#[test]
fn a_round_needs_idleness_no_lag_and_cool_down() {
    let stays = || decided(1, Decision::Stay, Reason::AlreadyLeader, Some(0));
    let lagging = || decided(2, Decision::Skip, Reason::PrimaryLagging, Some(9_000));
    let leaderless = || decided(2, Decision::Skip, Reason::NoLeader, None);
    let to_second_best = |reason| PartitionDecision { reason, ..moved(2, Some(0)) };
    let (lags, is_down) = (Reason::PrimaryLagging, Reason::PrimaryUnreachable);
    let remaining = Duration::from_secs(3);
    let ids = |ids: &[u32]| ids.iter().map(|id| PartitionId(*id)).collect::<BTreeSet<_>>();
    let two = PartitionId(2);
    let table = [
        (vec![stays()], Activity::Idle, vec![], Err(Skipped::Balanced)),
        (vec![stays()], Activity::Busy { bytes_per_s: 1e9 }, vec![], Err(Skipped::Balanced)),
        (vec![stays(), moved(2, Some(0))], Activity::Idle, vec![], Ok(ids(&[2]))),
        (
            vec![moved(2, Some(0))],
            Activity::Busy { bytes_per_s: 1e9 },
            vec![],
            Err(Skipped::Busy { bytes_per_s: 1e9 }),
        ),
        (
            vec![moved(2, Some(0))],
            Activity::Quieting { remaining },
            vec![],
            Err(Skipped::Quieting { remaining }),
        ),
        (vec![moved(2, Some(0))], Activity::Unknown, vec![], Err(Skipped::ActivityUnknown)),
        (vec![moved(2, Some(65))], Activity::Idle, vec![], Err(Skipped::Lagging { partition: two })),
        (vec![moved(2, None)], Activity::Idle, vec![], Err(Skipped::Lagging { partition: two })),
        (vec![to_second_best(lags)], Activity::Idle, vec![], Err(Skipped::Lagging { partition: two })),
        (vec![to_second_best(is_down)], Activity::Idle, vec![], Err(Skipped::Balanced)),
        (vec![to_second_best(is_down), moved(3, Some(0))], Activity::Idle, vec![], Ok(ids(&[3]))),
        (
            vec![moved(1, Some(0)), lagging()],
            Activity::Idle,
            vec![],
            Err(Skipped::Lagging { partition: two }),
        ),
        (
            vec![moved(1, Some(0)), leaderless()],
            Activity::Idle,
            vec![],
            Err(Skipped::Leaderless { partition: two }),
        ),
        (vec![moved(1, Some(0)), moved(2, Some(3))], Activity::Idle, vec![1], Ok(ids(&[2]))),
        (vec![moved(2, Some(0))], Activity::Idle, vec![2], Err(Skipped::CoolingDown { partitions: 1 })),
    ];
    for (decisions, activity, cooling, expected) in table {
        let name = format!("{decisions:?} {activity:?} {cooling:?}");
        assert_eq!(decide(&plan(decisions), activity, &ids(&cooling)), expected, "{name}");
    }
}

#[test]
fn under_any_load_a_round_moves_what_it_can() {
    let lagging = || decided(2, Decision::Skip, Reason::PrimaryLagging, Some(9_000));
    let leaderless = || decided(2, Decision::Skip, Reason::NoLeader, None);
    let to_second_best = |reason| PartitionDecision { reason, ..moved(2, Some(0)) };
    let (one, two) = (PartitionId(1), PartitionId(2));
    let only_one = || Ok([one].into());
    let table = [
        (vec![moved(1, Some(9_000))], None, only_one()),
        (vec![moved(1, Some(0)), lagging()], None, only_one()),
        (vec![moved(1, Some(0)), leaderless()], None, only_one()),
        (vec![moved(1, Some(0)), to_second_best(Reason::PrimaryLagging)], None, only_one()),
        (vec![moved(1, Some(0)), to_second_best(Reason::PrimaryUnreachable)], None, only_one()),
        (vec![lagging()], None, Err(Skipped::Lagging { partition: two })),
        (vec![leaderless()], None, Err(Skipped::Leaderless { partition: two })),
        (vec![moved(1, Some(0))], Some(one), Err(Skipped::CoolingDown { partitions: 1 })),
    ];
    for (decisions, cooling, expected) in table {
        let name = format!("{decisions:?} {cooling:?}");
        let cooling = cooling.into_iter().collect();
        assert_eq!(decide(&plan(decisions), Activity::Ignored, &cooling), expected, "{name}");
    }
}
