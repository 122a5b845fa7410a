//! Shows how much of each [limit](crate::limit) is in use, in gauges and in health.

use std::sync::Arc;

use evenkeel_api::health::{Finding, FindingKind};
use parking_lot::Mutex;

use super::budget::Budget;
use crate::limit::Limit;
use crate::metric_definitions;

/// The budgets at which one gateway refuses. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Usage(Arc<Mutex<Vec<Budget>>>);

impl Usage {
    /// A new budget, which is shown from now on.
    pub(crate) fn budget(&self, limit: &'static Limit, capacity: usize) -> Budget {
        let budget = Budget::new(limit, capacity);
        self.0.lock().push(budget.clone());
        budget
    }

    /// Those that are shown.
    #[cfg(test)]
    pub(crate) fn budgets(&self) -> Vec<Budget> {
        self.0.lock().clone()
    }

    /// Sets the gauges.
    pub(crate) fn export(&self) {
        for budget in self.0.lock().iter() {
            metric_definitions::limit(
                budget.limit().name,
                budget.used(),
                budget.capacity(),
                budget.is_reached(),
            );
        }
    }

    /// One for each limit that is reached. They are warnings, because their remedies wait for a healthy cluster.
    pub(crate) fn findings(&self) -> Vec<Finding> {
        let finding = |budget: &Budget| {
            let Limit { name, unit, remedy, .. } = budget.limit();
            let what = format!("this gateway is at its limit of {} {unit} (`{name}`)", budget.capacity());
            Finding::warning(FindingKind::LimitReached, what, *remedy)
        };
        self.0.lock().iter().filter(|budget| budget.is_reached()).map(finding).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::limit;

    #[tokio::test(start_paused = true)]
    async fn a_limit_is_reported_while_it_is_full_and_briefly_after_a_refusal() {
        let usage = Usage::default();
        let budget = usage.budget(limit::WATCHES, 2);
        let _first = budget.acquire(1).unwrap();
        assert!(budget.try_acquire(2).is_none());
        assert_eq!(usage.findings(), []);

        let second = budget.acquire(1).unwrap();
        assert_eq!(usage.findings()[0].what, "this gateway is at its limit of 2 watches (`watches`)");
        drop(second);
        assert_eq!(usage.findings(), []);

        assert!(budget.sibling().acquire(3).is_err());
        assert!(usage.findings()[0].fix.contains("limits.watchers_max"));
        tokio::time::sleep(Duration::from_secs(31)).await;
        assert_eq!(usage.findings(), []);
    }
}
