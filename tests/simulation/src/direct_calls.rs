//! Calls that go to a broker without the gateway: transfers to any target, and reads from deposed leaders.

use std::collections::BTreeSet;
use std::time::Duration;

use evenkeel_protocol::Epoch;
use evenkeel_protocol::internal::v1::broker_client::BrokerClient;
use evenkeel_protocol::internal::v1::broker_get_response::Result as Got;
use evenkeel_protocol::internal::v1::step_down_response::Result as StepDown;
use evenkeel_protocol::internal::v1::{BrokerGetRequest, StepDownRequest};
use evenkeel_test_support::history::{Reply, Request};
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint};

use crate::checker::Shared;
use crate::clients::{keys_of, stored};
use crate::rng::SeededRng;
use crate::{machine, network};

/// The number of the client that reads from deposed leaders.
const READER: u64 = 99;

fn broker(node: usize) -> Option<BrokerClient<Channel>> {
    let endpoint = Endpoint::from_shared(format!("http://{}:{}", machine::name(node), machine::PORT)).ok()?;
    let endpoint = endpoint.connect_timeout(Duration::from_secs(1)).timeout(Duration::from_secs(8));
    Some(BrokerClient::new(network::dialer().channel(endpoint)))
}

/// The brokers that believe that they lead the partition, from the oldest epoch to the newest.
fn leaders(shared: &Shared, partition: u32) -> Vec<usize> {
    let mut epochs: Vec<_> =
        shared.lock().replicas_of(partition).iter().filter_map(|(_, seen)| seen.leads).collect();
    epochs.sort();
    epochs.into_iter().map(|epoch| epoch.node.0 as usize).collect()
}

/// Asks the leader of a partition to hand it to a random broker, which sometimes has no replica of it.
pub async fn transfer(shared: &Shared, rng: &mut SeededRng, brokers: usize, partitions: u32) {
    let partition = 1 + rng.index(partitions as usize) as u32;
    let members = shared.lock().groups[partition as usize].voters();
    let target = if rng.percent(10) { rng.index(brokers) } else { members[rng.index(members.len())] };
    transfer_to(shared, rng, partition, target).await;
}

/// Asks leaders to hand over to their learners, which must not lead.
pub async fn transfer_to_learners(shared: Shared, mut rng: SeededRng) {
    while !shared.lock().quiet {
        tokio::time::sleep(rng.millis(10, 150)).await;
        let groups = shared.lock().groups.len();
        let group = rng.index(groups);
        let learner = shared.lock().groups[group].safety.memberships.committed.learners.first().copied();
        if let Some(learner) = learner {
            transfer_to(&shared, &mut rng, group as u32, learner).await;
        }
    }
}

pub async fn transfer_to(shared: &Shared, rng: &mut SeededRng, partition: u32, target: usize) {
    let leaders = leaders(shared, partition);
    let Some(&leader) = leaders.get(rng.index(leaders.len())).filter(|leader| **leader != target) else {
        return;
    };
    let Some(mut client) = broker(leader) else { return };
    let ask =
        StepDownRequest { partition_id: partition, candidates: vec![target as u64], ..Default::default() };
    let Ok(Ok(reply)) = timeout(Duration::from_secs(9), client.step_down(ask)).await else { return };
    let (reply, mut checker) = (reply.into_inner(), shared.lock());
    let result = reply.result();
    checker.note(&format!(
        "operator: partition {partition} from {leader} to {target}: {result:?} {}",
        reply.detail
    ));
    if result == StepDown::Transferred {
        checker.claimed(partition, reply.term, reply.to.unwrap_or(target as u64));
    }
}

/// Reads from leaders that have a successor, as a second gateway would that has not heard of the successor.
/// The one real gateway hardly ever does.
pub async fn read_from_deposed_leaders(shared: Shared, mut rng: SeededRng, partitions: u32) {
    let mut tried = BTreeSet::new();
    while !shared.lock().quiet {
        tokio::time::sleep(rng.millis(5, 25)).await;
        for partition in 1..=partitions {
            let [deposed, _, ..] = leaders(&shared, partition)[..] else { continue };
            // At once when the successor can take writes, since a lease would soon be over.
            let is_due =
                tried.insert((partition, superseded(&shared, partition, deposed))) || rng.percent(10);
            let keys: Vec<String> = keys_of(partition, partitions).collect();
            if let Some(key) = keys.get(rng.index(keys.len())).filter(|_| is_due) {
                tokio::spawn(read(shared.clone(), deposed, partition, key.clone()));
            }
        }
    }
}

/// The epoch in which the broker believes that it leads, if an entry of a later one is committed.
fn superseded(shared: &Shared, partition: u32, node: usize) -> Option<Epoch> {
    let replicas = shared.lock().replicas_of(partition);
    let own = replicas.iter().filter_map(|(_, seen)| seen.leads).find(|epoch| epoch.node.0 == node as u64);
    own.filter(|_| replicas.iter().any(|(_, seen)| seen.committed_of > own))
}

async fn read(shared: Shared, node: usize, partition: u32, key: String) {
    let Some(mut client) = broker(node) else { return };
    let operation = shared.lock().ledger(partition).call(READER, &key, Request::Get);
    shared.lock().count("reads from deposed leaders");
    let before = superseded(&shared, partition, node);
    let get = BrokerGetRequest {
        partition_id: partition,
        key: key.clone().into(),
        stale: false,
        value_bytes_max: 0,
    };
    let Ok(Ok(reply)) = timeout(Duration::from_secs(2), client.get(get)).await else { return };
    let was_superseded = before.is_some() && before == superseded(&shared, partition, node);
    let mut checker = shared.lock();
    // This call names no cluster, so a broker that has got a foreign disk since then cannot refuse it.
    if let Some(Got::Found(found)) = reply.into_inner().result.filter(|_| !checker.is_on_foreign_disk(node)) {
        if was_superseded && checker.judge_reads && !checker.is_harmed(partition) {
            checker.fail(format!(
                "partition {partition}: broker {node} served a read while its successor could write"
            ));
        }
        let reply = Reply::Read(found.record.map(|record| stored(&record.into())));
        checker.reply(partition, operation, &format!("broker {node} {key}"), reply);
    }
}
