//! Imports a file as records. An import can be resumed without bookkeeping, as [`writers`] explains.
//!
//! [`formats`] reads the records. A file is read twice: the [`survey`] finds bad records before anything is
//! written, and the last record of each key. Only that one is imported, so duplicate keys do not overwrite each
//! other on every rerun. If `--skip-bad` skips it as too large for the cluster, the file is read again for the
//! previous one. Standard input and pipes can be read only once, so there duplicate keys are written in order.
//! A key may have several values only with `--keep-last`; `duplicates` refuses them otherwise.

mod duplicates;
pub mod external_sort;
pub mod formats;
pub mod item;
pub mod survey;
pub mod writers;

use std::collections::HashMap;
use std::fs::File;
use std::io::{Read, Seek};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use evenkeel_client::Client;
use evenkeel_input::escape;
use indicatif::ProgressBar;
use xxhash_rust::xxh3::xxh3_128;

use crate::failure::{EXIT_USAGE, Failure};
use crate::import::formats::{Reader, Selection};
use crate::import::item::{Item, Place, ReadError, Scope};
use crate::import::survey::{Rejection, Survey};
use crate::import::writers::{Existing, Tally, TooLarge, Writers};
use crate::output::note;

/// An import of one input.
#[derive(Debug)]
pub struct Job {
    pub selection: Selection,
    pub skip_bad: bool,
    pub existing: Existing,
    pub writers: usize,
    pub bar: ProgressBar,
    pub tally: Arc<Tally>,
}

impl Job {
    /// Imports a file. Checks all of it first, unless it is a pipe.
    pub async fn file(&self, client: &Client, path: &Path) -> Result<(), Failure> {
        let name = escape(&path.to_string_lossy()).into_owned();
        let refuse = |error: std::io::Error| Failure::usage(format!("{name}: {error}"));
        let file = Arc::new(File::open(path).map_err(refuse)?);
        let metadata = file.metadata().map_err(refuse)?;
        if !metadata.is_file() || metadata.len() == 0 {
            return self.stream(client, &name, file).await;
        }
        // Every pass reads the same bytes, even if the file grows meanwhile.
        let from_start = || {
            let mut file = Arc::clone(&file);
            file.rewind()?;
            Reader::new(file.take(metadata.len()), &self.selection)
        };
        let unreadable = |error: ReadError| failure(&name, &error, "");
        let survey = from_start().map_err(Rejection::from).and_then(|items| self.survey(items));
        let survey = survey.map_err(|rejection| rejected(&name, &rejection))?;
        self.bar.set_length(survey.records);
        let (tally, bar) = (Arc::clone(&self.tally), self.bar.clone());
        let latest = survey.latest(self.reported(from_start().map_err(unreadable)?), move || {
            tally.replaced_by_later_line.fetch_add(1, Relaxed);
            bar.inc(1);
        });
        self.write(client, &name, latest).await?;
        loop {
            let too_large = std::mem::take(&mut *self.tally.too_large.lock());
            if too_large.is_empty() || self.tally.replaced_by_later_line.load(Relaxed) == 0 {
                return self.conclude(&name);
            }
            let earlier = fallbacks(from_start().map_err(unreadable)?, &too_large).map_err(unreadable)?;
            self.tally.replaced_by_later_line.fetch_sub(earlier.len() as u64, Relaxed);
            self.bar.dec(earlier.len() as u64);
            let items = from_start().map_err(unreadable)?.filter(move |item| match item {
                Ok(item) => earlier.get(&xxh3_128(&item.key)) == Some(&item.place),
                Err(error) => !error.is_skippable(),
            });
            self.write(client, &name, items).await?;
        }
    }

    /// Imports the records of `input` in order, as they arrive. Errors refer to it by `name`.
    pub async fn stream(
        &self,
        client: &Client,
        name: &str,
        input: impl Read + Send + 'static,
    ) -> Result<(), Failure> {
        let reader = Reader::new(input, &self.selection).map_err(|error| failure(name, &error, ""))?;
        // The writers cannot tell an earlier value of this input from somebody else's.
        let keep_last = self.selection.keep_last && self.existing == Existing::Replace;
        let items = duplicates::checked(self.reported(reader), keep_last);
        self.write(client, name, items).await?;
        self.conclude(name)
    }

    /// Checks all of `input` without a cluster. Returns the number of its records, and the first `shown`.
    pub fn preview(
        &self,
        name: &str,
        input: impl Read + Send + 'static,
        shown: usize,
    ) -> Result<(u64, Vec<Item>), Failure> {
        let reader = Reader::new(input, &self.selection).map_err(|error| failure(name, &error, ""))?;
        let mut first = Vec::new();
        let items = self
            .reported(reader)
            .inspect(|item| first.extend(item.iter().take(shown - first.len()).cloned()));
        let records = self.survey(items).map_err(|rejection| rejected(name, &rejection))?.records;
        if records == 0 {
            self.conclude(name)?;
        }
        Ok((records, first))
    }

