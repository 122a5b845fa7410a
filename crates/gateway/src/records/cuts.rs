//! Finds a cut: one position of each partition, all current at one instant.
//!
//! Two rounds read every partition's last change, the second after the first has ended. If none has moved, all held
//! between the rounds. Under load they always move, so the next pair of rounds asks the leaders to hold their writes.
//! That only helps the rounds to agree: nothing but their agreement makes a cut.
//!
//! A waiting child is not asked, and has its first position. Its parent refuses a round from the seal on, so no cut
//! leaves out a child that serves.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use evenkeel_cluster::topology::Topology;
use evenkeel_cluster::{Owners, expected_pause};
use evenkeel_protocol::internal::v1::{LastChange, LastChangesRequest, LastChangesResponse};
use evenkeel_protocol::v1::PartitionPosition;
use evenkeel_protocol::v2::CutResponse;
use evenkeel_protocol::v3::{HistoryRequest, PartitionHistory};
use evenkeel_protocol::{ClusterUuid, NodeId, has_bug};
use futures::future::{join_all, try_join_all};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::{Response, Status};

use super::router::Router;
use super::service::RecordsService;
use crate::refusals::Refusal;

/// Longer than any hold.
const ROUND_TIMEOUT: Duration = Duration::from_secs(3);
/// Between attempts, with up to as much again of jitter.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The last change of each partition.
type Round = BTreeMap<u32, LastChange>;
/// The request for the partitions that each broker leads.
type Leaders = BTreeMap<NodeId, LastChangesRequest>;

impl RecordsService {
    pub(super) async fn find_cut(&self, deadline: Instant) -> Result<Response<CutResponse>, Status> {
        self.run_unary(None, async {
            self.router.partitions_count(deadline).await?;
            let mut problem = "the time was too short".to_owned();
            let found = timeout_at(deadline, async {
                // Callers at one gateway would otherwise take the holds from each other.
                let _turn = self.cutting.lock().await;
                let mut search =
                    Search { router: &self.router, slowest: Duration::ZERO, cooldown: Duration::ZERO };
                loop {
                    match search.attempt(deadline).await {
                        Err(Refusal::NoCut { problem: last }) => problem = last,
                        found => return found,
                    }
                    sleep(search.cooldown.max(RETRY_PAUSE.mul_f64(1.0 + rand::random::<f64>()))).await;
                }
            })
            .await;
            found.unwrap_or(Err(Refusal::NoCut { problem }))
        })
        .await
    }

    /// One round that asks for the histories of some partitions.
    pub(crate) async fn histories(
        &self,
        request: &HistoryRequest,
    ) -> Result<HashMap<u32, PartitionHistory>, Refusal> {
        let topology = self.router.topology.borrow().clone();
        let leaders = leaders(&topology, &topology.owners(), |id| request.after.contains_key(&id))?;
        let asked = leaders.into_iter().map(|(node, led)| {
            ask(&self.router, node, LastChangesRequest { history: Some(request.clone()), ..led })
        });
        Ok(try_join_all(asked).await?.into_iter().flat_map(|response| response.histories).collect())
    }
}

struct Search<'a> {
    router: &'a Router,
    /// The longest round so far in which every leader has responded.
    slowest: Duration,
    /// How long after the last round all leaders can hold again.
    cooldown: Duration,
}

impl Search<'_> {
    async fn attempt(&mut self, deadline: Instant) -> Result<CutResponse, Refusal> {
        let topology = self.router.topology.borrow().clone();
        let owners = topology.owners();
        let leaders = leaders(&topology, &owners, |_| true)?;
        let waiting = first_positions(&topology, &owners)?;
        let mut found = self.two_rounds(&leaders, 0).await?;
        // A hold pauses writes for nothing unless all leaders take part, and there is time to end it.
        if found.is_none()
            && self.cooldown.is_zero()
            && Instant::now() + expected_pause(self.slowest) < deadline
        {
            found = self.two_rounds(&leaders, rand::random_range(1..=u64::MAX)).await?;
        }
        let (mut positions, at) = found.ok_or_else(|| {
            no_cut("writes went on, and leaders pause them for at most a tenth of the time".to_owned())
        })?;
        positions.extend(waiting);
        positions.sort_unstable_by_key(|at| at.partition_id);
        let at_unix_ms = at.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
        Ok(CutResponse { positions, cluster_uuid: ClusterUuid::to_wire(topology.cluster_uuid), at_unix_ms })
    }

    /// The positions and their time, if the rounds agree. `hold` is 0 for none.
    async fn two_rounds(
        &mut self,
        leaders: &Leaders,
        hold: u64,
    ) -> Result<Option<(Vec<PartitionPosition>, SystemTime)>, Refusal> {
        let first = self.round(leaders, hold, 0).await;
        let at = SystemTime::now();
        if has_bug!(CutSkipsSecondRound) {
            return first.map(|first| agreed(&first, &first).map(|positions| (positions, at)));
        }
        // After a failure, the second round only ends the holds.
        let second =
            if first.is_ok() || hold != 0 { self.round(leaders, 0, hold).await } else { Ok(Round::new()) };
        Ok(agreed(&first?, &second?).map(|positions| (positions, at)))
    }

    async fn round(&mut self, leaders: &Leaders, hold: u64, release: u64) -> Result<Round, Refusal> {
        let (router, began, round_trip_ms) = (self.router, Instant::now(), self.slowest.as_millis() as u32);
        let asked = leaders.iter().map(|(node, led)| {
            ask(router, *node, LastChangesRequest { hold, round_trip_ms, release, ..led.clone() })
        });
        let responses = join_all(asked).await;
        let mut round = Round::new();
        self.cooldown = Duration::ZERO;
        for (LastChangesRequest { partition_ids: ids, .. }, response) in leaders.values().zip(responses) {
            let LastChangesResponse { changes, cooldown_ms, .. } = response?;
            if changes.len() != ids.len() {
                return Err(Refusal::BrokerMisbehaved {
                    detail: "LastChanges has left out partitions".to_owned(),
                });
            }
            round.extend(ids.iter().copied().zip(changes));
            self.cooldown = self.cooldown.max(Duration::from_millis(cooldown_ms.into()));
        }
        self.slowest = self.slowest.max(began.elapsed());
        Ok(round)
    }
}

