//! `evenkeel import`: writes JSON, a table or another store's export as records.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use clap::Args;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::import::Job;
use evenkeel_admin::import::formats::{Format, Selection};
use evenkeel_admin::import::writers::{Existing, IN_FLIGHT_MAX, Tally, lines_bar};
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::print;
use evenkeel_admin::output::records::{insert_bytes, shortened};
use evenkeel_admin::output::tables::table;
use evenkeel_input::{Encoding, escape};
use serde_json::{Map, json};

use super::fence::FenceArgs;

const PREVIEW_RECORDS: usize = 10;

#[derive(Args, Debug)]
pub struct ImportArgs {
    /// JSON, CSV, TSV or an export, plain or compressed with gzip or zstd; - reads standard input
    file: PathBuf,
    /// Field or column that holds the key; user.id names a nested field. Exports and maps need none
    #[arg(long, value_name = "FIELD")]
    key: Option<String>,
    /// Field or column that holds the value [default: the whole object or row, as JSON]
    #[arg(long, value_name = "FIELD", requires = "key")]
    value: Option<String>,
    /// Format of the file [default: detected from its content]
    #[arg(long, value_enum, ignore_case = true)]
    format: Option<Format>,
    /// Member of a JSON object whose array holds the records, such as items
    #[arg(long, value_name = "MEMBER", requires = "key")]
    records: Option<String>,
    /// Encoding of the file, such as windows-1252 [default: UTF-8 or UTF-16]
    #[arg(long, value_name = "NAME", value_parser = encoding)]
    encoding: Option<&'static Encoding>,
    /// Read the quotes in a table as text
    #[arg(long)]
    no_quotes: bool,
    /// Keep spaces around keys, and accept partial exports, the loss of Consul's flags, and rows that look like totals,
    /// notes or mistakes
    #[arg(long)]
    as_written: bool,
    /// Remove spaces and ="…" around the keys in a table
    #[arg(long)]
    trim_keys: bool,
    /// If a key has several values, import the last
    #[arg(long)]
    keep_last: bool,
    /// Import keys that have a lease or a session as records that never expire
    #[arg(long)]
    permanent: bool,
    /// Replace records that the cluster has with another value or TTL, instead of stopping at the first
    #[arg(long)]
    overwrite: bool,
    /// Leave such records as they are, and import the others
    #[arg(long, conflicts_with = "overwrite")]
    keep_existing: bool,
    /// Check the file and show how its first records are read; needs no cluster
    #[arg(long)]
    dry_run: bool,
    /// Skip records that are invalid, leased or too large for this cluster, instead of stopping at the first
    #[arg(long)]
    skip_bad: bool,
    /// Most writes in flight; they never exceed 4 MiB together
    #[arg(long, default_value_t = IN_FLIGHT_MAX, value_parser = clap::value_parser!(u16).range(1..=i64::from(IN_FLIGHT_MAX)))]
    in_flight: u16,
    #[command(flatten)]
    fence: FenceArgs,
    /// Output format of the summary
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

pub async fn run(args: ImportArgs, connection: &Connection) -> Result<(), Failure> {
    let bar = lines_bar();
    let job = Job {
        selection: Selection {
            format: args.format,
            key: args.key,
            value: args.value,
            records: args.records,
            encoding: args.encoding,
            no_quotes: args.no_quotes,
            as_written: args.as_written,
            trim_keys: args.trim_keys,
            permanent: args.permanent,
            keep_last: args.keep_last,
        },
        skip_bad: args.skip_bad,
        existing: match (args.overwrite, args.keep_existing) {
            (true, _) => Existing::Replace,
            (_, true) => Existing::Keep,
            _ => Existing::Fail,
        },
        writers: usize::from(args.in_flight),
        bar: bar.clone(),
        tally: Arc::default(),
    };
    if args.dry_run {
        bar.finish_and_clear();
        return preview(&job, &args.file, args.output);
    }
    let client = args.fence.on(connection.client_for(usize::from(args.in_flight)).await?);
    let result = if args.file.as_os_str() == "-" {
        job.stream(&client, "standard input", std::io::stdin()).await
    } else {
        job.file(&client, &args.file).await
    };
    bar.finish_and_clear();
    result.map_err(|failure| with_resume_hint(failure, &job.tally))?;
    let left = job.tally.left_different.load(Relaxed);
    match args.output {
        Output::Table | Output::Wide if left > 0 => print(format_args!(
            "{}; {left} of those already there differ from the input",
            job.tally.summary()
        )),
        Output::Table | Output::Wide => print(job.tally.summary()),
        data => {
            let [written, there, updated, replaced, skipped] = job.tally.counts();
            let mut object = json!({"written": written, "alreadyThere": there, "updated": updated,
                                    "replacedByLaterLine": replaced, "skipped": skipped});
            if let made_permanent @ 1.. = job.tally.made_permanent.load(Relaxed) {
                object["madePermanent"] = json!(made_permanent);
            }
            if left > 0 {
                object["leftDifferent"] = json!(left);
            }
            data.print(object)
        }
    }
}

/// Adds how to resume, unless no record was reached yet.
fn with_resume_hint(failure: Failure, tally: &Tally) -> Failure {
    let [written, there, updated, ..] = tally.counts();
    if written + there + updated == 0 {
        return failure;
    }
    let message = format!("{}; so far: {}. A rerun resumes", failure.message, tally.summary());
    Failure::new(failure.code, message)
}

fn encoding(name: &str) -> Result<&'static Encoding, &'static str> {
    Encoding::for_label_no_replacement(name.as_bytes())
        .ok_or("name one such as windows-1252, iso-8859-2 or shift_jis")
}

fn preview(job: &Job, file: &Path, output: Output) -> Result<(), Failure> {
    let (count, first) = if file.as_os_str() == "-" {
        job.preview("standard input", std::io::stdin(), PREVIEW_RECORDS)?
    } else {
        let name = escape(&file.to_string_lossy()).into_owned();
        let input = std::fs::File::open(file).map_err(|error| Failure::usage(format!("{name}: {error}")))?;
        job.preview(&name, input, PREVIEW_RECORDS)?
    };
    let (mut rows, mut objects) = (table(["line", "key", "value"]), Vec::new());
    for item in first {
        rows.add_row([item.place.line.to_string(), shortened(&item.key), shortened(&item.value)]);
        let mut object = Map::from_iter([("line".to_owned(), json!(item.place.line))]);
        insert_bytes(&mut object, "key", &item.key);
        insert_bytes(&mut object, "value", &item.value);
        objects.push(object);
    }
    output.show(
        || format!("{rows}\n{count} in all; nothing was written"),
        || json!({"records": count, "first": objects}),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_import_says_how_far_it_came() {
        let tally = Tally::default();
        let message = || with_resume_hint(Failure::new(1, "no leader"), &tally).message;
        assert_eq!(message(), "no leader");
        tally.written.store(7, Relaxed);
        assert!(message().starts_with("no leader; so far: 7 written, "), "{}", message());
        assert!(message().ends_with("A rerun resumes"), "{}", message());
    }
}
