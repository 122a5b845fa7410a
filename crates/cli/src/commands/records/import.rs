//! `evenkeel import`: writes JSON Lines as records.

use std::io::BufReader;
use std::path::Path;
use std::sync::Arc;

use clap::Args;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::import::Job;
use evenkeel_admin::import::writers::{Tally, lines_bar};
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::print;
use serde_json::json;

#[derive(Args, Debug)]
pub struct ImportArgs {
    /// JSON Lines file; - reads standard input
    file: String,
    /// Field that holds the key: a string, or a number as written
    #[arg(long, value_name = "FIELD")]
    key: String,
    /// Skip lines that are invalid or too large for this cluster, instead of stopping at the first
    #[arg(long)]
    skip_bad: bool,
    /// Writes in flight
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=1024))]
    in_flight: u16,
    /// Output format of the summary
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

pub async fn run(args: ImportArgs, connection: &Connection) -> Result<(), Failure> {
    let client = connection.client_for(usize::from(args.in_flight)).await?;
    let bar = lines_bar();
    let job = Job {
        key_field: args.key,
        skip_bad: args.skip_bad,
        writers: usize::from(args.in_flight),
        bar: bar.clone(),
        tally: Arc::default(),
    };
    let result = match args.file.as_str() {
        "-" => job.stream(&client, BufReader::new(std::io::stdin()), Arc::default()).await,
        file => job.file(&client, Path::new(file)).await,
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
        "{}; so far: {}. Run it again to resume: it writes only lines that differ from their records, even if \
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
