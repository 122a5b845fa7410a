//! Divides a budget among partitions. Pure.

/// The most that each may keep so that all stay within `budget`. Small ones leave their share to the others.
/// Unbounded while they are within it already.
pub fn fair_share(mut held: Vec<u64>, budget: u64) -> u64 {
    held.sort_unstable();
    let mut left = budget;
    let mut sharers = held.len() as u64;
    for held in held {
        let share = left / sharers;
        if held > share {
            return share;
        }
        (left, sharers) = (left - held, sharers - 1);
    }
    u64::MAX
}
