//! The joiner's side of `cluster.join`, and how any broker gets its address into the map.
//!
//! A joiner first asks without naming its data directory, which changes nothing on either side. Only if that is
//! accepted does it adopt the cluster's UUID and cache the map. From then on it starts like any other broker.

use std::time::Duration;

use evenkeel_cluster::map::ClusterMap;
use evenkeel_protocol::internal::v1::joining_client::JoiningClient;
use evenkeel_protocol::internal::v1::{EncodedMap, JoinRequest};
use evenkeel_protocol::{
    AgentPrefix, ClusterUuid, Dialer, MESSAGE_BYTES_MAX, NodeId, PrefixedChannel, is_refusal, wire_version,
};
use evenkeel_raft_storage::DataDirectory;
use evenkeel_raft_storage::data_dir::ClusterIdentity;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Endpoint;
use tonic::{Code, Status};

use super::bootstrap_listener::BootstrapListener;
use super::gossip::Gossip;
use crate::config::{BrokerAddress, ClusterOptions, Options, Validated};
use crate::disk::layout::{bootstrapped_groups, has_later_count};
use crate::disk::map_cache;
use crate::error::BrokerError;
use crate::status::{StatusHub, is_listed};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Longer than the seed takes to find out whether the id is in use.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
const WARNING_INTERVAL: Duration = Duration::from_secs(5);
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(500);
/// A broker that has a cached map waits no longer than this for its seeds.
const RECHECK_TIMEOUT: Duration = Duration::from_secs(1);

type Seed = (BrokerAddress, PrefixedChannel);

/// The brokers in `cluster.join`, and what this one tells them.
pub struct Seeds {
    seeds: Vec<Seed>,
    /// The other brokers in `cluster.brokers`, which a founder asks for the map.
    founders: Vec<BrokerAddress>,
    pub listener: BootstrapListener,
    dialer: Dialer,
    /// `cluster.uuid`.
    pinned: Option<ClusterUuid>,
    cluster: ClusterOptions,
    /// Names no data directory.
    inquiry: JoinRequest,
    /// How long to try; `None` until the broker is stopped.
    patience: Option<Duration>,
}

/// Why no seed returned a map.
enum Failure {
    /// An operator has to act.
    Refused(BrokerError),
    Unavailable(String),
}

impl Seeds {
    pub fn new(
        options: &Options,
        validated: &Validated,
        dialer: &Dialer,
        patience: Option<Duration>,
    ) -> Result<Self, BrokerError> {
        let inquiry = JoinRequest {
            node_id: validated.node.0,
            address: validated.address.to_string(),
            zone: options.cluster.zone.clone(),
            cluster_version_max: validated.version_max.to_wire(),
            ..Default::default()
        };
        let seeds =
            validated.join.iter().map(|address| dial(dialer, address)).collect::<Result<_, BrokerError>>()?;
        let others = validated
            .brokers
            .iter()
            .filter(|(node, _)| **node != validated.node && validated.join.is_empty());
        Ok(Self {
            seeds,
            founders: others.map(|(_, address)| address.clone()).collect(),
            listener: BootstrapListener::new(validated.node, options.cluster.bootstrap_delay),
            dialer: dialer.clone(),
            pinned: validated.pinned,
            cluster: options.cluster.clone(),
            inquiry,
            patience,
        })
    }

    /// The cluster's map, if it would accept this broker. Changes nothing.
    pub async fn inquire(&self, cluster: Option<ClusterUuid>) -> Result<ClusterMap, BrokerError> {
        let inquiry = JoinRequest {
            cluster_uuid: ClusterUuid::to_wire(cluster.or(self.pinned)),
            ..self.inquiry.clone()
        };
        let map = self.ask_until_answered(&inquiry).await?;
        self.check_settings(&map)?;
        Ok(map)
    }

    /// The other founders' map, if they say soon that their cluster has been doubled to the count of `seed`.
    pub async fn grown_to(&self, seed: &ClusterMap) -> Option<ClusterMap> {
        if !seed.partitions_count().is_multiple_of(2) {
            return None;
        }
        let map = timeout(RECHECK_TIMEOUT, self.ask_anybody(&self.inquiry)).await.ok()?.ok()?;
        has_later_count(seed, &map).then_some(map)
    }

