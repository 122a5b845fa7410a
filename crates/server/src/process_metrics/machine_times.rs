//! How much CPU time a virtual machine's host gives to others. A benchmark on such a machine measures
//! its neighbours, too.

/// The time of all processors together since the machine started, in the kernel's ticks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MachineTimes {
    all: u64,
    /// Time in which a processor had work, and the host ran something else.
    stolen: u64,
}

impl MachineTimes {
    /// The current times; `None` if the system does not say.
    #[must_use]
    pub fn now() -> Option<Self> {
        Self::parse(&std::fs::read_to_string("/proc/stat").ok()?)
    }

    /// `proc_stat(5)`: steal is the eighth figure. Those after it are counted in the first two as well.
    fn parse(stat: &str) -> Option<Self> {
        let figures = stat.lines().next()?.strip_prefix("cpu ")?.split_whitespace().take(8);
        let ticks: Vec<u64> = figures.map(|figure| figure.parse().ok()).collect::<Option<_>>()?;
        Some(Self { all: ticks.iter().sum(), stolen: *ticks.get(7)? })
    }

    /// The percentage of CPU time that was stolen since `self` was taken.
    #[must_use]
    pub fn stolen_percent(self) -> Option<f64> {
        self.stolen_percent_until(Self::now()?)
    }

    fn stolen_percent_until(self, later: Self) -> Option<f64> {
        let all = later.all.checked_sub(self.all).filter(|all| *all > 0)?;
        Some(100.0 * later.stolen.checked_sub(self.stolen)? as f64 / all as f64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steal_is_a_share_of_all_time_with_guests_counted_once() {
        let earlier = MachineTimes::parse("cpu  100 0 50 800 10 0 10 30 70 0\ncpu0 1 2 3\n").unwrap();
        let later = MachineTimes::parse("cpu  180 0 70 850 10 0 10 80 99 0\n").unwrap();
        assert_eq!(earlier.stolen_percent_until(later), Some(25.0));
        assert_eq!(later.stolen_percent_until(later), None, "no time has passed");
    }

    #[test]
    fn stat_without_steal_gives_no_times() {
        for stat in ["", "cpu  1 2 3 4", "cpu0 1 2 3 4 5 6 7 8", "cpu  1 2 3 4 5 6 7 x"] {
            assert_eq!(MachineTimes::parse(stat), None, "{stat:?}");
        }
        assert!(MachineTimes::now().is_some());
    }
}
