//! Planted bugs, each dormant until it is enabled by name.
//!
//! Compiled only with the feature `known-bugs`, which only the simulation enables, to prove that its checks
//! would catch them.
//!
//! The product's code calls this module, so it cannot be part of `testing`, which depends on that code.

use std::sync::atomic::{AtomicU8, Ordering};

/// The bugs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum KnownBug {
    /// The committer acknowledges before it has synced.
    AcknowledgeBeforeSync = 1,
    /// The state machine does not deduplicate requests.
    SkipRequestIds,
    /// A replica that believes it is the leader serves reads without checking that its lease still holds.
    ServeExpiredLease,
    /// A restarted broker does not know whom it voted for.
    ForgetVote,
    /// A transfer sends TimeoutNow to a lagging target, and then counts as done.
    ClaimTransfer,
    /// A transfer never reopens the gate that holds writes back.
    KeepGateClosed,
    /// A watch that resumes after a position receives nothing.
    DeafWatch,
    /// An empty replica that the map names as its group's only one leads at once.
    LeadEmptyReplica,
    /// An empty replica writes entry 0 with today's members instead of the founders.
    RewriteFirstEntry,
    /// A new replica votes and campaigns before it holds its leader's log.
    VoteWhileEmpty,
    /// A learner accepts a leader transfer.
    TransferToLearner,
    /// A replica that is added again reuses generations of its state that are still being dropped.
    ReuseGeneration,
    /// A group that has lost all replicas begins again, empty, without an operator.
    RefoundUnasked,
    /// Small files have no checksums, and the map alone decides that a replica is deleted.
    TrustDamagedFiles,
    /// A founder with an empty disk bootstraps a cluster, although the members of its own claim it.
    IgnoreClaims,
    /// A follower ends its leader's lease as soon as the connection closes.
    TrustClosedConnection,
    /// A broker that returns with less than its peers remember votes at once.
    TrustOldCopy,
}

impl KnownBug {
    /// All of them, with the names that wake them.
    pub const ALL: [(Self, &str); 17] = [
        (Self::AcknowledgeBeforeSync, "acknowledge-before-sync"),
        (Self::SkipRequestIds, "skip-request-ids"),
        (Self::ServeExpiredLease, "serve-expired-lease"),
        (Self::ForgetVote, "forget-vote"),
        (Self::ClaimTransfer, "claim-transfer"),
        (Self::KeepGateClosed, "keep-gate-closed"),
        (Self::DeafWatch, "deaf-watch"),
        (Self::LeadEmptyReplica, "lead-empty-replica"),
        (Self::RewriteFirstEntry, "rewrite-first-entry"),
        (Self::VoteWhileEmpty, "vote-while-empty"),
        (Self::TransferToLearner, "transfer-to-learner"),
        (Self::ReuseGeneration, "reuse-generation"),
        (Self::RefoundUnasked, "refound-unasked"),
        (Self::TrustDamagedFiles, "trust-damaged-files"),
        (Self::IgnoreClaims, "ignore-claims"),
        (Self::TrustClosedConnection, "trust-closed-connection"),
        (Self::TrustOldCopy, "trust-old-copy"),
    ];

    /// Gives this process the bug from now on.
    pub fn wake(self) {
        AWAKE.store(self as u8, Ordering::SeqCst);
    }

    /// Whether this process has the bug.
    pub fn is_awake(self) -> bool {
        AWAKE.load(Ordering::Relaxed) == self as u8
    }
}

static AWAKE: AtomicU8 = AtomicU8::new(0);
