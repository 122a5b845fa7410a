//! `evenkeel deploy`: brings all machines and the cluster up to the folder.
//!
//! It keeps no journal. What is wanted is in the folder before the first step, and each run plans from what the machines
//! and the cluster report. So a run that was interrupted continues when it is run again.

mod binaries;
mod cluster;
mod options;
mod plan;
mod remote;
mod steps;
mod survey;

use evenkeel_admin::output::{note, suggestions};
use serde_json::json;

use self::binaries::Binaries;
pub use self::options::DeployArgs;
use self::plan::Step;
use self::steps::Deployment;
use self::survey::Survey;
use crate::broker::Reader;
use crate::error::Error;
use crate::folder::Folder;
use crate::inventory::Inventory;

pub async fn run(args: &DeployArgs, reader: Reader) -> Result<(), Error> {
    let mut folder = Folder::open(&args.directory, reader)?;
    let before = folder.inventory.clone();
    suggestions::repeat_flags(suggestions::flag("context", &before.name));
    args.skip.iter().try_for_each(|host| before.node_at(host).map(drop))?;
    request(args, &mut folder.inventory);
    let mut binaries = Binaries::read(&folder.path, &args.binary)?;
    let mut survey = Survey::of_machines(args, &before.hosts, &mut folder, &binaries).await?;
    if survey.problems.is_empty()
        && !survey.reports.values().any(|report| report.is_installed)
        && binaries.default_to_own()
    {
        survey = Survey::of_machines(args, &before.hosts, &mut folder, &binaries).await?;
    }
    let surveyed = (folder.tokens.clone(), folder.inventory.version_max.clone());
    let adopted = survey.adopt_tokens(&mut folder);
    if survey.problems.is_empty() {
        survey.of_cluster(args, &mut folder).await?;
    }
    if surveyed != (folder.tokens.clone(), folder.inventory.version_max.clone()) {
        survey.ask(args, &mut folder).await?;
    }
    let mut deployment = Deployment { args, folder, survey, binaries };
    if !deployment.survey.problems.is_empty() {
        deployment.folder.inventory = before.clone();
        return Err(refuse(&mut deployment).await);
    }
    let Deployment { folder, survey, .. } = &deployment;
    let steps = plan::steps(&folder.inventory, &survey.reports, survey.map.as_ref());
    let described: Vec<Vec<String>> =
        steps.iter().map(|step| plan::describe(step, &folder.inventory, &survey.reports)).collect();
    let mut lines = described.concat();
    if !adopted.is_empty() {
        lines.insert(
            0,
            format!("take the tokens that were added or revoked on {} into the folder", adopted.join(", ")),
        );
    }
    for (node, report) in survey.reports.iter().filter(|(_, report)| !report.kept.is_empty()) {
        note(format_args!("note: {} keeps its own {}", survey.remotes[node].host(), report.kept.join(", ")));
    }
    let plan = format!(
        "plan for {}:\n  {}",
        before.name,
        if lines.is_empty() { "nothing".into() } else { lines.join("\n  ") }
    );
    let text = if args.dry_run {
        format!("{plan}\ndry run: nothing was changed")
    } else {
        note(plan);
        execute(&mut deployment, &steps, &described).await?;
        outcome(args, &deployment.folder)
    };
    let held = &deployment.folder.inventory.version_max;
    let data = json!({"cluster": before.name, "dryRun": args.dry_run, "steps": lines, "skipped": args.skip, "versionHeld": held});
    Ok(args.shown.output.show(|| text, || data)?)
}

/// Enters what the flags ask for. A repeated `--restart` continues an unfinished one.
fn request(args: &DeployArgs, inventory: &mut Inventory) {
    if args.restart && !inventory.is_restarting {
        (inventory.restarts, inventory.is_restarting) = (inventory.restarts + 1, true);
    }
    if args.finalize {
        inventory.version_max = None;
    }
}

/// Names all problems. If they are only unreachable machines, the others still get a revocation.
async fn refuse(deployment: &mut Deployment<'_>) -> Error {
    let problems = std::mem::take(&mut deployment.survey.problems);
    let (reports, are_down) = (&deployment.survey.reports, problems.iter().all(Error::is_unreachable));
    let nodes: Vec<u64> =
        reports.iter().filter(|(_, report)| report.is_serving).map(|(node, _)| *node).collect();
    let mut effect = "nothing was changed".to_owned();
    if are_down && !deployment.args.dry_run && nodes.iter().any(|node| reports[node].revokes) {
        let revoked = async {
            deployment.folder.save()?;
            deployment.update(&nodes).await
        };
        effect = match revoked.await {
            Ok(()) => "the other machines have the revocation, and nothing was restarted".into(),
            Err(error) => format!("the revocation has failed too: {error}"),
        };
    }
    if are_down {
        let folder = deployment.folder.word();
        effect += &format!(
            "; go on without a machine with --skip HOST, or replace it with `evenkeel init {folder} --replace HOST --with NEW`"
        );
    }
    Error::Blocked { problems, effect }
}

async fn execute(
    deployment: &mut Deployment<'_>,
    steps: &[Step],
    described: &[Vec<String>],
) -> Result<(), Error> {
    // The hold goes first: without it, a rerun would find the new binary and let the cluster version rise.
    deployment.folder.save()?;
    deployment.binaries.store(&deployment.folder.path)?;
    deployment.folder.save_context(&[])?;
    let (count, mut number) = (described.iter().filter(|lines| !lines.is_empty()).count(), 0);
    for (step, lines) in steps.iter().zip(described) {
        if !lines.is_empty() {
            number += 1;
            note(format_args!("[{number}/{count}] {}", lines.join("; ")));
        }
        Box::pin(deployment.perform(step)).await.map_err(|error| {
            let again = format!("evenkeel deploy {}", deployment.folder.word());
            error.context("", format!("\nstopped there; `{again}` continues"))
        })?;
    }
    if deployment.args.skip.is_empty() {
        deployment.record_uuid().await?;
    }
    deployment.folder.inventory.is_restarting = false;
    deployment.folder.save()
}

fn outcome(args: &DeployArgs, folder: &Folder) -> String {
    let (Inventory { name, version_max, new_ca, .. }, word) = (&folder.inventory, folder.word());
    let mut text = format!("{name} is deployed");
    if !args.skip.is_empty() {
        let waiting =
            if new_ca.is_some() { "the new CA and the rebalance wait" } else { "the rebalance waits" };
        text += &format!(", except on {}; {waiting} for a run without --skip", args.skip.join(", "));
    }
    if let Some(version) = version_max {
        text += &format!(
            "\nthe cluster version is held at {version}, so that you can roll back; end that with `evenkeel deploy {word} --finalize`"
        );
    }
    text
}