    fn survey(&self, items: impl Iterator<Item = Result<Item, ReadError>>) -> Result<Survey, Rejection> {
        Survey::take(duplicates::checked(items, self.selection.keep_last), self.skip_bad)
    }

    /// Prints the reader's remarks. With `--skip-bad`, also reports and drops the bad records.
    fn reported(&self, mut reader: Reader) -> impl Iterator<Item = Result<Item, ReadError>> + use<> {
        let (skip_bad, tally, bar) = (self.skip_bad, Arc::clone(&self.tally), self.bar.clone());
        std::iter::from_fn(move || {
            loop {
                let next = reader.next();
                while let Some(remark) = reader.take_remark() {
                    bar.suspend(|| note(format_args!("note: {remark}")));
                }
                match next {
                    Some(Err(error)) if skip_bad && error.is_skippable() => {
                        tally.skipped.fetch_add(1, Relaxed);
                        bar.suspend(|| note(format_args!("skipped {error}")));
                    }
                    next => return next,
                }
            }
        })
    }

    async fn write(
        &self,
        client: &Client,
        name: &str,
        items: impl Iterator<Item = Result<Item, ReadError>> + Send + 'static,
    ) -> Result<(), Failure> {
        let name = name.to_owned();
        // Nobody knows the rest of a pipe. Good records before a bad one are the only sign that it is isolated.
        let items = items.enumerate().map(move |(good, item)| {
            item.map_err(|error| {
                let is_isolated = good > 0 && error.scope == Scope::Record;
                failure(
                    &name,
                    &error,
                    if is_isolated { "; correct it, or leave it out with --skip-bad" } else { "" },
                )
            })
        });
        let (bar, tally) = (self.bar.clone(), Arc::clone(&self.tally));
        let too_large = if self.skip_bad { TooLarge::Skip } else { TooLarge::SuggestSkipping };
        Writers { count: self.writers, existing: self.existing, too_large, bar, tally }
            .write(client, items)
            .await
    }

    /// Fails if every record was skipped. An input without any is only worth a note: an empty batch is no error.
    fn conclude(&self, name: &str) -> Result<(), Failure> {
        match self.tally.counts() {
            [0, 0, 0, _, 0] => self.bar.suspend(|| note(format_args!("note: {name} holds no records"))),
            [0, 0, 0, ..] => {
                return Err(Failure::new(1, format!("{name}: no record is usable; nothing was written")));
            }
            _ => {}
        }
        Ok(())
    }
}

/// For each key whose record was skipped as too large, the last earlier record that may fit.
fn fallbacks(
    items: Reader,
    too_large: &HashMap<u128, (Place, usize)>,
) -> Result<HashMap<u128, Place>, ReadError> {
    let mut earlier = HashMap::new();
    for item in items.filter(|item| !item.as_ref().is_err_and(ReadError::is_skippable)) {
        let item = item?;
        let key = xxh3_128(&item.key);
        let may_fit =
            |(place, bytes_max): &(Place, usize)| item.place < *place && item.value.len() <= *bytes_max;
        if too_large.get(&key).is_some_and(may_fit) {
            earlier.insert(key, item.place);
        }
    }
    Ok(earlier)
}

fn rejected(name: &str, rejection: &Rejection) -> Failure {
    let advice = match rejection.isolated {
        None => String::new(),
        Some(1) => ". Correct it, or leave it out with --skip-bad".to_owned(),
        Some(bad) => format!(". Correct the {bad} bad records, or leave them out with --skip-bad"),
    };
    failure(name, &rejection.error, &format!("; nothing was written{advice}"))
}

