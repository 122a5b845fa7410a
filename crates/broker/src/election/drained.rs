//! Whether this broker should lead nothing, because an operator has drained it.
//!
//! Remembered in the data folder, so that a restarted broker does not take leaderships back before a gateway
//! can tell it. A drained broker stands for election after everybody else, so it still leads if nobody else
//! can.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use evenkeel_raft_storage::{DataDirectory, Offload};
use tokio::sync::watch;

use super::elector::{Elector, Impediment};
use crate::status::StatusHub;

/// How long after a failure the folder is written again.
const RETRY_MS: u64 = 1_000;

/// Cheap handle.
#[derive(Clone)]
pub struct Drained(Arc<Inner>);

struct Inner {
    data: Arc<DataDirectory>,
    offload: Offload,
    elector: Elector,
    status: StatusHub,
    /// What was last asked for.
    wished: watch::Sender<bool>,
    /// What the folder says.
    remembered: watch::Sender<bool>,
}

impl Drained {
    /// As it was when the broker last ran.
    pub fn load(
        data: Arc<DataDirectory>,
        offload: Offload,
        elector: Elector,
        status: StatusHub,
    ) -> Result<Self, io::Error> {
        let drained = data.is_drained()?;
        let (wished, remembered) = (watch::Sender::new(drained), watch::Sender::new(drained));
        let this = Self(Arc::new(Inner { data, offload, elector, status, wished, remembered }));
        if drained {
            tracing::info!("this broker is drained: it stands for election only where nobody else does");
            this.take_effect(true);
        }
        Ok(this)
    }

    /// Takes effect at once, and returns when it is durable. A broker may be drained because its disk is
    /// slow: neither that, nor a caller that stops waiting, keeps it from taking effect.
    pub async fn set(&self, drained: bool) {
        self.0.wished.send_if_modified(|wished| {
            if *wished != drained {
                tracing::info!(drained, "told by a gateway whether to lead nothing");
                self.take_effect(drained);
            }
            std::mem::replace(wished, drained) != drained
        });
        let mut remembered = self.0.remembered.subscribe();
        // Or whatever has been asked for since. The channel is open for as long as `self` exists.
        let _ = remembered.wait_for(|remembered| *remembered == *self.0.wished.borrow()).await;
    }

    fn take_effect(&self, drained: bool) {
        self.0.elector.set_impediment(Impediment::Drained, drained);
        self.0.status.set_drained(drained);
    }

    /// Writes each change to the data directory.
    pub async fn persist(self) {
        let mut wished = self.0.wished.subscribe();
        loop {
            let drained = *wished.borrow_and_update();
            if let Err(error) = self.remember(drained).await {
                tracing::error!(drained, %error, "cannot store in the data directory whether this broker is drained");
                tokio::time::sleep(Duration::from_millis(RETRY_MS)).await;
            } else if wished.changed().await.is_err() {
                return;
            }
        }
    }

    async fn remember(&self, drained: bool) -> io::Result<()> {
        if drained != *self.0.remembered.borrow() {
            let data = Arc::clone(&self.0.data);
            self.0.offload.run(move || data.set_drained(drained)).await??;
            self.0.remembered.send_replace(drained);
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
    use crate::replication::peer::Peers;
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
    fn a_slow_disk_delays_no_drain_and_gets_it_though_nobody_waits_any_more() {
        let folder = tempfile::tempdir().unwrap();
        let data = Arc::new(DataDirectory::open(folder.path(), "c", 1, 12).unwrap());
        let second = Duration::from_secs(1);
        let times = ElectionTimes { lease: second, stagger: second, retry: second };
        let elector = Elector::new(times, Order::ByRank);
        let registry = Registry::default();
        let cluster = crate::identity::LocalIdentity::new(data.clone(), Offload::Threads, Default::default());
        let mut options = Options::default();
        options.cluster.replication_factor = 1;
        let identity = Identity::new(&options, &options.validate().unwrap(), &data, Security::off(), cluster);
        let status = StatusHub::new(identity, registry, Peers::default());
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
