//! Formats runs and plans: tables, summaries, and a remedy for each failed transfer. Pure.

use std::collections::BTreeMap;
use std::fmt::Display;

use evenkeel_api::Open;
use evenkeel_api::rebalance::{PartitionResult, RebalanceRequest, Run, RunPartition, RunPolicy, RunSummary};

use crate::output::format::Output;
use crate::output::suggestions;
use crate::output::tables::{Table, or_dash, table};
use crate::rebalance::load::{brokers_table, notes, pinned};
use crate::rebalance::{RunExt, parse_iso_8601, result_of};

/// Most partitions that one hint lists. The rest are counted.
const PARTITIONS_NAMED_MAX: usize = 10;

/// A node id, or a dash.
pub fn node(node: Option<&String>) -> String {
    or_dash(node.filter(|node| !node.is_empty()))
}

/// The gateway's message without the partition's number, which has a column of its own.
pub fn detail(partition: &RunPartition) -> &str {
    let detail = partition.detail.as_deref().unwrap_or_default();
    detail.strip_prefix(&format!("partition {}: ", partition.partition_id)).unwrap_or(detail)
}

/// The [`detail`], or else the name of the reason.
pub fn why(partition: &RunPartition) -> &str {
    match detail(partition) {
        "" => partition.reason.as_deref().unwrap_or_default(),
        detail => detail,
    }
}

/// The partition's result as the API names it, or a dash.
pub fn result_name(partition: &RunPartition) -> String {
    or_dash(partition.result.as_ref())
}

/// The outcome for each partition.
pub fn run_table(run: &Run) -> Table {
    let mut rows = table(["partition", "from", "to", "result", "gap ms", "detail"]);
    for partition in &run.partitions {
        rows.add_row([
            partition.partition_id.to_string(),
            node(partition.from.as_ref().or(partition.current_leader.as_ref())),
            node(partition.to.as_ref().or(Some(&partition.desired_leader))),
            result_name(partition),
            or_dash(partition.gap_ms.map(|ms| format!("{ms:.1}"))),
            why(partition).to_owned(),
        ]);
    }
    rows
}

/// What a dry run would do with the partition.
pub fn decision(partition: &RunPartition) -> String {
    match partition.result {
        None => format!("move to {}", node(partition.to.as_ref().or(Some(&partition.desired_leader)))),
        Some(Open::Known(PartitionResult::AlreadyLeader)) => "stay".to_owned(),
        Some(_) => "skip".to_owned(),
    }
}

/// Whether the partition has its desired leader. Others may stay because no better replica can lead now.
fn needs_no_move(partition: &RunPartition) -> bool {
    let has_desired_leader =
        matches!(partition.reason.as_deref(), None | Some("ALREADY_LEADER" | "EVEN_ALREADY"));
    has_desired_leader && decision(partition) == "stay"
}

/// The plan without balanced partitions, unless they were selected explicitly or the output is wide.
pub fn without_balanced(plan: &Run, request: &RebalanceRequest, output: Output) -> Run {
    let mut shown = plan.clone();
    if request.partitions.is_none() && output != Output::Wide {
        shown.partitions.retain(|partition| !needs_no_move(partition));
    }
    shown
}

/// Puts `partitions` above `sentence`, unless the run has none.
pub fn above(run: &Run, partitions: impl Display, sentence: String) -> String {
    if run.partitions.is_empty() { sentence } else { format!("{partitions}\n{sentence}") }
}

/// What a run would do with each partition.
pub fn plan_table(plan: &Run, output: Output) -> Table {
    if output == Output::Wide {
        return wide_plan_table(plan);
    }
    let mut rows = table(["partition", "leader now", "target", "decision", "why"]);
    for partition in &plan.partitions {
        // The detail of a move repeats the other columns.
        let of_move = partition.reason.as_deref().filter(|_| partition.result.is_none());
        rows.add_row([
            partition.partition_id.to_string(),
            node(partition.current_leader.as_ref()),
            node(Some(&partition.desired_leader)),
            decision(partition),
            of_move.unwrap_or_else(|| why(partition)).to_owned(),
        ]);
    }
    rows
}

