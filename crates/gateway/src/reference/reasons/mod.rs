//! The table of error reasons in `docs/reference/grpc-api.md`.
//!
//! [`rows`] explains each reason with sample refusals. The codes, the delays and the metadata are those that the
//! samples are sent with, and the sources are searched for reasons that have no row.

mod rows;

use std::collections::BTreeSet;
use std::path::Path;

use evenkeel_test_support::generated;
use tonic::Status;
use tonic_types::StatusExt;

use self::rows::rows;
use super::in_code;
use crate::http::http_status;
use crate::refusals::Refusal;

/// The code that gives errors their reasons, below `crates/`.
const SOURCES: [&str; 5] = [
    "gateway/src",
    "controller/src/backups.rs",
    "controller/src/pools",
    "server/src/http",
    "transport/src/auth",
];
/// Files and folders there whose names in capitals are something else.
const SKIPPED: [&str; 3] = ["tests", "metric_definitions", "reference"];
/// Other texts in capitals there.
const OTHER_WORDS: [&str; 8] = [
    "CARGO_MANIFEST_DIR",
    "CARGO_PKG_LICENSE",
    "CARGO_PKG_VERSION",
    "DELETE",
    "KUBERNETES_SERVICE_HOST",
    "PATCH",
    "REVISION",
    "VERSION",
];

#[derive(Default)]
struct Row {
    reasons: Vec<String>,
    codes: Vec<String>,
    statuses: Vec<String>,
    delays: Vec<String>,
    metadata: BTreeSet<String>,
    meaning: &'static str,
}

impl Row {
    fn of<R: Into<Refusal>>(samples: impl IntoIterator<Item = R>, meaning: &'static str) -> Self {
        let mut row = Self { meaning, ..Self::default() };
        for status in samples.into_iter().map(|sample| Status::from(sample.into())) {
            let info = status.get_details_error_info().unwrap();
            add(&mut row.reasons, info.reason);
            add(&mut row.codes, format!("`{}`", in_capitals(&format!("{:?}", status.code()))));
            add(&mut row.statuses, http_status(&status).as_u16().to_string());
            if let Some(delay) = status.get_details_retry_info().and_then(|retry| retry.retry_delay) {
                add(&mut row.delays, format!("{} s", delay.as_secs_f64()));
            }
            row.metadata.extend(info.metadata.into_keys());
        }
        row
    }

    /// Reasons that an HTTP handler gives by itself, with this status.
    fn of_http(reasons: &[&str], status: &str, meaning: &'static str) -> Self {
        let reasons = reasons.iter().map(ToString::to_string).collect();
        Self { reasons, statuses: vec![status.to_owned()], meaning, ..Self::default() }
    }

    /// Reasons of requests that are rejected before a gRPC handler runs, with this code.
    fn of_grpc(reasons: &[&str], code: &str, meaning: &'static str) -> Self {
        Self { codes: vec![format!("`{code}`")], ..Self::of_http(reasons, "", meaning) }
    }

    fn grpc_only(self) -> Self {
        Self { statuses: Vec::new(), ..self }
    }

    fn http_only(self) -> Self {
        Self { codes: Vec::new(), ..self }
    }

    fn cells(&self) -> Vec<String> {
        let mut meaning = self.meaning.to_owned();
        if !self.metadata.is_empty() {
            meaning.push_str(&format!(" Metadata: {}.", in_code(&self.metadata)));
        }
        let [codes, statuses, delays] =
            [&self.codes, &self.statuses, &self.delays].map(|all| all.join(" or "));
        vec![in_code(&self.reasons), codes, statuses, delays, meaning]
    }
}

fn add(distinct: &mut Vec<String>, value: String) {
    if !distinct.contains(&value) {
        distinct.push(value);
    }
}

/// `NotFound` → `NOT_FOUND`.
fn in_capitals(name: &str) -> String {
    let parts = name.chars().flat_map(|c| c.is_uppercase().then_some('_').into_iter().chain([c]));
    parts.skip(1).collect::<String>().to_uppercase()
}

#[test]
fn the_manual_explains_the_reasons() {
    let header = ["Reason", "gRPC code", "HTTP", "Retry after", "Meaning and remedy"];
    let table = generated::table(&header, rows().iter().map(Row::cells));
    generated::check("docs/reference/grpc-api.md", [("reasons".to_owned(), table)].into());
}

#[test]
fn exactly_the_reasons_in_the_sources_have_a_row() {
    let crates = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut given = BTreeSet::new();
    for source in SOURCES {
        collect_literals(&crates.join(source), &mut given);
    }
    let problem = std::fs::read_to_string(crates.join("api/src/problem.rs")).unwrap();
    let body = problem.split_once("pub enum Reason {").unwrap().1.split_once("\n}").unwrap().0;
    let variants = body.lines().map(str::trim).filter(|line| !line.starts_with('/'));
    given.extend(variants.filter_map(|line| line.strip_suffix(',')).map(in_capitals));

    let explained: BTreeSet<String> = rows().into_iter().flat_map(|row| row.reasons).collect();
    let different: Vec<_> = given.symmetric_difference(&explained).collect();
    assert!(
        different.is_empty(),
        "only the sources or only `rows` have {different:?}; add a row, or one of OTHER_WORDS"
    );
}

/// Adds the texts in capitals, outside of tests.
fn collect_literals(path: &Path, into: &mut BTreeSet<String>) {
    if SKIPPED.iter().any(|skipped| path.file_name().unwrap().to_string_lossy().contains(skipped)) {
        return;
    }
    if path.is_dir() {
        return std::fs::read_dir(path)
            .unwrap()
            .for_each(|entry| collect_literals(&entry.unwrap().path(), into));
    }
    let text = std::fs::read_to_string(path).unwrap();
    let product = text.split("mod tests {").next().unwrap();
    let is_reason = |text: &&str| {
        text.len() > 4
            && text.chars().all(|c| c.is_ascii_uppercase() || c == '_')
            && !OTHER_WORDS.contains(text)
    };
    into.extend(product.split('"').filter(is_reason).map(str::to_owned));
}
