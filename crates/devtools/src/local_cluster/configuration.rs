//! The configuration files of a local cluster.

use std::path::Path;

use anyhow::{Context, anyhow, bail};

use crate::local_cluster::{HOST, Plan, Ports, address};

/// As broker `from` sees them, or the gateway.
fn broker_list(plan: &Plan, from: Option<usize>) -> toml::Value {
    let is_last = |node: usize| node + 1 == plan.founders;
    let relay =
        |to: usize| plan.relays.get(to).filter(|_| from.is_some_and(|from| is_last(from) != is_last(to)));
    let brokers = plan.ports.brokers.iter().take(plan.founders).enumerate();
    brokers
        .map(|(node, (grpc, _))| format!("{node}={HOST}:{}", relay(node).unwrap_or(grpc)))
        .collect::<Vec<_>>()
        .into()
}

pub fn broker_config(plan: &Plan, cluster_id: &str, node: usize, threads: usize) -> String {
    let Plan { partitions, replication_factor, broker_settings, .. } = plan;
    let cluster = if node < plan.founders {
        let id = toml::Value::from(cluster_id);
        let brokers = broker_list(plan, Some(node));
        // There is no bootstrap delay, for a quick start. Data in a development cluster is expendable.
        format!(
            "id = {id}\nnode_id = {node}\nbrokers = {brokers}\nbootstrap_delay = \"0s\"\n\
             partitions = {partitions}\nreplication_factor = {replication_factor}"
        )
    } else {
        // Any of them may be down, or have left.
        let earlier: Vec<_> = plan.ports.brokers[..node].iter().map(|(grpc, _)| address(*grpc)).collect();
        format!("node_id = {node}\njoin = {}", toml::Value::from(earlier))
    };
    let (grpc, monitoring) = plan.ports.brokers[node];
    let directory = toml::Value::from(plan.broker_directory(node).display().to_string());
    format!(
        "# Broker {node} of a cluster started by `evenkeel dev`.\n[cluster]\n{cluster}\n\n\
         [network]\nhost = \"{HOST}\"\nport = {grpc}\nmonitoring_port = {monitoring}\n\n\
         [data]\ndirectory = {directory}\n\n\
         [limits]\nthreads = {threads}\n{broker_settings}"
    )
}

pub fn gateway_config(plan: &Plan, threads: usize) -> String {
    let Ports { gateway, api, monitoring, .. } = &plan.ports;
    let brokers = broker_list(plan, None);
    format!(
        "# Gateway of a cluster started by `evenkeel dev`.\n[cluster]\nbrokers = {brokers}\n\n\
         [network]\nhost = \"{HOST}\"\nport = {gateway}\napi_port = {api}\nmonitoring_port = {monitoring}\n\n\
         [limits]\nthreads = {threads}\n"
    )
}

/// The id of the data directory's cluster, or a new one: brokers reject another cluster's directory. Fails if
/// the plan changes the cluster's shape, since records would then be looked up in the wrong partitions.
pub fn cluster_id(plan: &Plan) -> anyhow::Result<String> {
    let file = plan.data_dir.join("broker-0.toml");
    let Ok(text) = std::fs::read_to_string(&file) else {
        return Ok(format!("dev-{}", &uuid::Uuid::new_v4().simple().to_string()[..8]));
    };
    let config: toml::Table = toml::from_str(&text).with_context(|| file.display().to_string())?;
    let section = config.get("cluster").and_then(toml::Value::as_table);
    let Some(section) = section else {
        bail!("{}: there is no [cluster]; restore it, or choose an empty --data-dir", file.display());
    };
    let number = |key| section.get(key).and_then(toml::Value::as_integer);
    let brokers = section.get("brokers").and_then(toml::Value::as_array).map(|list| list.len() as i64);
    let shape = [
        ("--brokers", plan.founders as i64, brokers),
        ("--partitions", i64::from(plan.partitions), number("partitions")),
        ("--replication-factor", i64::from(plan.replication_factor), number("replication_factor")),
    ];
    for (option, wanted, has) in shape {
        if let Some(has) = has.filter(|has| *has != wanted) {
            let directory = plan.data_dir.display();
            bail!(
                "{option} {wanted}: the cluster in {directory} began with {has}; give {option} {has}, or an empty --data-dir"
            );
        }
    }
    let id = section.get("id").and_then(toml::Value::as_str);
    id.map(str::to_owned).ok_or_else(|| {
        anyhow!("{}: cluster.id is missing; restore it, or choose an empty --data-dir", file.display())
    })
}