fn wide_plan_table(plan: &Run) -> Table {
    let header = ["partition", "leader now", "target", "lag entries", "lag bytes", "decision"];
    let mut rows = table(header.into_iter().chain(["reason", "detail"]));
    let lag = |lag: Option<u64>| lag.map_or_else(|| "?".to_owned(), |lag| lag.to_string());
    for partition in &plan.partitions {
        rows.add_row([
            partition.partition_id.to_string(),
            node(partition.current_leader.as_ref()),
            node(Some(&partition.desired_leader)),
            lag(partition.lag_entries),
            lag(partition.lag_bytes),
            decision(partition),
            partition.reason.clone().unwrap_or_default(),
            detail(partition).to_owned(),
        ]);
    }
    rows
}

/// A request may name partitions, targets or another policy than the gateway's. So its success alone does not
/// make the cluster balanced.
pub fn nothing_to_move(is_balanced: bool) -> &'static str {
    if is_balanced { "balanced: nothing to move" } else { "nothing to move for this request" }
}

/// How much a run would move, and the command that runs exactly this plan. `is_balanced` is about the cluster.
pub fn plan_summary(plan: &Run, request: &RebalanceRequest, is_balanced: bool) -> String {
    let moves = plan.partitions.iter().filter(|partition| partition.result.is_none()).count();
    let left = plan.partitions.iter().filter(|p| decision(p) == "skip").count();
    let mut text = match plan.partitions.iter().all(needs_no_move) {
        true => nothing_to_move(is_balanced).to_owned(),
        false => format!("would move {moves} of {} partitions", plan.partitions.len()),
    };
    if left > 0 {
        text.push_str(&format!(", and leave {left} that cannot be moved now"));
    }
    let fingerprint = &plan.plan;
    text.push_str(&format!("; plan {fingerprint}"));
    let is_by_load = plan.policy == RunPolicy::Load;
    if moves > 0 {
        let flags = if is_by_load { flags_for(&pinned(plan, request)) } else { flags_for(request) };
        let command = format!("evenkeel rebalance --plan {fingerprint}{flags}");
        text.push_str(&format!("\nrun just this plan: {}", suggestions::command(&command)));
    }
    let brokers = if is_by_load { brokers_table(plan) } else { String::new() };
    let longest = plan.partitions.iter().filter_map(|partition| partition.expected_pause_ms).max();
    let pause = longest.filter(|ms| *ms > evenkeel_cluster::FREEZE_MS_MAX).map_or_else(String::new, |ms| {
format!("because of distance, a partition's writes will pause for up to about {ms} ms; --max-pause caps that\n")
});
    let waiting = plan.waiting.as_ref().map_or_else(String::new, |what| format!("{what}\n"));
    format!("{brokers}{}{waiting}{pause}{text}", notes(plan))
}

/// A plan depends on the request, so the command repeats all its parameters.
fn flags_for(request: &RebalanceRequest) -> String {
    let mut command = String::new();
    if let Some(policy) = request.policy.map(Open::from) {
        command.push_str(&format!(" --policy {policy}"));
    }
    if let Some(partitions) = &request.partitions {
        command.push_str(&format!(" --partition {}", listed(partitions.iter())));
    }
    for (partition, broker) in &request.targets {
        command.push_str(&format!(" --target {partition}={broker}"));
    }
    if let Some(most) = request.max_leaders_per_broker {
        command.push_str(&format!(" --max-leaders-per-broker {most}"));
    }
    if let Some(most) = request.max_concurrent {
        command.push_str(&format!(" --max-concurrent {most}"));
    }
    for (flag, duration) in [
        ("--pause-budget", &request.pause_budget),
        ("--max-pause", &request.max_pause),
        ("--leader-wait", &request.leader_wait_timeout),
    ] {
        if let Some(duration) = duration.as_deref().and_then(parse_iso_8601) {
            // Without spaces, so that it is one word for the shell.
            let duration = humantime::format_duration(duration).to_string().replace(' ', "");
            command.push_str(&format!(" {flag} {duration}"));
        }
    }
    if let Some(bytes) = request.replication_lag_threshold {
        command.push_str(&format!(" --lag-threshold {bytes}"));
    }
    command
}

