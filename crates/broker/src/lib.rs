//! A broker: it hosts replicas of partitions, elects and transfers their leaders, and serves gateways.
//!
//! The modules are layers. Each imports only from the rows below it.
//!
//! | layer | modules |
//! | --- | --- |
//! | wiring | `broker` |
//! | gRPC and HTTP | `service` |
//! | drivers, which decide and then act on replicas | [`transfer`], `membership`, `integrity`, `export`, `split`, `log_trimming`, [`election`] |
//! | reports | `restart_risk`, `status` |
//! | replicas | `forward`, `registry`, `replica`, `change_feed` |
//! | peers and disk | `replication`, `disk`, `identity` |
//! | what peers remember | `watermarks` |
//! | basics | `error`, [`config`], `metric_definitions`, `clock`, `stop` |

mod broker;
mod change_feed;
mod clock;
pub mod config;
mod disk;
pub mod election;
mod error;
mod expiry;
mod export;
mod forward;
pub mod fuzz;
mod identity;
mod integrity;
mod log_trimming;
mod membership;
mod metric_definitions;
mod observer;
mod registry;
mod replica;
mod replication;
mod restart_risk;
mod retention;
mod service;
mod split;
mod status;
mod stop;
mod storage_monitor;
pub mod transfer;
mod watermarks;

pub use broker::{Surroundings, run, run_on};
pub use config::{Options, OptionsError, PARTITIONS_MAX, Validated};
pub use disk::pin_file::recorded_cluster;
pub use error::BrokerError;
pub use evenkeel_raft_storage::{Affected, Wiped};
pub use membership::keep_copy::keep_copy;
pub use membership::rebuild::{Others, rebuild};
pub use metric_definitions::{FollowerGauges, ReplicaGauges};
pub use observer::{Observed, Observer};
pub use split::SplitHook;
