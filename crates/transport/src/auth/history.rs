//! What a process remembers about tokens, whatever its file says now: which are revoked, and which are in use.
//!
//! The set of revoked tokens only grows. Processes merge their sets in any order, so they need no quorum.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, watch};

use super::tokens::{Hash, format_hash, parse_hash};
use crate::short_hash::short_hash;

/// All of them fit into one message. A further token is refused only where its line is commented out.
const REVOKED_MAX: usize = 20_000;

/// One for each process. A broker shares it with its embedded gateway.
#[derive(Debug, Default)]
pub struct TokenHistory {
    revoked: RwLock<BTreeSet<Hash>>,
    /// Of `revoked`, and written under its lock. Every request reads it.
    digest: AtomicU64,
    grown: Notify,
    /// Tells open streams to check their tokens again.
    pub(super) changes: watch::Sender<()>,
    in_use: Mutex<BTreeSet<Hash>>,
}

impl TokenHistory {
    /// Refuses these tokens from now on. Each is given as `sha256:HASH`; other text is ignored.
    pub fn merge(&self, revoked: &[String]) {
        self.revoke(revoked.iter().filter_map(|text| parse_hash(text)));
    }

    pub(crate) fn revoke(&self, hashes: impl IntoIterator<Item = Hash>) {
        let mut revoked = self.revoked.write();
        let before = revoked.len();
        for hash in hashes {
            if revoked.len() == REVOKED_MAX {
                break;
            }
            revoked.insert(hash);
        }
        if revoked.len() == before {
            return;
        }
        self.digest.store(short_hash(revoked.iter()), Ordering::Release);
        self.grown.notify_one();
        self.changes.send_replace(());
        tracing::info!(new = revoked.len() - before, "revoked tokens noted");
        if revoked.len() == REVOKED_MAX {
            tracing::warn!(
                "{REVOKED_MAX} tokens are revoked; revoke further ones in the file of every process"
            );
        }
    }

    /// All revoked tokens, as [`Self::merge`] takes them.
    #[must_use]
    pub fn revoked(&self) -> Vec<String> {
        self.revoked.read().iter().map(format_hash).collect()
    }

    /// Equal on two processes if they know the same revoked tokens. 0 while there are none.
    #[must_use]
    pub fn digest(&self) -> u64 {
        self.digest.load(Ordering::Acquire)
    }

    /// Returns once more tokens are revoked than at its last return. Only one task may wait.
    pub async fn grown(&self) {
        self.grown.notified().await;
    }

    pub(crate) fn is_revoked(&self, hash: &Hash) -> bool {
        self.revoked.read().contains(hash)
    }

    pub(crate) fn note_use(&self, hash: Hash) {
        self.in_use.lock().insert(hash);
    }

    pub(crate) fn is_in_use(&self, hash: &Hash) -> bool {
        self.in_use.lock().contains(hash)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::auth::hashed;

    #[test]
    fn histories_converge_in_any_order() {
        let (one, other) = (TokenHistory::default(), TokenHistory::default());
        one.merge(&[hashed("a"), hashed("b"), "no hash".to_owned()]);
        other.merge(&[hashed("c"), hashed("b")]);
        assert_ne!(one.digest(), other.digest());
        one.merge(&other.revoked());
        other.merge(&one.revoked());
        assert_eq!((one.digest(), one.revoked().len()), (other.digest(), 3));
        assert!(one.grown().now_or_never().is_some());
        one.merge(&other.revoked());
        assert!(one.grown().now_or_never().is_none(), "nothing was new");
    }

    #[test]
    fn a_full_history_forgets_nothing() {
        let history = TokenHistory::default();
        let hash = |number: usize| std::array::from_fn(|at| (number >> (at % 2 * 8)) as u8);
        history.revoke((0..=REVOKED_MAX).rev().map(hash));
        assert!(history.is_revoked(&hash(REVOKED_MAX)) && history.is_revoked(&hash(1)));
        assert!(!history.is_revoked(&hash(0)));
    }
}