/// How many brokers have joined the directory's cluster, if it began with `founders`.
pub fn joined_brokers(data_dir: &Path, founders: u32) -> u32 {
    let has_joined = |node: &u32| {
        let text = std::fs::read_to_string(data_dir.join(format!("broker-{node}.toml"))).unwrap_or_default();
        let config: toml::Table = toml::from_str(&text).unwrap_or_default();
        config.get("cluster").is_some_and(|section| section.get("join").is_some())
    };
    (founders..).take_while(has_joined).count() as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(data_dir: &Path) -> Plan {
        let ports = Ports { gateway: 1, api: 2, monitoring: 3, brokers: vec![(10, 20), (11, 21)] };
        Plan::new(6, 2, data_dir.to_owned(), ports)
    }

    #[test]
    fn configuration_files_match_the_plan() {
        let expected = "# Broker 1 of a cluster started by `evenkeel dev`.\n[cluster]\nid = \"dev-1\"\nnode_id = 1\n\
            brokers = [\"0=127.0.0.1:10\", \"1=127.0.0.1:11\"]\nbootstrap_delay = \"0s\"\npartitions = 6\nreplication_factor = 2\n\n\
            [network]\nhost = \"127.0.0.1\"\nport = 11\nmonitoring_port = 21\n\n\
            [data]\ndirectory = \"/data/broker-1\"\n\n[limits]\nthreads = 2\n";
        assert_eq!(broker_config(&plan(Path::new("/data")), "dev-1", 1, 2), expected);
        let expected = "# Gateway of a cluster started by `evenkeel dev`.\n[cluster]\n\
            brokers = [\"0=127.0.0.1:10\", \"1=127.0.0.1:11\"]\n\n\
            [network]\nhost = \"127.0.0.1\"\nport = 1\napi_port = 2\nmonitoring_port = 3\n\n\
            [limits]\nthreads = 2\n";
        assert_eq!(gateway_config(&plan(Path::new("/data")), 2), expected);
    }

    #[test]
    fn a_later_broker_joins_and_is_found_again() {
        let directory = tempfile::tempdir().unwrap();
        let mut plan = plan(directory.path());
        let founder = broker_config(&plan, "dev-1", 1, 1);
        plan.ports.brokers.push((12, 22));
        assert_eq!(broker_config(&plan, "dev-1", 1, 1), founder);
        let joiner = broker_config(&plan, "dev-1", 2, 1);
        let section = "[cluster]\nnode_id = 2\njoin = [\"127.0.0.1:10\", \"127.0.0.1:11\"]\n\n";
        assert!(joiner.contains(section), "{joiner}");
        std::fs::write(directory.path().join("broker-1.toml"), founder).unwrap();
        std::fs::write(directory.path().join("broker-2.toml"), joiner).unwrap();
        assert_eq!([1, 2, 3].map(|founders| joined_brokers(directory.path(), founders)), [0, 1, 0]);
    }

    #[test]
    fn data_directory_keeps_its_id_and_shape() {
        let directory = tempfile::tempdir().unwrap();
        let mut plan = plan(directory.path());
        let first = cluster_id(&plan).unwrap();
        assert_ne!(cluster_id(&plan).unwrap(), first, "an empty directory has none yet");
        std::fs::write(directory.path().join("broker-0.toml"), broker_config(&plan, &first, 0, 1)).unwrap();
        assert_eq!(cluster_id(&plan).unwrap(), first);
        plan.partitions = 7;
        let error = cluster_id(&plan).unwrap_err().to_string();
        assert!(
            error.starts_with("--partitions 7: the cluster in ") && error.contains(" began with 6; give"),
            "{error}"
        );
    }
}
