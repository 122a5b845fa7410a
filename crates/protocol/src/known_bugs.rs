//! Planted bugs of pools, records, backups and splits. Each removes one safety rule, and is dormant until it is enabled by
//! name.
//!
//! Compiled only with the feature `known-bugs`, and only the simulation wakes them. They are here because
//! their crates have no other in common.

use std::sync::atomic::{AtomicU8, Ordering};

/// The bugs of pools, records, backups and splits, in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd)]
#[repr(u8)]
pub enum SharedBug {
    /// A heartbeat that does not decline a shard counts as its release.
    SilenceReleases = 1,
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
    /// Banked time enters the log after a write, so it counts against that write's TTL.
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
}

impl SharedBug {
    /// All of them, with the names that wake them.
    pub const ALL: [(Self, &str); 33] = [
        (Self::SilenceReleases, "silence-releases"),
        (Self::ReloadReleased, "reload-released"),
        (Self::FollowOldAssignment, "follow-old-assignment"),
        (Self::OutliveLease, "outlive-lease"),
        (Self::TrustLeaderClock, "trust-leader-clock"),
        (Self::ExpireWithoutRecheck, "expire-without-recheck"),
        (Self::RestartTtlOnElection, "restart-ttl-on-election"),
        (Self::SnapshotDropsDeadlines, "snapshot-drops-deadlines"),
        (Self::SilentExpiry, "silent-expiry"),
        (Self::TickAfterWrite, "tick-after-write"),
        (Self::ForgetIncrementResult, "forget-increment-result"),
        (Self::TouchAnyRevision, "touch-any-revision"),
        (Self::ActivateBeforeSealed, "activate-before-sealed"),
        (Self::CutSkipsSecondRound, "cut-skips-second-round"),
        (Self::CutReadsStale, "cut-reads-stale"),
        (Self::BackupPassesCut, "backup-passes-cut"),
        (Self::ChainIgnoresGap, "chain-ignores-gap"),
        (Self::UnsealWithoutAsking, "unseal-without-asking"),
        (Self::ActivateBeforeSeal, "activate-before-seal"),
        (Self::AcceptOldAttempt, "accept-old-attempt"),
        (Self::LateUnseal, "late-unseal"),
        (Self::RepeatImport, "repeat-import"),
        (Self::KeepOldCopy, "keep-old-copy"),
        (Self::DeltaSkipsDeletes, "delta-skips-deletes"),
        (Self::SnapshotDropsPhase, "snapshot-drops-phase"),
        (Self::DeltaSkipsTouches, "delta-skips-touches"),
        (Self::ParentExpiresMovedKey, "parent-expires-moved-key"),
        (Self::ChildForgetsRequestIds, "child-forgets-request-ids"),
        (Self::RaiseSkipsChild, "raise-skips-child"),
        (Self::ChildStartsAtZero, "child-starts-at-zero"),
        (Self::WatchChildFromNewest, "watch-child-from-newest"),
        (Self::ChildEventsFirst, "child-events-first"),
        (Self::ListIgnoresModuli, "list-ignores-moduli"),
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
