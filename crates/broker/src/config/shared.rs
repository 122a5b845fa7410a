//! The settings that must be the same on all brokers, in a form that can be compared and shown.

use evenkeel_protocol::internal::v1::SharedSetting;

use crate::config::{Options, Validated};

/// What all brokers must agree on for as long as they run.
pub fn of(options: &Options) -> Vec<SharedSetting> {
    // Names only: URLs may hold passwords, and directories may differ between machines.
    let mut exporters: Vec<&str> = options.exporters.iter().map(|exporter| exporter.name.as_str()).collect();
    exporters.sort_unstable();
    let duration = |duration| humantime::format_duration(duration).to_string();
    to_wire([
        ("raft.priority_election", options.raft.priority_election.to_string()),
        ("raft.heartbeat_interval", duration(options.raft.heartbeat_interval)),
        ("raft.lease", duration(options.raft.lease)),
        ("raft.stagger", duration(options.raft.stagger)),
        ("exporters", format!("[{}]", exporters.join(", "))),
    ])
}

/// What they must agree on only until the cluster has a map. A joiner has none of these.
pub fn of_seed(options: &Options, validated: &Validated) -> Vec<SharedSetting> {
    let Some(distribution) = &validated.distribution else { return Vec::new() };
    let (mut replicas, mut priorities) = (Vec::new(), Vec::new());
    for partition in distribution.partitions() {
        let mut set = distribution.replicas(partition).to_vec();
        set.sort_by_key(|replica| replica.node);
        replicas.extend(set.iter().map(|replica| replica.node.0));
        priorities.extend(set.iter().map(|replica| u64::from(replica.priority.0)));
    }
    to_wire([
        ("cluster.id", options.cluster.id.clone()),
        ("cluster.brokers", format!("{} brokers", validated.brokers.len())),
        ("cluster.partitions", options.cluster.partitions.to_string()),
        ("cluster.replication_factor", options.cluster.replication_factor.to_string()),
        ("partitioning (replicas)", checksum(&replicas)),
        ("partitioning (priorities)", checksum(&priorities)),
    ])
}

fn to_wire<const N: usize>(settings: [(&str, String); N]) -> Vec<SharedSetting> {
    settings.into_iter().map(|(key, value)| SharedSetting { key: key.into(), value }).collect()
}

fn checksum(numbers: &[u64]) -> String {
    let crc = numbers.iter().fold(0, |crc, number| crc32c::crc32c_append(crc, &number.to_le_bytes()));
    format!("checksum {crc:08x}")
}

/// One phrase for each setting that both brokers report with different values.
pub fn differences(ours: &[SharedSetting], theirs: &[SharedSetting]) -> Vec<String> {
    let difference = |our: &SharedSetting| {
        let their = theirs.iter().find(|their| their.key == our.key && their.value != our.value)?;
        Some(format!("{} is {} here and {} there", our.key, our.value, their.value.escape_debug()))
    };
    ours.iter().filter_map(difference).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(extra: &str) -> Vec<SharedSetting> {
        let cluster = "[cluster]\nbrokers = ['0=a:1', '1=b:1']\npartitions = 1\nreplication_factor = 2\n";
        let options: Options = toml::from_str(&format!("{cluster}{extra}")).unwrap();
        [of_seed(&options, &options.validate().unwrap()), of(&options)].concat()
    }

    #[test]
    fn only_the_setting_that_differs_is_named() {
        let fixed = |nodes| {
            format!("[partitioning]\nscheme = 'fixed'\nfixed = [{{ partition_id = 1, nodes = {nodes} }}]")
        };
        let table = [
            (fixed("['1=1', '0=2']"), None),
            ("[raft]\nrest_after = '2s'".to_owned(), None),
            ("[raft]\nlease = '2s'".to_owned(), Some("raft.lease is 500ms here and 2s there")),
            (fixed("['0=1', '1=2']"), Some("partitioning (priorities) is checksum")),
            ("id = 'other'".to_owned(), Some("cluster.id is evenkeel here and other there")),
            (
                "[[exporters]]\nname = 'f'\nkind = 'json-lines'\ndirectory = 'e'".to_owned(),
                Some("exporters is [] here and [f]"),
            ),
        ];
        for (extra, expected) in table {
            let found = differences(&settings(""), &settings(&extra));
            assert_eq!(found.len(), usize::from(expected.is_some()), "{extra}: {found:?}");
            assert!(expected.is_none_or(|expected| found[0].starts_with(expected)), "{found:?}");
        }
    }
}