    /// Makes a directory that has no map a part of the cluster, and returns the map.
    pub async fn enter(&self, data: &DataDirectory) -> Result<ClusterMap, BrokerError> {
        let own = data.cluster_identity();
        let map = self.inquire(own.uuid).await?;
        check_directory(data, &map)?;
        let adopted = ClusterIdentity {
            uuid: map.head.cluster_uuid,
            version: own.version,
            ..ClusterIdentity::default()
        };
        data.set_cluster_identity(adopted)
            .and_then(|()| map_cache::write(data, &map))
            .map_err(BrokerError::WriteMap)?;
        tracing::info!(
            cluster = map.head.cluster_id,
            partitions = map.partitions_count(),
            "joining the cluster"
        );
        Ok(map)
    }

    /// Refuses a cached map that is not the seeds' cluster's, if they say so soon. They may all be down.
    pub async fn recheck(&self, data: &DataDirectory, cached: &ClusterMap) -> Result<(), BrokerError> {
        let (of_seeds, of_original) = tokio::join!(
            timeout(RECHECK_TIMEOUT, self.ask_as_member(data, cached)),
            timeout(RECHECK_TIMEOUT, self.check_not_cloned(data, cached)),
        );
        if let Ok(Err(Failure::Refused(refused))) = of_seeds {
            return Err(refused);
        }
        of_original.unwrap_or(Ok(()))?;
        self.check_name(cached)
    }

    /// A clone has its original's UUID, so the seeds would take it for a broker that has moved. Only this broker,
    /// before it serves, knows that whoever responds at its old address is another process.
    async fn check_not_cloned(&self, data: &DataDirectory, cached: &ClusterMap) -> Result<(), BrokerError> {
        let inquiry = JoinRequest { broker_uuid: String::new(), ..self.request(data) };
        let listed =
            cached.brokers.get(&NodeId(inquiry.node_id)).filter(|entry| entry.address != inquiry.address);
        let Some(address) = listed.and_then(|entry| BrokerAddress::parse(&entry.address)) else {
            return Ok(());
        };
        match call(dial(&self.dialer, &address)?.1, inquiry).await {
            Err(refused) if refused.code() == Code::AlreadyExists => {
                Err(BrokerError::JoinRefused { seed: address.to_string(), reason: cause(&refused) })
            }
            _ => Ok(()),
        }
    }

    /// A seed that the cached map lists may have lost its disk, and bootstrapped another cluster. That says nothing
    /// about this broker.
    async fn ask_as_member(&self, data: &DataDirectory, cached: &ClusterMap) -> Result<ClusterMap, Failure> {
        let is_listed =
            |seed: &BrokerAddress| cached.brokers.values().any(|entry| entry.address == seed.to_string());
        ask(&self.seeds, &self.request(data), |seed| self.pinned.is_none() && !is_listed(seed)).await
    }

    /// Asks the seeds and, if they cannot answer, the founders and the members that have claimed this broker.
    async fn ask_anybody(&self, request: &JoinRequest) -> Result<ClusterMap, Failure> {
        let of_seeds = match ask(&self.seeds, request, |_| self.pinned.is_none()).await {
            Err(Failure::Unavailable(reason)) => reason,
            answered => return answered,
        };
        let claim = self.listener.claim().filter(|map| self.check_settings(map).is_ok());
        let members =
            claim.iter().flat_map(|map| map.members()).filter(|(node, _)| node.0 != request.node_id);
        let mut addresses: Vec<_> =
            members.filter_map(|(_, entry)| BrokerAddress::parse(&entry.address)).collect();
        addresses.extend(self.founders.iter().cloned());
        let others: Vec<Seed> =
            addresses.iter().filter_map(|address| dial(&self.dialer, address).ok()).collect();
        match ask(&others, request, |_| false).await {
            Err(Failure::Unavailable(_)) if !self.seeds.is_empty() => Err(Failure::Unavailable(of_seeds)),
            Err(_) if others.is_empty() => {
                Err(Failure::Unavailable("no member has called this broker".to_owned()))
            }
            answered => answered,
        }
    }

    /// How the broker with this directory describes itself.
    fn request(&self, data: &DataDirectory) -> JoinRequest {
        JoinRequest {
            broker_uuid: data.broker_uuid().to_string(),
            cluster_uuid: ClusterUuid::to_wire(data.cluster_identity().uuid),
            ..self.inquiry.clone()
        }
    }

