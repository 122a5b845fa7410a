//! Whether this broker should lead nothing, because an operator has drained it.
//!
//! The flag is stored in the data directory, so that a restarted broker does not regain leaderships before a
//! gateway reaches it. A drained broker is deprioritized: it campaigns last, and leads only if nobody else
//! can.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_raft_storage::{DataDirectory, Offload};
use tokio::sync::watch;

use super::elector::{Elector, Impediment};
use crate::status::StatusHub;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Cheap handle.
#[derive(Clone)]
pub struct Drained(Arc<Inner>);

struct Inner {
    data: Arc<DataDirectory>,
    offload: Offload,
    elector: Elector,
    status: StatusHub,
    /// The latest requested value.
    requested: watch::Sender<bool>,
    /// The value on disk.
    stored: watch::Sender<bool>,
}

impl Drained {
    /// Restores the stored value.
    pub fn load(
        data: Arc<DataDirectory>,
        offload: Offload,
        elector: Elector,
        status: StatusHub,
    ) -> Result<Self, io::Error> {
        let drained = data.is_drained()?;
        let (requested, stored) = (watch::Sender::new(drained), watch::Sender::new(drained));
        let this = Self(Arc::new(Inner { data, offload, elector, status, requested, stored }));
        if drained {
            tracing::info!("this broker is drained: it leads only if no other broker can");
            this.take_effect(true);
        }
        Ok(this)
    }

    /// Takes effect at once, and returns when it is durable. A broker may be drained because its disk is
    /// slow, so neither the disk nor a cancelled caller delays the effect.
    pub async fn set(&self, drained: bool) {
        self.0.requested.send_if_modified(|requested| {
            if *requested != drained {
                tracing::info!(drained, "a gateway set whether this broker is drained");
                self.take_effect(drained);
            }
            std::mem::replace(requested, drained) != drained
        });
        self.0.elector.confirm_drain();
        self.0.status.confirm_drain();
        let mut stored = self.0.stored.subscribe();
        // A later request may have replaced the value. The channel is open as long as `self` exists.
        let _ = stored.wait_for(|stored| *stored == *self.0.requested.borrow()).await;
    }

    fn take_effect(&self, drained: bool) {
        self.0.elector.set_impediment(Impediment::Drained, drained);
        self.0.status.set_drained(drained);
    }

    /// Writes each change to the data directory.
    pub async fn persist(self) {
        let mut requested = self.0.requested.subscribe();
        loop {
            let drained = *requested.borrow_and_update();
            if let Err(error) = self.store(drained).await {
                tracing::error!(drained, %error, "cannot store in the data directory whether this broker is drained");
                tokio::time::sleep(RETRY_INTERVAL).await;
            } else if requested.changed().await.is_err() {
                return;
            }
        }
    }

    async fn store(&self, drained: bool) -> io::Result<()> {
        if drained != *self.0.stored.borrow() {
            let data = Arc::clone(&self.0.data);
            self.0.offload.run(move || data.set_drained(drained)).await??;
            self.0.stored.send_replace(drained);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use evenkeel_transport::Security;
    use tokio::task::{spawn_blocking, yield_now};
    use tokio::time::timeout;

    use super::*;
    use crate::config::Options;
    use crate::election::schedule::{ElectionTimes, Order};
    use crate::registry::Registry;
    use crate::replication::peers::Peers;
    use crate::status::Identity;

    async fn until(holds: impl Fn() -> bool) {
        let held = async {
            while !holds() {
                yield_now().await;
            }
        };
        timeout(Duration::from_secs(20), held).await.unwrap();
    }

    #[test]
    fn a_drain_takes_effect_at_once_and_is_stored_after_cancellation() {
        let folder = tempfile::tempdir().unwrap();
        let data = Arc::new(DataDirectory::open(folder.path(), "c", 1, 12).unwrap());
        let second = Duration::from_secs(1);
        let times = ElectionTimes { lease: second, stagger: second, retry: second };
        let elector = Elector::new(times, Order::ByRank);
        let registry = Registry::default();
        let cluster = crate::identity::LocalIdentity::new(data.clone(), Offload::Threads, Default::default());
        let mut options = Options::default();
        options.cluster.replication_factor = 1;
        let validated = options.validate().unwrap();
        let seed = Arc::new(crate::disk::layout::seed(&options, &validated).unwrap());
        let identity = Identity::new(&options, &validated, &data, Security::off(), cluster);
        let status = StatusHub::new(identity, seed, registry, Peers::default());
        let drained = Drained::load(data.clone(), Offload::Threads, elector.clone(), status).unwrap();

        let one_thread_for_disks = tokio::runtime::Builder::new_current_thread()
            .max_blocking_threads(1)
            .enable_all()
            .build()
            .unwrap();
        one_thread_for_disks.block_on(async {
            let (disk, is_slow) = mpsc::channel::<()>();
            spawn_blocking(move || is_slow.recv());
            tokio::spawn(drained.clone().persist());
            let asked = tokio::spawn(async move { drained.set(true).await });
            until(|| elector.is_deprioritized()).await;
            assert!(!asked.is_finished() && !data.is_drained().unwrap());
            asked.abort();
            drop(disk);
            until(|| data.is_drained().unwrap()).await;
        });
    }
}
