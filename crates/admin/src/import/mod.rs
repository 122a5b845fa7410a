//! Imports JSON Lines as records. An import can be resumed without bookkeeping, as [`writers`] explains.
//!
//! A file is read twice. The first pass finds bad lines before anything is written, and the last line of each
//! key. Only that line is imported, so duplicate keys do not overwrite each other on every rerun. If
//! `--skip-bad` skips it as too large for the cluster, the file is read again for the previous line. Standard
//! input and pipes can be read only once, so there duplicate keys are written in order.

pub mod json_lines;
pub mod writers;

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::{BufRead, BufReader, Seek};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use evenkeel_client::Client;
use indicatif::ProgressBar;
use xxhash_rust::xxh3::xxh3_128;

use crate::failure::Failure;
use crate::import::json_lines::{JsonLines, LastLines, Line, LineError};
use crate::import::writers::{Tally, Writers};
use crate::output::note;

/// An import of one input.
#[derive(Debug)]
pub struct Job {
    pub key_field: String,
    pub skip_bad: bool,
    pub writers: usize,
    pub bar: ProgressBar,
    pub tally: Arc<Tally>,
}

impl Job {
    /// Imports a file. Scans all of it first, unless it is a pipe.
    pub async fn file(&self, client: &Client, path: &Path) -> Result<(), Failure> {
        let refuse = |error: std::io::Error| Failure::usage(format!("{}: {error}", path.display()));
        let bad = |error: LineError| bad_line(&path.display().to_string(), &error);
        let file = Arc::new(File::open(path).map_err(refuse)?);
        if !file.metadata().map_err(refuse)?.is_file() {
            return self.stream(client, BufReader::new(file), Arc::default()).await;
        }
        let from_start = || {
            let mut file = Arc::clone(&file);
            file.rewind().map_err(refuse)?;
            Ok::<_, Failure>(BufReader::new(file))
        };
        let (lines, last) = self.scan(from_start()?).map_err(bad)?;
        self.bar.set_length(lines);
        let mut last = Arc::new(last);
        self.stream(client, from_start()?, Arc::clone(&last)).await?;
        loop {
            last = Arc::new(self.rescan(from_start()?, &last).map_err(bad)?);
            if last.is_empty() {
                return Ok(());
            }
            self.write_replaced(client, from_start()?, Arc::clone(&last)).await?;
        }
    }

    /// The records in `input`. Only `stream` reports skipped lines.
    fn records<R: BufRead>(&self, input: R) -> impl Iterator<Item = Result<Line, LineError>> + use<R> {
        let skip_bad = self.skip_bad;
        JsonLines::new(input, &self.key_field)
            .filter(move |line| !matches!(line, Err(error) if skip_bad && !fatal(error)))
    }

    /// How many records `input` holds, and the last line of each key that occurs again.
    fn scan(&self, input: impl BufRead) -> Result<(u64, LastLines), LineError> {
        let (mut lines, mut last) = (0, LastLines::new());
        // Half a hash, to save memory. A collision only records a line needlessly.
        let mut seen = HashSet::new();
        for line in self.records(input) {
            let line = line?;
            let hash = xxh3_128(&line.key);
            if !seen.insert(hash as u64) {
                last.insert(hash, line.number);
            }
            lines += 1;
        }
        Ok((lines, last))
    }

    /// For each key whose line in `last` was left out as too large, the last earlier one that may fit.
    fn rescan(&self, input: impl BufRead, last: &LastLines) -> Result<LastLines, LineError> {
        let bytes_max: HashMap<u128, usize> = {
            let too_large = self.tally.too_large.lock();
            last.iter().filter_map(|(key, number)| Some((*key, *too_large.get(number)?))).collect()
        };
        let mut before = LastLines::new();
        if bytes_max.is_empty() {
            return Ok(before);
        }
        let last_read = self.tally.last_read.load(Relaxed);
        for line in self.records(input) {
            let line = line?;
            if line.number > last_read {
                break;
            }
            let key = xxh3_128(&line.key);
            if bytes_max.get(&key).is_some_and(|bytes_max| line.value.len() <= *bytes_max) {
                before.insert(key, line.number);
            }
        }
        // A later one was appended after the file was looked through, and has been written.
        before.retain(|key, number| *number < last[key]);
        Ok(before)
    }

