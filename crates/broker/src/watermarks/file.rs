//! `watermarks.json`: this directory's history, and the last watermark of each peer.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, SystemTime};

use evenkeel_protocol::NodeId;
use evenkeel_raft_storage::data_dir::WATERMARKS_FILE as FILE;
use evenkeel_raft_storage::{DataDirectory, Offload, Wal};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use super::Watermarks;
use super::history::{Entropy, History, Watermark};

/// How often the peers' watermarks are saved, and so how much of their progress a crash loses. A peer's new boot id
/// is saved at once.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);
const SAVE_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// The content of the file. The field names are part of the on-disk format, and
/// [`evenkeel_raft_storage::SalvagedDisk`] reads some of them too.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Content {
    /// The id of the WAL that the batch numbers in `history` refer to.
    wal: u64,
    history: History,
    peers: BTreeMap<NodeId, Watermark>,
    /// The broker stopped while some replicas were recovering. If the next start finds the same WAL and no list of
    /// them, the directory was copied incompletely.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    stopped_recovering: bool,
    /// See [`WatermarkFile::may_lack_groups`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    may_lack_groups: bool,
}

/// The result of comparing the stored history with the WAL at startup. A complete but stale copy passes this check:
/// only a peer can detect it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DirectoryState {
    /// The directory is new, or its history is unreadable. There is no evidence of lost data.
    Unknown,
    /// The WAL is the one that the last boot used, and has every batch that the history records.
    Continued,
    /// A rebuild has replaced the WAL.
    Rebuilt,
    /// The end of the WAL, or the list of recovering replicas, is missing. The replicas must recover before they
    /// vote.
    Incomplete,
}

impl Content {
    fn classify(&self, wal: u64, batch: u64, is_recovering: bool) -> DirectoryState {
        match self.history.boots.last() {
            // An earlier release wrote the directory. Peers notice if that is a copy.
            None => DirectoryState::Continued,
            Some(_) if wal != self.wal => DirectoryState::Rebuilt,
            Some(last) if batch < last.batch => DirectoryState::Incomplete,
            Some(last) if batch == last.batch && self.stopped_recovering && !is_recovering => {
                DirectoryState::Incomplete
            }
            Some(_) => DirectoryState::Continued,
        }
    }
}

/// Persists [`Watermarks`]. It is a separate type because it holds the data directory's lock, which the many clones
/// of that handle must not keep alive.
pub struct WatermarkFile {
    pub watermarks: Watermarks,
    data: Arc<DataDirectory>,
    offload: Offload,
    wal: Wal,
    may_lack_groups: AtomicBool,
    /// What the file contains. The lock is held during a write, so that writes cannot be reordered.
    stored: Arc<Mutex<Content>>,
}

impl WatermarkFile {
    /// Reads the file. `is_recovering` says whether the directory lists replicas that are not voters.
    pub fn open(
        data: Arc<DataDirectory>,
        offload: Offload,
        wal: Wal,
        is_recovering: bool,
    ) -> (Self, DirectoryState) {
        let (stored, found) = match data.read_file::<Content>(FILE) {
            Ok(stored) => {
                let stored = stored.unwrap_or_default();
                let found = stored.classify(wal.id(), wal.durable_batch(), is_recovering);
                let is_new = wal.groups().is_empty() && found != DirectoryState::Incomplete;
                (stored, if is_new { DirectoryState::Unknown } else { found })
            }
            Err(error) => {
                tracing::warn!(%error, "{FILE} is unreadable, and is written anew; check the disk");
                (Content::default(), DirectoryState::Unknown)
            }
        };
        let directory = data.broker_uuid().as_u64_pair().1;
        let watermarks =
            Watermarks::new(data.node_id(), directory, wal.clone(), stored.peers.clone(), unix_ms());
        watermarks.set_history(stored.history.clone());
        let may_lack_groups = AtomicBool::new(stored.may_lack_groups || found == DirectoryState::Incomplete);
        (
            Self { watermarks, data, offload, wal, may_lack_groups, stored: Arc::new(Mutex::new(stored)) },
            found,
        )
    }

    /// Whether the directory is an old or incomplete copy that has yet to catch up with the map. The broker may
    /// have voted in groups of which the copy has no trace.
    pub fn may_lack_groups(&self) -> bool {
        self.may_lack_groups.load(Relaxed)
    }

    /// Records that the directory lists every group that the broker may have voted in.
    pub async fn set_groups_listed(&self) {
        self.may_lack_groups.store(false, Relaxed);
        self.save(false).await;
    }

    /// Records this start. After [`DirectoryState::Incomplete`], mark the replicas as recovering first.
    pub async fn boot(&self, found: DirectoryState) {
        let (history, batch) = (self.watermarks.history(), self.wal.durable_batch());
        let next = match found {
            DirectoryState::Unknown | DirectoryState::Incomplete => history.reset(0, batch, entropy()),
            DirectoryState::Continued => history.continued(batch, entropy()),
            // The new WAL does not show the last batch of the previous boot, so cover all batches of that boot.
            DirectoryState::Rebuilt => history.at(u64::MAX).continued(batch, entropy()),
        };
        // A full disk must not prevent the start. The broker then keeps its previous boot id.
        if let Err(error) = self.write(Some(next), false).await {
            tracing::warn!(%error, "{FILE} does not record this start; check the disk and its free space");
        }
    }

