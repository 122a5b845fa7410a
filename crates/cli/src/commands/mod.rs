//! The operator's commands, one module each, and the helpers that several of them share.

pub mod audit;
pub mod brokers;
mod ca;
pub mod check;
pub mod cluster;
pub mod configuration;
pub mod context;
pub mod doctor;
pub mod drain;
pub mod health;
pub mod installed;
mod live;
pub mod ownership;
pub mod partitions;
mod polling;
pub mod pre_stop;
pub mod probe;
pub mod rebalance;
pub mod records;
pub mod shell;
pub mod status;
pub mod tls;
pub mod token;
pub mod top;
pub mod verify;
pub mod version;
mod view;
