//! Automatic rounds of the policy `load` over a day of noisy, drifting load.

use std::f64::consts::TAU;

use evenkeel_protocol::{NodeId, Priority};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::planner::{BrokerState, PartitionState, Policy, ReplicaState, Transfer};
use crate::triggers::automatic::decisions::{Activity, decide};

const BROKERS: u64 = 3;
const PARTITIONS: u32 = 12;
const HOUR_S: u64 = 3600;
const ROUND_S: u64 = 30;

/// The defaults of a gateway.
const IDLE_WINDOW: Duration = Duration::from_secs(60);
const COOL_DOWN_S: u64 = 600;

struct Day {
    /// With the second of each.
    transfers: Vec<(u64, Transfer)>,
    /// For each busy round: the true load of the busiest broker, divided by the mean.
    peaks: Vec<f64>,
    cluster: ClusterView,
}

impl Day {
    /// Transfers that return a partition to the broker that it left less than an hour before.
    fn ping_pongs(&self) -> usize {
        let undoes = |(at, back): &&(u64, Transfer)| {
            let mut recent = self.transfers.iter().filter(|(then, _)| then < at && at - then < HOUR_S);
            recent.any(|(_, away)| away.partition == back.partition && away.from == back.to)
        };
        self.transfers.iter().filter(undoes).count()
    }

    fn median_peak(&self) -> f64 {
        let mut peaks = self.peaks.clone();
        peaks.sort_by(f64::total_cmp);
        peaks[peaks.len() / 2]
    }
}

fn cluster() -> ClusterView {
    let partition = |id: u32| {
        let replica = |rank: u64| ReplicaState {
            node: NodeId((u64::from(id - 1) + rank) % BROKERS),
            priority: Priority(3 - rank as u32),
            reachable: true,
            unresponsive: false,
            lag_entries: Some(0),
            lag_bytes: Some(0),
            penalty: 0,
        };
        let replicas: Vec<_> = (0..BROKERS).map(replica).collect();
        let (id, leader) = (PartitionId(id), Some(replicas[0].node));
        PartitionState {
            splitting: false,
            id,
            leader,
            term: 1,
            records: 0,
            load: Load::default(),
            replicas,
            priority_election: true,
        }
    };
    let brokers = (0..BROKERS).map(|node| BrokerState {
        node: NodeId(node),
        healthy: true,
        ineligible: None,
        zone_rank: 0,
    });
    ClusterView {
        brokers: brokers.collect(),
        partitions: (1..=PARTITIONS).map(partition).collect(),
        paused: false,
    }
}

/// Zipf over partitions, each of which swings between 0.6 and 1.4 times its share in the course of the day.
/// Every measurement is off by up to 20 %. There are bursts and lulls of one round, and the night is idle. A
/// naive gateway plans from the latest measurement.
fn simulate(seed: u64, is_naive: bool) -> Day {
    let mut random = StdRng::seed_from_u64(seed);
    let phases: Vec<f64> = (0..PARTITIONS).map(|_| random.random_range(0.0..TAU)).collect();
    let mut day = Day { transfers: Vec::new(), peaks: Vec::new(), cluster: cluster() };
    let request = PlanRequest { policy: Policy::Load, ..PlanRequest::default() };
    let (start, mut history) = (Instant::now(), LoadHistory::new(IDLE_WINDOW));
    for second in (0..24 * HOUR_S).step_by(ROUND_S as usize) {
        let angle = TAU * second as f64 / (24 * HOUR_S) as f64;
        let is_busy = second < 20 * HOUR_S;
        let is_lull = random.random_ratio(1, 500);
        let mut true_loads = [0.0; BROKERS as usize];
        for (partition, phase) in day.cluster.partitions.iter_mut().zip(&phases) {
            let rate = 3000.0 / f64::from(partition.id.0).powf(0.8) * (1.0 + 0.4 * (angle + phase).sin());
            true_loads[partition.leader.unwrap().0 as usize] += rate;
            let burst = if random.random_ratio(1, 2000) { 5.0 } else { 1.0 };
            let measured = rate * burst * random.random_range(0.8..1.2);
            partition.load = Load::per_second(if is_busy && !is_lull { measured as u64 } else { 0 }, 0, 0);
            let lag_entries = if is_busy { 1000 } else { 0 };
            partition.replicas.iter_mut().for_each(|replica| replica.lag_entries = Some(lag_entries));
        }
        let mean = true_loads.iter().sum::<f64>() / BROKERS as f64;
        day.peaks.extend(is_busy.then(|| true_loads.into_iter().fold(0.0, f64::max) / mean));
        let measured: Vec<Load> = day.cluster.partitions.iter().map(|partition| partition.load).collect();
        history.observe(measured.iter().copied(), start + Duration::from_secs(second));
        let moved_within = |seconds: u64| -> BTreeSet<PartitionId> {
            let recent = day.transfers.iter().filter(|(at, _)| second - at < seconds);
            recent.map(|(_, transfer)| transfer.partition).collect()
        };
        let proposal = if is_naive {
            let tolerance_percent = request.load_tolerance_percent;
            Ok(Proposal { plan: plan(&day.cluster, &request), loads: measured, tolerance_percent })
        } else {
            history.propose(
                day.cluster.clone(),
                &request,
                &moved_within(COOL_DOWN_S * u64::from(RECENT_COOL_DOWNS)),
            )
        };
        let Ok(Proposal { plan: planned, loads, tolerance_percent }) = proposal else { continue };
        let activity = if is_busy { Activity::Busy { bytes_per_s: 1e9 } } else { Activity::Idle };
        let Ok(ready) = decide(&planned, activity, &moved_within(COOL_DOWN_S)) else { continue };
        day.cluster.set_loads(&loads);
        let run = PlanRequest {
            partitions: Some(ready),
            load_tolerance_percent: tolerance_percent,
            ..request.clone()
        };
        for transfer in plan(&day.cluster, &run).transfers {
            day.cluster.partitions[transfer.partition.0 as usize - 1].leader = Some(transfer.to);
            day.transfers.push((second, transfer));
        }
    }
    day
}

#[test]
fn a_noisy_drifting_day_has_no_ping_pong() {
    for seed in 0..3 {
        let day = simulate(seed, false);
        let (transfers, peak) = (day.transfers.len(), day.median_peak());
        println!("seed {seed}: {transfers} transfers, {} undone, median peak {peak:.3}", day.ping_pongs());
        let by_day = Day {
            transfers: day.transfers.iter().copied().filter(|(at, _)| *at < 20 * HOUR_S).collect(),
            ..day
        };
        assert_eq!(by_day.ping_pongs(), 0, "seed {seed}: {:?}", by_day.transfers);
        assert!(transfers <= 72 && peak <= 1.1, "seed {seed}: {transfers} transfers, a peak of {peak}");
        let leaders = |cluster: &ClusterView| cluster.partitions.iter().map(|p| p.leader).collect::<Vec<_>>();
        assert_eq!(leaders(&by_day.cluster), leaders(&cluster()), "seed {seed}: priorities hold at night");
    }
}

#[test]
fn the_same_day_has_ping_pong_if_rounds_trust_the_latest_measurement() {
    let day = simulate(0, true);
    println!("{} transfers, {} undone", day.transfers.len(), day.ping_pongs());
    assert!(day.ping_pongs() > 10, "{}", day.ping_pongs());
}
