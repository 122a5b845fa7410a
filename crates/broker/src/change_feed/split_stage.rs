//! When watchers must hear of a partition's splits. Pure.

use evenkeel_protocol::internal::v1::SplitState;

/// What a watcher at some position needs to know. A split has no events, so this is compared instead.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SplitStage {
    /// Whether the partition has ever taken part in a split. Another leader may have reported a seal that is lifted.
    has_state: bool,
    doublings: u32,
    /// The position of the current seal, which may still be lifted.
    sealed_at: Option<u64>,
    /// How many seals, released or not, are at or before the watcher's position.
    seals_passed: usize,
}

impl SplitStage {
    /// `state` must have been read after `position` was applied.
    pub fn at(position: u64, state: &SplitState) -> Self {
        let sealed_at = state.is_sealed().then_some(state.sealed_at);
        let seals = state.handovers.iter().map(|handover| handover.sealed_at).chain(sealed_at);
        Self {
            has_state: state.first_count > 0 || state.attempt > 0,
            doublings: state.doublings,
            sealed_at,
            seals_passed: seals.filter(|seal| *seal <= position).count(),
        }
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::internal::v1::Handover;
    use evenkeel_protocol::internal::v1::split_state::Phase;

    use super::*;

    #[test]
    fn seals_and_releases_are_news_and_sweeps_are_not() {
        let lifted = SplitState { first_count: 3, ..SplitState::default() };
        let sealed = SplitState { phase: Phase::Sealed.into(), sealed_at: 10, ..lifted.clone() };
        let handovers = vec![Handover { sealed_at: 10, ..Handover::default() }];
        let swept = SplitState { doublings: 1, handovers, ..lifted };
        let released = SplitState { unswept: Some(7), ..swept.clone() };
        let mut seen = vec![SplitStage::default()];
        for (position, state) in [(9, &lifted), (9, &sealed), (10, &sealed), (9, &released), (10, &released)]
        {
            let stage = SplitStage::at(position, state);
            assert!(!seen.contains(&stage), "{position} {state:?}");
            seen.push(stage);
        }
        assert_eq!(SplitStage::at(99, &swept), SplitStage::at(10, &released));
        assert_eq!(SplitStage::at(99, &SplitState::default()), SplitStage::default());
    }
}