fn listed<'a>(partitions: impl Iterator<Item = &'a u32>) -> String {
    partitions.map(u32::to_string).collect::<Vec<_>>().join(",")
}

/// Runs, one per line.
pub fn history_table(runs: &[RunSummary]) -> Table {
    let mut rows = table(["id", "started", "finished", "result", "policy", "partitions"]);
    for run in runs {
        rows.add_row([
            run.rebalance_id.to_string(),
            run.started_at.clone(),
            or_dash(run.finished_at.as_ref()),
            run.result.as_ref().map_or_else(|| "running".to_owned(), ToString::to_string),
            run.policy.to_string(),
            counted(&run.results),
        ]);
    }
    rows
}

/// `TRANSFERRED 4, LAG_TOO_HIGH 1`.
pub fn counted(results: &BTreeMap<String, u64>) -> String {
    results.iter().map(|(result, count)| format!("{result} {count}")).collect::<Vec<_>>().join(", ")
}

/// One line about a partition that is done.
pub fn partition_line(partition: &RunPartition, done: usize, all: usize) -> String {
    let mut line = format!("[{done}/{all}] partition {}: {}", partition.partition_id, result_name(partition));
    if result_of(partition) == Some(PartitionResult::Transferred) {
        line.push_str(&format!(
            ", broker {} → {}",
            node(partition.from.as_ref()),
            node(partition.to.as_ref())
        ));
    }
    if let Some(ms) = partition.gap_ms {
        line.push_str(&format!(", gap {ms:.1} ms"));
    }
    if !result_of(partition).is_some_and(PartitionResult::is_success) && !detail(partition).is_empty() {
        line.push_str(&format!(": {}", detail(partition)));
    }
    line
}

/// A run's outcome or progress, in one line. `is_balanced` is about the cluster as it is now.
pub fn outcome_sentence(run: &Run, is_balanced: bool) -> String {
    let (id, all) = (run.rebalance_id, run.partitions.len());
    if !run.is_finished() {
        let done = run.partitions.iter().filter(|partition| partition.result.is_some()).count();
        let how = if run.cancel_requested { "is being cancelled" } else { "is running" };
        let waiting = run.waiting.as_ref().map_or_else(String::new, |what| format!("; {what}"));
        return format!("rebalance {id} {how}: {done} of {all} partitions are done{waiting}");
    }
    if run.succeeded() {
        let moved = run.transferred().count();
        return match moved {
            0 => format!("{} (rebalance {id})", nothing_to_move(is_balanced)),
            moved if is_balanced => format!("balanced: {moved} moved (rebalance {id})"),
            moved => format!("completed: {moved} moved (rebalance {id})"),
        };
    }
    let failed = run.failed().count();
    let ended =
        run.result.as_ref().map_or_else(|| "ended".to_owned(), |result| result.to_string().to_lowercase());
    format!("rebalance {id} {ended}: {failed} of its {all} partitions did not reach their target")
}

/// The leaderless partitions that a running rebalance is waiting for.
pub fn leaders_awaited(run: &Run) -> Option<String> {
    let awaited = run
        .partitions
        .iter()
        .filter(|partition| partition.result.is_none() && partition.reason.as_deref() == Some("NO_LEADER"));
    let awaited: Vec<u32> = awaited.map(|partition| partition.partition_id).collect();
    (!awaited.is_empty()).then(|| {
        format!(
"{}: no leader yet, and an election needs a quorum of brokers; --leader-wait sets how long to wait",
            named(&awaited)
        )
    })
}

