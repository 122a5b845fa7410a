//! `evenkeel deploy`: brings all machines and the cluster up to the folder.
//!
//! It surveys, plans, runs the steps, and surveys again: only that second look decides whether it has succeeded.
//!
//! It keeps no journal. What is wanted is in the folder before the first step, and each run plans from what the machines
//! and the cluster report. So a run that was interrupted continues when it is run again.

mod binaries;
mod checks;
mod cluster;
#[cfg(test)]
mod model_tests;
mod network;
mod observed;
mod options;
mod plan;
mod releases;
mod remote;
mod restart;
mod steps;
mod survey;

use std::time::Duration;

use evenkeel_admin::failure::Escaped;
use evenkeel_admin::output::{note, suggestions};
use evenkeel_cluster::advice::SAVE_A_SURVIVOR;
use serde_json::json;

use self::binaries::Binaries;
use self::cluster::Cluster;
pub use self::options::DeployArgs;
use self::options::InstallMode;
use self::plan::Step;
use self::steps::Deployment;
use self::survey::Survey;
use crate::broker::Reader;
use crate::context;
use crate::error::Error;
use crate::folder::Folder;
use crate::inventory::Inventory;
use crate::machine::report::BackupState;
use crate::serving::ELECTION_TIMEOUT;

/// A cluster needs a moment to elect leaders after the last step, so a difference counts once it was seen this often.
const VERIFY_ATTEMPTS: usize = 3;
const VERIFY_PAUSE: Duration = Duration::from_secs(2);

pub async fn run(args: &DeployArgs, reader: Reader) -> Result<(), Error> {
    let mut folder = Folder::open(&args.directory, reader)?;
    let before = folder.inventory.clone();
    let binaries_before = folder.binaries.clone();
    suggestions::repeat_flags(suggestions::flag("context", &before.name));
    folder.announce();
    if let Some(warning) = before.warning_of_unstopped(&args.skip) {
        note(warning);
    }
    let mut skipped =
        args.skip.iter().filter(|host| !before.unstopped.values().any(|former| former == *host));
    skipped.try_for_each(|host| before.node_at(host).map(drop))?;
    folder.unused_settings().iter().for_each(|unused| note(format_args!("note: {}", Escaped(unused))));
    let mut binaries = Binaries::read(&folder, &args.binary)?;
    let (survey, adopted) = Box::pin(survey(args, &before, &mut folder, &mut binaries)).await?;
    let defers_backups = plan::awaits_restore(&folder.inventory, &survey.reports, &survey.view);
    let mut deployment = Deployment { args, folder, survey, binaries, defers_backups };
    if !deployment.survey.problems.is_empty() {
        deployment.folder.inventory = before.clone();
        deployment.folder.binaries = binaries_before;
        return Err(refuse(&mut deployment).await);
    }
    let Deployment { folder, survey: Survey { reports, view, lasting_faults, .. }, .. } = &deployment;
    let steps = plan::steps(&folder.inventory, reports, view);
    let described: Vec<Vec<String>> =
        steps.iter().map(|step| plan::describe(step, &folder.inventory, reports, view)).collect();
    let adoption = (!adopted.is_empty()).then(|| {
        format!("take the tokens that were added or revoked on {} into the folder", adopted.join(", "))
    });
    let issued =
        folder.unsaved_tokens().into_iter().map(|file| format!("write a new token to {}", file.display()));
    let former = before.former_brokers().into_iter();
    let lines: Vec<String> = adoption
        .into_iter()
        .chain(issued)
        .chain(former.map(|(broker, host)| format!("uninstall broker {broker} if {host} responds")))
        .chain(plan::describe_tokens(reports))
        .chain(described.concat())
        .collect();
    for (node, report) in reports.iter().filter(|(_, report)| !report.kept.is_empty()) {
        note(format_args!("note: {} keeps its own {}", before.hosts[*node as usize], report.kept.join(", ")));
        if let Some(path) = &report.own_backup_unit {
            note(format_args!(
                "  so [backup] does not apply there, and its backups are not tested; to change that, delete {path}"
            ));
        }
    }
    let plan = format!(
        "plan for {}:\n  {}",
        before.name,
        if lines.is_empty() { "nothing".into() } else { lines.join("\n  ") }
    );
    let text = if !args.dry_run {
        note(plan);
        lasting_faults.iter().for_each(|fault| note(format_args!("warning: {}", Escaped(fault))));
        execute(&mut deployment, &steps, &described).await?;
        Box::pin(verify(&mut deployment)).await?;
        outcome(&deployment)
    } else if lasting_faults.is_empty() {
        format!("{plan}\ndry run: nothing was changed")
    } else {
        note(plan);
        return Err(Error::Differs(format!(
            "this plan would not be enough:\n  {}\ndry run: nothing was changed",
            lasting_faults.join("\n  ")
        )));
    };
    let inventory = &deployment.folder.inventory;
    let data = json!({
        "cluster": before.name, "dryRun": args.dry_run, "steps": lines, "skipped": args.skip,
        "unstopped": inventory.unstopped, "versionHeld": inventory.version_max, "backupsDeferred": has_deferred_backups(&deployment),
    });
    Ok(args.shown.output.show(|| text, || data)?)
}

