//! Builds what a broker's drivers and services share, and starts the replicas that its data directory holds.

use std::sync::Arc;

use evenkeel_cluster::map::ClusterMap;
use evenkeel_protocol::{Dialer, NodeId, PartitionId};
use evenkeel_raft_storage::data_dir::Presence;
use evenkeel_raft_storage::{DataDirectory, DataDirectoryError, Offload, StateStore, Wal};
use evenkeel_transport::Security;

use crate::change_feed::ChangeFeeds;
use crate::config::{Options, Validated};
use crate::disk::flow_control::FlowControl;
use crate::disk::free_space::FreeSpace;
use crate::disk::inventory::Inventory;
use crate::disk::layout::{ConfiguredLayout, LayoutFingerprint};
use crate::disk::map_cache::MapCache;
use crate::disk::marks::Marks;
use crate::election::drained::Drained;
use crate::election::elector::Elector;
use crate::error::BrokerError;
use crate::export::exporter::Exporting;
use crate::identity::LocalIdentity;
use crate::integrity::quarantine::Quarantine;
use crate::membership::bootstrap::Bootstrap;
use crate::membership::gossip::{Gossip, GossipState};
use crate::membership::handshake::{Handshake, HandshakeState};
use crate::membership::hosted::Starter;
use crate::membership::join::Seeds;
use crate::membership::peering::Peering;
use crate::membership::recovery::Promoter;
use crate::registry::Registry;
use crate::replica::start::Host;
use crate::replication::catch_up::CatchUpLimiter;
use crate::replication::peers::Peers;
use crate::status::{Identity, StatusHub};
use crate::transfer::step_down::Transfers;
use crate::watermarks::file::{DirectoryState, WatermarkFile};

/// What a broker stores, already open.
pub struct Storage {
    pub log: Wal,
    pub store: StateStore,
    pub data: Arc<DataDirectory>,
    pub offload: Offload,
}

/// What a broker knows before any replica runs.
pub struct Foundation {
    pub options: Options,
    pub validated: Validated,
    pub security: Security,
    pub seeds: Seeds,
    /// The cached map, or the seed.
    pub map: ClusterMap,
    /// The map of an existing cluster that has claimed this broker.
    pub claim: Option<Arc<ClusterMap>>,
}

/// What drivers and services share. Most are cheap handles.
pub struct Parts {
    pub options: Options,
    pub validated: Validated,
    pub storage: Storage,
    /// `None` on a simulated disk.
    pub presence: Option<Presence>,
    pub security: Security,
    pub identity: LocalIdentity,
    pub maps: MapCache,
    pub marks: Arc<Marks>,
    pub watermark_file: Arc<WatermarkFile>,
    pub seeds: Seeds,
    pub peering: Peering,
    pub peers: Peers,
    pub starter: Starter,
    pub registry: Registry,
    pub status: StatusHub,
    pub elector: Elector,
    pub transfers: Transfers,
    pub drained: Drained,
    pub free_space: FreeSpace,
    pub flow: FlowControl,
    pub feeds: Arc<ChangeFeeds>,
    pub exporting: Exporting,
    pub bootstrap: Bootstrap,
    pub gossip: Arc<Gossip>,
    pub handshake: Arc<Handshake>,
    pub quarantine: Quarantine,
}

