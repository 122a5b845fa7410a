//! The table of faults.

mod disks;
mod flood;
mod packets;
mod processes;

use std::ops::RangeInclusive;
use std::time::Duration;

use futures::future::LocalBoxFuture;

pub use self::packets::OVER_RATE;
use super::cluster::Cluster;
use super::findings::Category;
use super::shape::Shape;

/// Which of a victim's packets are dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    Out,
    In,
    Both,
}

/// What the seed has chosen for one fault, which uses what it needs.
#[derive(Clone, Copy, Debug)]
pub struct Draw {
    pub broker: usize,
    /// Another broker.
    pub other: usize,
    /// Any machine.
    pub gateway: usize,
    pub direction: Direction,
    pub lasts: Duration,
    /// For further choices.
    pub seed: u64,
}

pub struct Fault {
    /// Words in capitals stand for the fields of [`Draw`].
    pub name: &'static str,
    pub suits: fn(&Shape) -> bool,
    pub lasts_ms: RangeInclusive<u64>,
    /// Where the waits of writes are counted, if the fault is a single failure.
    pub category: Option<Category>,
    /// Causes the fault, and ends it. All processes run afterwards, and the cluster must recover by itself.
    pub inject: for<'a> fn(&'a mut Cluster, Draw) -> LocalBoxFuture<'a, ()>,
}

const INSTANT: RangeInclusive<u64> = 0..=0;
/// Includes times longer than any failover should take, so that a slow one shows.
const BRIEF: RangeInclusive<u64> = 300..=5_000;
/// A half-failure lasts until the cluster must have worked around it.
const LASTING: RangeInclusive<u64> = 4_000..=15_000;
/// Long enough for the verdict to be held against failing requests.
const UNNOTICED: RangeInclusive<u64> = 16_000..=19_000;

