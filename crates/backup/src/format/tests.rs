use std::io::{self, BufRead, Read};

use bytes::Bytes;
use evenkeel_input::Stream;
use evenkeel_protocol::v1::watch_event::Kind;
use evenkeel_protocol::v2::Record;
use rand::prelude::*;

use super::*;
use crate::latest::{ChangedKeys, Latest};

fn header() -> Header {
    Header::new("2026-12-21T02:00:00Z".into(), vec!["a:1".into()], 1, Some(ClusterUuid::random()))
}

fn record(key: &[u8], value: &[u8]) -> Record {
    Record { key: Bytes::copy_from_slice(key), value: Bytes::copy_from_slice(value), ..Record::default() }
}

fn written(fill: impl FnOnce(&mut BackupWriter<&mut Vec<u8>>)) -> Vec<u8> {
    written_after(&header(), fill)
}

fn written_after(header: &Header, fill: impl FnOnce(&mut BackupWriter<&mut Vec<u8>>)) -> Vec<u8> {
    let mut file = Vec::new();
    let mut writer = BackupWriter::begin(&mut file, header).unwrap();
    fill(&mut writer);
    let ending = Ending { consistent: true, positions: [(1, 7)].into(), ..Ending::default() };
    let summary = writer.end(ending).unwrap();
    assert_eq!(Checked::read(&file[..], |_| {}).unwrap().summary, summary);
    file
}

fn segment(previous: &[u8], fill: impl FnOnce(&mut BackupWriter<&mut Vec<u8>>)) -> Vec<u8> {
    written_after(&Header::after(&Checked::read(previous, |_| {}).unwrap().summary), fill)
}

fn stream(file: &[u8]) -> impl BufRead + use<> {
    Stream::new(io::Cursor::new(file.to_vec())).unwrap()
}

fn read(file: &[u8]) -> Vec<(Vec<u8>, Vec<u8>)> {
    read_chain(&[file])
}

fn read_chain(files: &[&[u8]]) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut changed = ChangedKeys::default();
    let check = |file: &&[u8]| Checked::read(stream(file), |key| changed.extend(key)).unwrap();
    let checked: Vec<Checked> = files.iter().map(check).collect();
    let lines = || {
        let lines = checked.iter().zip(files).flat_map(|(checked, file)| checked.lines(stream(file)));
        lines.map(|line| Ok(line.unwrap()))
    };
    let latest = Latest::find(lines(), &changed).unwrap();
    let records = latest.records(lines()).map(Result::unwrap);
    let records: Vec<_> = records.map(|item| (item.key.into(), item.value.into())).collect();
    assert_eq!(latest.count(), records.len() as u64);
    records
}

fn problem(file: &[u8]) -> String {
    Checked::read(file, |_| {}).unwrap_err().to_string()
}

#[test]
fn arbitrary_bytes_round_trip() {
    let every: Vec<u8> = (0..=255).collect();
    let text = "ü\u{0}\n\"\\\u{2028}\u{7f}".as_bytes();
    let records = [(&b"\n"[..], &b""[..]), (&every, text), (text, &every), (b"\xff", b"\x80")];
    let file = written(|backup| {
        records.iter().for_each(|(key, value)| backup.record(&record(key, value)).unwrap());
    });
    let expected: Vec<_> = records.iter().map(|(key, value)| (key.to_vec(), value.to_vec())).collect();
    assert_eq!(read(&file), expected);
}

#[test]
fn last_line_of_a_key_wins() {
    let file = written(|backup| {
        for key in [b"a", b"b", b"c", b"d"] {
            backup.record(&record(key, b"listed")).unwrap();
        }
        backup.change(1, Kind::Put, &record(b"a", b"1")).unwrap();
        backup.change(1, Kind::Delete, &record(b"b", b"")).unwrap();
        backup.change(1, Kind::Delete, &record(b"c", b"")).unwrap();
        backup.change(1, Kind::Put, &record(b"c", b"again")).unwrap();
    });
    let expected = [(b"d", &b"listed"[..]), (b"a", b"1"), (b"c", b"again")];
    assert_eq!(read(&file), expected.map(|(key, value)| (key.to_vec(), value.to_vec())));
}

#[test]
fn restarted_partition_discards_earlier_lines() {
    let file = written(|backup| {
        for key in [b"a", b"b", b"c"] {
            backup.record(&record(key, b"old")).unwrap();
        }
        backup.change(1, Kind::Put, &record(b"a", b"older than what is listed next")).unwrap();
        backup.change(1, Kind::Put, &record(b"b", b"deleted in the gap")).unwrap();
        backup.restart_partition(1).unwrap();
        backup.record(&record(b"a", b"new")).unwrap();
    });
    assert_eq!(read(&file), [(b"a".to_vec(), b"new".to_vec())]);
}