impl Parts {
    /// Starts the replicas of `inventory`. Nothing drives them yet, and no peer is connected.
    pub async fn start(
        Foundation { options, validated, security, seeds, map, claim }: Foundation,
        storage: Storage,
        inventory: &Inventory,
        dialer: Dialer,
    ) -> Result<Self, BrokerError> {
        let data = &storage.data;
        let offload = storage.offload;
        let marks = Arc::new(Marks::read(data.clone(), offload)?);
        let identity = LocalIdentity::new(data.clone(), offload, validated.version_max);
        let presence = (offload == Offload::Threads).then(|| Presence::of(data)).transpose();
        let presence =
            presence.map_err(|source| DataDirectoryError::Io { path: data.path().into(), source })?;
        let watermark_file = Arc::new(record_boot(&storage, &marks, inventory).await?);
        // After the boot is recorded, because a directory of this version without watermarks counts as an incomplete
        // copy. Before the replicas replay the WAL, because they write the newer formats.
        identity.migrate().await.map_err(BrokerError::WriteIdentity)?;
        let peering = Peering::new(&validated, &map, identity.prefix().clone(), dialer)
            .with_watermarks(watermark_file.watermarks.clone());
        let raft = &options.raft;
        let limiter = CatchUpLimiter::new(raft.catch_up_bytes_per_s_max, raft.catch_up_bytes_per_s_min);
        let peers = Peers::default().with_catch_up_limiter(limiter.with_move_min(raft.move_bytes_per_s_min));
        peering.sync(&peers, &map, &[]).into_iter().try_for_each(|peer| peer.map(drop))?;
        let registry = Registry::new(options.raft.lease, &storage.log);
        let host = Host::new(&options, storage.log.clone(), storage.store.clone(), peers.clone());
        let starter =
            Starter { host, registry: registry.clone(), marks: marks.clone(), is_claimed: claim.is_some() };
        starter.start_held(&map, &inventory.held).await?;
        if map.head.version == 0
            && let Err(refused) =
                record_layout(&ConfiguredLayout::new(&options, &map), &map, data, &registry).await
        {
            registry.stop_all().await;
            return Err(refused);
        }

        // A broker that holds little now may be given its share later.
        let share = map.groups.len() * map.head.replication_factor as usize / (map.members().count() + 1);
        let feeds = Arc::new(ChangeFeeds::new(registry.list().len().max(share)));
        let maps = MapCache::new(data.clone(), offload, map);
        let described = Identity::new(&options, &validated, data, security.clone(), identity.clone());
        let status = StatusHub::new(described, maps.current(), registry.clone(), peers.clone());
        let quarantine =
            Quarantine { registry: registry.clone(), marks: marks.clone(), status: status.clone() };
        quarantine.resume().await;
        let gossip = Arc::new(Gossip {
            identity: identity.clone(),
            maps: maps.clone(),
            registry: registry.clone(),
            peers: peers.clone(),
            state: GossipState::default(),
        });
        if let Some(claim) = claim.filter(|_| registry.is_blank()) {
            // Before the first handshake, which would otherwise ask the founders alone.
            peering.sync(&peers, &claim, &[]).into_iter().try_for_each(|peer| peer.map(drop))?;
            gossip.note_claim();
            maps.set_offered(Some(claim));
        }
        let handshake = Arc::new(Handshake {
            identity: identity.clone(),
            layout: LayoutFingerprint::of(&maps.current()).to_string(),
            is_pinned: validated.pinned.is_some(),
            relies_on: marks.recovering().await.relies_on.iter().map(|(_, node)| NodeId(*node)).collect(),
            registry: registry.clone(),
            peers: peers.clone(),
            status: status.clone(),
            gossip: gossip.clone(),
            state: HandshakeState::default(),
        });
        let unreadable =
            |what, source| BrokerError::ReadFlag { directory: options.data.directory.clone(), what, source };
        let elector = Elector::configured(&options);
        let drained = Drained::load(data.clone(), offload, elector.clone(), status.clone())
            .map_err(|source| unreadable("the broker is drained", source))?;
        let exporting = Exporting::load(options.exporters.clone(), data.clone(), offload, feeds.clone())
            .map_err(|source| unreadable("exporting is paused", source))?;
        Ok(Self {
            transfers: Transfers::new(&options, peers.clone()),
            flow: FlowControl::default(),
            free_space: FreeSpace::new(
                data.clone(),
                storage.store.clone(),
                offload,
                options.data.free_bytes_min,
            ),
            bootstrap: Bootstrap::new(identity.clone(), maps.clone(), registry.clone()),
            options,
            validated,
            storage,
            presence,
            security,
            identity,
            maps,
            marks,
            watermark_file,
            seeds,
            peering,
            peers,
            starter,
            registry,
            status,
            elector,
            drained,
            feeds,
            exporting,
            gossip,
            handshake,
            quarantine,
        })
    }

    pub fn promoter(&self) -> Promoter {
        Promoter {
            peers: self.peers.clone(),
            marks: self.marks.clone(),
            elector: self.elector.clone(),
            status: self.status.clone(),
        }
    }
}

/// Records this start. If the directory is incomplete, its replicas recover first.
async fn record_boot(
    storage: &Storage,
    marks: &Marks,
    inventory: &Inventory,
) -> Result<WatermarkFile, BrokerError> {
    let (data, wal) = (storage.data.clone(), storage.log.clone());
    let is_recovering = marks.recovering().await != Default::default();
    let (file, found) = WatermarkFile::open(data, storage.offload, wal, is_recovering);
    if found == DirectoryState::Incomplete {
        tracing::error!(
            "the data directory lacks part of what this broker wrote there, as after an incomplete copy: its replicas \
             do not vote until they have recovered from their peers; if that does not end, follow `evenkeel health`"
        );
        let held = storage
            .log
            .groups()
            .into_iter()
            .filter(|group| inventory.held.contains_key(&PartitionId(*group)));
        marks.add_old_copies(held).await?;
    }
    file.boot(found).await;
    Ok(file)
}

/// Stores the configured layout in a directory that has none, if each replica's log agrees with it.
async fn record_layout(
    layout: &ConfiguredLayout,
    seed: &ClusterMap,
    data: &DataDirectory,
    registry: &Registry,
) -> Result<(), BrokerError> {
    // Once it is stored the logs may name other voters, if a move was under way before the map got here.
    if layout.check(data)? {
        return Ok(());
    }
    // A recovering replica has lost its membership entry.
    for replica in registry.iter().filter(|replica| replica.is_voter()) {
        let stored = replica.stored_voters().await?.into_iter();
        let given = seed.group(replica.partition()).into_iter().flat_map(|group| &group.replicas);
        layout.check_voters(data, replica.partition(), given.map(|placed| placed.node), stored)?;
    }
    Ok(layout.store(data)?)
}
