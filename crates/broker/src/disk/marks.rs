//! The data directory's record of the replicas that are not voters, which must survive a restart.

use std::io;
use std::sync::Arc;

use evenkeel_raft_storage::{DataDirectory, GroupId, Offload, RecoveringReplicas};

use crate::error::BrokerError;

/// The stored list of recovering replicas.
pub struct Marks {
    data: Arc<DataDirectory>,
    offload: Offload,
    recovering: Arc<tokio::sync::Mutex<RecoveringReplicas>>,
}

impl Marks {
    /// Reads the list from the data directory.
    pub fn read(data: Arc<DataDirectory>, offload: Offload) -> Result<Self, BrokerError> {
        let recovering = data.rebuilding().map_err(|source| failed(&data, source))?;
        Ok(Self { data, offload, recovering: Arc::new(recovering.into()) })
    }

    pub async fn recovering(&self) -> RecoveringReplicas {
        self.recovering.lock().await.clone()
    }

    /// Records that these replicas have gone back to an earlier state. Those that are no voters anyway stay as they are.
    pub async fn add_old_copies(&self, groups: impl IntoIterator<Item = GroupId>) -> Result<(), BrokerError> {
        let add = |marks: &mut RecoveringReplicas| {
            for group in groups {
                if !marks.quarantined.contains(&group) && marks.groups.insert(group) {
                    marks.old_copies.insert(group);
                }
            }
        };
        self.change(add).await
    }

    /// Makes a change durably. Once it is being written, it completes even if the caller is cancelled.
    pub async fn change(&self, change: impl FnOnce(&mut RecoveringReplicas)) -> Result<(), BrokerError> {
        let mut known = self.recovering.clone().lock_owned().await;
        let mut changed = known.clone();
        change(&mut changed);
        if changed != *known {
            let data = self.data.clone();
            let written =
                self.offload.run(move || data.set_rebuilding(&changed).map(|()| *known = changed)).await;
            written.and_then(|written| written).map_err(|source| failed(&self.data, source))?;
        }
        Ok(())
    }
}

fn failed(data: &DataDirectory, source: io::Error) -> BrokerError {
    BrokerError::Rebuilding { directory: data.path().display().to_string(), source }
}