async fn ask(
    router: &Router,
    broker: NodeId,
    request: LastChangesRequest,
) -> Result<LastChangesResponse, Refusal> {
    let link = router.links.get(broker).ok_or_else(|| no_cut(format!("broker {broker} is unknown")))?;
    let mut client = link.client();
    match timeout(ROUND_TIMEOUT, client.last_changes(request)).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(no_cut(format!("broker {broker}: {}", status.message()))),
        Err(_) => Err(no_cut(format!("broker {broker} did not respond"))),
    }
}

fn no_cut(problem: String) -> Refusal {
    Refusal::NoCut { problem }
}

fn leaders(
    topology: &Topology,
    owners: &Owners,
    is_wanted: impl Fn(u32) -> bool,
) -> Result<Leaders, Refusal> {
    let mut leaders = Leaders::new();
    for id in owners.serving().filter(|id| is_wanted(id.0)) {
        let leader = topology.partition(id).and_then(|view| {
            if has_bug!(CutReadsStale) { view.replicas.last().copied() } else { view.leader }
        });
        let leader = leader.ok_or_else(|| no_cut(format!("partition {id} has no leader")))?;
        let led = leaders.entry(leader).or_default();
        led.partition_ids.push(id.0);
        led.doublings.extend(owners.has_grown().then(|| owners.doublings(id)));
    }
    if owners.count() == 0 { Err(no_cut("no partition is known".to_owned())) } else { Ok(leaders) }
}

/// The positions of the waiting children.
fn first_positions(topology: &Topology, owners: &Owners) -> Result<Vec<PartitionPosition>, Refusal> {
    let positions = owners.waiting().map(|id| {
        let entry = topology.map.as_ref().and_then(|map| map.group(id));
        let entry = entry.ok_or_else(|| no_cut(format!("the gateway's cluster map lacks partition {id}")))?;
        Ok(PartitionPosition { partition_id: id.0, position: entry.first_index() })
    });
    positions.collect()
}

/// The cut, if no partition has changed between the rounds. Ticks and exporters move the applied index, so that counts
/// only for a partition whose last change is unknown: it stays unknown until the next one.
fn agreed(first: &Round, second: &Round) -> Option<Vec<PartitionPosition>> {
    let positions = first.iter().map(|(&partition_id, before)| {
        let after = second.get(&partition_id)?;
        let position = before.position.unwrap_or(before.applied);
        ((before.position, before.term) == (after.position, after.term))
            .then_some(PartitionPosition { partition_id, position })
    });
    positions.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_agree_unless_a_record_or_a_leader_has_changed() {
        let table = [
            ("a tick", (Some(5), 7, 1), (Some(5), 8, 1), Some(5)),
            ("a write", (Some(5), 7, 1), (Some(8), 8, 1), None),
            ("old data", (None, 7, 1), (None, 8, 1), Some(7)),
            ("a write to old data", (None, 7, 1), (Some(8), 8, 1), None),
            ("old data at another leader", (None, 7, 1), (None, 8, 2), None),
        ];
        let round = |(position, applied, term)| {
            Round::from([(1, LastChange::default()), (2, LastChange { position, applied, term })])
        };
        for (name, first, second, expected) in table {
            assert_eq!(agreed(&round(first), &round(second)).map(|cut| cut[1].position), expected, "{name}");
        }
    }
}