    /// Resets the history so that it covers `lost`, which makes peers accept this directory again. The affected
    /// replicas must already be durably marked as recovering, or they could vote with stale state.
    pub async fn reset_history(&self, lost: Watermark) -> io::Result<()> {
        self.watermarks.displace(lost);
        self.may_lack_groups.store(true, Relaxed);
        let next = self.watermarks.history().reset(lost.boot.id, self.wal.durable_batch(), entropy());
        self.write(Some(next), false).await
    }

    /// Saves the watermarks at intervals, and whenever a peer has a new boot id. Never returns.
    pub async fn save_periodically(self: Arc<Self>) {
        loop {
            let _ = timeout(SAVE_INTERVAL, self.watermarks.0.peer_booted.notified()).await;
            self.save(false).await;
            sleep(SAVE_INTERVAL_MIN).await;
        }
    }

    /// Writes the file if its content has changed. Only the last call before shutdown may set `stopped_recovering`.
    pub async fn save(&self, stopped_recovering: bool) {
        if let Err(error) = self.write(None, stopped_recovering).await {
            tracing::debug!(%error, "{FILE} is out of date");
        }
    }

    /// Writes the file, and publishes `next` once it is durable, even if the caller is cancelled. Peers must never
    /// see a boot id that a crash could lose, because the directory would then look stale.
    async fn write(&self, next: Option<History>, stopped_recovering: bool) -> io::Result<()> {
        let mut stored = self.stored.clone().lock_owned().await;
        let (data, watermarks) = (self.data.clone(), self.watermarks.clone());
        let history = next.clone().unwrap_or_else(|| watermarks.history());
        let peers = watermarks.0.peers.lock().direct.clone();
        let content = Content {
            wal: self.wal.id(),
            history,
            peers,
            stopped_recovering,
            may_lack_groups: self.may_lack_groups(),
        };
        if content == *stored {
            return Ok(());
        }
        let write = move || {
            match next {
                Some(next) => data.write_file(FILE, &content).map(|()| watermarks.set_history(next))?,
                None => data.write_file_if_space(FILE, &content)?,
            }
            *stored = content;
            Ok(())
        };
        self.offload.run(write).await?
    }
}

fn entropy() -> Entropy {
    Entropy { unix_ms: unix_ms(), random: rand::random() }
}

fn unix_ms() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

#[cfg(test)]
mod tests {
    use evenkeel_raft_storage::WalOptions;
    use evenkeel_raft_storage::testing::faulty_disk::FaultyDisk;

    use super::super::history::Boot;
    use super::*;

    #[test]
    fn a_directory_that_lacks_part_of_its_last_boot_is_incomplete() {
        let history = History { floor: 0, boots: vec![Boot { id: 1, batch: 50 }] };
        let content = |stopped_recovering| Content {
            wal: 7,
            history: history.clone(),
            stopped_recovering,
            ..Content::default()
        };
        let table = [
            ("stopped", content(false).classify(7, 50, false), DirectoryState::Continued),
            ("crashed", content(false).classify(7, 90, false), DirectoryState::Continued),
            ("without its last segment", content(false).classify(7, 49, false), DirectoryState::Incomplete),
            ("rebuilt", content(false).classify(8, 1, true), DirectoryState::Rebuilt),
            ("still recovering", content(true).classify(7, 50, true), DirectoryState::Continued),
            ("without rebuilding.json", content(true).classify(7, 50, false), DirectoryState::Incomplete),
            (
                "recovered under an earlier release",
                content(true).classify(7, 90, false),
                DirectoryState::Continued,
            ),
            ("of an earlier release", Content::default().classify(7, 50, false), DirectoryState::Continued),
        ];
        for (case, found, expected) in table {
            assert_eq!(found, expected, "{case}");
        }
    }

    #[tokio::test]
    async fn an_old_copy_may_lack_groups_also_after_a_restart() {
        let folder = tempfile::tempdir().unwrap();
        let data = Arc::new(DataDirectory::open(folder.path(), "c", 0, 1).unwrap());
        let wal = Wal::open(Arc::new(FaultyDisk::new()), WalOptions::new("/log")).unwrap();
        let open = || WatermarkFile::open(data.clone(), Offload::InPlace, wal.clone(), false).0;
        assert!(!open().may_lack_groups());
        let lost = Watermark { directory: 1, boot: Boot { id: 1, batch: 9 }, started: 1, displaces: 0 };
        open().reset_history(lost).await.unwrap();
        assert!(open().may_lack_groups());
        open().set_groups_listed().await;
        assert!(!open().may_lack_groups());
    }
}