/// Remedies for the failed partitions of a finished run, one line per remedy.
pub fn hints(run: &Run) -> Vec<String> {
    let mut by_remedy: Vec<(&str, Vec<u32>)> = Vec::new();
    for partition in run.failed() {
        let remedy = remedy(partition);
        match by_remedy.iter_mut().find(|(known, _)| *known == remedy) {
            Some((_, partitions)) => partitions.push(partition.partition_id),
            None => by_remedy.push((remedy, vec![partition.partition_id])),
        }
    }
    by_remedy.iter().map(|(remedy, partitions)| format!("{}: {remedy}", named(partitions))).collect()
}

fn named(partitions: &[u32]) -> String {
    match partitions {
        [one] => format!("partition {one}"),
        few if few.len() <= PARTITIONS_NAMED_MAX => format!("partitions {}", listed(few.iter())),
        many => {
            let (named, more) = many.split_at(PARTITIONS_NAMED_MAX);
            format!("partitions {} and {} more", listed(named.iter()), more.len())
        }
    }
}

/// What to do about a partition that was not transferred.
pub fn remedy(partition: &RunPartition) -> &'static str {
    match partition.reason.as_deref() {
        Some("BUDGET_SPENT") => "give a larger --pause-budget, or run it again for the rest",
        Some("TOO_FAR") => "that broker is too far away for --max-pause; raise it, or leave it out",
        Some("PAUSED") => "ownership is paused; `evenkeel resume` and run it again",
        Some("SPLITTING") => "wait for the doubling of the partitions, which ends with a rebalance",
        Some("CAPPED") => "raise --max-leaders-per-broker, or leave it out",
        Some("DRAINED") if result_of(partition) == Some(PartitionResult::Cancelled) => {
            "that broker should lead nothing now; the detail says why"
        }
        Some("NO_CANDIDATE") if result_of(partition) == Some(PartitionResult::Unreachable) => {
            "no other replica can take over from its drained leader; the detail says why"
        }
        Some("PRIORITY_ELECTION_DISABLED") => {
            "set raft.priority_election = true on the brokers, or choose another --policy"
        }
        Some("NO_PRIMARY") => {
            "raise one replica's priority with `evenkeel cluster set-priority`, or choose another --policy"
        }
        _ => remedy_for_result(result_of(partition)),
    }
}

fn remedy_for_result(result: Option<PartitionResult>) -> &'static str {
    match result {
        Some(PartitionResult::LagTooHigh) => {
            "wait until it has caught up (`evenkeel status` shows the lag), or raise --lag-threshold"
        }
        Some(PartitionResult::ReplicationTimedOut) => {
            "it did not catch up in time; run it again under a lower write load"
        }
        Some(PartitionResult::Unreachable) => {
            "the target is unreachable; follow `evenkeel health`, or if that finds no cause, let its lag fall"
        }
        Some(PartitionResult::NoResponse) => {
            "its leader did not respond; see that broker's log, then run it again"
        }
        Some(PartitionResult::NotMember) => {
            "that broker holds no replica of it; `evenkeel cluster move` can give it one"
        }
        Some(PartitionResult::NotReplicating) => {
            "that replica is not replicating from this leader yet; run it again in a moment"
        }
        Some(PartitionResult::TimeoutNowExhausted) => {
            "that broker did not win its election; see its log, then run it again"
        }
        Some(PartitionResult::NoLeader) => {
            "it has no leader; if that lasts, `evenkeel health` names the remedy"
        }
        Some(PartitionResult::Cancelled) => {
            "not started when the run was cancelled; run it again for the rest"
        }
        // The other results are transient.
        _ => "run it again in a moment",
    }
}

#[cfg(test)]
mod tests {
    use evenkeel_api::rebalance::{Policy, RunResult};

    use super::*;
    use crate::testing::parse_run;

