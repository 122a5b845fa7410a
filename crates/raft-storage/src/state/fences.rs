//! Fences: the highest token that a partition has seen for each shard of a pool.
//!
//! Each is a row of its own, beside the records, so lists, watches and counts never see it. A command without a
//! fence does not come here.

use std::collections::HashMap;
use std::io;

use evenkeel_protocol::internal::v1::Fence;

use super::layout::{Cursor, Kind, Scope};
use crate::disk::wait_for_fd;
use crate::lsm::database::{Rows, StateDatabase};

/// Longest name of a pool; far above what gateways accept.
const POOL_BYTES_MAX: usize = 1024;
/// Tokens that a partition keeps in memory between batches.
const CACHED_MAX: usize = 512;

/// Whether a fence can be stored.
pub(super) fn is_well_formed(fence: &Fence) -> bool {
    (1..=POOL_BYTES_MAX).contains(&fence.pool.len())
}

/// The key of a fence's row.
pub(super) fn key(scope: Scope, fence: &Fence) -> Vec<u8> {
    scope.key(Kind::Fence, &[&fence.shard.to_be_bytes(), fence.pool.as_bytes()].concat())
}

/// The fence in a row.
pub(super) fn of_row(key: &[u8], value: &[u8]) -> io::Result<Fence> {
    let mut rest = Cursor(key.get(Scope::PREFIX_BYTES..).unwrap_or_default());
    let shard = rest.u32_be()?;
    let pool = String::from_utf8_lossy(rest.0).into_owned();
    Ok(Fence { pool, shard, token: Cursor(value).u64_le()? })
}

/// The fences of one generation, by the keys of their rows.
#[derive(Default)]
pub(super) struct Fences {
    /// Includes every token that the current batch has raised.
    cached: HashMap<Vec<u8>, u64>,
    raised: Rows,
}

impl Fences {
    /// Whether [`Self::token`] returns without reading the database.
    pub(super) fn knows(&self, key: &[u8]) -> bool {
        self.cached.contains_key(key)
    }

    /// The highest token so far; 0 if there was none.
    pub(super) fn token(&mut self, key: &[u8], database: &dyn StateDatabase) -> io::Result<u64> {
        if let Some(token) = self.cached.get(key) {
            return Ok(*token);
        }
        let stored = wait_for_fd(|| database.get(key))?;
        let token = stored.map_or(Ok(0), |stored| Cursor(&stored).u64_le())?;
        self.cached.insert(key.to_vec(), token);
        Ok(token)
    }

    /// Stages a higher token.
    pub(super) fn raise(&mut self, key: Vec<u8>, token: u64) {
        self.raised.insert(key.as_slice(), token.to_le_bytes());
        let before = self.cached.insert(key, token);
        debug_assert!(before < Some(token), "a fence went back");
    }

    /// What the current batch has raised.
    pub(super) fn raised(&self) -> impl Iterator<Item = io::Result<Fence>> {
        self.raised.0.iter().filter_map(|(key, token)| Some(of_row(key, token.as_ref()?)))
    }

    /// Ends a batch. Its rows are committed before the next one reads anything.
    pub(super) fn write_rows(&mut self, write: &mut Rows) {
        write.0.append(&mut self.raised.0);
        if self.cached.len() > CACHED_MAX {
            self.cached = HashMap::new();
        }
    }
}
