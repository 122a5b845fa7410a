//! Which brokers hold which replicas, and with which priorities. Pure.
//!
//! A [`Distribution`] is the layout that a cluster begins with. [`plan`] leads from the present layout to the
//! one that a request asks for. Its aims, most important first:
//!
//! 1. Every partition has its replicas, on brokers that stay and have room for them.
//! 2. A group's replicas are spread evenly over the zones.
//! 3. Brokers hold equally many replicas. Only adding a broker, or `even_out`, copies for this or for zones;
//!    other changes copy just the replicas that are missing.
//! 4. As few replicas as possible are copied.
//! 5. Preferred leaders are in the leader zones, and even among those brokers.
//! 6. A failed broker's leaderships go evenly to all survivors.
//! 7. As few preferred leaders as possible change.
//!
//! A ranking that an operator has made comes before aims 3 to 7, unless the request is `even_out` or names new
//! leader zones.

mod arrange;
mod dice;
mod distribution;
mod doubling;
mod draft;
mod facts;
#[cfg(test)]
mod fixtures;
mod hand_ranked;
#[cfg(test)]
mod hand_ranked_tests;
mod leaders;
mod level;
mod manual;
mod outcome;
mod planner;
#[cfg(test)]
mod properties;
mod request;
mod risks;
mod search;
mod swaps;
#[cfg(test)]
mod tests;

pub use self::distribution::{Distribution, DistributionError, FixedPartition, SYSTEM_REPLICAS_MAX};
pub use self::doubling::{Doubling, PARTITIONS_MAX, plan_after_splits, plan_doubling};
pub use self::facts::{BrokerFacts, Facts};
pub use self::hand_ranked::hand_ranked;
pub use self::outcome::{GroupPlan, Plan, Refusal, RefusalKind, Swap};
pub use self::planner::plan;
pub use self::risks::{warnings, zone_risks};
