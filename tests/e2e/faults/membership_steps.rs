//! A move, driven by hand in the gateway's place, so that faults strike between exact steps.

use evenkeel_cluster::map::{ClusterMap, Placed};
use evenkeel_harness::{Cluster, Load, holders, relaxed, settled, wait_until};
use evenkeel_protocol::NodeId;
use evenkeel_protocol::internal::v1::change_members_request::Step;
use evenkeel_protocol::internal::v1::change_members_response::Result as Outcome;
use evenkeel_protocol::internal::v1::membership_client::MembershipClient;
use evenkeel_protocol::internal::v1::{ChangeMembersRequest, GetMapRequest, GroupMembers, Swap};
use evenkeel_protocol::v1::Role;
use tonic::transport::{Channel, Endpoint};

fn service(cluster: &Cluster, node: usize) -> MembershipClient<Channel> {
    let url = format!("http://127.0.0.1:{}", cluster.ports.brokers[node].0);
    MembershipClient::new(Endpoint::from_shared(url).unwrap().connect_lazy())
}

async fn publish(cluster: &Cluster, map: &ClusterMap) {
    for node in 0..cluster.brokers.len() {
        wait_until(&format!("broker {node} to take map {}", map.head.version), async || {
            service(cluster, node).put_map(map.encode()).await.map_err(|status| status.to_string())
        })
        .await;
    }
}

/// The broker that leads partition 1, its term, and the members that it has committed outside joint consensus.
async fn leader(cluster: &Cluster) -> (usize, u64, GroupMembers) {
    wait_until("a leader with committed members", async || {
        let mut claims = Vec::new();
        for node in 0..cluster.brokers.len() {
            let replicas = cluster.status_of(node).await?.replicas.into_iter();
            let leading =
                replicas.filter(|replica| replica.partition_id == 1 && replica.role() == Role::Leader);
            claims.extend(leading.filter_map(|replica| Some((node, replica.term, replica.members?))));
        }
        match claims.into_iter().max_by_key(|(_, term, _)| *term) {
            Some(claim) if claim.2.committed && claim.2.next_voters.is_empty() => Ok(claim),
            other => Err(format!("{other:?}")),
        }
    })
    .await
}

/// Sends the step until it has taken effect, restarts the leader, and sends it again: as it was, and with the
/// new term. Returns its request.
async fn twice(
    cluster: &mut Cluster,
    map_version: u64,
    step: Step,
    is_done: impl Fn(&GroupMembers) -> bool,
) -> ChangeMembersRequest {
    let mut sent = None;
    let node = wait_until(&format!("{step:?} to take effect"), async || {
        let (node, term, members) = leader(cluster).await;
        if is_done(&members) {
            return Ok(node);
        }
        let request = ChangeMembersRequest {
            partition_id: 1,
            term,
            members_id: members.id,
            map_version,
            step: Some(step),
        };
        sent = Some(request);
        let response = service(cluster, node).change_members(request).await;
        let is_committed =
            response.as_ref().is_ok_and(|response| response.get_ref().result() == Outcome::Committed);
        if is_committed { Ok(node) } else { Err(format!("{response:?}")) }
    })
    .await;
    cluster.kill(node);
    cluster.restart(node);
    let request = sent.unwrap();
    assert_has_no_effect(cluster, request).await;
    assert!(is_done(&leader(cluster).await.2));
    request
}

async fn assert_has_no_effect(cluster: &Cluster, request: ChangeMembersRequest) {
    let (node, term, before) = leader(cluster).await;
    for request in [request, ChangeMembersRequest { term, ..request }] {
        service(cluster, node).change_members(request).await.unwrap();
    }
    assert_eq!(leader(cluster).await.2, before);
}

/// As in camunda/camunda 16870.
#[tokio::test(flavor = "multi_thread")]
async fn a_step_that_is_sent_again_after_a_restart_takes_effect_once() {
    let mut cluster = Cluster::start(relaxed(4, 1).broker("raft.lease", "1s")).await;
    let load = Load::with_retries(&cluster.client(), 1);
    load.progress(50).await;
    let ledger = load.stop().await;
    cluster.wait_for_map("the cluster map", |_| true).await;
    let mut map = wait_until("broker 0 to have the map", async || {
        let encoded = service(&cluster, 0).get_map(GetMapRequest::default()).await;
        let map = ClusterMap::decode(encoded.map_err(|status| status.to_string())?.get_ref()).unwrap();
        map.ok_or_else(|| "none".to_owned())
    })
    .await;
    cluster.gateways[0].kill();

    // Beyond whatever the gateway wrote last.
    map.head.version += 10;
    let version = map.head.version;
    let mut target = map.groups[1].replicas.clone();
    target[0] = Placed { node: NodeId(3), since: version, ..target[0] };
    map.groups[1].target = Some(target);
    publish(&cluster, &map).await;
    let add = twice(&mut cluster, version, Step::AddLearner(3), |members| members.learners == [3]).await;
    let remove =
        twice(&mut cluster, version, Step::RemoveLearner(3), |members| members.learners.is_empty()).await;
    assert_has_no_effect(&cluster, add).await;
    twice(&mut cluster, version, Step::AddLearner(3), |members| members.learners == [3]).await;
    assert_has_no_effect(&cluster, remove).await;
    let swap = Step::Swap(Swap { promote: Some(3), remove: Some(0) });
    twice(&mut cluster, version, swap, |members| members.voters == [1, 2, 3]).await;
    assert_has_no_effect(&cluster, add).await;

    map.head.version += 1;
    map.groups[1].replicas = map.groups[1].target.take().unwrap();
    publish(&cluster, &map).await;
    cluster.gateways[0].restart();
    cluster.wait_for_map("the brokers' newer map", |map| holders(map, 1) == [3, 1, 2]).await;
    settled(&cluster).await;
    cluster.give(1, 3).await;
    ledger.check(&cluster.client()).await;
}