#[test]
fn the_last_count_includes_an_unfinished_doubling() {
    let mut summary = Checked::read(&written(|_| {})[..], |_| {}).unwrap().summary;
    summary.header.partitions = 3;
    for (last, expected) in [(3, 3), (4, 6), (6, 6), (7, 12)] {
        summary.ending = Some(Ending { positions: [(1, 7), (last, 7)].into(), ..Ending::default() });
        assert_eq!(summary.partitions_at_end(), expected);
    }
}

#[test]
fn discarded_lines_are_not_counted() {
    let header = Header { partitions: 2, ..header() };
    let key_in = |id| (0..=u8::MAX).map(|byte| [byte]).find(|key| header.partition_of(key) == id).unwrap();
    written_after(&header, |backup| {
        for id in [1, 2] {
            backup.record(&record(&key_in(id), b"listed")).unwrap();
            backup.change(id, Kind::Put, &record(&key_in(id), b"changed")).unwrap();
        }
        backup.restart_partition(1).unwrap();
        backup.record(&record(&key_in(1), b"changed")).unwrap();
        assert_eq!(backup.counts(), Counts { listed: 2, changes: 1 });
    });
}

#[test]
fn a_key_that_a_new_rule_moves_survives_the_delete_in_its_old_partition() {
    let full = written(|backup| backup.record(&record(b"a", b"old")).unwrap());
    // A watch does not order the changes of two partitions.
    let moved = segment(&full, |segment| {
        segment.change(2, Kind::Put, &record(b"a", b"new")).unwrap();
        segment.change(1, Kind::Delete, &record(b"a", b"")).unwrap();
    });
    assert_eq!(read_chain(&[&full, &moved]), [(b"a".to_vec(), b"new".to_vec())]);
}

#[test]
fn more_changes_than_are_sorted_in_memory() {
    let line = |number: u64| {
        let (key, value) =
            ((number % 50_000).to_string().into(), (!number.is_multiple_of(2)).then(Bytes::new));
        Line { number, partition: 1, key, value, ttl_ms: 0 }
    };
    let lines = || (0..100_000).map(line);
    let mut changed = ChangedKeys::default();
    lines().for_each(|line| changed.extend([&line.key[..]]));
    let latest = Latest::find(lines().map(Ok), &changed).unwrap();
    let numbers = latest.records(lines().map(Ok)).map(|item| item.unwrap().place.line);
    assert!(numbers.eq((50_001..100_000).step_by(2)));
}

#[test]
fn earlier_releases_know_every_field_of_a_full_backup_and_not_the_format_of_a_segment() {
    let full = written(|backup| backup.change(1, Kind::Put, &record(b"a", b"1")).unwrap());
    let lines = |file: &[u8]| -> Vec<serde_json::Value> {
        file.lines().map(|line| line.unwrap().parse().unwrap()).collect()
    };
    for line in &lines(&full)[1..] {
        let known = ["event", "key", "value", "lines", "checksum"];
        assert!(line.as_object().unwrap().keys().all(|name| known.contains(&name.as_str())), "{line}");
    }
    assert_eq!(lines(&full)[0]["evenkeelBackup"], 1);
    assert_eq!(lines(&segment(&full, |_| {}))[0]["evenkeelBackup"], 3);
}

#[test]
fn a_backup_of_an_earlier_release_is_not_of_one_instant() {
    let file = include_bytes!("../../../../tests/fixtures/0.1.0/backup.jsonl");
    let summary = Checked::read(&file[..], |_| {}).unwrap().summary;
    assert!(summary.instant().starts_with("consistent: false") && !read(file).is_empty());
}

#[test]
fn a_file_that_is_replaced_after_the_check_is_detected() {
    let [one, other] =
        [b"1", b"2"].map(|value| written(|backup| backup.record(&record(b"a", value)).unwrap()));
    let problem = Checked::read(&one[..], |_| {}).unwrap().lines(&other[..]).find_map(Result::err);
    assert!(matches!(problem, Some(FormatError::Replaced)), "{problem:?}");
}

#[test]
fn truncated_file_is_rejected() {
    let file = written(|backup| {
        for key in [b"a", b"b"] {
            backup.record(&record(key, "ü".as_bytes())).unwrap();
        }
    });
    // The last byte is the final newline, which may be missing.
    for length in 1..file.len() - 1 {
        let problem = problem(&file[..length]);
        let number = file[..length].iter().filter(|byte| **byte == b'\n').count() + 1;
        let cut_short = format!("line {number}: the file ends here");
        let before = format!("line {}: the file ends here", number - 1);
        let is_named = problem.starts_with(&cut_short) || problem.starts_with(&before);
        assert!(is_named || problem.starts_with("line 1: not how a backup"), "{length} bytes: {problem}");
    }
}

