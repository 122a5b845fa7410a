//! Parses and checks the body of `POST /cluster/v2/rebalance`. Pure.

use std::collections::BTreeSet;
use std::time::Duration;

use evenkeel_api::rebalance as api;
use evenkeel_cluster::{ATTEMPT_MS_MIN, Load};
use evenkeel_input::{Lenient, decode, escape, parse_duration};
use evenkeel_protocol::{NodeId, PartitionId};

use crate::planner::{LOAD_TOLERANCE_PERCENT_MAX, Policy};
use crate::run_settings::{RunLimits, RunSettings};

const CONCURRENT_MAX: u32 = 64;
/// By default a run has one step in flight for every hundred partitions, up to [`CONCURRENT_DEFAULT_MAX`]. So
/// only a small share of the partitions is frozen at once.
const PARTITIONS_PER_STEP: u32 = 100;
const CONCURRENT_DEFAULT_MAX: u32 = 4;

/// A checked request for a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RebalanceRequest {
    /// How to execute the run.
    pub settings: RunSettings,
    /// Most steps in flight; `None` for the default.
    pub concurrent_max: Option<u32>,
    /// Start only if the plan still has this fingerprint.
    pub plan: Option<String>,
    /// The same key gives the same run.
    pub idempotency_key: Option<String>,
    /// Store a run even if there is nothing to do: clients of Zeebe 8.10's API wait for its end.
    pub always_a_run: bool,
    /// Plan from these loads, and not from the latest. Index 0 is partition 1.
    pub loads: Option<Vec<Load>>,
}

/// What is wrong with a body, and what to write instead.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct BadRequest(pub String);

impl RebalanceRequest {
    /// Parses a body: nothing, or a JSON object, whatever its content type says. `defaults` supplies the policy
    /// and the limits that it leaves out.
    ///
    /// # Errors
    /// The first field that is malformed or out of range.
    pub fn parse(body: &[u8], defaults: RunSettings) -> Result<Self, BadRequest> {
        let text = decode(body).map_err(|error| BadRequest(format!("body: {error}")))?;
        match text.trim() {
            "" | "null" => Ok(defaults.into()),
            object => Self::checked(parse_object(object)?, defaults),
        }
    }

    /// The settings to store for a run on a cluster with this many partitions.
    pub(super) fn settings_for(&self, partitions_count: u32) -> RunSettings {
        let default = (partitions_count / PARTITIONS_PER_STEP).clamp(1, CONCURRENT_DEFAULT_MAX);
        RunSettings { concurrent_max: self.concurrent_max.unwrap_or(default), ..self.settings.clone() }
    }

    fn checked(body: api::RebalanceRequest, default: RunSettings) -> Result<Self, BadRequest> {
        if body.partitions.as_ref().is_some_and(BTreeSet::is_empty) {
            return Err(BadRequest("partitions = []: name at least one, or leave the field out".into()));
        }
        if let Some(partitions) = &body.partitions
            && let Some(left_out) = body.targets.keys().find(|partition| !partitions.contains(partition))
        {
            return Err(BadRequest(format!(
                "targets: partition {left_out} is not among partitions; add it there, or leave its target out"
            )));
        }
        // It may be logged later.
        if let Some(plan) = body.plan.as_ref().filter(|plan| !is_fingerprint(plan)) {
            return Err(BadRequest(format!(
                "plan = {plan:?} is no fingerprint; take the 16 hexadecimal digits that a dry run reports as its plan"
            )));
        }
        let policy = body.policy.unwrap_or(default.policy);
        if body.load_tolerance_percent.is_some() && policy != Policy::Load {
            return Err(BadRequest(
                "loadTolerancePercent: only the policy load has a tolerance; choose it, or leave the field out".into(),
            ));
        }
        let pause_max = duration("maxPause", body.max_pause.as_deref())?;
        if pause_max.is_some_and(|pause| pause < Duration::from_millis(ATTEMPT_MS_MIN)) {
            return Err(BadRequest(format!(
                "maxPause: give at least {ATTEMPT_MS_MIN} ms, which an election may take"
            )));
        }
        let settings = RunSettings {
            policy,
            load_tolerance_percent: count(
                "loadTolerancePercent",
                body.load_tolerance_percent,
                LOAD_TOLERANCE_PERCENT_MAX,
            )?
            .or(default.load_tolerance_percent),
            replication_lag_bytes_max: body
                .replication_lag_threshold
                .unwrap_or(default.replication_lag_bytes_max),
            replication_timeout: duration("replicationTimeout", body.replication_timeout.as_deref())?
                .unwrap_or(default.replication_timeout),
            leader_wait_timeout: duration("leaderWaitTimeout", body.leader_wait_timeout.as_deref())?
                .unwrap_or(default.leader_wait_timeout),
            transfer_attempts_max: count(
                "maxTransferAttempts",
                body.max_transfer_attempts,
                RunLimits::ATTEMPTS_MAX,
            )?
            .unwrap_or(default.transfer_attempts_max),
            partitions: body.partitions.map(|ids| ids.into_iter().map(PartitionId).collect()),
            leaders_per_broker_max: body.max_leaders_per_broker,
            targets: body.targets.into_iter().map(|(id, node)| (PartitionId(id), NodeId(node))).collect(),
            pause_budget: duration("pauseBudget", body.pause_budget.as_deref())?,
            pause_max,
            has_own_limits: default.has_own_limits
                || body.replication_lag_threshold.is_some()
                || body.replication_timeout.is_some()
                || body.max_transfer_attempts.is_some(),
            ..default
        };
        let concurrent_max = count("maxConcurrent", body.max_concurrent, CONCURRENT_MAX)?;
        Ok(Self { settings, concurrent_max, plan: body.plan, ..Self::default() })
    }
}

