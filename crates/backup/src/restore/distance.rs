//! How far a backup is from the state that is wanted of its own cluster, and which backups are closer.

use std::time::Duration;

use bytes::Bytes;
use evenkeel_client::Client;
use evenkeel_protocol::v3::HistoryRequest;

use super::command_line;
use super::input::Backup;
use crate::directory;
use crate::error::Error;
use crate::feed::histories;
use crate::format::{Ending, Summary, Time};
use crate::lineage::{objection, relate};
use crate::source::{Directory, last_summary};

/// Some partitions can be restored while the system group does not respond, so it gets only this long.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Which state a restore is to give.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Goal {
    Until(Time),
    Newest,
    /// The last before a loss, with which the cluster may have lost the newest reports of backups too.
    BeforeLoss,
}

/// Fails unless the keys with this prefix in these partitions are known to have had no write from the cut to `until`.
pub async fn refuse_gap(
    client: &Client,
    backup: &Backup,
    until: Time,
    partitions: Vec<u32>,
    prefix: &Bytes,
) -> Result<(), Error> {
    let last = backup.last();
    let at = backup.last().at();
    let position = |id: &u32| (*id, last.positions().and_then(|all| all.get(id).copied()).unwrap_or(0));
    let found = histories(client, partitions.iter().map(position).collect(), prefix).await?;
    let positions = found.iter().map(|(id, history)| (*id, history.position)).collect();
    let now = Summary::of_state(last.header.cluster(), Ending { positions, ..Ending::default() });
    let times =
        || partitions.iter().map(|id| found.get(id).map_or(0, |history| history.unchanged_until_unix_ms));
    let writes = match (objection(&relate(last, &now)), times().filter(|time| *time <= until.unix_ms()).max())
    {
        (None, None) => return Ok(()),
        (None, Some(1..)) if last.ending.is_some() => "has had writes in between",
        _ => "cannot tell whether it had writes in between",
    };
    let closer =
        closer(client, last, backup.directory.as_ref(), Goal::Until(until)).await.unwrap_or_default();
    Err(Error::Conflict(format!(
        "the backup is as of {at}, which is {} before --until {until}, and the cluster {writes}; nothing was written. {}To go \
         back to the backup's own time, run `{}`",
        humantime::format_duration(Duration::from_secs(until.since(at).as_secs().max(1))),
        closer.map(|closer| format!("The cluster {closer}. ")).unwrap_or_default(),
        command_line::with_until(at)
    )))
}

/// Names the backups that the cluster knows to be closer to the goal than `last`, which was the closest in `searched`.
pub async fn closer(
    client: &Client,
    last: &Summary,
    searched: Option<&Directory>,
    goal: Goal,
) -> Result<Option<String>, Error> {
    let until = if let Goal::Until(time) = goal { time.unix_ms() } else { 0 };
    let asked =
        client.history(HistoryRequest { backups_until_unix_ms: Some(until), ..HistoryRequest::default() });
    let known = tokio::time::timeout(TIMEOUT, Box::pin(asked)).await.map_err(std::io::Error::from)??;
    // Listed again, because a continuous backup may have added the file that it has just reported.
    let mut chains = searched.map(|it| directory::list(&it.path)).transpose()?.unwrap_or_default();
    chains.retain(|chain| chain.last().cluster == directory::digits(last.header.cluster()));
    let candidates = chains.iter().rev().filter(|chain| {
        !known.followers.is_empty() && (chain.last().number > 0 || chain.last().time > last.at())
    });
    let ends = candidates.filter_map(|chain| last_summary(&searched?.path, chain).ok());
    let cut = |file: &Summary| file.ending.as_ref().map_or(file.at().unix_ms(), Ending::unix_ms);
    let followed_until =
        ends.chain([last.clone()]).find(|end| end.every_ms().is_some()).map_or(0, |end| cut(&end));
    // If the continuous backup's files here go beyond `last`, it has none that is closer.
    let followers = known.followers.iter().filter(|it| {
        followed_until <= cut(last)
            && it.cut_at_unix_ms > if goal == Goal::BeforeLoss { followed_until } else { cut(last) }
    });
    let mut names: Vec<String> =
        followers.map(|it| format!("the continuous backup into {}", it.name)).collect();
    let full = Time::from_unix_ms(known.backup_begun_at_unix_ms);
    // The cluster knows only the second in which a backup began. So a full backup is compared by its beginning too.
    let begun_at = last.header.begun_at.parse::<Time>().ok().filter(|_| last.header.previous.is_none());
    let ours = begun_at.map_or(last.at(), |begun_at| begun_at.min(last.at()));
    if full > ours && (until > 0 || chains.iter().all(|chain| chain.full().time < full)) {
        names.push(format!("the backup that began at {full}"));
    }
    Ok((!names.is_empty()).then(|| {
        format!(
            "knows {}, which may have later writes: restore from a fresh copy of that",
            names.join(" and ")
        )
    }))
}
