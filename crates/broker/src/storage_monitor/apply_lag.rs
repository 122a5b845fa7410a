//! Finds committed entries that wait too long to be applied. Pure.

use std::collections::{BTreeMap, VecDeque};

/// With the time that a report takes, gateways know within ten seconds.
const SECONDS_MAX: usize = 7;

/// For each of the last seconds, the commit index of the groups that had not applied it.
#[derive(Debug, Default)]
pub(super) struct ApplyLag(VecDeque<BTreeMap<u32, u64>>);

impl ApplyLag {
    /// Takes each group's commit index and applied index, once a second. Returns the groups that are late.
    pub(super) fn record(&mut self, groups: impl Iterator<Item = (u32, u64, u64)>) -> Vec<u32> {
        let behind: Vec<_> = groups.filter(|(_, committed, applied)| applied < committed).collect();
        self.0.truncate(SECONDS_MAX);
        self.0.push_front(behind.iter().map(|&(group, committed, _)| (group, committed)).collect());
        let committed_then = |group| self.0.get(SECONDS_MAX)?.get(group);
        behind
            .iter()
            .filter(|(group, _, applied)| committed_then(group) > Some(applied))
            .map(|(group, ..)| *group)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_age_of_the_oldest_entry_decides() {
        let mut lag = ApplyLag::default();
        for second in 100..130 {
            let groups = [(1, second, second - 1), (2, second, second - 12), (3, 50, 49), (4, 50, 50)];
            let expected = if second < 107 { vec![] } else { vec![2, 3] };
            assert_eq!(lag.record(groups.into_iter()), expected, "{second}");
        }
    }
}
