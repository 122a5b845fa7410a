//! `watermarks.json`: this directory's history, and the last watermark of each peer.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, SystemTime};

use evenkeel_protocol::NodeId;
use evenkeel_raft_storage::{DataDirectory, Offload, Wal};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use super::Watermarks;
use super::history::{Entropy, History, Watermark};

const FILE: &str = "watermarks.json";
/// A broker that crashes forgets this much of its peers' progress. Their starts are stored at once.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);
const SAVE_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// The field names are stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Content {
    /// The WAL whose batches `history` counts.
    wal: u64,
    history: History,
    peers: BTreeMap<NodeId, Watermark>,
    /// The broker stopped while some replicas were not voters.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    stopped_recovering: bool,
    /// See [`WatermarkFile::may_lack_groups`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    may_lack_groups: bool,
}

/// What the directory itself shows at a start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Found {
    /// It is new, or its history is unreadable. Nothing speaks against it.
    Unknown,
    /// Its WAL is the one of its last boot, and no shorter.
    Continued,
    /// A rebuild has replaced the WAL.
    Rebuilt,
    /// It lacks the end of its WAL, or the list of its recovering replicas.
    Incomplete,
}

impl Content {
    fn judge(&self, wal: u64, batch: u64, is_recovering: bool) -> Found {
        match self.history.boots.last() {
            // An earlier release wrote the directory. Peers notice if that is a copy.
            None => Found::Continued,
            Some(_) if wal != self.wal => Found::Rebuilt,
            Some(last) if batch < last.batch => Found::Incomplete,
            Some(last) if batch == last.batch && self.stopped_recovering && !is_recovering => {
                Found::Incomplete
            }
            Some(_) => Found::Continued,
        }
    }
}

/// Stores [`Watermarks`]. It is apart from them, because it keeps the directory locked.
pub struct WatermarkFile {
    pub watermarks: Watermarks,
    data: Arc<DataDirectory>,
    offload: Offload,
    wal: Wal,
    may_lack_groups: AtomicBool,
    /// Held while the file is written.
    stored: Arc<Mutex<Content>>,
}

impl WatermarkFile {
    /// Reads the file. `is_recovering` says whether the directory lists replicas that are not voters.
    pub fn open(data: Arc<DataDirectory>, offload: Offload, wal: Wal, is_recovering: bool) -> (Self, Found) {
        let (stored, found) = match data.read_file::<Content>(FILE) {
            Ok(stored) => {
                let stored = stored.unwrap_or_default();
                let found = stored.judge(wal.id(), wal.durable_batch(), is_recovering);
                let is_new = wal.groups().is_empty() && found != Found::Incomplete;
                (stored, if is_new { Found::Unknown } else { found })
            }
            Err(error) => {
                tracing::warn!(%error, "{FILE} is unreadable, and is written anew; check the disk");
                (Content::default(), Found::Unknown)
            }
        };
        let directory = data.broker_uuid().as_u64_pair().1;
        let watermarks =
            Watermarks::new(data.node_id(), directory, wal.clone(), stored.peers.clone(), unix_ms());
        watermarks.set_history(stored.history.clone());
        let may_lack_groups = AtomicBool::new(stored.may_lack_groups || found == Found::Incomplete);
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

    /// Records this start. After [`Found::Incomplete`], mark the replicas as recovering first.
    pub async fn boot(&self, found: Found) {
        let (history, batch) = (self.watermarks.history(), self.wal.durable_batch());
        let next = match found {
            Found::Unknown | Found::Incomplete => history.begun_anew(0, batch, entropy()),
            Found::Continued => history.continued(batch, entropy()),
            // How far the last boot came is no longer known.
            Found::Rebuilt => history.at(u64::MAX).continued(batch, entropy()),
        };
        // A full disk must not prevent the start. The last boot then goes on.
        if let Err(error) = self.write(Some(next), false).await {
            tracing::warn!(%error, "{FILE} does not record this start; check the disk and its free space");
        }
    }

    /// Makes peers accept this directory again. Call it once the replicas that must recover are marked.
    pub async fn begin_anew(&self, lost: Watermark) -> io::Result<()> {
        self.watermarks.displace(lost);
        self.may_lack_groups.store(true, Relaxed);
        let next = self.watermarks.history().begun_anew(lost.boot.id, self.wal.durable_batch(), entropy());
        self.write(Some(next), false).await
    }

    /// Never returns.
    pub async fn save_periodically(self: Arc<Self>) {
        loop {
            let _ = timeout(SAVE_INTERVAL, self.watermarks.0.peer_booted.notified()).await;
            self.save(false).await;
            sleep(SAVE_INTERVAL_MIN).await;
        }
    }

    /// Stores what has changed. `stopped_recovering` is for the last call.
    pub async fn save(&self, stopped_recovering: bool) {
        if let Err(error) = self.write(None, stopped_recovering).await {
            tracing::debug!(%error, "{FILE} is out of date");
        }
    }

    /// A `next` history becomes visible once it is durable, even if the caller is cancelled.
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
            ("stopped", content(false).judge(7, 50, false), Found::Continued),
            ("crashed", content(false).judge(7, 90, false), Found::Continued),
            ("without its last segment", content(false).judge(7, 49, false), Found::Incomplete),
            ("rebuilt", content(false).judge(8, 1, true), Found::Rebuilt),
            ("still recovering", content(true).judge(7, 50, true), Found::Continued),
            ("without rebuilding.json", content(true).judge(7, 50, false), Found::Incomplete),
            ("recovered under an earlier release", content(true).judge(7, 90, false), Found::Continued),
            ("of an earlier release", Content::default().judge(7, 50, false), Found::Continued),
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
        open().begin_anew(lost).await.unwrap();
        assert!(open().may_lack_groups());
        open().set_groups_listed().await;
        assert!(!open().may_lack_groups());
    }
}
