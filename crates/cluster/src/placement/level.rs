//! Evens out something that brokers have a number of: replicas, or preferred leaders.
//!
//! The broker with the most passes one to a broker with at least two fewer. If no group allows that directly,
//! it goes along a shortest chain of brokers, each of which gets one and passes one on. Every such step lowers
//! the sum of the squared counts, so the process ends.

use std::collections::VecDeque;

pub(super) trait Shares {
    fn count(&self, broker: usize) -> usize;
    /// A group, other than those in `used`, in which `from` can pass its share to `to`.
    fn find(&mut self, from: usize, to: usize, used: &[usize]) -> Option<usize>;
    fn pass(&mut self, group: usize, from: usize, to: usize);
}

#[derive(Clone, Copy)]
struct Link {
    group: usize,
    from: usize,
    to: usize,
}

pub(super) fn level(shares: &mut impl Shares, mut brokers: Vec<usize>) {
    // A round remembers which pairs cannot pass anything. Its own steps can make that untrue.
    while round(shares, &mut brokers) {}
}

/// Returns whether anything changed.
fn round(shares: &mut impl Shares, brokers: &mut [usize]) -> bool {
    let size = brokers.iter().max().map_or(0, |last| last + 1);
    let mut blocked = vec![vec![false; size]; size];
    let mut stuck = vec![false; size];
    let mut changed = false;
    loop {
        brokers.sort_by_key(|broker| shares.count(*broker));
        let Some(&source) = brokers.iter().rfind(|broker| !stuck[**broker]) else { return changed };
        if shares.count(source) < shares.count(brokers[0]) + 2 {
            return changed;
        }
        match chain_from(source, shares, brokers, &mut blocked) {
            Ok(chain) => {
                chain.into_iter().for_each(|link| shares.pass(link.group, link.from, link.to));
                changed = true;
            }
            Err(reached) => reached.into_iter().for_each(|broker| stuck[broker] = true),
        }
    }
}

/// A breadth-first search among `brokers`, which ascend by count. Fails with all the brokers that it reached.
fn chain_from(
    source: usize,
    shares: &mut impl Shares,
    brokers: &[usize],
    blocked: &mut [Vec<bool>],
) -> Result<Vec<Link>, Vec<usize>> {
    let mut reached_by: Vec<Option<Link>> = vec![None; blocked.len()];
    let mut queue = VecDeque::from([source]);
    let mut reached = Vec::new();
    while let Some(from) = queue.pop_front() {
        reached.push(from);
        let mut chain: Vec<Link> =
            std::iter::successors(reached_by[from], |link| reached_by[link.from]).collect();
        let used: Vec<usize> = chain.iter().map(|link| link.group).collect();
        for &to in brokers {
            if to == source || reached_by[to].is_some() || blocked[from][to] {
                continue;
            }
            let Some(group) = shares.find(from, to, &used) else {
                blocked[from][to] = true;
                continue;
            };
            let link = Link { group, from, to };
            if shares.count(to) + 2 <= shares.count(source) {
                chain.push(link);
                return Ok(chain);
            }
            reached_by[to] = Some(link);
            queue.push_back(to);
        }
    }
    Err(reached)
}
