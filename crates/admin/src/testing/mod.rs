//! Fakes and fixtures for the tests of this crate and of the commands built on it.
#![allow(clippy::unwrap_used)]

mod fake_gateway;

use evenkeel_api::brokers;
use evenkeel_api::changes::{Change, ChangeRequest, ChangeStatus, MoveState, PlannedMove};
use evenkeel_api::rebalance::{Run, RunPartition};
use evenkeel_api::restart_risk::{GroupRisk, RestartRisk};
pub use evenkeel_cluster::health::example::topology;
use serde::Serialize;
use serde_json::Value;

pub use self::fake_gateway::{FakeGateway, serve_http};

/// Change 7, which moves a mebibyte of each of the first groups from broker 0 to broker 3.
pub fn change(status: ChangeStatus, copies: u32) -> Change {
    let planned = |partition_id| PlannedMove {
        partition_id,
        from: Some(0),
        to: Some(3),
        priority: Some(1),
        state: MoveState::Pending.into(),
        bytes: 1 << 20,
        bytes_done: 0,
        stalled: None,
    };
    Change {
        id: 7,
        status: status.into(),
        summary: "add broker 3".into(),
        request: ChangeRequest { add: vec![3], ..ChangeRequest::default() },
        requested_by: "ops".into(),
        started_at: None,
        ended_at: None,
        copies: copies as usize,
        copies_done: 0,
        bytes: u64::from(copies) << 20,
        bytes_done: 0,
        stalled: None,
        warnings: Vec::new(),
        moves: (0..copies).map(planned).collect(),
        splits: Vec::new(),
        priorities: Vec::new(),
        preferred_leaders: Vec::new(),
        plan: None,
        rebalance_id: None,
    }
}

/// The JSON of a default `T`, with these fields replaced.
pub fn complete<T: Default + Serialize>(fields: Value) -> Value {
    let mut whole = serde_json::to_value(T::default()).unwrap();
    whole.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    whole
}

/// Like [`complete`], and completes each element of the field `list` as an `Item`.
pub fn complete_list<T: Default + Serialize, Item: Default + Serialize>(list: &str, fields: Value) -> Value {
    let mut whole = complete::<T>(fields);
    for item in whole[list].as_array_mut().unwrap() {
        *item = complete::<Item>(item.take());
    }
    whole
}

/// A whole run, given the fields that matter.
pub fn run_json(fields: Value) -> Value {
    complete_list::<Run, RunPartition>("partitions", fields)
}

/// A run, given the fields that matter as JSON text.
pub fn parse_run(fields: &str) -> Run {
    serde_json::from_value(run_json(fields.parse().unwrap())).unwrap()
}

/// A whole restart risk, given the fields that matter.
pub fn risk_json(fields: Value) -> Value {
    complete_list::<RestartRisk, GroupRisk>("partitions", fields)
}

/// A whole list of brokers, given the fields that matter.
pub fn brokers_json(fields: Value) -> Value {
    complete_list::<brokers::BrokerList, brokers::Broker>("brokers", fields)
}
