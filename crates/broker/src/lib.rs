//! A broker: the replicas of its partitions, who leads them, and how leadership is handed over.
//!
//! Pure decisions: [`distribution`], [`election`], [`step_down`], [`transfer`]. Around them: `elector` and
//! `handover` supply the clock and carry out the effects; `peer`, `exchange`, `network` and `raft_service`
//! carry replication between brokers; `replica` is one copy of a partition, `leadership` what it does only
//! while it leads; `broker_service` serves gateways; `status` tells them who leads; `layout` makes sure that
//! the assignment of replicas to brokers never changes.

pub mod bad_input;
mod broker;
mod broker_error;
mod clock;
pub mod exporting;
mod grpc_port;
mod handshake;
mod identity;
mod integrity;
pub mod leadership;
mod metric_definitions;
mod monitoring;
mod observer;
pub mod options;
mod replica;
mod replicas;
mod replication;
mod requests;
mod restart_risk;
mod service;
mod shared_settings;
mod starting;
mod status;
mod stop;
mod storage;

pub use broker::{Surroundings, run, run_on};
pub use broker_error::BrokerError;
pub use evenkeel_raft_storage::{Affected, Forgotten};
pub use observer::{Observed, Observer};
pub use options::{Options, OptionsError, Validated};
pub use storage::opening::{Others, rebuild};
