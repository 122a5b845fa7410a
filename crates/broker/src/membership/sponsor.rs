//! The seed's side of `cluster.join`: checks a broker that asks to be listed, and reports it to the gateways.

use std::sync::Arc;
use std::time::Duration;

use evenkeel_protocol::internal::v1::{EncodedMap, JoinRequest, joining_server};
use evenkeel_protocol::{ClusterUuid, NodeId};
use tonic::{Request, Response, Status};

use super::handshake::Handshake;
use super::peering::Peering;
use crate::config::{BrokerAddress, is_name};
use crate::identity::rules::Member;

/// A broker that takes longer than this to say who it is counts as down.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The gRPC service `Joining`.
pub struct Sponsor {
    pub handshake: Arc<Handshake>,
    pub peering: Peering,
}

#[tonic::async_trait]
impl joining_server::Joining for Sponsor {
    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<EncodedMap>, Status> {
        let (request, Handshake { identity, gossip, status, .. }) = (request.into_inner(), &*self.handshake);
        let (node, map) = (NodeId(request.node_id), gossip.maps.current());
        check(&request, &identity.get(), map.head.version)?;
        let listed = map.brokers.get(&node).map(|entry| (entry.uuid.clone(), entry.address.clone()));
        let pending = status.joiners().pending(&map).into_iter().find(|other| other.node_id == node.0);
        let holders = listed.into_iter().chain(pending.map(|other| (other.broker_uuid, other.address)));
        let holders = holders.map(|(uuid, address)| self.check_holder(&request, uuid, address));
        futures::future::try_join_all(holders).await?;
        if !request.broker_uuid.is_empty() {
            status.note_joiner(request);
        }
        Ok(Response::new(map.encode()))
    }
}

impl Sponsor {
    /// Refuses the request if the broker that had its id still responds. One that is down may be replaced: the
    /// new one rebuilds its replicas.
    async fn check_holder(&self, request: &JoinRequest, uuid: String, address: String) -> Result<(), Status> {
        let is_same_address = address == request.address;
        if is_same_address && uuid == request.broker_uuid && !uuid.is_empty() {
            return Ok(());
        }
        let node = NodeId(request.node_id);
        let Ok(holder) = self.peering.dial(node, self.peering.address(node, &address)) else { return Ok(()) };
        let mut client = holder.handshake_client();
        let Ok(Ok(theirs)) = tokio::time::timeout(PROBE_TIMEOUT, client.hello(self.handshake.own())).await
        else {
            return Ok(());
        };
        let (theirs, ours) = (theirs.into_inner(), ClusterUuid::to_wire(self.handshake.identity.uuid()));
        let is_other = theirs.node_id == node.0 && theirs.broker_uuid != request.broker_uuid;
        if is_other && theirs.cluster_uuid == ours { Err(in_use(node, &address)) } else { Ok(()) }
    }
}

fn in_use(node: NodeId, holder: &str) -> Status {
    Status::already_exists(format!(
        "cluster.node_id = {node} is in use by the running broker at {holder}; choose another id, or stop that broker"
    ))
}

/// Everything that needs no other broker. Pure.
fn check(request: &JoinRequest, me: &Member, map_version: u64) -> Result<(), Status> {
    let is_uuid = |text: &str| text.is_empty() || uuid::Uuid::try_parse(text).is_ok();
    let is_zone = request.zone.is_empty() || is_name(&request.zone);
    let is_address = BrokerAddress::parse(&request.address).is_some();
    if !(is_uuid(&request.broker_uuid) && is_uuid(&request.cluster_uuid) && is_zone && is_address) {
        return Err(Status::invalid_argument("the request has a malformed address, zone or UUID"));
    }
    if let (Some(ours), Some(theirs)) = (me.cluster.uuid, ClusterUuid::from_wire(&request.cluster_uuid))
        && ours != theirs
    {
        return Err(Status::failed_precondition(format!(
            "it belongs to cluster {ours}, and this broker's data directory to cluster {theirs}; correct cluster.join, or move \
             data.directory aside and keep it"
        )));
    }
    if NodeId(request.node_id) == me.node && request.broker_uuid != me.folder.to_string() {
        return Err(in_use(me.node, "that address"));
    }
    if map_version == 0 {
        return Err(Status::unavailable(
            "the cluster has no map yet; a gateway stores it once all brokers run with the same priorities",
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use evenkeel_raft_storage::data_dir::ClusterIdentity;
    use tonic::Code;
    use uuid::Uuid;

    use super::*;

    #[test]
    fn a_refusal_names_its_reason_and_only_lasting_ones_are_final() {
        struct Case {
            request: JoinRequest,
            me: Member,
            map_version: u64,
        }
        type Change = fn(&mut Case);
        let table: [(Change, Code, &str); 6] = [
            (|_| {}, Code::Ok, ""),
            (|c| c.request.node_id = 0, Code::AlreadyExists, "cluster.node_id = 0 is in use"),
            (|c| c.request.address = "a b:1".into(), Code::InvalidArgument, "malformed"),
            (|c| c.request.zone = "a\nb".into(), Code::InvalidArgument, "malformed"),
            (
                |c| c.request.cluster_uuid = Uuid::from_u128(9).to_string(),
                Code::FailedPrecondition,
                "move data.directory aside",
            ),
            (|c| c.map_version = 0, Code::Unavailable, "no map yet"),
        ];
        for (change, code, part) in table {
            let version = evenkeel_protocol::ClusterVersion::NEWEST;
            let cluster = ClusterIdentity {
                uuid: Some(ClusterUuid(Uuid::from_u128(1))),
                version,
                ..Default::default()
            };
            let request = JoinRequest {
                node_id: 3,
                address: "b3:1".into(),
                cluster_version_max: version.to_wire(),
                ..Default::default()
            };
            let me = Member { node: NodeId(0), folder: Uuid::from_u128(2), cluster, version_max: version };
            let mut case = Case { request, me, map_version: 1 };
            change(&mut case);
            let found = check(&case.request, &case.me, case.map_version).err().unwrap_or(Status::ok(""));
            assert!(
                found.code() == code && found.message().contains(part),
                "{found:?} is not {code:?}: {part}"
            );
        }
    }
}