/// Surveys the machines and the cluster, and enters into the folder what the flags ask for. Also returns the machines whose
/// own tokens the folder has taken.
async fn survey<'a>(
    args: &'a DeployArgs,
    machines: &'a Inventory,
    folder: &mut Folder,
    binaries: &mut Binaries,
) -> Result<(Survey<'a>, Vec<&'a str>), Error> {
    if args.finalize {
        folder.inventory.version_max = None;
    }
    if let Some(refusal) = releases::refused_hold(&folder.inventory, &folder.word()) {
        return Err(Error::Invalid(format!("{refusal}; nothing was changed")));
    }
    let mut survey = Survey::of_machines(args, machines, folder, binaries).await?;
    if survey.problems.is_empty()
        && !survey.reports.values().any(|report| report.is_installed)
        && binaries.default_to_own()
    {
        survey = Survey::of_machines(args, machines, folder, binaries).await?;
    }
    let adopted = survey.adopt_tokens(folder);
    // A repeated `--restart` continues an unfinished one.
    let begins_restart = args.restart && !folder.inventory.is_restarting;
    if begins_restart {
        // After a revert, the machines are ahead of the folder.
        let last =
            survey.reports.values().map(|report| report.restarts).fold(folder.inventory.restarts, u64::max);
        folder.inventory.restarts = last + 1;
        folder.inventory.is_restarting = true;
    }
    if begins_restart || !adopted.is_empty() {
        survey.refresh_reports(args, folder).await?;
    }
    let held = folder.inventory.version_max.clone();
    if survey.problems.is_empty() {
        survey.of_cluster(args, folder).await?;
    }
    if held != folder.inventory.version_max {
        survey.refresh_reports(args, folder).await?;
    }
    Ok((survey, adopted))
}

/// Names all problems. If they are only unreachable machines, the others still get a revocation.
async fn refuse(deployment: &mut Deployment<'_>) -> Error {
    let problems = std::mem::take(&mut deployment.survey.problems);
    let reports = &deployment.survey.reports;
    let are_down = problems.iter().all(Error::is_unreachable);
    let nodes: Vec<u64> =
        reports.iter().filter(|(_, report)| report.is_installed).map(|(node, _)| *node).collect();
    let mut effect = "nothing was changed".to_owned();
    let revokes = !deployment.args.dry_run && nodes.iter().any(|node| reports[node].revokes);
    if revokes && !are_down {
        effect += ", so the tokens that you have withdrawn STILL WORK; correct the problem, or leave its machine out with --skip HOST";
    } else if revokes {
        let revoked = async {
            deployment.folder.save()?;
            deployment.update(&nodes, InstallMode::CredentialsOnly).await
        };
        effect = match revoked.await {
            Ok(()) => {
                "the other machines have the revocation, and only their tokens and certificates were changed"
                    .into()
            }
            Err(error) => format!("the revocation has failed too: {error}"),
        };
    }
    let Deployment { survey, folder, .. } = &*deployment;
    if are_down
        && !survey.reports.is_empty()
        && checks::has_lost_majority(&folder.inventory, &survey.reports, &survey.view)
    {
        effect += &format!(
            "; bring the machines back. If only their disks are lost, run `sudo systemctl start evenkeel-broker` there, or \
             install their bundles, and follow `evenkeel health`; {SAVE_A_SURVIVOR}"
        );
    } else if are_down
        && !survey.reports.is_empty()
        && folder.inventory.uuid.is_none()
        && let Some(missing) =
            checks::missing_founders(&folder.inventory, &survey.reports, &survey.view, &folder.word())
    {
        effect += &format!("; {missing}");
    } else if are_down {
        let folder = deployment.folder.word();
        effect += &format!(
            "; if a machine is down, go on without it with --skip HOST, or replace it with `evenkeel init {folder} --replace HOST --with NEW`"
        );
    }
    Error::Blocked { problems, effect }
}

