//! The names of the planted bugs on the command line, and the runs in which each can show.

use anyhow::Context;
use evenkeel_protocol::known_bugs::{COMPILED_IN, KnownBug};

use crate::shape::Focus;

pub fn require_compiled_in() -> anyhow::Result<()> {
    anyhow::ensure!(COMPILED_IN, "known bugs are not compiled in: build with --features known-bugs");
    Ok(())
}

/// `ForgetVote` is `forget-vote`.
pub fn name(bug: KnownBug) -> String {
    let mut name = String::new();
    for letter in format!("{bug:?}").chars() {
        if letter.is_ascii_uppercase() && !name.is_empty() {
            name.push('-');
        }
        name.push(letter.to_ascii_lowercase());
    }
    name
}

pub fn named(wanted: &str) -> anyhow::Result<KnownBug> {
    let found = KnownBug::ALL.iter().copied().find(|bug| name(*bug) == wanted);
    let bug = found.with_context(|| format!("no known bug is called {wanted}"))?;
    require_compiled_in()?;
    Ok(bug)
}

pub fn focus(bug: KnownBug) -> Focus {
    use KnownBug::*;
    match bug {
        AcknowledgeBeforeSync
        | SkipRequestIds
        | ServeExpiredLease
        | TrustStoppedClock
        | IgnoreLaterVote
        | ForgetVote
        | ClaimTransfer
        | KeepGateClosed
        | DeafWatch
        | TrustClosedConnection
        | HideLeaseReads
        | AssumeSameLeaseReads
        | TrustOldCopy
        | LagByWholeLog => Focus::Fixed,
        PenaltyOutlastsFault | NextBestCountsAsTarget => Focus::HalfFailures,
        RefoundUnasked | TrustDamagedFiles | IgnoreClaims => Focus::Losses,
        LeadEmptyReplica => Focus::SoleMoves,
        RewriteFirstEntry | VoteWhileEmpty | TransferToLearner | ReuseGeneration => Focus::Moves,
        SilenceReleases | ReloadReleased | FollowOldAssignment | OutliveLease => Focus::Pools,
        TrustLeaderClock
        | ExpireWithoutRecheck
        | RestartTtlOnElection
        | SnapshotDropsDeadlines
        | SilentExpiry
        | TickAfterWrite
        | ForgetIncrementResult
        | TouchAnyRevision
        | ActivateBeforeSealed => Focus::Expiry,
        CutSkipsSecondRound | CutReadsStale | BackupPassesCut | ChainIgnoresGap => Focus::Backups,
        UnsealWithoutAsking
        | ActivateBeforeSeal
        | AcceptOldAttempt
        | LateUnseal
        | RepeatImport
        | KeepOldCopy
        | DeltaSkipsDeletes
        | SnapshotDropsPhase
        | DeltaSkipsTouches
        | ParentExpiresMovedKey
        | ChildForgetsRequestIds
        | RaiseSkipsChild
        | ChildStartsAtZero
        | WatchChildFromNewest
        | ChildEventsFirst
        | ListIgnoresModuli => Focus::Doublings,
    }
}
