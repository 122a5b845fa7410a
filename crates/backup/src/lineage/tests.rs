//! Tables of relations, and a model whose states know every write that they have.

use evenkeel_cluster::history::SKIP_STEP;
use evenkeel_protocol::ClusterUuid;
use proptest::prelude::*;

use super::*;
use crate::format::Header;

const ERA: u64 = Refounding::INDEX_STEP;

fn at(positions: &[(u32, u64)]) -> Summary {
    let ending = Ending { positions: positions.iter().copied().collect(), ..Ending::default() };
    let mut state = Summary::of_state(None, ending);
    if let [(only, _)] = positions {
        state.header = state.header.with_only([*only].into(), 2);
    }
    state
}

#[test]
fn only_a_later_state_of_the_same_history_makes_a_backup_redundant() {
    let (older, later) = (at(&[(1, 5), (2, 5)]), at(&[(1, 5), (2, 9)]));
    let header = Header::new(String::new(), Vec::new(), 2, Some(ClusterUuid::random()));
    let mut unconfirmed = later.clone();
    unconfirmed.header.reverts = 1;
    let lost = at(&[(1, 9), (2, 2 * SKIP_STEP)]);
    for (newer, expected) in [
        (&Summary { header, ..later.clone() }, "of another cluster"),
        (&lost, "before partition 2 lost data"),
        (&at(&[(1, 4), (2, 9)]), "later state of partition 1"),
        (&at(&[(2, 9)]), "leaves out"),
        (&unconfirmed, "has not confirmed"),
    ] {
        let why = still_needed(&older, newer).unwrap();
        assert!(why.contains(expected), "{why}");
    }
    let of_0_4 = Summary { ending: None, ..older.clone() };
    for older in [&older, &at(&[(2, 4)]), &of_0_4] {
        assert_eq!(still_needed(older, &later), None);
        assert!(still_needed(older, &lost).is_some());
    }
}

#[test]
fn recoveries_from_one_copy_are_told_apart_at_any_position() {
    let recovery = |id, position| Recovery { id, position, ..Recovery::default() };
    let state = |recoveries: &[Recovery]| Ending {
        positions: [(1, recoveries.last().map_or(0, |last| last.position) + 50)].into(),
        recoveries: [(1, recoveries.to_vec())].into(),
        ..Ending::default()
    };
    let (first, twin) = (recovery(1, 2 * SKIP_STEP + 7), recovery(2, 2 * SKIP_STEP + 7));
    let (next, era, twin_era) = (recovery(3, 4 * SKIP_STEP), recovery(4, ERA), recovery(5, ERA));
    let unnamed = |of| Ending { recoveries: BTreeMap::new(), ..state(&[of]) };
    for (earlier, later, expected) in [
        (state(&[first]), state(&[Recovery { timeline: Some(3), ..first }]), None),
        (state(&[]), state(&[first, next]), Some(first)),
        (state(&[first]), state(&[first, next]), Some(next)),
        (state(&[first]), state(&[twin]), Some(twin)),
        (state(&[first, next]), state(&[twin]), Some(twin)),
        (state(&[era]), state(&[twin_era]), Some(twin_era)),
        (unnamed(first), state(&[first]), None),
        (unnamed(era), state(&[first]), Some(first)),
    ] {
        assert_eq!(first_recovery_since(&earlier, &later, 1), expected, "{earlier:?} to {later:?}");
    }
}

#[test]
fn a_child_that_survives_with_writes_is_ahead_of_its_split() {
    let then = Ending { positions: [(1, 50)].into(), as_split: [2].into(), ..Ending::default() };
    let lagging = Recovery {
        id: 1,
        position: 2 * SKIP_STEP,
        survived_position: 40,
        timeline: Some(0),
        ..Recovery::default()
    };
    for (timeline, expected) in [(7, Survivor::Ahead), (0, Survivor::Behind { backed_up: 50 })] {
        let child = Recovery { id: 2, position: ERA + 2 * SKIP_STEP, timeline: Some(timeline), ..lagging };
        let now = Ending {
            positions: [(1, lagging.position), (2, child.position)].into(),
            recoveries: [(1, vec![lagging]), (2, vec![child])].into(),
            ..Ending::default()
        };
        assert_eq!(relate_logs(&then, &now, 2, 1, false), Relation::Forked(expected));
    }
}

#[test]
fn a_survivor_of_0_6_is_judged_by_its_leader_its_position_and_its_last_write() {
    let position = 2 * SKIP_STEP + 500;
    let recovery = Recovery { position, survived_position: 40, survived_term: 3, ..Recovery::default() };
    let backup = |backed_up, term: Option<u64>| Ending {
        positions: [(1, backed_up)].into(),
        epochs: term.map(|term| (1, (term, 0))).into_iter().collect(),
        ..Ending::default()
    };
    for (case, backed_up, term, expected) in [
        ("the same leader", 30, Some(3), Survivor::Ahead),
        ("a backup of release 0.5.0", 40, None, Survivor::Ahead),
        ("it lagged", 41, Some(3), Survivor::Behind { backed_up: 41 }),
        ("the tail of a deposed leader", 30, Some(4), Survivor::Behind { backed_up: position - 1 }),
        ("a later leader", 30, Some(2), Survivor::Ahead),
        ("a later leader with a shorter log", 41, Some(2), Survivor::Unknown),
        ("an abandoned recovery", position + 900, None, Survivor::Behind { backed_up: position - 1 }),
    ] {
        assert_eq!(compare(recovery, &backup(backed_up, term), 1), expected, "{case}");
    }
    let written_later = Recovery { last_write_unix_ms: 2_000, ..recovery };
    for recovery in [Recovery { survived_position: 2 * SKIP_STEP, ..recovery }, written_later] {
        assert_eq!(compare(recovery, &backup(41, Some(3)), 1), Survivor::Unknown);
    }
}

