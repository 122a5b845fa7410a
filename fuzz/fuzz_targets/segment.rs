//! Reads the input as a backup or as a segment of one, as a restore does.
#![no_main]

use evenkeel_backup::format::{Checked, Header};
use evenkeel_backup::latest::{ChangedKeys, Latest};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    let mut changed = ChangedKeys::default();
    let Ok(checked) = Checked::read(bytes, |key| changed.extend(key)) else { return };
    assert!(checked.summary.instant().contains(&Header::after(&checked.summary).begun_at));
    let lines = || checked.lines(bytes).map(|line| Ok(line.expect("the first pass has accepted it")));
    let latest = Latest::find(lines(), &changed).expect("a small input is sorted in memory");
    assert_eq!(latest.records(lines()).count() as u64, latest.count());
});
