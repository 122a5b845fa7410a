//! Faults of the network. `matching` is an nftables expression for the packets to drop; an empty one matches all.

use tokio::time::sleep;

use super::{Direction, Draw};
use crate::chaos::cluster::Cluster;
use crate::chaos::network::End;
use crate::chaos::site::{BROKER_PORT, GATEWAY_PORT};

/// As on a path whose MTU is too small. Heartbeats pass.
pub const LARGE: &str = "meta length > 1000";
/// A fraction of what the workloads send.
pub const OVER_RATE: &str = "limit rate over 20 kbytes/second";

async fn drop_packets(
    cluster: &Cluster,
    victim: usize,
    others: impl IntoIterator<Item = End>,
    draw: Draw,
    matching: &str,
) {
    let victim = End::Machine(victim);
    for other in others.into_iter().filter(|other| *other != victim) {
        if draw.direction != Direction::In {
            cluster.network.drop_packets(victim, other, matching);
        }
        if draw.direction != Direction::Out {
            cluster.network.drop_packets(other, victim, matching);
        }
    }
    sleep(draw.lasts).await;
    cluster.network.heal();
}

pub async fn cut_from_brokers(cluster: &Cluster, draw: Draw) {
    drop_packets(cluster, draw.broker, (0..cluster.shape.brokers()).map(End::Machine), draw, "").await;
}

pub async fn isolate(cluster: &Cluster, draw: Draw) {
    drop_packets(cluster, draw.broker, cluster.network.ends(), draw, "").await;
}

pub async fn between_brokers(cluster: &Cluster, draw: Draw, matching: &str) {
    drop_packets(cluster, draw.broker, [End::Machine(draw.other)], draw, matching).await;
}

pub async fn between_gateway_and_broker(cluster: &Cluster, draw: Draw, matching: &str) {
    drop_packets(cluster, cluster.shape.brokers(), [End::Machine(draw.broker)], draw, matching).await;
}

pub async fn cut_from_clients(cluster: &Cluster, draw: Draw, matching: &str) {
    drop_packets(cluster, draw.gateway, [End::Clients], draw, matching).await;
}

/// The HTTP ports stay open.
pub async fn close_gateway_port(cluster: &Cluster, draw: Draw) {
    let side = if draw.direction == Direction::Out { "sport" } else { "dport" };
    cut_from_clients(cluster, draw, &format!("tcp {side} {GATEWAY_PORT}")).await;
}

/// Connections that were opened in the other direction keep working.
pub async fn close_broker_port(cluster: &Cluster, draw: Draw) {
    let machines = (0..cluster.shape.machines()).map(End::Machine);
    drop_packets(cluster, draw.broker, machines, draw, &format!("tcp dport {BROKER_PORT}")).await;
}
