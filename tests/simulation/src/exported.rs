//! Compares what operators see of one group with its logs: the roles and lag that brokers export, and the leader and balance
//! that the gateway shows.

use std::collections::BTreeMap;
use std::time::Duration;

use evenkeel_api::partitions::{Partition, ReplicaHealth};
use evenkeel_broker::{FollowerGauges, Observed, ReplicaGauges};
use evenkeel_protocol::Epoch;

use crate::log_history::{LAG_DELAY, LogHistory};
use crate::memberships::{Members, Nodes};

/// The value of `atomix_role` on a leader.
const LEADER: f64 = 3.0;
/// A leader notices within this many leases that no majority acknowledges it.
const ROLE_DELAY_LEASES: u32 = 4;
/// Those leases begin again after a transfer's pause, which takes at most 1.8 s.
const ROLE_DELAY_MARGIN: Duration = Duration::from_secs(3);
/// How long the gateway may show another leader than the brokers export. It waits 3 s for a status, and the last one may
/// have been held up for as long.
const LEADER_DELAY: Duration = Duration::from_secs(7);
/// A log begins at a multiple of this, and skips more than this after a loss. The indexes in between are no entries.
const INDEX_STEP: u64 = 1 << 38;

/// What is remembered of one broker's replica.
#[derive(Default)]
struct Replica {
    log: LogHistory,
    /// Its last scrape, while it runs.
    scraped: Option<Scraped>,
    /// Since when it has been exporting the role of leader, although a later one was elected.
    deposed_since: Option<Duration>,
    /// Since when it has been leading without exporting that, and where its log ended when the delay was over.
    hidden: Option<(Duration, Option<u64>)>,
}

struct Scraped {
    /// The epoch in which it exports the role of leader, if it does.
    leads: Option<Epoch>,
    has_lag: bool,
}

/// What brokers and the gateway have said about one group.
pub struct Exported {
    /// By broker, whether it holds a replica or not.
    replicas: Vec<Replica>,
    role_delay: Duration,
    /// The latest epoch that any replica has led in.
    newest: Option<Epoch>,
    /// The leader that the gateway shows and the true one, and since when they have been differing in this way.
    shown_wrongly: Option<([Option<u64>; 2], Duration)>,
}

impl Exported {
    pub fn new(brokers: usize, lease: Duration) -> Self {
        Self {
            replicas: (0..brokers).map(|_| Replica::default()).collect(),
            role_delay: lease * ROLE_DELAY_LEASES + ROLE_DELAY_MARGIN,
            newest: None,
            shown_wrongly: None,
        }
    }

    /// Records the truth about a replica.
    pub fn record(&mut self, node: usize, seen: &Observed, now: Duration) {
        self.replicas[node].log.record(seen, now);
        self.newest = self.newest.max(seen.leads);
    }

    /// The replica no longer runs, so it exports nothing.
    pub fn reset(&mut self, node: usize) {
        let replica = &mut self.replicas[node];
        *replica = Replica { log: std::mem::take(&mut replica.log), ..Replica::default() };
    }

    /// Checks a replica's gauges. `seen` is from the same instant.
    pub fn check_scrape(
        &mut self,
        node: usize,
        gauges: &ReplicaGauges,
        seen: &Observed,
        now: Duration,
    ) -> Result<(), String> {
        let exports_leader = gauges.role == LEADER;
        if exports_leader && seen.leads.is_none() {
            return Err("it exports the role of leader, and does not lead".into());
        }
        let has_lag = gauges.followers.iter().any(|lag| (lag.entries, lag.bytes) != (0.0, 0.0));
        self.replicas[node].scraped = Some(Scraped { leads: seen.leads.filter(|_| exports_leader), has_lag });
        self.check_role(node, gauges, seen, now)?;

        let members = Members::of(&seen.members).unwrap_or_default();
        let others = members.voters().into_iter().chain(members.learners.iter().copied());
        let expected: Nodes = others.filter(|other| exports_leader && *other != node).collect();
        let lags: BTreeMap<_, _> = gauges.followers.iter().map(|lag| (lag.node.0 as usize, lag)).collect();
        if gauges.followers.len() != expected.len() || !lags.keys().eq(&expected) {
            return Err(format!(
                "with role {} and {members}, it exports {:?}",
                gauges.role, gauges.followers
            ));
        }
        // A deposed leader's followers have moved on.
        let Some(epoch) = seen.leads.filter(|_| seen.leads == self.newest) else { return Ok(()) };
        lags.into_iter().try_for_each(|(follower, lag)| {
            let log = &self.replicas[follower].log;
            // A learner may be a new replica on a broker that has yet to delete its old one.
            let must_be_known = members.is_voter(follower) && log.follows(epoch);
            check_lag(lag, seen, log, must_be_known).map_err(|what| format!("for broker {follower} {what}"))
        })
    }