/// Saves the folder and runs the steps. During an outage that no step can end, it stops early and leaves the verdict
/// to [`verify`].
async fn execute(
    deployment: &mut Deployment<'_>,
    steps: &[Step],
    described: &[Vec<String>],
) -> Result<(), Error> {
    // The hold goes first: without it, a rerun would find the new binary and let the cluster version rise.
    deployment.folder.save()?;
    deployment.binaries.store(&deployment.folder.path)?;
    context::save(&deployment.folder, &[])?;
    Box::pin(deployment.stop_former_brokers()).await?;
    let is_down = checks::lasting_outage(&deployment.survey.reports, &deployment.survey.view).is_some();
    let count = described.iter().filter(|lines| !lines.is_empty()).count();
    let mut number = 0;
    for (step, lines) in steps.iter().zip(described) {
        // All other steps would wait for the cluster in vain.
        if is_down && !matches!(step, Step::Update(_)) && !recovers_soon(deployment).await? {
            return Ok(());
        }
        if !lines.is_empty() {
            number += 1;
            note(format_args!("[{number}/{count}] {}", lines.join("; ")));
        }
        Box::pin(deployment.perform(step)).await.map_err(|error| {
            let again = format!("evenkeel deploy {}", deployment.folder.word());
            error.context(
                "",
                format!("\nstopped there; `{again}` continues, also after you have corrected the folder"),
            )
        })?;
    }
    let inventory = &mut deployment.folder.inventory;
    let remotes = &deployment.survey.remotes;
    // A member has taken the place of the former broker there.
    inventory.unstopped.retain(|_, host| remotes.values().all(|remote| remote.host() != host));
    inventory.is_restarting = false;
    deployment.folder.save()
}

/// Tells an election, or a start that an interrupted deployment has left, from an outage.
async fn recovers_soon(Deployment { args, folder, survey, .. }: &Deployment<'_>) -> Result<bool, Error> {
    Ok(Cluster::new(folder, &survey.reports, args.timeout.min(ELECTION_TIMEOUT))?
        .await_service()
        .await
        .is_ok())
}

/// Looks at the machines and the cluster again, and fails with whatever differs from the folder.
async fn verify(deployment: &mut Deployment<'_>) -> Result<(), Error> {
    let mut attempt = 1;
    let differences = loop {
        let Deployment { args, folder, survey, defers_backups, .. } = &mut *deployment;
        survey.refresh_reports(args, folder).await?;
        survey.view = Cluster::new(folder, &survey.reports, args.timeout)?.view().await;
        let mut differences: Vec<String> = survey.problems.iter().map(Error::to_string).collect();
        differences.extend(checks::differences(
            &folder.inventory,
            &survey.reports,
            &survey.view,
            *defers_backups,
        ));
        if differences.is_empty() || attempt == VERIFY_ATTEMPTS {
            break differences;
        }
        attempt += 1;
        tokio::time::sleep(VERIFY_PAUSE).await;
    };
    let Deployment { folder, survey, .. } = deployment;
    if !differences.is_empty() {
        return Err(Error::Differs(format!(
            "{} is not deployed:\n  {}\ncorrect that, and run `evenkeel deploy {}` again",
            folder.inventory.name,
            differences.join("\n  "),
            folder.word()
        )));
    }
    if folder.inventory.uuid.is_none() {
        folder.inventory.uuid = survey.reports.values().find_map(|report| report.uuid.clone());
        folder.save()?;
    }
    for warning in checks::warnings(&folder.inventory, &survey.view) {
        note(format_args!("warning: {}", Escaped(warning)));
    }
    Ok(())
}

fn has_deferred_backups(Deployment { folder, survey, defers_backups, .. }: &Deployment<'_>) -> bool {
    (*defers_backups || plan::awaits_restore(&folder.inventory, &survey.reports, &survey.view))
        && survey.reports.values().any(|report| report.backup == BackupState::Unproven)
}

/// The message of a verified deployment, with what the operator still has to do.
fn outcome(deployment: &Deployment<'_>) -> String {
    let Deployment { args, folder, .. } = deployment;
    let Inventory { name, version_max, new_ca, .. } = &folder.inventory;
    let word = folder.word();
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
    if has_deferred_backups(deployment) {
        text += &format!(
            "\nits backups are untested, since it seems to wait for a restore; once it has its records, run `evenkeel deploy {word}` again"
        );
    }
    if folder.needs_commit() {
        text += &format!("\ncommit and push {word}, so that the other copies can build on this deployment");
    }
    text
}
