//! One stay of a partition on this broker: from when its state is first opened until it is forgotten.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::type_config::GroupId;

/// Shared by the readers and snapshot receivers of that stay, which may outlive it.
#[derive(Default)]
pub(crate) struct Incarnation {
    forgotten: AtomicBool,
    /// Bytes of the snapshot that is arriving; 0 if none is.
    pub received_bytes: AtomicU64,
}

impl Incarnation {
    /// Call it before the state changes.
    pub(super) fn end(&self) {
        self.forgotten.store(true, Ordering::SeqCst);
    }

    /// Call it after a read: if it succeeds, nothing that was read had been dropped.
    pub(super) fn check(&self, partition: GroupId) -> io::Result<()> {
        if !self.forgotten.load(Ordering::SeqCst) {
            return Ok(());
        }
        let text = format!("the replica of partition {partition} was removed from this broker");
        Err(io::Error::new(io::ErrorKind::NotFound, text))
    }
}
