//! A bounded depth-first search over the leaders of the heaviest partitions.

use std::cmp::Reverse;

use crate::planner::records::Problem;

/// How many partitions are rearranged. The lighter ones stay where they are.
const PARTITIONS_MAX: usize = 16;
/// About a millisecond. Up to a dozen partitions, a search hardly ever needs more.
const STEPS_MAX: u32 = 50_000;

/// What to look for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Aim {
    Any,
    /// The fewest moves from the present leaders, and fewer than the start has.
    FewerMoves,
}

/// An assignment in which no open broker has more work than `limit`.
pub(super) fn search(
    problem: &Problem,
    open: &[bool],
    start: &[Option<usize>],
    limit: u64,
    aim: Aim,
) -> Option<Vec<Option<usize>>> {
    let Problem { weights, candidates, leaders, cap, .. } = problem;
    let (mut work, mut led) = problem.totals(start);
    let led_max: Vec<u64> = led.iter().map(|led| *cap.max(led)).collect();
    let movable = (0..start.len()).filter(|i| weights[*i] > 0 && candidates[*i].len() > 1);
    let mut heaviest: Vec<(usize, usize)> = movable.filter_map(|i| Some((i, start[i]?))).collect();
    heaviest.sort_by_key(|(i, _)| Reverse(weights[*i]));
    heaviest.truncate(PARTITIONS_MAX);
    let mut items = Vec::new();
    for &(i, at) in &heaviest {
        let home = if aim == Aim::Any { start[i] } else { leaders[i] };
        // A move to a broker above the cap would be taken back.
        let allowed = candidates[i].iter().copied().filter(|to| *to == at || led_max[*to] == *cap);
        let mut options: Vec<usize> = allowed.collect();
        options.sort_by_key(|to| Some(*to) != home);
        items.push(Item { weight: weights[i], home, options });
        (work[at], led[at]) = (work[at] - weights[i], led[at] - 1);
    }
    let headroom =
        work.iter().zip(open).map(|(work, open)| if *open { limit.checked_sub(*work) } else { Some(0) });
    let mut search = Search {
        headroom: headroom.collect::<Option<_>>()?,
        slots: led_max.iter().zip(led).map(|(most, led)| most - led).collect(),
        moves_bound: match aim {
            Aim::Any => usize::MAX,
            Aim::FewerMoves => heaviest.iter().filter(|(i, _)| start[*i] != leaders[*i]).count(),
        },
        aim,
        steps_left: STEPS_MAX,
        chosen: Vec::new(),
        found: None,
    };
    search.descend(&items, items.iter().map(|item| item.weight).sum(), 0);
    let mut goal = start.to_vec();
    for ((i, _), to) in heaviest.into_iter().zip(search.found?) {
        goal[i] = Some(to);
    }
    Some(goal)
}

/// A partition to place.
struct Item {
    weight: u64,
    /// The broker at which it costs no move.
    home: Option<usize>,
    /// Its home first, then by priority.
    options: Vec<usize>,
}

struct Search {
    /// By broker: how much more work, and how many more leaders, it may take.
    headroom: Vec<u64>,
    slots: Vec<u64>,
    /// Only assignments with fewer moves than this are of interest.
    moves_bound: usize,
    aim: Aim,
    steps_left: u32,
    chosen: Vec<usize>,
    found: Option<Vec<usize>>,
}

impl Search {
    /// Places `items`, which are sorted from the heaviest and weigh `weight` together.
    fn descend(&mut self, items: &[Item], weight: u64, moves: usize) {
        if moves >= self.moves_bound || self.steps_left == 0 {
            return;
        }
        self.steps_left -= 1;
        let (Some((item, rest)), Some(lightest)) = (items.split_first(), items.last()) else {
            self.found = Some(self.chosen.clone());
            self.moves_bound = if self.aim == Aim::Any { 0 } else { moves };
            return;
        };
        let usable = self.headroom.iter().filter(|headroom| **headroom >= lightest.weight);
        if usable.fold(0_u64, |sum, headroom| sum.saturating_add(*headroom)) < weight {
            return;
        }
        for &to in &item.options {
            if self.headroom[to] < item.weight || self.slots[to] == 0 {
                continue;
            }
            self.headroom[to] -= item.weight;
            self.slots[to] -= 1;
            self.chosen.push(to);
            self.descend(rest, weight - item.weight, moves + usize::from(item.home != Some(to)));
            self.chosen.pop();
            self.headroom[to] += item.weight;
            self.slots[to] += 1;
        }
    }
}