    fn check_role(
        &mut self,
        node: usize,
        gauges: &ReplicaGauges,
        seen: &Observed,
        now: Duration,
    ) -> Result<(), String> {
        let (replica, delay) = (&mut self.replicas[node], self.role_delay);
        let is_newest = seen.leads.is_some() && seen.leads == self.newest;
        // A quiesced leader asks nobody, so it cannot notice.
        let is_deposed = gauges.role == LEADER && !is_newest && !gauges.quiesced;
        replica.deposed_since = is_deposed.then(|| replica.deposed_since.unwrap_or(now));
        if replica.deposed_since.is_some_and(|since| now > since + delay) {
            return Err(format!(
                "it still exports the role of leader {delay:?} after {:?} began",
                self.newest
            ));
        }
        // A leader without a majority is rightly hidden, but that one commits nothing.
        replica.hidden = (is_newest && gauges.role != LEADER).then(|| {
            let (since, end) = replica.hidden.unwrap_or((now, None));
            (since, end.or((now > since + delay).then_some(seen.appended)))
        });
        if replica.hidden.and_then(|(_, end)| end).is_some_and(|end| seen.committed > end) {
            return Err(format!("it commits new entries, and has exported no role of leader for {delay:?}"));
        }
        Ok(())
    }

    /// Checks what the gateway shows of the partition.
    pub fn check_shown(&mut self, shown: &Partition, now: Duration) -> Result<(), String> {
        let is_balanced = shown.leader.is_some() && shown.leader == shown.primary;
        if shown.primary.is_some() && shown.balanced != is_balanced {
            return Err(format!("the gateway's balance does not follow from its leader: {shown:?}"));
        }
        let leader = self.leaders().find(|epoch| Some(*epoch) == self.newest).map(|epoch| epoch.node.0);
        let is_reachable = |node| {
            shown
                .replicas
                .iter()
                .any(|replica| replica.node_id == node && replica.health != ReplicaHealth::Dead)
        };
        let names_no_leader =
            shown.leader.is_some_and(|node| self.leaders().all(|epoch| epoch.node.0 != node));
        let is_wrong = names_no_leader || shown.leader != leader && leader.is_some_and(is_reachable);
        let pair = [shown.leader, leader];
        let before = self.shown_wrongly.filter(|(before, _)| *before == pair);
        self.shown_wrongly = is_wrong.then(|| before.unwrap_or((pair, now)));
        if self.shown_wrongly.is_some_and(|(_, since)| now > since + LEADER_DELAY) {
            return Err(format!(
                "for {LEADER_DELAY:?} the leader has been {leader:?}, and the gateway shows {shown:?}"
            ));
        }
        Ok(())
    }

    /// Checks a group whose replicas all have the whole log.
    pub fn check_settled(&self) -> Result<(), String> {
        let mut scrapes = self.replicas.iter().filter_map(|replica| replica.scraped.as_ref());
        match self.leaders().count() {
            1 if scrapes.any(|scraped| scraped.has_lag) => {
                Err("its leader exports a lag, and there is none".into())
            }
            1 => Ok(()),
            leaders => Err(format!("{leaders} brokers export the role of leader")),
        }
    }

    fn leaders(&self) -> impl Iterator<Item = Epoch> {
        self.replicas.iter().filter_map(|replica| replica.scraped.as_ref()?.leads)
    }
}

/// The lag must lead from the end of the leader's log to a position that the follower has had lately.
fn check_lag(
    lag: &FollowerGauges,
    leader: &Observed,
    log: &LogHistory,
    must_be_known: bool,
) -> Result<(), String> {
    if lag.entries.is_nan() {
        return match (must_be_known, lag.bytes.is_finite()) {
            (true, _) => Err(format!("it exports an unknown lag after {LAG_DELAY:?} of replication")),
            (_, true) => Err(format!("it exports a lag of {} bytes in unknown entries", lag.bytes)),
            (false, false) => Ok(()),
        };
    }
    let first = leader.appended - leader.appended % INDEX_STEP;
    let (least, most) = log.positions().into_inner();
    let position = leader.appended.saturating_sub(lag.entries as u64).max(first);
    // For a follower from before a skip, the lag counts from the skip, which the leader has purged.
    let is_across_skip = leader.appended.saturating_sub(least) >= INDEX_STEP && position < leader.purged;
    if !is_across_skip && !(least..=most.max(first)).contains(&position) {
        return Err(format!(
            "it exports a lag of {} entries at {}, and that log has lately ended between {least} and {most}",
            lag.entries, leader.appended
        ));
    }
    let fits_log = if lag.bytes.is_finite() { position >= leader.purged } else { position <= leader.purged };
    if !fits_log {
        return Err(format!(
            "it exports {} bytes after {position}, and has purged {}",
            lag.bytes, leader.purged
        ));
    }
    Ok(())
}
