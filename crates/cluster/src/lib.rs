//! Pure rules about a cluster, shared by brokers, gateways, the controller and the CLI. No I/O and no clock.
//!
//! [`placement`] assigns each partition its [`ReplicaSet`], and [`Quorum`] answers every question about a
//! majority. [`judge_lag`] decides whether a replica lags too far to lead, [`freeze_left`] bounds how long
//! leader transfers pause writes, and [`restart_risk()`] judges what restarting a broker would cost.
//! [`Balance`] defines "balanced", [`advice`] derives what an operator should do next, and [`health`] judges the
//! whole cluster.

pub mod advice;
mod balance;
pub mod chain;
mod freeze;
mod group_health;
pub mod health;
pub mod history;
mod lag;
mod lead;
mod load;
pub mod map;
mod member;
mod owners;
pub mod placement;
mod quorum;
mod replica_set;
mod restart_risk;
pub mod restore_source;
pub mod roster;
pub mod topology;
pub mod words;
pub mod zeebe_metrics;

pub use balance::{Balance, BalanceRules};
pub use evenkeel_api::restart_risk::{GroupRisk, RestartRisk, RiskReason};
pub use freeze::{
    ATTEMPT_MS_MIN, FREEZE_MS_MAX, FREEZE_SCALE_MAX, distance, distance_scale, expected_pause, freeze_left,
    freeze_scale,
};
pub use group_health::{GroupHealth, ReplicaHealth, health_of_groups};
pub use lag::{LagVerdict, REPLICATION_LAG_BYTES_MAX, judge_lag};
pub use lead::Lead;
pub use load::{LOAD_WINDOW, Load};
pub use member::Member;
pub use owners::Owners;
pub use quorum::Quorum;
pub use replica_set::ReplicaSet;
pub use restart_risk::{restart_risk, restart_risk_among};
