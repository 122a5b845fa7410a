//! An import's memory does not grow with its file. This is the only test of its process, because it measures
//! the process's peak.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

use std::fs::File;
use std::io::{BufWriter, Write};

use evenkeel_admin::import::formats::{Reader, Selection};
use evenkeel_admin::import::survey::Survey;

/// Less than two bytes for each further record.
const GROWTH_KIB_MAX: u64 = 3 << 10;

/// Runs both passes over a JSON array on one line, in which every other record replaces an earlier one. The
/// records go nowhere; the writers' own bound has a test beside them. Returns the peak of resident memory.
fn peak_kib_after(records: u64) -> u64 {
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut writer = BufWriter::new(&file);
    for index in 0..records {
        write!(writer, "{}{{\"k\":{}}}", if index == 0 { '[' } else { ',' }, index % (records / 2)).unwrap();
    }
    writer.write_all(b"]").and_then(|()| writer.flush()).unwrap();

    let pass = || Reader::new(File::open(&file).unwrap(), &Selection::by_key("k")).unwrap();
    let mut replaced = 0;
    let latest = Survey::take(pass(), false).unwrap().latest(pass(), || replaced += 1);
    let kept: u64 = latest.map(|item| u64::from(item.unwrap().place.nth > records / 2)).sum();
    assert_eq!((kept, replaced), (records / 2, records / 2));

    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    peak.trim_end_matches("kB").trim().parse().unwrap()
}

#[test]
fn two_million_records_take_the_memory_of_200_000() {
    let (small, large) = (peak_kib_after(200_000), peak_kib_after(2_000_000));
    println!("200,000 records: {small} KiB; 2,000,000 records: {large} KiB");
    assert!(large <= small + GROWTH_KIB_MAX);
}