#[test]
fn truncation_after_the_check_is_detected() {
    let file = written(|backup| {
        for key in [b"a", b"b"] {
            backup.record(&record(key, "ü".as_bytes())).unwrap();
        }
    });
    // The last byte is the final newline, which may be missing.
    for length in 0..file.len() - 1 {
        let checked = Checked::read(&file[..], |_| {}).unwrap();
        let problem = checked.lines(&file[..length]).find_map(Result::err);
        assert!(matches!(problem, Some(FormatError::CutShort { .. })), "{length} bytes: {problem:?}");
    }
}

#[test]
fn any_flipped_bit_is_rejected() {
    let file = written(|backup| backup.record(&record(b"a", b"1")).unwrap());
    for at in 0..file.len() {
        let mut damaged = file.clone();
        damaged[at] ^= 1;
        assert!(problem(&damaged).starts_with("line "), "byte {at}");
    }
    let twice = [&file[..], &file].concat();
    assert!(problem(&twice).contains("line 3: something follows the end"), "{}", problem(&twice));
}

#[test]
fn other_formats_are_named() {
    assert!(problem(b"").starts_with("it is empty"));
    assert!(problem(b"{\"id\":1}\n").contains("`evenkeel import`"));
    assert!(problem(b"{\"evenkeelBackup\":5,\"new\":true}\n").contains("a backup of format 5"));
}

#[test]
fn a_resaved_backup_gives_the_same_records_and_still_shows_a_lost_line() {
    for seed in 0..200 {
        let mut random = StdRng::seed_from_u64(seed);
        let text = |random: &mut StdRng| -> String {
            (0..4).filter_map(|_| ['a', ' ', '\r', '\n', 'ü', '\u{feff}', '😀'].choose(random)).collect()
        };
        let file = written(|backup| {
            for _ in 0..5 {
                backup.record(&record(text(&mut random).as_bytes(), text(&mut random).as_bytes())).unwrap();
                backup.change(1, Kind::Put, &record(b"k", text(&mut random).as_bytes())).unwrap();
            }
        });
        let mut lines: Vec<&str> = str::from_utf8(&file).unwrap().lines().collect();
        let same = resaved(&lines, &mut random);
        assert_eq!(read(&same), read(&file), "seed {seed}");
        lines.remove(random.random_range(0..lines.len()));
        assert!(Checked::read(stream(&resaved(&lines, &mut random)), |_| {}).is_err(), "seed {seed}");
    }
}

/// The lines with random line ends, blank lines, encoding and compression.
fn resaved(lines: &[&str], random: &mut StdRng) -> Vec<u8> {
    let has_mark: bool = random.random();
    let mut text = if has_mark { "\u{feff}".to_owned() } else { String::new() };
    for line in lines {
        text.extend([*line, *["\n", "\r\n", "\n\n", " \r\n\t\r\n"].choose(random).unwrap()]);
    }
    let text = if random.random() { text.trim_end() } else { &text };
    let bytes: Vec<u8> = if has_mark && random.random() {
        text.encode_utf16().flat_map(u16::to_le_bytes).collect()
    } else {
        text.into()
    };
    let mut compressed = Vec::new();
    flate2::read::GzEncoder::new(&bytes[..], flate2::Compression::fast())
        .read_to_end(&mut compressed)
        .unwrap();
    if random.random() { compressed } else { bytes }
}

#[test]
fn similar_short_keys_of_other_partitions_replace_nothing() {
    let line = |(number, partition): (u64, u32)| Line {
        number,
        partition,
        key: format!("{}/{:06}", number % 10, number / 10).into(),
        value: Some("done".into()),
        ttl_ms: 0,
    };
    let lines: Vec<Line> =
        (0..2_000).flat_map(|number| (1..=6).map(move |id| (number, id))).map(line).collect();
    let mut changed = ChangedKeys::default();
    changed.extend(lines.iter().map(|line| &line.key[..]));
    assert_eq!(Latest::find(lines.into_iter().map(Ok), &changed).unwrap().count(), 12_000);
}

/// The file was written by a real cluster that had lost partitions 2 and 5. It never changes.
#[test]
fn a_stored_backup_of_some_partitions_covers_only_their_keys() {
    let file = include_bytes!("../../testdata/format-4.jsonl");
    let (header, records) = (Checked::read(&file[..], |_| {}).unwrap().summary.header, read(file));
    assert_eq!((listed(&header.only).as_str(), records.len()), ("1,3-4,6", 13));
    // The cluster had these keys.
    for key in (0..24).filter(|number| number % 4 != 1).map(|number| format!("key-{number}").into_bytes()) {
        let is_covered = header.only.contains(&header.partition_of(&key));
        assert_eq!(is_covered, records.iter().any(|(saved, _)| *saved == key));
    }
}
