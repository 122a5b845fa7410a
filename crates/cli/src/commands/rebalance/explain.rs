//! `evenkeel rebalance explain`: a dry run that says why each partition would move, stay or be skipped, and
//! what would help.

use clap::Args;
use evenkeel_admin::client::cluster_api::ClusterApi;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::rebalance::report::{
    above, decision, detail, node, plan_summary, remedy, why, without_balanced,
};
use evenkeel_api::rebalance::{Run, RunPartition};
use serde_json::{Value, json};

use super::{RunArgs, is_balanced};

#[derive(Args, Debug)]
pub struct ExplainArgs {
    #[command(flatten)]
    params: RunArgs,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

pub async fn run(args: &ExplainArgs, api: &ClusterApi) -> Result<(), Failure> {
    args.params.check()?;
    let body = args.params.body();
    let (plan, _) = api.dry_run(&body).await?;
    let summary = plan_summary(&plan, &body, is_balanced(api).await);
    args.output.show(
        || {
            let shown = without_balanced(&plan, &body, args.output);
            above(&shown, to_text(&shown), summary)
        },
        || plan.partitions.iter().map(to_json).collect(),
    )
}

/// What would allow a run to move the partition, if this one would skip it.
fn fix(partition: &RunPartition) -> Option<&'static str> {
    (decision(partition) == "skip").then(|| remedy(partition))
}

fn to_text(plan: &Run) -> String {
    let mut text = String::new();
    for partition in &plan.partitions {
        text.push_str(&format!(
            "partition {}, led by {}: {}\n",
            partition.partition_id,
            node(partition.current_leader.as_ref()),
            decision(partition)
        ));
        if !why(partition).is_empty() {
            text.push_str(&format!("  why  {}\n", why(partition)));
        }
        if let Some(fix) = fix(partition) {
            text.push_str(&format!("  fix  {fix}\n"));
        }
    }
    text
}

fn to_json(partition: &RunPartition) -> Value {
    let decision = decision(partition);
    json!({
        "partitionId": partition.partition_id,
        "decision": decision.split_whitespace().next(),
        "currentLeader": partition.current_leader,
        "desiredLeader": partition.desired_leader,
        "reason": partition.reason,
        "why": detail(partition),
        "fix": fix(partition),
    })
}

#[cfg(test)]
mod tests {
    use evenkeel_admin::testing::run_json;

    use super::*;

    #[test]
    fn each_partition_has_a_reason_and_remedy() {
        let plan: Run = serde_json::from_value(run_json(json!({
            "rebalanceId": 0,
            "partitions": [
                {"partitionId": 1, "currentLeader": "1", "desiredLeader": "0", "to": "0", "reason": "MISPLACED",
                 "detail": "partition 1: broker 0 has the highest priority"},
                {"partitionId": 2, "currentLeader": "1", "desiredLeader": "2", "result": "LAG_TOO_HIGH",
                 "reason": "LAG", "detail": "partition 2: broker 2 lacks 9 MiB"},
                {"partitionId": 3, "currentLeader": "1", "desiredLeader": "1", "result": "ALREADY_LEADER"},
            ],
        })))
        .unwrap();
        let expected = "\
partition 1, led by 1: move to 0
  why  broker 0 has the highest priority
partition 2, led by 1: skip
  why  broker 2 lacks 9 MiB
  fix  wait until it has caught up (`evenkeel status` shows the lag), or raise --lag-threshold
partition 3, led by 1: stay
";
        assert_eq!(to_text(&plan), expected);
        let json: Vec<Value> = plan.partitions.iter().map(to_json).collect();
        assert_eq!((&json[0]["decision"], &json[0]["fix"]), (&"move".into(), &Value::Null));
        assert!(json[1]["fix"].as_str().is_some_and(|fix| fix.contains("--lag-threshold")));
    }
}
