//! Deliveries of watches, each of which passes or fails for one reason.

use evenkeel_test_support::history::{Change, Delivery, WatchLog, WatchViolation};

fn change(position: u64) -> Change {
    Change { position, key: b"k".to_vec(), value: Some(position.to_string().into_bytes()) }
}

fn delivery(positions: &[u64], position: u64) -> Delivery {
    Delivery { changes: positions.iter().copied().map(change).collect(), position }
}

/// Checks deliveries to a watcher that began after position 2, when 3, 5 and 7 have been acknowledged.
fn check(deliveries: &[(&[u64], u64)]) -> Result<(), WatchViolation> {
    let mut log = WatchLog::new();
    log.begun(1, 4, 2);
    for position in [3, 5, 7] {
        log.acknowledged(4, change(position));
    }
    for (positions, position) in deliveries {
        log.delivered(1, 4, delivery(positions, *position));
        assert_eq!(log.position(1, 4), Some(*position));
    }
    log.check()
}

#[test]
fn exactly_once_in_order_delivery_passes() {
    check(&[]).unwrap();
    check(&[(&[3], 4), (&[], 4), (&[5], 5), (&[6, 7], 9)]).unwrap();
    // Changes beyond the last delivery may still arrive.
    check(&[(&[3, 5], 6)]).unwrap();
}

#[test]
fn a_watcher_is_current_at_the_last_acknowledged_change() {
    let mut log = WatchLog::new();
    log.begun(1, 4, 0);
    assert!(log.is_up_to_date(1, 4));
    log.acknowledged(4, change(3));
    assert!(!log.is_up_to_date(1, 4));
    log.delivered(1, 4, delivery(&[3], 3));
    assert!(log.is_up_to_date(1, 4));
}

#[test]
fn duplicate_or_late_changes_fail() {
    for deliveries in
        [&[(&[3][..], 3), (&[3, 5], 5)][..], &[(&[5, 3], 5)], &[(&[3], 6), (&[5], 6)], &[(&[3, 5], 4)]]
    {
        let violation = check(deliveries).unwrap_err();
        assert!(matches!(violation, WatchViolation::OutOfOrder { .. }), "{violation}");
    }
}

#[test]
fn a_skipped_acknowledged_change_fails() {
    for deliveries in [&[(&[3][..], 4), (&[7], 7)][..], &[(&[], 3)]] {
        let violation = check(deliveries).unwrap_err();
        assert!(matches!(violation, WatchViolation::Missed { .. }), "{violation}");
    }
}

#[test]
fn a_change_seen_by_one_watcher_is_due_to_all() {
    let mut log = WatchLog::new();
    log.delivered(1, 1, delivery(&[5], 5));
    log.begun(2, 1, 0);
    log.delivered(2, 1, delivery(&[], 4));
    log.check().unwrap();
    log.delivered(2, 1, delivery(&[], 9));
    assert!(matches!(log.check(), Err(WatchViolation::Missed { watcher: 2, .. })), "{:?}", log.check());
}

#[test]
fn conflicting_changes_fail() {
    let mut log = WatchLog::new();
    log.acknowledged(1, change(3));
    log.delivered(9, 1, Delivery { changes: vec![Change { value: None, ..change(3) }], position: 3 });
    assert!(matches!(log.check(), Err(WatchViolation::Differs { .. })), "{:?}", log.check());
}

#[test]
fn a_batch_shares_one_position() {
    let mut log = WatchLog::new();
    let changes =
        vec![Change { key: b"a".to_vec(), ..change(3) }, Change { key: b"b".to_vec(), ..change(3) }];
    log.delivered(1, 1, Delivery { changes: changes.clone(), position: 3 });
    log.check().unwrap();
    log.delivered(1, 1, Delivery { changes, position: 3 });
    assert!(matches!(log.check(), Err(WatchViolation::OutOfOrder { .. })));
}