#[test]
fn a_split_is_no_loss() {
    let positions =
        (1..).zip([9, 2 * SKIP_STEP, ERA + 9, ERA + 9, ERA + 2 * SKIP_STEP, 2 * ERA + 9]).collect();
    assert_eq!(ever_lost(&positions, 3), [2, 3, 5, 6].into());
    assert_eq!(still_needed(&at(&[(1, 5), (2, 5)]), &at(&[(1, 9), (2, 9), (3, ERA + 9), (4, ERA)])), None);
}

#[test]
fn a_later_or_waiting_child_is_judged_by_its_ancestor() {
    let backup = [(1, 5), (2, 6), (3, ERA), (4, ERA + 7)].into();
    assert_eq!([1, 3, 4, 6, 7, 8].map(|id| holder_in(&backup, id, 2).unwrap()), [1, 1, 4, 2, 1, 4]);
}

/// One partition, with the system group's record of backups.
#[derive(Clone, Debug, Default)]
struct Disk {
    position: u64,
    term: u64,
    /// The position and the unique number of each write.
    writes: BTreeSet<(u64, u32)>,
    /// The writes that accidents in this history have cut off.
    cut_off: BTreeSet<(u64, u32)>,
    timelines: Vec<u32>,
    recoveries: Vec<Recovery>,
    recorded_backups: BTreeSet<usize>,
}

impl Disk {
    fn elect(&mut self) {
        (self.term, self.position) = (self.term + 1, self.position + 1);
        self.timelines.retain(|id| *id != 0);
        self.timelines.push(0);
    }

    fn write(&mut self, number: u32) {
        self.position += 1;
        self.writes.insert((self.position, number));
        self.timelines.iter_mut().filter(|id| **id == 0).for_each(|id| *id = number);
    }

    /// `chance` stands for the random part of the skip, and for a clock that may be anywhere.
    fn recover(&mut self, number: u32, chance: u64) {
        let position = (self.position / SKIP_STEP + 2) * SKIP_STEP + chance % 8;
        self.recoveries.push(Recovery {
            id: number.into(),
            position,
            survived_position: self.position,
            survived_term: self.term,
            survived_leader: 0,
            last_write_unix_ms: chance,
            timeline: Some(of_last_write(&self.timelines)),
        });
        (self.position, self.term) = (position, self.term + (1 << 20));
        self.elect();
    }

    fn summary(&self, reverts: u32) -> Summary {
        let ending = Ending {
            positions: [(1, self.position)].into(),
            epochs: [(1, (self.term, 0))].into(),
            timelines: [(1, self.timelines.clone())].into(),
            recoveries: [(1, self.recoveries.clone())].into(),
            ..Ending::default()
        };
        let mut summary = Summary::of_state(None, ending);
        summary.header.reverts = reverts;
        summary
    }
}

#[test]
fn a_backup_after_a_recovery_is_not_later_than_a_disk_with_the_lost_writes() {
    let mut lagging = Disk::default();
    lagging.elect();
    lagging.write(1);
    let (mut whole, mut recovered) = (lagging.clone(), lagging.clone());
    whole.write(2);
    recovered.recover(3, 0);
    let relations = [lagging, whole].map(|disk| relate(&recovered.summary(0), &disk.summary(0))[&1]);
    assert_eq!(relations, [Relation::Descendant, Relation::Unknown]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    fn no_relation_permits_losing_a_write(steps in prop::collection::vec((0..10, 0..2_000_u64), 1..40)) {
        let (mut disk, mut copies, mut backups) = (Disk::default(), Vec::<Disk>::new(), Vec::<(Summary, Disk)>::new());
        let mut accidents = 0;
        disk.elect();
        // As a backup counts them: by asking the cluster about the previous one.
        let reverts = |backups: &[(Summary, Disk)], disk: &Disk| {
            let is_forgotten = !disk.recorded_backups.contains(&backups.len());
            backups.last().map_or(0, |(last, _)| last.header.reverts + u32::from(is_forgotten))
        };
        for (number, (step, chance)) in (1..).zip(steps) {
            copies.push(disk.clone());
            match step {
                0 | 1 => {
                    (disk, accidents) = (copies[chance as usize % copies.len()].clone(), accidents + 2 - step);
                    disk.cut_off = copies.iter().flat_map(|copy| &copy.writes - &disk.writes).collect();
                    if step == 0 { disk.elect() } else { disk.recover(number, chance) }
                }
                2 => disk.elect(),
                3 | 4 => {
                    backups.push((disk.summary(reverts(&backups, &disk)), disk.clone()));
                    disk.recorded_backups.insert(backups.len());
                }
                _ => disk.write(number),
            }
            let state = disk.summary(reverts(&backups, &disk));
            for (backup, then) in &backups {
                let relation = relate(backup, &state)[&1];
                // Timelines record no end, so a copy with a tail that was cut off before the backup may pass for a prefix.
                let is_known = |write| then.writes.contains(write) || then.cut_off.contains(write);
                let is_true = match relation {
                    Relation::Ancestor => then.writes.is_subset(&disk.writes),
                    _ if accidents == 0 => false,
                    Relation::Descendant => disk.writes.iter().all(is_known),
                    Relation::Forked(Survivor::Behind { backed_up }) => {
                        disk.writes.range(..(backed_up + 1, 0)).all(is_known)
                    }
                    // After one loss and no revert, the answer is exact.
                    Relation::Forked(Survivor::Ahead) => accidents > 1 || then.writes.is_subset(&disk.writes),
                    _ => accidents > 1,
                };
                prop_assert!(is_true, "{relation:?}\n{then:?}\n{disk:?}");
            }
        }
    }
}