fn failure(name: &str, error: &ReadError, advice: &str) -> Failure {
    Failure::new(if error.scope == Scope::Flags { EXIT_USAGE } else { 1 }, format!("{name}: {error}{advice}"))
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::fd::AsRawFd;

    use super::*;
    use crate::testing::FakeGateway;

    fn job(skip_bad: bool) -> Job {
        Job {
            selection: Selection { keep_last: true, ..Selection::by_key("id") },
            skip_bad,
            existing: Existing::Replace,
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
    async fn a_second_value_of_a_key_is_not_written_without_the_flag() {
        let gateway = FakeGateway::default();
        let client = gateway.client().await;
        let text = "id,v\n1,old\n1,new\n";
        let job = Job { selection: Selection::by_key("id"), ..job(true) };
        let from_file = job.file(&client, file(text).path()).await.unwrap_err();
        assert!(gateway.records.lock().is_empty());
        let from_pipe = job.stream(&client, "input", text.as_bytes()).await.unwrap_err();
        assert_eq!(versions(&gateway), [1]);
        for failure in [from_file, from_pipe, job.preview("input", text.as_bytes(), 1).unwrap_err()] {
            assert!(failure.message.contains("--keep-last"), "{failure}");
        }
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
    async fn a_record_that_differs_stays_unless_it_is_to_be_replaced() {
        let gateway = FakeGateway::default();
        let client = gateway.client().await;
        import(&gateway, "{\"id\":1,\"v\":1}\n").await.0.unwrap();
        let text = "{\"id\":1,\"v\":2}\n{\"id\":2}\n";
        let job = |existing| Job { existing, selection: Selection::by_key("id"), ..job(true) };
        let from_file = job(Existing::Fail).file(&client, file(text).path()).await;
        for result in [from_file, job(Existing::Fail).stream(&client, "input", text.as_bytes()).await] {
            let message = result.unwrap_err().message;
            assert!(message.contains("--overwrite") && message.contains("--keep-existing"), "{message}");
        }
        let keeping = job(Existing::Keep);
        keeping.file(&client, file(text).path()).await.unwrap();
        assert_eq!(keeping.tally.left_different.load(Relaxed), 1);
        assert_eq!(versions(&gateway), [1, 1]);
    }

    #[tokio::test]
    async fn a_pipe_replaces_its_own_values_only_with_overwrite() {
        let gateway = FakeGateway::default();
        let client = gateway.client().await;
        for existing in [Existing::Fail, Existing::Keep] {
            let job = Job { existing, ..job(false) };
            let failure = job.stream(&client, "input", "id,v\n1,a\n1,b\n".as_bytes()).await.unwrap_err();
            assert!(failure.message.contains("from a pipe, add --overwrite"), "{failure}");
        }
        assert_eq!(versions(&gateway), [1]);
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
        job(false).stream(&gateway.client().await, "input", text).await.unwrap();
        assert_eq!(gateway.records.lock()[&b"1"[..]].value, "{\"id\":1,\"v\":3}");
    }

    #[tokio::test]
    async fn skip_bad_is_advised_only_for_isolated_records() {
        let gateway = FakeGateway::default();
        let client = gateway.client().await;
        let cases: [(&[u8], bool); 7] = [
            (b"{\"id\":1}\nnonsense\n{\"id\":2}\n", true),
            (b"id,n\n1,a\n,b\n2,c\n", true),
            (b"{\"name\":1}\n{\"name\":2}\n", false),
            (b"{\"id\":1}\n{\"id\":\"Zo\xeb\"}\n{\"id\":2}\n", false),
            (b"[{\"id\":1},{\"id\":2},{\"id\"", false),
            (b"{\"id\":1}{\"id\":2}{\"id\" 3}{\"id\":4}", false),
            (b"id,n\n1,a\n2,\"b\n3,c\n", false),
        ];
        for (text, is_advised) in cases {
            let file = file("");
            std::fs::write(file.path(), text).unwrap();
            let from_file = job(false).file(&client, file.path()).await.unwrap_err().message;
            assert!(from_file.contains("; nothing was written"), "{from_file}");
            let from_pipe = job(false).stream(&client, "input", text).await.unwrap_err().message;
            for message in [from_file, from_pipe] {
                assert_eq!(message.contains("--skip-bad"), is_advised, "{message}");
            }
        }
    }

    #[tokio::test]
    async fn skipping_every_record_is_a_failure() {
        let gateway = FakeGateway::default();
        gateway.value_bytes_max.store(4, Relaxed);
        let client = gateway.client().await;
        for text in ["{\"ID\":1}\n", "{\"id\":\"too large\"}\n"] {
            let from_file = job(true).file(&client, file(text).path()).await;
            for result in [from_file, job(true).stream(&client, "input", text.as_bytes()).await] {
                assert!(result.unwrap_err().message.ends_with("; nothing was written"), "{text}");
            }
        }
    }

    #[tokio::test]
    async fn an_empty_batch_succeeds() {
        for text in ["", "\n \n", "[]", "id,name\n"] {
            let (result, counts) = import(&FakeGateway::default(), text).await;
            assert_eq!((result.is_ok(), counts), (true, [0; 5]), "{text:?}");
        }
    }

    #[tokio::test]
    async fn a_failed_import_counts_the_writes_that_were_in_flight() {
        let gateway = FakeGateway::default();
        gateway.value_bytes_max.store(64, Relaxed);
        let text = format!("{}{{\"id\":\"{}\"}}\n{{\"id\":\"last\"}}\n", numbered(200), "x".repeat(64));
        let job = Job { writers: 64, ..job(false) };
        let failure = job.file(&gateway.client().await, file(&text).path()).await.unwrap_err();
        assert!(
            failure.message.starts_with("line 201: ") && failure.message.contains("--skip-bad"),
            "{failure}"
        );
        assert_eq!(job.tally.counts()[0], gateway.records.lock().len() as u64);
    }
}
