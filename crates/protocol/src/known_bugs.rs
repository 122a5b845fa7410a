//! Planted bugs, with which the simulation proves that its checks can fail. Each removes one safety rule.
//!
//! A site asks for its bug with [`has_bug!`](crate::has_bug). That is the constant `false`, unless the simulation was
//! built with the feature `known-bugs`. So every build type-checks the sites, and only that one contains them. The bugs
//! are listed here because every crate with a site depends on this one.

use std::sync::OnceLock;

/// Whether this build contains the planted bugs.
pub const COMPILED_IN: bool = cfg!(feature = "known-bugs");

static ENABLED: OnceLock<KnownBug> = OnceLock::new();

/// Whether this process has the [`KnownBug`] of that name.
#[doc(hidden)]
#[macro_export]
macro_rules! has_bug {
    ($bug:ident) => {
        $crate::known_bugs::COMPILED_IN && $crate::known_bugs::KnownBug::$bug.is_enabled()
    };
}

/// Declares the enum together with its list, so that the search cannot miss a bug.
macro_rules! known_bugs {
    ($(#[$description:meta] $bug:ident,)*) => {
        /// A planted bug.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum KnownBug {
            $(#[$description] $bug,)*
        }

        impl KnownBug {
            /// Every planted bug.
            pub const ALL: &[Self] = &[$(Self::$bug),*];
        }
    };
}

known_bugs! {
    /// The committer acknowledges before it has synced.
    AcknowledgeBeforeSync,
    /// The state machine does not deduplicate requests.
    SkipRequestIds,
    /// A replica that believes it is the leader serves reads without checking that its lease still holds.
    ServeExpiredLease,
    /// A leader serves reads from its lease although `raft.lease_reads` is off.
    TrustStoppedClock,
    /// Any response to a vote check confirms a read, whatever its vote.
    IgnoreLaterVote,
    /// A restarted broker does not know whom it voted for.
    ForgetVote,
    /// A transfer sends TimeoutNow to a lagging target, and then counts as done.
    ClaimTransfer,
    /// A transfer never reopens the gate that holds writes back.
    KeepGateClosed,
    /// A rebalance tries a target last that has once failed, however healthy it is by now.
    PenaltyOutlastsFault,
    /// A run reports a transfer to the next best replica as if it had planned that.
    NextBestCountsAsTarget,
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
    /// A leader with `raft.lease_reads` declares that it confirms every read.
    HideLeaseReads,
    /// A follower takes its own `raft.lease_reads` for its leader's.
    AssumeSameLeaseReads,
    /// A broker that returns with less than its peers remember votes at once.
    TrustOldCopy,
    /// A heartbeat that does not decline a shard counts as its release.
    SilenceReleases,
    /// A member loads a grant that it has released, if an assignment still has it.
    ReloadReleased,
    /// A member follows an assignment that is older than one it has seen.
    FollowOldAssignment,
    /// A member keeps its shards until it hears that it has expired.
    OutliveLease,
    /// A partition's clock follows its leader's alone.
    TrustLeaderClock,
    /// A tick deletes its keys although they have been written or touched since.
    ExpireWithoutRecheck,
    /// A new leader sets the partition's clock back.
    RestartTtlOnElection,
    /// A received snapshot gets no index of deadlines.
    SnapshotDropsDeadlines,
    /// An expiry is no event.
    SilentExpiry,
    /// Unlogged time enters the log after a write, so it counts against that write's TTL.
    TickAfterWrite,
    /// A retried increment returns 0.
    ForgetIncrementResult,
    /// A touch ignores the revision in its condition.
    TouchAnyRevision,
    /// A prefix is found empty, and its rule activated, without a seal.
    ActivateBeforeSealed,
    /// The first round's positions count as a cut.
    CutSkipsSecondRound,
    /// A cut is read from any replica.
    CutReadsStale,
    /// A backup writes all of a watch message that spans its cut.
    BackupPassesCut,
    /// A chain goes on after changes were lost.
    ChainIgnoresGap,
    /// A new leader lifts a seal without asking the child.
    UnsealWithoutAsking,
    /// A child is activated before its parent is sealed.
    ActivateBeforeSeal,
    /// A child takes the imports of an attempt that has ended.
    AcceptOldAttempt,
    /// A parent takes an unseal of an attempt that has sealed since.
    LateUnseal,
    /// A child applies an import again.
    RepeatImport,
    /// A child keeps the records of an earlier attempt.
    KeepOldCopy,
    /// A record that is deleted during the copy stays in the child.
    DeltaSkipsDeletes,
    /// A received snapshot forgets the state of a split.
    SnapshotDropsPhase,
    /// A record that is touched during the copy keeps its old deadline in the child.
    DeltaSkipsTouches,
    /// A parent expires a record that it has released.
    ParentExpiresMovedKey,
    /// A child gets no request ids.
    ChildForgetsRequestIds,
    /// A parent takes a raise from a gateway that does not know its child.
    RaiseSkipsChild,
    /// A child's positions begin in its parent's era.
    ChildStartsAtZero,
    /// A watch begins a child at its newest change.
    WatchChildFromNewest,
    /// A watch delivers a child's changes before the parent has reached the seal.
    ChildEventsFirst,
    /// A parent answers a list from a gateway that does not know its child.
    ListIgnoresModuli,
    /// A follower that has not responded to a new leader lags by the whole log.
    LagByWholeLog,
}

impl KnownBug {
    /// Gives this process the bug for the rest of its life.
    ///
    /// # Panics
    /// If the process has a bug already, or the bugs are not [`COMPILED_IN`].
    pub fn enable(self) {
        assert!(COMPILED_IN && ENABLED.set(self).is_ok(), "cannot enable {self:?}");
    }

    /// Whether this process has the bug. Sites use [`has_bug!`](crate::has_bug) instead.
    pub fn is_enabled(self) -> bool {
        ENABLED.get() == Some(&self)
    }
}