    /// Refuses a name that was set and is not the cluster's.
    fn check_name(&self, map: &ClusterMap) -> Result<(), BrokerError> {
        let (ours, defaults) = (&self.cluster, ClusterOptions::default());
        let name = &map.head.cluster_id;
        if ours.id != *name && (ours.id != defaults.id || ours.given.contains("cluster.id")) {
            return Err(BrokerError::JoinMismatch(format!(
                "cluster.id = {:?}: the cluster at cluster.join is named {name:?}; remove the setting, or correct cluster.join",
                ours.id
            )));
        }
        Ok(())
    }

    /// Also refuses a partition count that was set, and that the cluster never had or can get.
    fn check_settings(&self, map: &ClusterMap) -> Result<(), BrokerError> {
        self.check_name(map)?;
        let (ours, defaults, count) = (&self.cluster, ClusterOptions::default(), map.partitions_count());
        let is_set = ours.partitions != defaults.partitions || ours.given.contains("cluster.partitions");
        if is_set && !map.can_have(ours.partitions) {
            return Err(BrokerError::JoinMismatch(format!(
                "cluster.partitions = {}: the cluster has {count} partitions, and that number can only double; remove the \
                 setting. For another count, restore a backup into a new cluster",
                ours.partitions
            )));
        }
        Ok(())
    }