    fn run() -> Run {
        let text = r#"{"rebalanceId":7,"startedAt":"2026-01-01T00:00:00Z","finishedAt":"2026-01-01T00:00:01Z",
            "dryRun":false,"cancelRequested":false,"result":"FAILED","policy":"primary","plan":"00ff","partitions":[
            {"partitionId":1,"physicalTenantId":"default","currentLeader":"1","desiredLeader":"1","from":"0","to":"1",
             "progress":"COMPLETED","result":"TRANSFERRED","gapMs":3.14,"lagEntries":0,"lagBytes":0,"reason":"MISPLACED",
             "detail":"partition 1: broker 1 leads"},
            {"partitionId":2,"currentLeader":"0","desiredLeader":"2","result":"LAG_TOO_HIGH","gapMs":null,
             "detail":"broker 2 lacks 5,000 entries"},
            {"partitionId":3,"currentLeader":null,"desiredLeader":"","result":"NO_LEADER","reason":"NO_LEADER"},
            {"partitionId":4,"currentLeader":"0","desiredLeader":"2","result":"LAG_TOO_HIGH"}]}"#;
        parse_run(text)
    }

    #[test]
    fn run_is_shown_per_partition() {
        let expected = "\
╭───────────┬──────┬────┬──────────────┬────────┬──────────────────────────────╮
│ partition ┆ from ┆ to ┆ result       ┆ gap ms ┆ detail                       │
╞═══════════╪══════╪════╪══════════════╪════════╪══════════════════════════════╡
│ 1         ┆ 0    ┆ 1  ┆ TRANSFERRED  ┆ 3.1    ┆ broker 1 leads               │
│ 2         ┆ 0    ┆ 2  ┆ LAG_TOO_HIGH ┆ -      ┆ broker 2 lacks 5,000 entries │
│ 3         ┆ -    ┆ -  ┆ NO_LEADER    ┆ -      ┆ NO_LEADER                    │
│ 4         ┆ 0    ┆ 2  ┆ LAG_TOO_HIGH ┆ -      ┆                              │
╰───────────┴──────┴────┴──────────────┴────────┴──────────────────────────────╯";
        assert_eq!(run_table(&run()).to_string(), expected);
        assert_eq!(
            outcome_sentence(&run(), false),
            "rebalance 7 failed: 3 of its 4 partitions did not reach their target"
        );
        let idle = Run { result: Some(RunResult::Completed.into()), partitions: Vec::new(), ..run() };
        let sentence = "balanced: nothing to move (rebalance 7)";
        assert_eq!(above(&idle, run_table(&idle), outcome_sentence(&idle, true)), sentence);
        assert_eq!(outcome_sentence(&idle, false), "nothing to move for this request (rebalance 7)");
        let partial = Run { partitions: run().partitions[..1].to_vec(), ..idle };
        assert_eq!(outcome_sentence(&partial, false), "completed: 1 moved (rebalance 7)");
        let mut running = Run { result: None, finished_at: None, cancel_requested: true, ..run() };
        running.partitions[0].result = None;
        assert_eq!(
            outcome_sentence(&running, false),
            "rebalance 7 is being cancelled: 3 of 4 partitions are done"
        );
    }

    #[test]
    fn partitions_with_the_same_remedy_share_a_line() {
        let lines = hints(&run());
        assert_eq!(lines.len(), 2, "{lines:?}");
        assert!(lines[0].starts_with("partitions 2,4: wait until it has caught up"), "{lines:?}");
        assert!(lines[1].starts_with("partition 3: it has no leader"), "{lines:?}");
        let spent = RunPartition {
            result: Some(PartitionResult::Cancelled.into()),
            reason: Some("BUDGET_SPENT".into()),
            ..RunPartition::default()
        };
        let many = Run {
            partitions: (1..=12).map(|id| RunPartition { partition_id: id, ..spent.clone() }).collect(),
            ..run()
        };
        let lines = hints(&many);
        assert!(
            lines[0].starts_with("partitions 1,2,3,4,5,6,7,8,9,10 and 2 more: give a larger --pause-budget")
        );
        assert_eq!(lines.len(), 1);
    }

    #[test]
    fn awaited_leaders_are_listed() {
        assert_eq!(leaders_awaited(&run()), None, "it has ended");
        let awaited =
            RunPartition { partition_id: 5, reason: Some("NO_LEADER".into()), ..RunPartition::default() };
        let waits = leaders_awaited(&Run { partitions: vec![awaited], ..run() }).unwrap();
        assert!(waits.starts_with("partition 5: no leader yet"), "{waits}");
    }

    #[test]
    fn every_lasting_result_has_its_own_remedy() {
        let remedy_of = |result: &str| {
            remedy(&RunPartition {
                result: serde_json::from_value(result.into()).unwrap(),
                ..RunPartition::default()
            })
            .to_owned()
        };
        let passing = [
            "TRANSFER_IN_PROGRESS",
            "LEADER_CHANGED",
            "LEADER_INITIALIZING",
            "PAUSE_FAILED",
            "CONFIGURATION_CHANGE_IN_PROGRESS",
            "STALE_CONFIGURATION",
            "NOT_COORDINATOR",
        ];
        for result in passing {
            assert_eq!(remedy_of(result), "run it again in a moment");
        }
        let lasting = [
            "CANCELLED",
            "LAG_TOO_HIGH",
            "UNREACHABLE",
            "NO_RESPONSE",
            "NOT_MEMBER",
            "NOT_REPLICATING",
            "REPLICATION_TIMED_OUT",
            "TIMEOUT_NOW_EXHAUSTED",
            "NO_LEADER",
        ];
        let remedies: std::collections::BTreeSet<String> =
            lasting.iter().map(|result| remedy_of(result)).collect();
        assert_eq!(remedies.len(), lasting.len());
    }

    fn plan() -> Run {
        let text = r#"{"rebalanceId":0,"dryRun":true,"plan":"3f00000000000001","partitions":[
            {"partitionId":1,"currentLeader":"0","desiredLeader":"1","to":"2","result":null,"lagEntries":12,"lagBytes":3400,
             "reason":"PRIMARY_LAGGING","detail":"partition 1: broker 1 lacks too much"},
            {"partitionId":2,"currentLeader":"0","desiredLeader":"0","result":"ALREADY_LEADER","lagEntries":null,
             "lagBytes":null,"reason":"ALREADY_LEADER","detail":"partition 2: broker 0 leads it, as wanted"},
            {"partitionId":3,"currentLeader":null,"desiredLeader":"2","result":"NO_LEADER","reason":"NO_LEADER"}]}"#;
        parse_run(text)
    }

    #[test]
    fn plan_shows_decisions_and_command() {
        let expected = "\
╭───────────┬────────────┬────────┬───────────┬──────────────────────────────╮
│ partition ┆ leader now ┆ target ┆ decision  ┆ why                          │
╞═══════════╪════════════╪════════╪═══════════╪══════════════════════════════╡
│ 1         ┆ 0          ┆ 1      ┆ move to 2 ┆ PRIMARY_LAGGING              │
│ 2         ┆ 0          ┆ 0      ┆ stay      ┆ broker 0 leads it, as wanted │
│ 3         ┆ -          ┆ 2      ┆ skip      ┆ NO_LEADER                    │
╰───────────┴────────────┴────────┴───────────┴──────────────────────────────╯";
        assert_eq!(plan_table(&plan(), Output::Table).to_string(), expected);
        let expected = "\
╭───────────┬────────────┬────────┬─────────────┬───────────┬───────────┬─────────────────┬──────────────────────────────╮
│ partition ┆ leader now ┆ target ┆ lag entries ┆ lag bytes ┆ decision  ┆ reason          ┆ detail                       │
╞═══════════╪════════════╪════════╪═════════════╪═══════════╪═══════════╪═════════════════╪══════════════════════════════╡
│ 1         ┆ 0          ┆ 1      ┆ 12          ┆ 3400      ┆ move to 2 ┆ PRIMARY_LAGGING ┆ broker 1 lacks too much      │
│ 2         ┆ 0          ┆ 0      ┆ ?           ┆ ?         ┆ stay      ┆ ALREADY_LEADER  ┆ broker 0 leads it, as wanted │
│ 3         ┆ -          ┆ 2      ┆ ?           ┆ ?         ┆ skip      ┆ NO_LEADER       ┆                              │
╰───────────┴────────────┴────────┴─────────────┴───────────┴───────────┴─────────────────┴──────────────────────────────╯";
        assert_eq!(plan_table(&plan(), Output::Wide).to_string(), expected);
        let request = RebalanceRequest {
            policy: Some(Policy::Records),
            partitions: Some([1, 3].into()),
            replication_lag_threshold: Some(1024),
            targets: [(3, 0)].into(),
            max_leaders_per_broker: Some(4),
            max_concurrent: Some(2),
            pause_budget: Some("PT1.5S".into()),
            leader_wait_timeout: Some("PT5S".into()),
            ..RebalanceRequest::default()
        };
        assert_eq!(
            plan_summary(&plan(), &request, false),
            "would move 1 of 3 partitions, and leave 1 that cannot be moved now; plan 3f00000000000001\n\
             run just this plan: evenkeel rebalance --plan 3f00000000000001 --policy records --partition 1,3 \
             --target 3=0 --max-leaders-per-broker 4 --max-concurrent 2 --pause-budget 1s500ms --leader-wait 5s \
             --lag-threshold 1024"
        );
        let shown = |request: &RebalanceRequest, output| -> Vec<u32> {
            let shown = without_balanced(&plan(), request, output).partitions;
            shown.iter().map(|partition| partition.partition_id).collect()
        };
        assert_eq!(shown(&RebalanceRequest::default(), Output::Table), [1, 3]);
        assert_eq!(shown(&RebalanceRequest::default(), Output::Wide), [1, 2, 3]);
        assert_eq!(shown(&request, Output::Table), [1, 2, 3], "they were asked for");
        let still = Run { partitions: vec![plan().partitions[1].clone()], ..plan() };
        assert_eq!(
            plan_summary(&still, &RebalanceRequest::default(), true),
            "balanced: nothing to move; plan 3f00000000000001"
        );
        let mut capped = still;
        capped.partitions[0].reason = Some("CAPPED".into());
        let everything = RebalanceRequest::default();
        assert_eq!(without_balanced(&capped, &everything, Output::Table).partitions.len(), 1);
        assert_eq!(
            plan_summary(&capped, &everything, false),
            "would move 0 of 1 partitions; plan 3f00000000000001"
        );
    }

    #[test]
    fn history_has_a_row_per_run() {
        let text = r#"[{"rebalanceId":8,"startedAt":"2026-01-01T00:00:02Z","finishedAt":null,"result":null,
            "cancelRequested":false,"policy":"records","plan":"00","results":{}},
            {"rebalanceId":7,"startedAt":"2026-01-01T00:00:00Z","finishedAt":"2026-01-01T00:00:01Z","result":"FAILED",
            "cancelRequested":false,"plan":"00","policy":"primary","results":{"TRANSFERRED":3,"LAG_TOO_HIGH":1}}]"#;
        let runs: Vec<RunSummary> = serde_json::from_str(text).unwrap();
        let expected = "\
╭────┬──────────────────────┬──────────────────────┬─────────┬─────────┬───────────────────────────────╮
│ id ┆ started              ┆ finished             ┆ result  ┆ policy  ┆ partitions                    │
╞════╪══════════════════════╪══════════════════════╪═════════╪═════════╪═══════════════════════════════╡
│ 8  ┆ 2026-01-01T00:00:02Z ┆ -                    ┆ running ┆ records ┆                               │
│ 7  ┆ 2026-01-01T00:00:00Z ┆ 2026-01-01T00:00:01Z ┆ FAILED  ┆ primary ┆ LAG_TOO_HIGH 1, TRANSFERRED 3 │
╰────┴──────────────────────┴──────────────────────┴─────────┴─────────┴───────────────────────────────╯";
        assert_eq!(history_table(&runs).to_string(), expected);
    }

    #[test]
    fn partition_line_shows_the_result() {
        let run = run();
        assert_eq!(
            partition_line(&run.partitions[0], 1, 4),
            "[1/4] partition 1: TRANSFERRED, broker 0 → 1, gap 3.1 ms"
        );
        assert_eq!(
            partition_line(&run.partitions[1], 2, 4),
            "[2/4] partition 2: LAG_TOO_HIGH: broker 2 lacks 5,000 entries"
        );
    }
}
