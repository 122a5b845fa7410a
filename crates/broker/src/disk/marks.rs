//! The data directory's record of the replicas that are not voters, which must survive a restart.

use std::io;
use std::sync::Arc;

use evenkeel_raft_storage::{DataDirectory, Offload, Uncounted};

use crate::error::BrokerError;

/// The stored list of recovering replicas.
pub struct Marks {
    data: Arc<DataDirectory>,
    offload: Offload,
    uncounted: tokio::sync::Mutex<Uncounted>,
}

impl Marks {
    /// Reads the list from the data directory.
    pub fn read(data: Arc<DataDirectory>, offload: Offload) -> Result<Self, BrokerError> {
        let uncounted = data.rebuilding().map_err(|source| failed(&data, source))?;
        Ok(Self { data, offload, uncounted: tokio::sync::Mutex::new(uncounted) })
    }

    pub async fn uncounted(&self) -> Uncounted {
        self.uncounted.lock().await.clone()
    }

    /// Makes a change durably.
    pub async fn change(&self, change: impl FnOnce(&mut Uncounted)) -> Result<(), BrokerError> {
        let mut known = self.uncounted.lock().await;
        let mut changed = known.clone();
        change(&mut changed);
        if changed != *known {
            let (data, written) = (self.data.clone(), changed.clone());
            let written = self.offload.run(move || data.set_rebuilding(&written)).await;
            written.and_then(|written| written).map_err(|source| failed(&self.data, source))?;
            *known = changed;
        }
        Ok(())
    }
}

fn failed(data: &DataDirectory, source: io::Error) -> BrokerError {
    BrokerError::Rebuilding { directory: data.path().display().to_string(), source }
}