    async fn ask_until_answered(&self, request: &JoinRequest) -> Result<ClusterMap, BrokerError> {
        let started = Instant::now();
        let mut warn_at = started + RETRY_INTERVAL;
        loop {
            let reason = match self.ask_anybody(request).await {
                Ok(map) => return Ok(map),
                Err(Failure::Refused(refused)) => return Err(refused),
                Err(Failure::Unavailable(reason)) => reason,
            };
            if let Some(waited) = self.patience.filter(|patience| started.elapsed() >= *patience) {
                return Err(BrokerError::JoinTimedOut { waited, reason });
            }
            if Instant::now() >= warn_at {
                warn_at = Instant::now() + WARNING_INTERVAL;
                tracing::warn!("waiting to join the cluster: {reason}");
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Keeps this broker listed. Returns only if the cluster refuses it.
    pub async fn stay_listed(
        &self,
        data: &DataDirectory,
        gossip: &Gossip,
        status: &StatusHub,
    ) -> BrokerError {
        // The seeds may have been too slow for `recheck`.
        let cached = gossip.maps.current();
        tokio::select! {
            biased;
            Err(Failure::Refused(refused)) = self.ask_as_member(data, &cached) => refused,
            refused = self.announce(data, gossip, status) => refused,
        }
    }

    /// Asks the seeds and all peers to list this broker whenever the map does not show it as it is. Returns only
    /// if another broker holds its id.
    async fn announce(&self, data: &DataDirectory, gossip: &Gossip, status: &StatusHub) -> BrokerError {
        let mut changes = gossip.maps.subscribe();
        loop {
            let (map, request) = (changes.borrow_and_update().current.clone(), self.request(data));
            if map.head.version == 0 || is_listed(&map, &request) {
                // The sender lives as long as `gossip`.
                let _ = changes.changed().await;
                continue;
            }
            let mut calls = FuturesUnordered::new();
            let seeds = self.seeds.iter().map(|(seed, channel)| (seed.to_string(), channel.clone()));
            for (seed, channel) in
                seeds.chain(gossip.peers.iter().map(|peer| (peer.address.clone(), peer.channel())))
            {
                let request = request.clone();
                calls.push(async move { (seed, call(channel, request).await) });
            }
            let mut is_accepted = gossip.peers.list().is_empty();
            while let Some((seed, response)) = calls.next().await {
                match response {
                    Ok(map) => is_accepted |= gossip.receive(&map).await.is_ok(),
                    Err(refused) if refused.code() == Code::AlreadyExists => {
                        return BrokerError::JoinRefused { seed, reason: cause(&refused) };
                    }
                    Err(failure) => tracing::debug!(seed, reason = cause(&failure), "not announced"),
                }
            }
            if is_accepted {
                status.note_joiner(request);
            }
            sleep(ANNOUNCE_INTERVAL).await;
        }
    }
}

fn dial(dialer: &Dialer, address: &BrokerAddress) -> Result<Seed, BrokerError> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .and_then(|endpoint| endpoint.user_agent(wire_version::own_range()))
        .map_err(|error| BrokerError::JoinRefused { seed: address.to_string(), reason: error.to_string() })?;
    let channel = dialer.channel(endpoint.connect_timeout(CONNECT_TIMEOUT));
    Ok((address.clone(), AgentPrefix::default().on(channel)))
}

/// The first map that a seed returns. Only a broker that holds the id outweighs a seed that accepts. Other
/// refusals are final only from a seed that `decides`.
async fn ask(
    seeds: &[Seed],
    request: &JoinRequest,
    decides: impl Fn(&BrokerAddress) -> bool,
) -> Result<ClusterMap, Failure> {
    let mut calls = FuturesUnordered::new();
    for (seed, channel) in seeds {
        calls.push(async move { (seed, call(channel.clone(), request.clone()).await) });
    }
    let (mut refusal, mut reasons) = (None, Vec::new());
    while let Some((seed, response)) = calls.next().await {
        let failure = match response.map(|encoded| ClusterMap::decode(&encoded)) {
            Ok(Ok(Some(map))) if map.head.cluster_uuid.is_some() => return Ok(map),
            Ok(Ok(_)) => Status::unavailable("it returned no map"),
            Ok(Err(invalid)) => Status::unavailable(invalid.to_string()),
            Err(failure) => failure,
        };
        match reason_to_give_up(&failure).filter(|_| failure.code() == Code::AlreadyExists || decides(seed)) {
            Some(reason) => refusal = Some(BrokerError::JoinRefused { seed: seed.to_string(), reason }),
            None => reasons.push(format!("{seed}: {}", cause(&failure))),
        }
        if failure.code() == Code::AlreadyExists {
            break;
        }
    }
    Err(refusal.map_or_else(|| Failure::Unavailable(reasons.join("; ")), Failure::Refused))
}

async fn call(channel: PrefixedChannel, request: JoinRequest) -> Result<EncodedMap, Status> {
    let mut client = JoiningClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let response = timeout(CALL_TIMEOUT, client.join(request)).await;
    Ok(response.map_err(|_| Status::deadline_exceeded("it does not respond"))??.into_inner())
}

/// Why asking again is pointless, if it is.
fn reason_to_give_up(failure: &Status) -> Option<String> {
    match failure.code() {
        _ if !is_refusal(failure) => None,
        Code::Unimplemented => Some("it is not a broker; name a broker's network.port".to_owned()),
        Code::AlreadyExists
        | Code::FailedPrecondition
        | Code::InvalidArgument
        | Code::PermissionDenied
        | Code::Unauthenticated => Some(cause(failure)),
        _ => None,
    }
}

/// The innermost cause, on one line.
fn cause(failure: &Status) -> String {
    let sources = std::iter::successors(std::error::Error::source(failure), |error| (*error).source());
    let text = sources.last().map_or_else(|| failure.message().to_owned(), ToString::to_string);
    evenkeel_input::escape(&text).into_owned()
}

/// Refuses a directory that has a history outside this cluster. The seed has compared the UUIDs.
fn check_directory(data: &DataDirectory, map: &ClusterMap) -> Result<(), BrokerError> {
    let (own, path) = (data.cluster_identity(), data.path().display());
    let marks = data
        .rebuilding()
        .map_err(|source| BrokerError::Rebuilding { directory: path.to_string(), source })?;
    let has_taken_part = own.uuid.is_none()
        && (!own.bootstrapping
            || bootstrapped_groups(data)?.iter().any(|group| !marks.may_be_new.contains(&group.0)));
    let problem = match DataDirectory::stored_cluster(data.path())? {
        _ if has_taken_part => "has data of a cluster without a UUID".to_owned(),
        Some((name, count)) if name != map.head.cluster_id || !map.can_have(count) => {
            format!("was created for cluster {name:?} with {count} partitions")
        }
        _ => return Ok(()),
    };
    Err(BrokerError::JoinMismatch(format!(
        "data.directory = {path}: {problem}, which is not the cluster at cluster.join; correct cluster.join, or move \
         the directory aside and keep it"
    )))
}
