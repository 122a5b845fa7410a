//! `evenkeel cluster set-partitions`: the request for a doubling, and the question before it.

use std::io::IsTerminal;

use clap::Args;
use evenkeel_admin::changes::partition_count;
use evenkeel_admin::changes::report::{preferred_leaders, warnings};
use evenkeel_admin::client::cluster_api::ClusterApi;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::note;
use evenkeel_api::changes::ChangeRequest;
use evenkeel_input::escape;

use super::requests::ChangeArgs;
use crate::commands::confirmation;

#[derive(Args, Debug)]
pub struct SetPartitionsArgs {
    /// Twice the present number; or the present one, to continue a cancelled doubling
    // Text, so that the error for "-1" or "1.5" can name the number that would work.
    #[arg(allow_negative_numbers = true)]
    count: String,
    /// Go on although a recent batch had keys that the doubling puts in different partitions
    #[arg(long)]
    break_batches: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    pub how: ChangeArgs,
}

impl SetPartitionsArgs {
    pub async fn request(&self, api: &ClusterApi) -> Result<ChangeRequest, Failure> {
        let Ok(count) = self.count.trim().parse() else {
            let twice = api.map().await.map(|map| format!(", so ask for {}", 2 * partition_count(&map)));
            return Err(Failure::usage(format!(
                "{:?} is no number of partitions; they can only double{}",
                self.count,
                twice.unwrap_or_default()
            )));
        };
        Ok(ChangeRequest {
            partitions: Some(count),
            break_batches: self.break_batches,
            ..ChangeRequest::default()
        })
    }

    /// Returns the warnings that it has shown. Only a terminal is asked, so scripts need no `--yes`. The request
    /// then starts the plan that was shown, or nothing.
    pub async fn confirm(
        &self,
        request: &mut ChangeRequest,
        api: &ClusterApi,
    ) -> Result<Vec<String>, Failure> {
        if self.yes || self.how.dry_run || !std::io::stdin().is_terminal() {
            return Ok(Vec::new());
        }
        let plan = api.plan_change(request).await?;
        preferred_leaders(&plan).chain(warnings(&plan.warnings)).for_each(note);
        let question = format!("this cannot be undone: {}?", escape(&plan.summary));
        if !plan.splits.is_empty() {
            confirmation::ask(&question, "nothing was changed")?;
        }
        request.plan = plan.plan;
        Ok(plan.warnings)
    }
}
