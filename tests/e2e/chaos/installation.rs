//! Installs a cluster as `deploy/README.md` says, with `--root` in place of ssh and systemd.

use std::path::{Path, PathBuf};

use evenkeel_harness::{Process, set};

use super::network::End;
use super::selection;
use super::shape::Shape;
use super::site::{BROKER_PORT, CLUSTER, address, run_in};

/// The holder of a token with prefixes, what it may write, and what it may only read.
pub const TENANT: &str = "tenant";
pub const TENANT_WRITES: &str = "tenant/";
pub const TENANT_READS: &str = "public/";
/// Goes with frequent snapshots, so that segments are sealed and deleted.
const SMALL_SEGMENT_BYTES: u32 = 1 << 20;
pub const GATEWAY_CONFIG: &str = "gateway.toml";
const GATEWAY_FILES: &str = "gateway";

/// Relative to the cluster's folder.
pub fn config_file(broker: usize) -> String {
    format!("machine-{broker}/etc/evenkeel/broker.toml")
}

/// Where a broker's disk is mounted.
pub fn mount_point(folder: &Path, broker: usize) -> PathBuf {
    folder.join(format!("machine-{broker}/var/lib/evenkeel"))
}

/// Writes the files of all machines.
pub async fn install(shape: &Shape, folder: &Path) {
    let host = |machine| End::Machine(machine).address().to_string();
    let founders: Vec<String> = (0..shape.founders).map(host).collect();
    let mut lines = vec![
        format!("init {CLUSTER} --partitions {} --host {}", shape.first_partitions, founders.join(",")),
        format!(
            "token {TENANT} --role write --prefix {TENANT_WRITES} --read-prefix {TENANT_READS} \
             --out {CLUSTER}/{TENANT}.token >> {CLUSTER}/tokens"
        ),
    ];
    lines.extend(
        (shape.founders..shape.brokers()).map(|spare| format!("init {CLUSTER} --add {}", host(spare))),
    );
    lines
        .extend((0..shape.brokers()).map(|n| format!("install {CLUSTER}/broker-{n}.tar --root machine-{n}")));
    if shape.separate_gateway {
        lines.push(format!(
            "tls issue {CLUSTER} gateway --role gateway --host {},localhost",
            host(shape.brokers())
        ));
        std::fs::write(folder.join(GATEWAY_CONFIG), gateway_config(shape, folder).to_string()).unwrap();
    }
    for line in lines {
        run_in(folder, &line).await.output().unwrap();
    }
    // The founders' bundles are older than the tenant's token.
    for founder in 0..shape.founders {
        let installed = folder.join(config_file(founder)).with_file_name("tokens");
        std::fs::copy(folder.join(CLUSTER).join("tokens"), installed).unwrap();
    }
    if shape.separate_gateway {
        let (from, to) = (folder.join(CLUSTER), folder.join(GATEWAY_FILES));
        std::fs::create_dir(&to).unwrap();
        for name in ["ca.crt", "tokens"] {
            std::fs::copy(from.join(name), to.join(name)).unwrap();
        }
        for name in ["gateway.crt", "gateway.key"] {
            std::fs::rename(from.join(name), to.join(name)).unwrap();
        }
    }
    // Clients get the next CA first, as the command says. The operator brings it to the machines during the round.
    if selection::includes("replace the CA") {
        run_in(folder, &format!("tls renew {CLUSTER} --new-ca")).await.output().unwrap();
    }
}

fn gateway_config(shape: &Shape, folder: &Path) -> toml::Table {
    let file = |name| folder.join(GATEWAY_FILES).join(name).display().to_string();
    let founders = (0..shape.founders).map(|broker| format!("{broker}={}", address(broker, BROKER_PORT)));
    let mut config = toml::Table::new();
    set(&mut config, "cluster.brokers", founders.collect::<Vec<_>>());
    set(&mut config, "network.host", "0.0.0.0");
    set(&mut config, "tls.certificate_file", file("gateway.crt"));
    set(&mut config, "tls.key_file", file("gateway.key"));
    set(&mut config, "tls.ca_file", file("ca.crt"));
    set(&mut config, "auth.tokens_file", file("tokens"));
    config
}

/// The process of a machine, not yet started. What the shape sets is in variables, as in `broker.env`.
pub fn process(shape: &Shape, folder: &Path, machine: usize) -> Process {
    let new = |role: &str, config: &str| {
        let (name, config) = (format!("{role}-{machine}"), folder.join(config));
        let args = [role.as_ref(), "--config".as_ref(), config.as_os_str(), "--stop-with-stdin".as_ref()];
        Process::new(&name, args, &folder.join(format!("{name}.log")))
    };
    if machine == shape.brokers() {
        return new("gateway", GATEWAY_CONFIG);
    }
    let mut broker = new("broker", &config_file(machine));
    if machine < shape.founders {
        broker.set("cluster.replication_factor", shape.replication_factor);
    }
    if let Some(zone) = shape.zone(machine) {
        broker.set("cluster.zone", format!("zone-{zone}"));
    }
    if let Some(entries) = shape.snapshot_after {
        broker.set("raft.snapshot_after_entries", entries);
        broker.set("raft.log_entries_kept", entries / 10);
        broker.set("data.segment_bytes_max", SMALL_SEGMENT_BYTES);
    }
    broker
}
