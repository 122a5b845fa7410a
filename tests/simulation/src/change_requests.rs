//! Chooses the next change of membership from the map. Pure. Some of its requests are impossible, and must be
//! refused.

use evenkeel_api::changes::{ChangeRequest, Map, MapBrokerState, MapPartition, PriorityChange, ReplicaMove};

use crate::rng::SeededRng;

/// Partitions times the replication factor stay within this.
const REPLICAS_MAX: usize = 10;

pub struct Requests {
    rng: SeededRng,
    only_moves: bool,
    last_move: Option<ReplicaMove>,
}

fn brokers(map: &Map, states: &[MapBrokerState]) -> Vec<u64> {
    let matching =
        map.brokers.iter().filter(|of| of.state.known().is_some_and(|state| states.contains(&state)));
    matching.map(|broker| broker.node_id).collect()
}

fn nodes(partition: &MapPartition) -> Vec<u64> {
    partition.replicas.iter().map(|replica| replica.node_id).collect()
}

/// The fewest voters that each group may have while this change runs.
pub fn voters_min(map: &Map, request: &ChangeRequest) -> Vec<usize> {
    let factor = request.replication_factor.unwrap_or(map.replication_factor) as usize;
    let members = brokers(map, &[MapBrokerState::Active]).len() + request.add.len();
    let system = if members.saturating_sub(request.remove.len()) >= 3 { 3 } else { 1 };
    let least = |partition: &MapPartition| {
        let now = nodes(partition);
        let wanted = if partition.partition_id == 0 { system } else { factor };
        match request {
            ChangeRequest { force: true, remove, .. } => {
                now.iter().filter(|node| !remove.contains(node)).count()
            }
            _ if request.moves.is_empty() && request.priorities.is_empty() => now.len().min(wanted),
            _ => now.len(),
        }
    };
    map.partitions.iter().map(least).collect()
}

impl Requests {
    pub fn new(rng: SeededRng, only_moves: bool) -> Self {
        Self { rng, only_moves, last_move: None }
    }

    /// The request, and whether the broker that it removes is to be dead. `None` if the map offers nothing for
    /// the kind that was drawn.
    pub fn next(&mut self, map: &Map) -> Option<(ChangeRequest, bool)> {
        let active = brokers(map, &[MapBrokerState::Active]);
        let spare = self.pick(&brokers(map, &[MapBrokerState::Waiting, MapBrokerState::Left]));
        let leaver = self.pick(&brokers(map, &[MapBrokerState::Active, MapBrokerState::Leaving]));
        let none = ChangeRequest::default();
        let kind = if self.only_moves { 0 } else { self.rng.between(0, 100) };
        let request = match kind {
            0..35 => match self.next_move(map, &active) {
                Some(next) => ChangeRequest { moves: vec![next], ..none },
                None => ChangeRequest { add: vec![spare?], keep_replicas: true, ..none },
            },
            35..50 => ChangeRequest { add: vec![spare?], ..none },
            50..60 => ChangeRequest { remove: vec![leaver?], ..none },
            60..72 => ChangeRequest { add: vec![spare?], remove: vec![leaver?], ..none },
            72..75 => ChangeRequest { remove: vec![leaver?], force: true, ..none },
            75..92 => {
                let most = (REPLICAS_MAX / map.partitions.len().saturating_sub(1).max(1)).min(active.len());
                let factor = if self.rng.percent(50) { 3 } else { 1 + self.rng.index(most) };
                // With too few brokers, the spares are added in the same change.
                let add =
                    if factor > active.len() { brokers(map, &[MapBrokerState::Waiting]) } else { Vec::new() };
                ChangeRequest { replication_factor: Some(factor as u32), add, ..none }
            }
            92..95 => ChangeRequest { even_out: true, ..none },
            _ => {
                let partition = map.partitions.get(self.rng.index(map.partitions.len()))?;
                let (node_id, priority) = (self.pick(&nodes(partition))?, self.rng.between(1, 20) as u32);
                let priority = PriorityChange { partition_id: partition.partition_id, node_id, priority };
                ChangeRequest { priorities: vec![priority], ..none }
            }
        };
        let is_dead = request.force || (!request.remove.is_empty() && self.rng.percent(40));
        Some((request, is_dead))
    }

    /// Mostly takes the last move back, so that a broker gets a replica that it has just deleted, or still has.
    fn next_move(&mut self, map: &Map, active: &[u64]) -> Option<ReplicaMove> {
        let last = self.last_move.take().filter(|_| self.rng.percent(70));
        let partition = match last {
            Some(last) => map.partitions.get(last.partition_id as usize)?,
            None => map.partitions.get(self.rng.index(map.partitions.len()))?,
        };
        let holders = nodes(partition);
        let others: Vec<u64> = active.iter().copied().filter(|node| !holders.contains(node)).collect();
        let from = last.and_then(|last| last.to).filter(|node| holders.contains(node));
        let to = last.and_then(|last| last.from).filter(|node| others.contains(node));
        let (from, to) = (from.or_else(|| self.pick(&holders))?, to.or_else(|| self.pick(&others))?);
        let partition_id = partition.partition_id;
        self.last_move = Some(ReplicaMove { partition_id, from: Some(from), to: Some(to), priority: None });
        self.last_move
    }

    fn pick(&mut self, nodes: &[u64]) -> Option<u64> {
        nodes.get(self.rng.index(nodes.len())).copied()
    }
}