pub static FAULTS: &[Fault] = &[
    Fault {
        name: "broker BROKER is killed",
        suits: |_| true,
        lasts_ms: BRIEF,
        category: Some(Category::BrokerKilled),
        inject: |cluster, draw| Box::pin(processes::kill(cluster, vec![draw.broker], draw)),
    },
    Fault {
        name: "all brokers but BROKER are killed",
        suits: |_| true,
        lasts_ms: BRIEF,
        category: None,
        inject: |cluster, draw| Box::pin(processes::kill_most(cluster, draw)),
    },
    Fault {
        name: "the separate gateway is killed",
        suits: |shape| shape.separate_gateway,
        lasts_ms: BRIEF,
        category: Some(Category::GatewayKilled),
        inject: |cluster, draw| Box::pin(processes::kill(cluster, vec![cluster.shape.brokers()], draw)),
    },
    Fault {
        name: "everything is killed",
        suits: |_| true,
        lasts_ms: INSTANT,
        category: None,
        inject: |cluster, _| Box::pin(processes::kill_all(cluster)),
    },
    Fault {
        name: "broker BROKER is paused",
        suits: |_| true,
        lasts_ms: BRIEF,
        category: Some(Category::BrokerPaused),
        inject: |cluster, draw| Box::pin(processes::pause(cluster, draw.broker, draw)),
    },
    Fault {
        name: "the separate gateway is paused",
        suits: |shape| shape.separate_gateway,
        lasts_ms: BRIEF,
        category: Some(Category::GatewayPausedOrCutOff),
        inject: |cluster, draw| Box::pin(processes::pause(cluster, cluster.shape.brokers(), draw)),
    },
    Fault {
        name: "a program floods the cluster",
        suits: |_| true,
        lasts_ms: BRIEF,
        category: None,
        inject: |cluster, draw| Box::pin(flood::flood(cluster, draw)),
    },
    Fault {
        name: "one machine after another is restarted",
        suits: |_| true,
        lasts_ms: INSTANT,
        category: None,
        inject: |cluster, _| Box::pin(processes::roll(cluster)),
    },
    Fault {
        name: "broker BROKER is cut off from the other brokers (DIRECTION)",
        suits: |_| true,
        lasts_ms: BRIEF,
        category: Some(Category::BrokerCutOff),
        inject: |cluster, draw| Box::pin(packets::cut_from_brokers(cluster, draw)),
    },
    Fault {
        name: "broker BROKER is cut off from everything (DIRECTION)",
        suits: |_| true,
        lasts_ms: BRIEF,
        category: Some(Category::BrokerCutOff),
        inject: |cluster, draw| Box::pin(packets::isolate(cluster, draw)),
    },
    Fault {
        name: "broker BROKER is cut off from broker OTHER (DIRECTION)",
        suits: |_| true,
        lasts_ms: LASTING,
        category: Some(Category::BrokerCutOff),
        inject: |cluster, draw| Box::pin(packets::between_brokers(cluster, draw, "")),
    },
    Fault {
        name: "the separate gateway is cut off from broker BROKER (DIRECTION)",
        suits: |shape| shape.separate_gateway,
        lasts_ms: LASTING,
        category: Some(Category::GatewayCutFromBroker),
        inject: |cluster, draw| Box::pin(packets::between_gateway_and_broker(cluster, draw, "")),
    },
    Fault {
        name: "gateway GATEWAY is cut off from its clients (DIRECTION)",
        suits: |_| true,
        lasts_ms: BRIEF,
        category: Some(Category::GatewayPausedOrCutOff),
        inject: |cluster, draw| Box::pin(packets::cut_from_clients(cluster, draw, "")),
    },
    Fault {
        name: "a firewall drops gRPC to gateway GATEWAY (DIRECTION)",
        suits: |_| true,
        lasts_ms: BRIEF,
        category: Some(Category::GatewayPausedOrCutOff),
        inject: |cluster, draw| Box::pin(packets::close_gateway_port(cluster, draw)),
    },
    Fault {
        name: "a firewall of broker BROKER drops calls to the brokers' port (DIRECTION)",
        suits: |_| true,
        lasts_ms: LASTING,
        category: None,
        inject: |cluster, draw| Box::pin(packets::close_broker_port(cluster, draw)),
    },
    Fault {
        name: "broker BROKER loses large packets of broker OTHER (DIRECTION)",
        suits: |_| true,
        lasts_ms: UNNOTICED,
        category: None,
        inject: |cluster, draw| Box::pin(packets::between_brokers(cluster, draw, packets::LARGE)),
    },
    Fault {
        name: "the separate gateway loses large packets of broker BROKER (DIRECTION)",
        suits: |shape| shape.separate_gateway,
        lasts_ms: UNNOTICED,
        category: None,
        inject: |cluster, draw| Box::pin(packets::between_gateway_and_broker(cluster, draw, packets::LARGE)),
    },
    Fault {
        name: "the link of broker BROKER to broker OTHER is congested (DIRECTION)",
        suits: |_| true,
        lasts_ms: LASTING,
        category: None,
        inject: |cluster, draw| Box::pin(packets::between_brokers(cluster, draw, packets::OVER_RATE)),
    },
    Fault {
        name: "the disk of broker BROKER is full",
        suits: |_| true,
        lasts_ms: BRIEF,
        category: None,
        inject: |cluster, draw| Box::pin(disks::fill(cluster, draw)),
    },
    Fault {
        name: "the disk of broker BROKER is slow",
        suits: |_| true,
        lasts_ms: LASTING,
        category: None,
        inject: |cluster, draw| Box::pin(disks::slow_down(cluster, draw)),
    },
    Fault {
        name: "a bit flips in the active segment of broker BROKER",
        suits: |_| true,
        lasts_ms: INSTANT,
        category: None,
        inject: |cluster, draw| Box::pin(disks::flip_bit(cluster, draw, disks::Segment::Active)),
    },
    Fault {
        name: "a bit flips in a sealed segment of broker BROKER",
        suits: |shape| shape.snapshot_after.is_some(),
        lasts_ms: INSTANT,
        category: None,
        inject: |cluster, draw| Box::pin(disks::flip_bit(cluster, draw, disks::Segment::Sealed)),
    },
    Fault {
        name: "the disk of broker BROKER is emptied",
        suits: Shape::is_redundant,
        lasts_ms: BRIEF,
        category: Some(Category::BrokerKilled),
        inject: |cluster, draw| Box::pin(disks::empty(cluster, draw)),
    },
    Fault {
        name: "broker BROKER is put back to an old copy of its data",
        suits: Shape::is_redundant,
        lasts_ms: BRIEF,
        category: None,
        inject: |cluster, draw| Box::pin(disks::revert(cluster, draw)),
    },
    Fault {
        name: "a reverted machine returns before those with the newest writes",
        suits: |shape| shape.is_redundant() && !shape.is_small(),
        lasts_ms: LASTING,
        category: None,
        inject: |cluster, draw| {
            Box::pin(disks::revert_among_laggards(cluster, draw, disks::Reverted::Directory))
        },
    },
    Fault {
        name: "an incomplete copy returns before those with the newest writes",
        suits: |shape| shape.is_redundant() && !shape.is_small(),
        lasts_ms: LASTING,
        category: None,
        inject: |cluster, draw| Box::pin(disks::revert_among_laggards(cluster, draw, disks::Reverted::Wal)),
    },
];
