//! Clusters of three members with different histories. Each process keeps the file that it was first given.

use evenkeel_harness::{Cluster, RELAXED_PARK_TIMEOUT, Spec, command, wait_until};
use evenkeel_protocol::v1::Consistency;
use serde_json::json;

pub const PARTITIONS: u32 = 3;
const RECORDS: usize = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    AsFounded,
    GrownFromOne,
    /// The founders are stopped, and keep their directories.
    FoundersReplaced,
}

/// A healthy cluster with three replicas of some records.
pub struct Shaped {
    pub shape: Shape,
    pub cluster: Cluster,
    pub members: [usize; 3],
    pub uuid: String,
}

/// Declares a test for each [`Shape`] that is named, which calls the function `$test`. Name only shapes that take
/// different paths through the product.
macro_rules! on_shapes {
    ($test:ident: $($name:ident => $shape:ident),+) => {
        mod $test {
            use $crate::recovery::shapes::{Shape, Shaped};

            $(
                #[tokio::test(flavor = "multi_thread")]
                async fn $name() {
                    super::$test(Shaped::start(Shape::$shape).await).await;
                }
            )+
        }
    };
}
pub(super) use on_shapes;

impl Shaped {
    pub async fn start(shape: Shape) -> Self {
        let spec = Spec::new(if shape == Shape::GrownFromOne { 1 } else { 3 }, PARTITIONS);
        let mut cluster = Cluster::start(spec.gateway("routing.park_timeout", RELAXED_PARK_TIMEOUT)).await;
        let uuid = cluster.wait_for_version("0.5").await;
        // From here on, founders wait to be claimed. A busy machine may take longer than the default.
        cluster.brokers.iter_mut().for_each(|founder| founder.set("cluster.bootstrap_delay", "2m"));
        write(&cluster).await;
        let mut members = [0, 1, 2];
        match shape {
            Shape::AsFounded => {}
            Shape::GrownFromOne => {
                cluster.join(2).await;
                cluster.changes_api(0).apply(&json!({"add": [1, 2], "replicationFactor": 3})).await;
            }
            Shape::FoundersReplaced => {
                cluster.join(3).await;
                cluster.changes_api(0).apply(&json!({"add": [3, 4, 5], "remove": [0, 1, 2]})).await;
                (0..3).for_each(|node| cluster.kill(node));
                members = [3, 4, 5];
            }
        }
        until_recovered(&cluster, &members).await;
        Self { shape, cluster, members, uuid }
    }

    pub async fn until_recovered(&self) {
        until_recovered(&self.cluster, &self.members).await;
    }
}

pub fn keys() -> impl Iterator<Item = String> {
    (0..RECORDS).map(|number| format!("key-{number}"))
}

/// Each key is its own value.
pub async fn write(cluster: &Cluster) {
    let client = cluster.client();
    for key in keys() {
        client.put(key.clone(), key, None).await.unwrap();
    }
}

/// Runs a command once, which must succeed, and returns what it printed.
pub async fn succeeds(cluster: &Cluster, line: &str) -> String {
    let (code, printed) = command(cluster, line).await;
    assert_eq!(code, 0, "{line}: {printed}");
    printed
}

/// Waits until a command succeeds, and returns what it printed. This is for checks, and for requests that
/// the cluster refuses until it has recovered. Otherwise use [`succeeds`].
pub async fn until_succeeds(cluster: &Cluster, line: &str) -> String {
    wait_until(line, async || match command(cluster, line).await {
        (0, printed) => Ok(printed),
        (_, printed) => Err(printed),
    })
    .await
}

/// Gives up all lost writes, with the command that the refusal of a bare `--abandon` names.
pub async fn give_up_lost_writes(cluster: &Cluster) {
    wait_until("the lost writes to be given up", async || {
        let mut ended = command(cluster, "restore --abandon").await;
        if let Some((_, named)) = ended.1.split_once("`evenkeel restore --abandon ") {
            let line = format!("restore --abandon {}", named.split('`').next().unwrap());
            ended = command(cluster, &line).await;
        }
        if ended.0 == 0 { Ok(()) } else { Err(ended.1) }
    })
    .await;
}

/// Waits until these brokers act on the newest map, and have equal replicas of what [`write`] wrote.
pub async fn until_recovered(cluster: &Cluster, members: &[usize]) {
    let version = cluster.wait_for_map("a map", |_| true).await.version;
    for node in members {
        wait_until(&format!("broker {node} to recover"), async || {
            let status = cluster.status_of(*node).await?;
            let has_recovered =
                status.map_version >= version && status.replicas.iter().all(|of| !of.recovering);
            if has_recovered { Ok(()) } else { Err(format!("{status:?}")) }
        })
        .await;
    }
    until_succeeds(cluster, "health").await;
    until_succeeds(cluster, "verify").await;
    let client = cluster.client();
    for key in keys() {
        let record = client.get(key.clone(), Consistency::Linearizable).await.unwrap();
        assert_eq!(record.map(|record| record.value), Some(key.into()));
    }
}

/// A value of `cluster.brokers`, which numbers these brokers from 0.
pub fn addresses(cluster: &Cluster, nodes: impl IntoIterator<Item = usize>) -> String {
    let address = |(id, node): (usize, usize)| format!("{id}=127.0.0.1:{}", cluster.ports.brokers[node].0);
    nodes.into_iter().enumerate().map(address).collect::<Vec<_>>().join(",")
}

pub fn restart_gateway(cluster: &mut Cluster) {
    cluster.gateways[0].kill();
    cluster.gateways[0].restart();
}

/// Empties these founders' directories, and waits until they have bootstrapped a cluster. Returns its UUID.
pub async fn bootstrap_anew(cluster: &mut Cluster, founders: &[usize]) -> String {
    founders.iter().for_each(|node| cluster.lose_disk(*node));
    for &node in founders {
        cluster.brokers[node].set("cluster.bootstrap_delay", "0s");
        cluster.restart(node);
        cluster.brokers[node].environment.pop();
    }
    wait_until("a second cluster", async || {
        let mut uuid = String::new();
        for node in founders {
            uuid = Some(cluster.status_of(*node).await?.cluster_uuid)
                .filter(|uuid| !uuid.is_empty())
                .ok_or("no UUID")?;
        }
        Ok(uuid)
    })
    .await
}
