use evenkeel_cluster::history::SKIP_STEP;
use evenkeel_cluster::map::Refounding;
use evenkeel_protocol::internal::v1::Recovery;

use super::*;
use crate::format::{Ending, Time};

/// A backup of the only partition. Each leader's term is also the time of its last write.
fn backup(term: u64, position: u64, timelines: &[u32]) -> Summary {
    let ending = Ending {
        at: Time::from_unix_ms(term),
        positions: [(1, position)].into(),
        epochs: [(1, (term, 0))].into(),
        timelines: [(1, timelines.to_vec())].into(),
        ..Ending::default()
    };
    Summary::of_state(None, ending)
}

fn disk(term: u64, position: u64, timelines: &[u32]) -> Summary {
    let state = backup(term, position, timelines);
    Summary { header: state.header.clone().with_only([1].into(), 1), ..state }
}

fn changed(mut state: Summary, change: impl FnOnce(&mut Ending)) -> Summary {
    change(state.ending.as_mut().unwrap());
    state
}

/// A disk that has continued from position 10 of term 1 after a loss.
fn recovered(timelines: &[u32]) -> Summary {
    let recovery = Recovery {
        id: 1,
        position: 2 * SKIP_STEP,
        survived_position: 10,
        survived_term: 1,
        timeline: Some(11),
        ..Recovery::default()
    };
    changed(disk(1 << 20, 2 * SKIP_STEP + 5, timelines), |it| it.recoveries = [(1, vec![recovery])].into())
}

#[test]
fn the_later_state_wins_in_either_order_or_both_remain() {
    let many: Vec<u32> = (100..).take(TIMELINES_MAX).collect();
    let of_0_4 = |begun_at: u64| {
        let mut state = Summary { ending: None, ..backup(1, 1, &[]) };
        state.header.begun_at = Time::from_unix_ms(begun_at).to_string();
        state
    };
    let idle = changed(recovered(&[11, 0]), |it| it.at = Time::from_unix_ms(1));
    let diverged = changed(disk(1, 30, &[11]), |it| it.diverged = [1].into());
    for (case, first, second, is_known) in [
        ("the disk has later writes", disk(1, 30, &[11]), backup(1, 20, &[11]), true),
        ("the disk lagged", backup(2, 20, &[11, 13]), disk(1, 10, &[11]), true),
        ("both are equal", backup(1, 20, &[11]), disk(1, 20, &[11]), true),
        ("it lagged by more leaders than are remembered", backup(90, 900, &many), disk(1, 10, &[11]), true),
        ("it has the tail of a deposed leader", backup(2, 20, &[11, 13]), disk(1, 30, &[11]), true),
        ("the same, of two disks without timelines", disk(2, 20, &[]), disk(1, 30, &[]), true),
        ("it lagged, and has recovered since", backup(2, 20, &[11, 13]), recovered(&[11, 0]), true),
        ("the same, after many leaders", backup(90, 900, &many), idle.clone(), true),
        ("the same, but a revert lies between them", backup(90, 900, &[13]), idle, false),
        ("it had everything, and has recovered", recovered(&[11, 15]), backup(1, 10, &[11]), true),
        ("the backup has no positions, and is older", disk(5, 30, &[11]), of_0_4(2), true),
        ("clients wrote after the recovery", backup(2, 20, &[11, 13]), recovered(&[11, 15]), false),
        ("a revert lies between them", backup(2, 20, &[11, 13]), disk(2, 30, &[11, 17]), false),
        ("the backup has no positions, and is newer", of_0_4(9), disk(5, 30, &[11]), false),
        ("the replica has diverged", backup(1, 20, &[11]), diverged, false),
    ] {
        let (forward, backward) = if is_known { (vec![0], vec![1]) } else { (vec![0, 1], vec![1, 0]) };
        assert_eq!(latest(&[&first, &second], 1), forward, "{case}");
        assert_eq!(latest(&[&second, &first], 1), backward, "{case}, reversed");
    }
}

#[test]
fn only_the_latest_of_many_remains() {
    let states = [&recovered(&[11, 15]), &disk(1, 9, &[11]), &recovered(&[11, 0]), &backup(1, 5, &[11])];
    assert_eq!(latest(&states, 1), [0]);
}

#[test]
fn a_child_is_later_than_the_parent_that_still_has_its_keys() {
    let part = |only: &[u32], id: u32, position: u64, at: u64| {
        let ending =
            Ending { at: Time::from_unix_ms(at), positions: [(id, position)].into(), ..Ending::default() };
        let state = Summary::of_state(None, ending);
        Summary { header: state.header.clone().with_only(only.iter().copied().collect(), 4), ..state }
    };
    let parent = part(&[1, 3], 1, 50, 1);
    let child = part(&[3], 3, Refounding::INDEX_STEP + 9, 2);
    let released = part(&[1], 1, 60, 2);
    let found = [1, 2, 3, 7].map(|partition| latest(&[&parent, &child, &released], partition));
    assert_eq!(found, [vec![2], vec![], vec![1], vec![1]]);
    assert_eq!(relate_held(&released, &child), [].into(), "a parent without those keys repairs none of them");
}

#[test]
fn a_child_as_it_was_split_is_earlier_than_one_that_has_served() {
    let backup = changed(backup(1, 20, &[11, 13]), |it| {
        it.positions.insert(2, Refounding::INDEX_STEP + 9);
    });
    for (timelines, expected) in [(&[11, 13, 15][..], &[0][..]), (&[11], &[0]), (&[11, 17], &[0, 1])] {
        let mut disk = changed(disk(2, 30, timelines), |it| it.as_split = [2].into());
        disk.header = disk.header.with_only([1, 2].into(), 2);
        assert_eq!(latest(&[&backup, &disk], 2), expected, "{timelines:?}");
    }
}