    /// Imports the lines of `input`, except for those that come before their key's line in `last`.
    pub async fn stream(
        &self,
        client: &Client,
        input: impl BufRead + Send + 'static,
        last: Arc<LastLines>,
    ) -> Result<(), Failure> {
        let (skip_bad, tally, bar) = (self.skip_bad, Arc::clone(&self.tally), self.bar.clone());
        let lines = JsonLines::new(input, &self.key_field).filter_map(move |line| match line {
            Ok(line) => {
                tally.last_read.store(line.number, Relaxed);
                // Later lines were appended since the file was looked through.
                let counts = last.get(&xxh3_128(&line.key)).is_none_or(|last| *last <= line.number);
                if !counts {
                    tally.replaced_by_later_line.fetch_add(1, Relaxed);
                    bar.inc(1);
                }
                counts.then_some(Ok(line))
            }
            Err(error) if skip_bad && !fatal(&error) => {
                tally.skipped.fetch_add(1, Relaxed);
                bar.suspend(|| note(format_args!("skipped {error}")));
                None
            }
            Err(error) => Some(Err(bad_line("input", &error))),
        });
        self.write(client, lines).await
    }

    /// Writes only these lines of `input`, which `stream` took to be replaced by later ones.
    async fn write_replaced(
        &self,
        client: &Client,
        input: impl BufRead + Send + 'static,
        replaced: Arc<LastLines>,
    ) -> Result<(), Failure> {
        let count = replaced.len() as u64;
        self.tally.replaced_by_later_line.fetch_sub(count, Relaxed);
        self.bar.dec(count);
        let lines = self.records(input).filter_map(move |line| match line {
            Ok(line) => (replaced.get(&xxh3_128(&line.key)) == Some(&line.number)).then_some(Ok(line)),
            Err(error) => Some(Err(bad_line("input", &error))),
        });
        self.write(client, lines).await
    }

    async fn write(
        &self,
        client: &Client,
        lines: impl Iterator<Item = Result<Line, Failure>> + Send + 'static,
    ) -> Result<(), Failure> {
        let (bar, tally) = (self.bar.clone(), Arc::clone(&self.tally));
        Writers { count: self.writers, overwrite: true, skip_too_large: self.skip_bad, bar, tally }
            .write(client, lines)
            .await
    }
}

/// Whether later lines cannot be read either.
fn fatal(error: &LineError) -> bool {
    matches!(error, LineError::Unreadable { .. })
}

