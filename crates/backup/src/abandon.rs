//! `evenkeel restore --abandon`: gives up a restore, or the lost writes of the partitions that are named.

use std::collections::BTreeSet;

use evenkeel_admin::output::format::Output;
use evenkeel_client::Client;
use serde_json::json;

use crate::error::Error;
use crate::format::listed;
use crate::losses::Losses;
use crate::repairs::Repairs;
use crate::selection::Only;

/// Without `partitions` it gives up only a restore, and fails if there are only lost writes to give up.
pub async fn abandon(client: &Client, partitions: BTreeSet<u32>, output: Output) -> Result<(), Error> {
    let named = Only::of(partitions.clone(), client).await?;
    let losses = Losses::read(client).await?;
    let given_up = losses.filter(|id, _| partitions.contains(&id));
    let mut abandoned = false;
    if named.is_none() || !given_up.is_empty() {
        let ended = Box::pin(client.unmark(given_up.request(0, &Repairs::default()))).await?;
        abandoned = ended.was_marked && !ended.is_marked;
    }
    let left = losses.without(&given_up);
    let text = match named {
        None if abandoned => {
            "the restore is abandoned: its records stay, and the cluster serves them and grants \
                              shards and locks again"
                .to_owned()
        }
        None if left.is_empty() => "no restore is unfinished, and no partition awaits lost writes".to_owned(),
        None => {
            return Err(Error::Conflict(format!(
                "no restore is unfinished, and nothing was changed: {}",
                left.advice()
            )));
        }
        Some(_) if given_up.is_empty() => {
            format!("partition {} awaits no lost writes; nothing was changed", listed(&partitions))
        }
        Some(_) => format!(
            "the lost writes of partition {} are given up, and it serves its records as they are",
            listed(&given_up.partitions())
        ),
    };
    output.show(
        || text,
        || json!({"abandoned": abandoned, "partitions": given_up.partitions(), "unrestored": left.partitions()}),
    )?;
    left.report(&Losses::default());
    Ok(())
}