impl From<RunSettings> for RebalanceRequest {
    fn from(settings: RunSettings) -> Self {
        Self { settings, ..Self::default() }
    }
}

fn count(name: &str, given: Option<u32>, max: u32) -> Result<Option<u32>, BadRequest> {
    match given {
        Some(given) if !(1..=max).contains(&given) => {
            Err(BadRequest(format!("{name} = {given}: give 1 to {max}")))
        }
        _ => Ok(given),
    }
}

/// Whether the text looks like a plan's fingerprint.
fn is_fingerprint(text: &str) -> bool {
    text.len() == 16 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// Parses an object. The error names the field that is not understood.
fn parse_object(text: &str) -> Result<api::RebalanceRequest, BadRequest> {
    let bad = |what: &str, problem: String| BadRequest(escape(&format!("{what}: {problem}")).into_owned());
    let not_an_object = |problem: String| bad("body", format!("{problem}; send nothing or a JSON object"));
    // serde would also accept a list of values in the order of the fields.
    if !text.starts_with('{') {
        return Err(not_an_object("not a JSON object".to_owned()));
    }
    let mut json = serde_json::Deserializer::from_str(text);
    let lenient = Lenient::new(&mut json, |field| field == "replicationLagThreshold");
    let body = serde_path_to_error::deserialize(lenient).map_err(|error| {
        let field = error.path().to_string();
        match error.into_inner() {
            problem if field != "." && problem.is_data() => bad(&field, problem.to_string()),
            problem => not_an_object(problem.to_string()),
        }
    })?;
    json.end().map_err(|error| not_an_object(error.to_string()))?;
    Ok(body)
}

fn duration(name: &str, given: Option<&str>) -> Result<Option<Duration>, BadRequest> {
    let Some(given) = given else { return Ok(None) };
    match parse_duration(given) {
        Ok(duration) if !duration.is_zero() && duration <= RunLimits::TIMEOUT_MAX => Ok(Some(duration)),
        Ok(_) => Err(BadRequest(format!("{name} = {given:?}: give more than nothing and at most P1D"))),
        Err(expected) => Err(BadRequest(format!("{name} = {given:?}: {expected}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(body: &[u8]) -> Result<RebalanceRequest, BadRequest> {
        RebalanceRequest::parse(body, RunSettings::default())
    }

    #[test]
    fn a_request_overrides_only_the_limits_that_it_names() {
        let s = Duration::from_secs;
        let patient = RunLimits { leader_wait_timeout: s(7), ..RunLimits::default() };
        let strict = RunLimits { replication_lag_bytes_max: 5, replication_timeout: s(6), ..patient };
        let table = [
            (patient, "", (8 << 20, s(10), 3, s(7)), false),
            (strict, "", (5, s(6), 3, s(7)), true),
            (strict, r#"{"leaderWaitTimeout": "PT2S"}"#, (5, s(6), 3, s(2)), true),
            (strict, r#"{"replicationLagThreshold": 9, "maxTransferAttempts": 1}"#, (9, s(6), 1, s(7)), true),
        ];
        for (limits, body, expected, has_own_limits) in table {
            let got = RebalanceRequest::parse(body.as_bytes(), limits.into()).unwrap().settings;
            let (lag, attempts) = (got.replication_lag_bytes_max, got.transfer_attempts_max);
            assert_eq!((lag, got.replication_timeout, attempts, got.leader_wait_timeout), expected, "{body}");
            assert_eq!(got.has_own_limits, has_own_limits, "{limits:?} {body}");
        }
    }

    #[test]
    fn a_request_without_a_policy_gets_the_configured_one() {
        let configured =
            RunSettings { policy: Policy::Load, load_tolerance_percent: Some(25), ..RunSettings::default() };
        let table = [
            ("", Policy::Load, 25),
            (r#"{"maxConcurrent": 2}"#, Policy::Load, 25),
            (r#"{"policy": "load"}"#, Policy::Load, 25),
            (r#"{"loadTolerancePercent": 5}"#, Policy::Load, 5),
            (r#"{"policy": "primary"}"#, Policy::Primary, 25),
        ];
        for (body, policy, tolerance) in table {
            let got = RebalanceRequest::parse(body.as_bytes(), configured.clone()).unwrap().settings;
            assert_eq!((got.policy, got.load_tolerance_percent), (policy, Some(tolerance)), "{body}");
        }
    }

    #[test]
    fn other_spellings_and_encodings_give_the_same_request() {
        let exact = r#"{"replicationLagThreshold": 1024, "replicationTimeout": "PT30S", "pauseBudget": "PT0.5S",
            "policy": "even-count", "partitions": [3], "targets": {"3": 1}}"#;
        let loose = "\u{feff}{\"replicationLagThreshold\": \"1KiB\", \"replicationTimeout\": \"PT0.5M\",\r\n\
            \"pauseBudget\": \"500ms\", \"policy\": \"EVEN_COUNT\", \"partitions\": [\"3\"], \"targets\": {\"3\": \"1\"}}";
        let utf_16: Vec<u8> = loose.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let expected = parse(exact.as_bytes()).unwrap();
        for body in [loose.as_bytes(), &utf_16] {
            assert_eq!(parse(body).as_ref(), Ok(&expected));
        }
    }

    #[test]
    fn no_body_and_an_empty_object_ask_for_the_defaults() {
        for body in ["", "  \n", "{}", "null"] {
            assert_eq!(parse(body.as_bytes()), Ok(RebalanceRequest::default()), "{body:?}");
        }
    }

    #[test]
    fn only_the_default_concurrency_depends_on_the_partition_count() {
        let table = [
            (None, 24, 1),
            (None, 250, 2),
            (None, 10_000, 4),
            (Some(4), 24, 4),
            (Some(64), 10_000, 64),
            (Some(2), 10_000, 2),
        ];
        for (concurrent_max, partitions, expected) in table {
            let request = RebalanceRequest { concurrent_max, ..RebalanceRequest::default() };
            assert_eq!(
                request.settings_for(partitions).concurrent_max,
                expected,
                "{concurrent_max:?} of {partitions}"
            );
        }
    }

    #[test]
    fn every_field_is_parsed() {
        let body = r#"{"replicationLagThreshold": 1024, "replicationTimeout": "PT2S", "leaderWaitTimeout": "PT3S",
            "maxTransferAttempts": 2, "policy": "even-count", "maxConcurrent": 7, "partitions": [3, 1],
            "maxLeadersPerBroker": 5, "targets": {"3": 2}, "pauseBudget": "PT0.5S", "plan": "00000000000000ff"}"#;
        let request = parse(body.as_bytes()).unwrap();
        let expected = RunSettings {
            has_own_limits: true,
            pause_max: None,
            policy: Policy::EvenCount,
            replication_lag_bytes_max: 1024,
            replication_timeout: Duration::from_secs(2),
            leader_wait_timeout: Duration::from_secs(3),
            transfer_attempts_max: 2,
            concurrent_max: 7,
            partitions: Some([PartitionId(1), PartitionId(3)].into()),
            leaders_per_broker_max: Some(5),
            targets: [(PartitionId(3), NodeId(2))].into(),
            pause_budget: Some(Duration::from_millis(500)),
            is_drain: false,
            is_automatic: false,
            load_tolerance_percent: None,
        };
        assert_eq!((request.settings_for(3), request.plan.as_deref()), (expected, Some("00000000000000ff")));
    }

    #[test]
    fn errors_name_the_invalid_field() {
        let table = [
            (r#"{"replicationLagTreshold": 1}"#, "replicationLagTreshold"),
            (r#"{"policy": "fair"}"#, "policy: unknown variant `fair`"),
            (r#"{"replicationLagThreshold": "8 megs"}"#, "replicationLagThreshold: "),
            (r#"{"partitions": [1, "two"]}"#, "partitions[1]: "),
            (r#"{"targets": {"1": "two"}}"#, "targets.1: "),
            (r#"{"replicationTimeout": "10"}"#, "replicationTimeout"),
            (r#"{"maxConcurrent": "1B"}"#, "maxConcurrent: "),
            (r#"{"\u001b[2J\nforged": 1}"#, r"unknown field `\u{1b}[2J\nforged`"),
            (r#"{"leaderWaitTimeout": "PT0S"}"#, "leaderWaitTimeout"),
            (r#"{"maxTransferAttempts": 0}"#, "maxTransferAttempts"),
            (r#"{"maxConcurrent": 65}"#, "maxConcurrent"),
            (r#"{"policy": "load", "loadTolerancePercent": 0}"#, "loadTolerancePercent = 0"),
            (r#"{"loadTolerancePercent": 5}"#, "only the policy load"),
            (r#"{"partitions": []}"#, "partitions"),
            (r#"{"plan": "00ff\nforged"}"#, r#"plan = "00ff\nforged" is no"#),
            (r#"{"plan": "00000000000000FF"}"#, "plan = "),
            ("[", "body: "),
            ("{\"policy\"", "body: "),
            ("{} {}", "body: "),
            ("[1024]", "JSON object"),
        ];
        for (body, named) in table {
            let error = parse(body.as_bytes()).unwrap_err().to_string();
            assert!(error.contains(named), "{error}");
        }
    }
}
