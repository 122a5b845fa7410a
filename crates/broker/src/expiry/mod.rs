//! Expires records. No wall clock has a part in it.
//!
//! A partition's clock is in its state, and only ticks in its log advance it. While this broker leads partitions
//! with TTLs, it reads the monotonic clocks of the brokers within `reach`, in rounds. After each round, `ticks`
//! adds what `clock_credit` allows to the leader's unlogged time. It proposes a tick when a record is due, or when
//! the unlogged time reaches the limit from `next_deadline`.

mod clock_credit;
mod clock_lag;
mod next_deadline;
mod reach;
mod ticks;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use evenkeel_protocol::NodeId;
use evenkeel_protocol::internal::v1::ReadClockRequest;
use futures::future::join_all;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use self::clock_credit::Readings;
use self::reach::reach;
use self::ticks::{ROUND_INTERVAL, Round, Ticks};
use crate::clock::{self, Stopwatch};
use crate::disk::free_space::FreeSpace;
use crate::metric_definitions as metric;
use crate::registry::Registry;
use crate::replication::peers::Peers;

/// How long a round waits for a broker, beyond the round trip.
const READ_TIMEOUT: Duration = Duration::from_millis(200);
/// A round counts only if it begins after the partitions have processed the previous one. This pause lets them do
/// so when rounds are slow.
const ROUND_PAUSE: Duration = Duration::from_millis(20);

/// Never returns.
pub async fn run(registry: Registry, peers: Peers, free_space: FreeSpace) {
    let (stopwatch, mut timer) = (Stopwatch::start(), interval(ROUND_INTERVAL));
    timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let rounds = watch::Sender::new(Arc::new(Round { began: clock::now(), readings: Readings::new() }));
    let (mut tasks, mut ticking) = (JoinSet::new(), BTreeSet::new());
    // Those that did not respond in the last round.
    let mut silent = BTreeSet::new();
    loop {
        timer.tick().await;
        while let Some(ended) = tasks.try_join_next() {
            match ended {
                Ok(partition) => drop(ticking.remove(&partition)),
                Err(error) => assert!(error.is_cancelled(), "expiry: {error}"),
            }
        }
        let (mut me, mut expiring, mut sets) = (None, 0, Vec::new());
        for replica in
            registry.iter().filter(|replica| replica.reader().expiring() > 0 && replica.led_when_observed())
        {
            // A waiting child takes its parent's clock.
            if replica.reader().split().is_waiting() {
                continue;
            }
            (me, expiring) = (Some(replica.node()), expiring + replica.reader().expiring());
            sets.push(replica.replica_set());
            if ticking.insert(replica.partition()) {
                tasks.spawn(Ticks::new(replica, free_space.clone()).run(rounds.subscribe()));
            }
        }
        metric::expiring_records(expiring);
        let Some(me) = me else { continue };
        let responsive = peers.iter().filter(|peer| peer.is_connected() && !silent.contains(&peer.node));
        let responsive: BTreeMap<_, _> =
            responsive.map(|peer| (peer.node, peer.round_trip())).chain([(me, Duration::ZERO)]).collect();
        let round_trip_max =
            sets.iter().map(|set| reach(set.quorum(), &responsive)).max().unwrap_or_default();
        let (began, own) = (clock::now(), stopwatch.read());
        let mut readings;
        (readings, silent) = read_clocks(&peers, round_trip_max).await;
        readings.insert(me, own);
        rounds.send_replace(Arc::new(Round { began, readings }));
        sleep(ROUND_PAUSE).await;
    }
}

/// Reads the clocks of the peers within `round_trip_max`. Also returns the peers that did not respond.
async fn read_clocks(peers: &Peers, round_trip_max: Duration) -> (Readings, BTreeSet<NodeId>) {
    let asked: Vec<_> =
        peers.iter().filter(|peer| peer.is_connected() && peer.round_trip() <= round_trip_max).collect();
    let reads = asked.iter().map(|peer| async move {
        let read =
            timeout(READ_TIMEOUT + peer.round_trip(), peer.client().read_clock(ReadClockRequest {})).await;
        Some((peer.node, read.ok()?.ok()?.into_inner()))
    });
    let readings: Readings = join_all(reads).await.into_iter().flatten().collect();
    let silent = asked.iter().map(|peer| peer.node).filter(|node| !readings.contains_key(node)).collect();
    (readings, silent)
}
