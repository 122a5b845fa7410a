//! `evenkeel import`: writes JSON, a table or another store's export as records.

use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::import::Job;
use evenkeel_admin::import::formats::{Format, Selection};
use evenkeel_admin::import::writers::{IN_FLIGHT_MAX, Tally, lines_bar};
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::print;
use serde_json::json;

#[derive(Args, Debug)]
pub struct ImportArgs {
    /// JSON, CSV, TSV or an export, plain or compressed with gzip or zstd; - reads standard input
    file: PathBuf,
    /// Field or column that holds the key; user.id names a nested field. Exports need none
    #[arg(long, value_name = "FIELD")]
    key: Option<String>,
    /// Field or column that holds the value [default: the whole object or row, as JSON]
    #[arg(long, value_name = "FIELD", requires = "key")]
    value: Option<String>,
    /// Format of the file [default: detected from its content]
    #[arg(long, value_enum, ignore_case = true)]
    format: Option<Format>,
    /// Skip records that are invalid or too large for this cluster, instead of stopping at the first
    #[arg(long)]
    skip_bad: bool,
    /// Most writes in flight; they never exceed 4 MiB together
    #[arg(long, default_value_t = IN_FLIGHT_MAX, value_parser = clap::value_parser!(u16).range(1..=i64::from(IN_FLIGHT_MAX)))]
    in_flight: u16,
    /// Output format of the summary
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

pub async fn run(args: ImportArgs, connection: &Connection) -> Result<(), Failure> {
    let client = connection.client_for(usize::from(args.in_flight)).await?;
    let bar = lines_bar();
    let job = Job {
        selection: Selection { format: args.format, key: args.key, value: args.value },
        skip_bad: args.skip_bad,
        writers: usize::from(args.in_flight),
        bar: bar.clone(),
        tally: Arc::default(),
    };
    let result = if args.file.as_os_str() == "-" {
        job.stream(&client, "standard input", std::io::stdin()).await
    } else {
        job.file(&client, &args.file).await
    };
    bar.finish_and_clear();
    result.map_err(|failure| with_resume_hint(failure, &job.tally))?;
    match args.output {
        Output::Table | Output::Wide => print(job.tally.summary()),
        data => {
            let [written, there, updated, replaced, skipped] = job.tally.counts();
            data.print(json!({"written": written, "alreadyThere": there, "updated": updated,
                         "replacedByLaterLine": replaced, "skipped": skipped}))
        }
    }
}

/// Adds how to resume, unless no record was reached yet.
fn with_resume_hint(failure: Failure, tally: &Tally) -> Failure {
    let [written, there, updated, ..] = tally.counts();
    if written + there + updated == 0 {
        return failure;
    }
    let message = format!(
        "{}; so far: {}. A rerun resumes: it writes only the records that differ from the input, even if \
         others have changed these since",
        failure.message,
        tally.summary()
    );
    Failure::new(failure.code, message)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering::Relaxed;

    use super::*;

    #[test]
    fn failed_import_warns_that_a_rerun_overwrites() {
        let tally = Tally::default();
        let message = || with_resume_hint(Failure::new(1, "no leader"), &tally).message;
        assert_eq!(message(), "no leader");
        tally.written.store(7, Relaxed);
        assert!(message().starts_with("no leader; so far: 7 written, "), "{}", message());
        assert!(message().contains("even if others have changed these since"), "{}", message());
    }
}