fn bad_line(input: &str, error: &LineError) -> Failure {
    let remedy = if fatal(error) { "" } else { "; correct it, or leave such lines out with --skip-bad" };
    Failure::new(1, format!("{input}: {error}{remedy}"))
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::fd::AsRawFd;

    use super::*;
    use crate::testing::FakeGateway;

    fn job(skip_bad: bool) -> Job {
        Job {
            key_field: "id".into(),
            skip_bad,
            writers: 4,
            bar: ProgressBar::hidden(),
            tally: Arc::default(),
        }
    }

    fn file(text: &str) -> tempfile::NamedTempFile {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        file.write_all(text.as_bytes()).unwrap();
        file
    }

    fn numbered(count: u32) -> String {
        (0..count).map(|n| format!("{{\"id\":{n}}}\n")).collect()
    }

    async fn import(gateway: &FakeGateway, text: &str) -> (Result<(), Failure>, [u64; 5]) {
        let job = job(false);
        let result = job.file(&gateway.client().await, file(text).path()).await;
        (result, job.tally.counts())
    }

    fn versions(gateway: &FakeGateway) -> Vec<u64> {
        gateway.records.lock().values().map(|record| record.version).collect()
    }

    #[tokio::test]
    async fn resumed_import_writes_nothing_twice() {
        let gateway = FakeGateway::default();
        gateway.break_at.store(120, Relaxed);
        let (result, _) = import(&gateway, &numbered(300)).await;
        assert!(result.unwrap_err().message.contains("broken on demand"));
        let there = gateway.records.lock().len();
        assert!((1..300).contains(&there), "{there}");
        let (result, [written, already_there, ..]) = import(&gateway, &numbered(300)).await;
        result.unwrap();
        assert_eq!((written + already_there, already_there), (300, there as u64));
        assert_eq!(versions(&gateway), [1; 300]);
    }

    #[tokio::test]
    async fn a_second_import_reads_instead_of_writing() {
        let gateway = FakeGateway::default();
        import(&gateway, &numbered(200)).await.0.unwrap();
        assert_eq!(gateway.puts.load(Relaxed), 200);
        let (result, counts) = import(&gateway, &numbered(200)).await;
        result.unwrap();
        assert_eq!(counts, [0, 200, 0, 0, 0]);
        // Each writer may try one write before the first line turns out to be there.
        assert!(gateway.puts.load(Relaxed) <= 204 + 4);
    }

    #[tokio::test]
    async fn only_the_last_line_of_a_key_is_written() {
        let gateway = FakeGateway::default();
        let text = "{\"id\":1,\"v\":\"old\"}\n{\"id\":2}\n{\"id\":1,\"v\":\"new\"}\n";
        for counts in [[2, 0, 0, 1, 0], [0, 2, 0, 1, 0]] {
            let (result, found) = import(&gateway, text).await;
            result.unwrap();
            assert_eq!(found, counts);
        }
        assert_eq!(versions(&gateway), [1, 1]);
        assert_eq!(gateway.records.lock()[&b"1"[..]].value, "{\"id\":1,\"v\":\"new\"}");
    }

    #[tokio::test]
    async fn appended_line_is_imported() {
        let gateway = FakeGateway::default();
        let text = "{\"id\":1,\"v\":1}\n{\"id\":1,\"v\":2}\n{\"id\":1,\"v\":3}\n";
        let before = text.len() / 3 * 2;
        let job = job(false);
        let (_, last) = job.scan(&text.as_bytes()[..before]).unwrap();
        job.stream(&gateway.client().await, text.as_bytes(), last.into()).await.unwrap();
        assert_eq!(gateway.records.lock()[&b"1"[..]].value, "{\"id\":1,\"v\":3}");
    }

    #[test]
    fn only_duplicate_keys_are_remembered() {
        let (lines, last) = job(false).scan(numbered(1000).as_bytes()).unwrap();
        assert_eq!((lines, last.len()), (1000, 0));
        let text = [numbered(1000), numbered(1)].concat();
        let (_, last) = job(false).scan(text.as_bytes()).unwrap();
        assert_eq!(last, [(xxh3_128(b"0"), 1001)].into());
    }

    #[tokio::test]
    async fn a_changed_line_updates_its_record() {
        let gateway = FakeGateway::default();
        import(&gateway, "{\"id\":1,\"v\":1}\n{\"id\":2}\n").await.0.unwrap();
        let (result, counts) = import(&gateway, "{\"id\":1,\"v\":2}\n{\"id\":2}\n").await;
        result.unwrap();
        assert_eq!(counts, [0, 1, 1, 0, 0]);
        assert_eq!(versions(&gateway), [2, 1]);
    }

    #[tokio::test]
    async fn a_bad_line_is_found_before_anything_is_written() {
        let gateway = FakeGateway::default();
        let text = "{\"id\":1}\n{\"id\":2}\nnonsense\n";
        let (result, _) = import(&gateway, text).await;
        let failure = result.unwrap_err();
        assert!(failure.message.contains("line 3: not JSON"), "{failure}");
        assert!(gateway.records.lock().is_empty());
        let job = job(true);
        job.file(&gateway.client().await, file(text).path()).await.unwrap();
        assert_eq!(job.tally.counts(), [2, 0, 0, 0, 1]);
    }

    #[tokio::test]
    async fn line_over_the_global_limit_can_be_skipped() {
        let gateway = FakeGateway::default();
        let text = format!("{{\"id\":1}}\n{{\"id\":2,\"v\":\"{}\"}}\n{{\"id\":3}}\n", "x".repeat(34 << 20));
        let job = job(true);
        job.file(&gateway.client().await, file(&text).path()).await.unwrap();
        assert_eq!(job.tally.counts(), [2, 0, 0, 0, 1]);
    }

    #[tokio::test]
    async fn line_over_the_cluster_limit_can_be_skipped() {
        let gateway = || {
            let gateway = FakeGateway::default();
            gateway.value_bytes_max.store(1024, Relaxed);
            gateway
        };
        let text = format!("{{\"id\":1}}\n{{\"id\":2,\"v\":\"{}\"}}\n{{\"id\":3}}\n", "x".repeat(1024));
        assert!(import(&gateway(), &text).await.0.unwrap_err().message.contains("line 2: "));
        let job = job(true);
        job.file(&gateway().client().await, file(&text).path()).await.unwrap();
        assert_eq!(job.tally.counts(), [2, 0, 0, 0, 1]);
    }

    #[tokio::test]
    async fn skipped_line_replaces_no_earlier_line() {
        let text = format!("{{\"id\":1}}\n{{\"id\":1,\"v\":\"{}\"}}\n", "x".repeat(1024));
        for (value_bytes_max, counts) in [(1024, [1, 0, 0, 0, 1]), (2048, [1, 0, 0, 1, 0])] {
            let gateway = FakeGateway::default();
            gateway.value_bytes_max.store(value_bytes_max, Relaxed);
            let job = job(true);
            job.file(&gateway.client().await, file(&text).path()).await.unwrap();
            assert_eq!(job.tally.counts(), counts);
            assert_eq!(versions(&gateway), [1]);
        }
    }

    #[tokio::test]
    async fn records_are_written_once_despite_skipped_lines() {
        let gateway = FakeGateway::default();
        gateway.value_bytes_max.store(1024, Relaxed);
        let [large, larger] = [1024, 2048].map(|bytes| "x".repeat(bytes));
        let lines =
            [(1, "old"), (1, "new"), (2, "old"), (2, "new"), (2, large.as_str()), (2, larger.as_str())];
        let text: String = lines.map(|(id, v)| format!("{{\"id\":{id},\"v\":\"{v}\"}}\n")).concat();
        for counts in [[2, 0, 0, 3, 1], [0, 2, 0, 3, 1]] {
            let job = job(true);
            job.file(&gateway.client().await, file(&text).path()).await.unwrap();
            assert_eq!(job.tally.counts(), counts);
            assert_eq!(versions(&gateway), [1, 1]);
        }
        let records = gateway.records.lock();
        assert!(records.values().all(|record| record.value.ends_with(b"\"new\"}")), "{records:?}");
    }

    #[test]
    fn earlier_line_is_used_unless_one_was_appended() {
        let job = job(true);
        job.tally.too_large.lock().insert(2, 20);
        let last = LastLines::from([(xxh3_128(b"1"), 2)]);
        let text = "{\"id\":1,\"v\":1}\n{\"id\":1,\"v\":\"too large\"}\n{\"id\":1,\"v\":3}\n";
        for (last_read, counts) in [(2, LastLines::from([(xxh3_128(b"1"), 1)])), (3, LastLines::new())] {
            job.tally.last_read.store(last_read, Relaxed);
            assert_eq!(job.rescan(text.as_bytes(), &last).unwrap(), counts);
        }
    }

    #[test]
    fn skip_bad_is_suggested_only_where_it_helps() {
        let unreadable = LineError::Unreadable { number: 7, detail: "Input/output error".into() };
        assert_eq!(
            bad_line("a.jsonl", &unreadable).message,
            "a.jsonl: line 7: cannot be read: Input/output error"
        );
        let too_long = LineError::TooLong { number: 7, bytes_max: 4 };
        assert!(bad_line("a.jsonl", &too_long).message.ends_with("with --skip-bad"));
    }

    #[tokio::test]
    async fn a_pipe_is_read_once_and_written() {
        let gateway = FakeGateway::default();
        let (reader, mut writer) = std::io::pipe().unwrap();
        writer.write_all(numbered(3).as_bytes()).unwrap();
        drop(writer);
        let path = format!("/proc/self/fd/{}", reader.as_raw_fd());
        let job = job(false);
        job.file(&gateway.client().await, Path::new(&path)).await.unwrap();
        assert_eq!(job.tally.counts(), [3, 0, 0, 0, 0]);
    }

    #[tokio::test]
    async fn standard_input_is_written_in_order() {
        let gateway = FakeGateway::default();
        let text = "{\"id\":1,\"v\":1}\n{\"id\":1,\"v\":2}\n{\"id\":1,\"v\":3}\n".as_bytes();
        job(false).stream(&gateway.client().await, text, Arc::default()).await.unwrap();
        assert_eq!(gateway.records.lock()[&b"1"[..]].value, "{\"id\":1,\"v\":3}");
    }
}
