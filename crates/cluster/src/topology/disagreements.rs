//! Settings that must be the same on all brokers, and are not. Pure.

use std::collections::BTreeMap;

use evenkeel_protocol::internal::v1::{BrokerStatus, ReplicaPriority};
use evenkeel_protocol::v1::Disagreement;
use evenkeel_protocol::v1::disagreement::Value;

pub(super) fn among<'a>(statuses: impl Iterator<Item = &'a BrokerStatus>) -> Vec<Disagreement> {
    let mut by_setting: BTreeMap<&str, BTreeMap<&str, Vec<u64>>> = BTreeMap::new();
    for status in statuses {
        for setting in &status.settings {
            by_setting
                .entry(&setting.key)
                .or_default()
                .entry(&setting.value)
                .or_default()
                .push(status.node_id);
        }
    }
    let disagreement = |(setting, values): (&str, BTreeMap<&str, Vec<u64>>)| {
        let values = values.into_iter().map(|(value, node_ids)| Value { value: value.to_owned(), node_ids });
        let mut values: Vec<Value> = values.collect();
        values
            .sort_by_key(|value| (std::cmp::Reverse(value.node_ids.len()), value.node_ids.first().copied()));
        Disagreement { setting: setting.to_owned(), values }
    };
    by_setting.into_iter().filter(|(_, values)| values.len() > 1).map(disagreement).collect()
}

/// The priorities that most replicas report; of equally common ones, the first. They must not depend on who
/// leads, or each rebalance would undo the one before.
pub(super) fn prevailing<'a>(reported: &[&'a [ReplicaPriority]]) -> &'a [ReplicaPriority] {
    let count = |set: &&&[ReplicaPriority]| reported.iter().filter(|other| other == set).count();
    reported.iter().rev().max_by_key(count).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::internal::v1::SharedSetting;

    use super::*;

    #[test]
    fn only_settings_with_several_values_are_listed() {
        let status = |node_id, value: &str| {
            let setting = |key: &str, value: &str| SharedSetting { key: key.into(), value: value.into() };
            BrokerStatus {
                node_id,
                settings: vec![setting("same", "1"), setting("other", value)],
                ..Default::default()
            }
        };
        let statuses = [status(0, "a"), status(1, "b"), status(2, "b"), BrokerStatus::default()];
        let values = [("b", vec![1, 2]), ("a", vec![0])]
            .map(|(value, node_ids)| Value { value: value.into(), node_ids });
        assert_eq!(among(statuses.iter()), [Disagreement { setting: "other".into(), values: values.into() }]);
    }

    #[test]
    fn the_most_common_priorities_prevail() {
        let [old, new] = [1, 2].map(|priority| [ReplicaPriority { node_id: 0, priority }]);
        assert_eq!(prevailing(&[&new, &old, &old]), old);
        assert_eq!(prevailing(&[&new, &old]), new);
        assert_eq!(prevailing(&[]), []);
    }
}
