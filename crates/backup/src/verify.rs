//! `evenkeel backup verify`: makes the check with which a restore begins, without a cluster.

use std::path::PathBuf;

use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::output::format::Output;
use evenkeel_input::escape;
use serde_json::{Value, json};

use crate::directory::Chain;
use crate::error::Error;
use crate::format::Summary;
use crate::part::{Part, Unchecked, check, shown, warn_of_lacking_writes};
use crate::progress::Progress;
use crate::record::record;
use crate::source::{Directory, Walk, refuse_segment};

/// A check of a backup's files.
pub struct Verify {
    /// A file, a directory, or `-` for standard input.
    pub file: PathBuf,
    /// In a directory, only this cluster's backups count. It comes from [`crate::parse_cluster`].
    pub cluster: Option<String>,
    /// Has the cluster record an intact backup.
    pub record: bool,
    pub output: Output,
}

impl Verify {
    /// Prints what the files restore. Connects only to record the backup.
    pub async fn run(&self, connection: &Connection) -> Result<(), Error> {
        if self.file.as_os_str() != "-" && self.file.is_dir() {
            verify_directory(self, connection).await
        } else {
            verify_file(self, connection).await
        }
    }
}

async fn verify_file(options: &Verify, connection: &Connection) -> Result<(), Error> {
    let Unchecked { name, file } = Unchecked::open(&options.file)?;
    let summary = {
        let progress = Progress::of_lines("checked");
        check(&name, file, &mut |_| progress.bar.inc(1))?.summary
    };
    refuse_segment(&name, &summary, "backup verify")?;
    warn_of_lacking_writes(&name, summary.may_lack());
    if options.record {
        record_intact(connection, &name, &summary).await?;
    }
    options.output.show(
        || format!("{name} is intact: {}\n{}\n{}", summary.counts, origin(&summary), summary.instant()),
        || data(&name, &summary, options.record),
    )?;
    Ok(())
}

/// Fails if any file is damaged or missing, unless it has only expired.
async fn verify_directory(options: &Verify, connection: &Connection) -> Result<(), Error> {
    let directory = Directory::open(&options.file, options.cluster.as_deref())?;
    directory.refuse_future()?;
    if options.record {
        directory.refuse_several_clusters()?;
    }
    let (mut texts, mut chains, mut error) = (Vec::new(), Vec::new(), None);
    let (mut newest, mut times) = (None, Vec::new());
    let progress = Progress::of_lines("checked");
    for chain in &directory.chains {
        if has_expired(chain, &directory.chains) {
            let files = shown(&directory.path.join(chain.last().stem()));
            texts.push(format!(
                "{files}-*: these segments have outlived their full backup, and can be deleted"
            ));
            continue;
        }
        let walk = Walk::of(&directory.path, chain, None, &mut |_| progress.bar.inc(1));
        let name = directory.shown(&chain.full());
        texts.push(chain_text(&name, &walk));
        if let Some(last) = walk.parts.last() {
            warn_of_lacking_writes(&last.name, last.checked.summary.may_lack());
        }
        if !options.output.is_human_readable() {
            chains.push(chain_data(&name, &walk));
        }
        times.extend(walk.parts.first().map(Part::at).into_iter().chain(walk.at()));
        if let Some(problem) = &walk.problem {
            let works =
                walk.at().or_else(|| times.iter().copied().filter(|at| *at < chain.last().time).max());
            let advice = works.map(|at| format!("\nthe latest time before it that works is --until {at}"));
            error = Some(Error::BrokenChain(format!("{problem}{}", advice.unwrap_or_default())));
        }
        newest = walk.parts.into_iter().next().or(newest);
    }
    drop(progress);
    let recorded = options.record && error.is_none();
    if let Some(full) = newest.as_ref().filter(|_| recorded) {
        record_intact(connection, &full.name, &full.checked.summary).await?;
    }
    options.output.show(
        || texts.join("\n"),
        || {
            let mut all =
                newest.map_or_else(|| json!({}), |full| data(&full.name, &full.checked.summary, recorded));
            all["earliest"] = json!(times.iter().min());
            all["latest"] = json!(times.iter().max());
            all["chains"] = chains.into();
            all
        },
    )?;
    error.map_or(Ok(()), Err)
}

/// Whether this is what pruning by age leaves of a chain: it has no full backup, and all of its cluster's are later.
fn has_expired(chain: &Chain, all: &[Chain]) -> bool {
    let whole = all.iter().filter(|other| other.has_full() && other.last().cluster == chain.last().cluster);
    whole.map(|other| other.full().time).min() > Some(chain.full().time)
}

async fn record_intact(connection: &Connection, name: &str, summary: &Summary) -> Result<(), Error> {
    let recorded = async { record(&connection.client().await?, summary).await };
    recorded.await.map_err(|error| error.context(format!("{name} is intact, but was not recorded: "), ""))
}

fn origin(Summary { header, .. }: &Summary) -> String {
    let origin = header.cluster().map_or_else(|| header.brokers.join(", "), |uuid| format!("cluster {uuid}"));
    format!("taken of {}", escape(&origin))
}

fn data(name: &str, summary: &Summary, recorded: bool) -> Value {
    let Summary { header, counts, .. } = summary;
    json!({
        "file": name, "records": counts.listed, "changes": counts.changes, "begunAt": header.begun_at,
        "clusterUuid": header.cluster(), "brokers": header.brokers, "partitions": header.partitions,
        "onlyPartitions": (!header.only.is_empty()).then_some(&header.only),
        "recorded": recorded, "consistent": summary.is_consistent(), "at": summary.at(),
        "mayLack": summary.may_lack(),
    })
}

fn chain_text(name: &str, Walk { parts, problem }: &Walk) -> String {
    let (Some(full), Some(last)) = (parts.first(), parts.last()) else {
        return format!("{name} cannot be restored\n  {}", problem.as_deref().unwrap_or_default());
    };
    let summary = &full.checked.summary;
    let mut text = format!("{name} is intact: {}", summary.counts);
    let times = match parts.len() - 1 {
        0 => format!("restores {}", full.at()),
        segments => {
            text += &format!("; {segments} segment{}", if segments == 1 { "" } else { "s" });
            format!("restores from {} to {}", full.at(), last.at())
        }
    };
    let consistent = match parts.iter().filter(|part| !part.checked.summary.is_consistent()).count() {
        0 => "true".to_owned(),
        apart if apart == parts.len() => "false".to_owned(),
        apart => format!("false for {apart} of these {} times", parts.len()),
    };
    let problem = problem.as_ref().map(|problem| format!("\n  it breaks off there: {problem}"));
    format!(
        "{text}\n  {}\n  {times}; consistent: {consistent}{}",
        origin(summary),
        problem.unwrap_or_default()
    )
}

fn chain_data(name: &str, Walk { parts, problem }: &Walk) -> Value {
    let cut = |part: &Part| {
        let summary = &part.checked.summary;
        json!({
            "file": part.name, "at": part.at(), "atUnixMs": part.at().unix_ms(),
            "askedAtUnixMs": summary.ending.as_ref().map(|ending| ending.asked_at.unix_ms()),
            "consistent": summary.is_consistent(), "changes": summary.counts.changes,
        })
    };
    let cluster = parts.first().and_then(|full| full.checked.summary.header.cluster());
    json!({"file": name, "clusterUuid": cluster, "problem": problem, "cuts": parts.iter().map(cut).collect::<Vec<_>>()})
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::ClusterUuid;

    use super::*;
    use crate::source::tests::chain;

    #[test]
    fn only_the_oldest_files_can_have_expired() {
        for (removed, expected) in [(&[0][..], 1), (&[0, 1], 2), (&[1], 0), (&[2], 0), (&[0, 1, 2], 0)] {
            let (folder, cluster) = (tempfile::tempdir().unwrap(), ClusterUuid::random());
            let files = [1, 5, 9].map(|at| chain(folder.path(), cluster, &[at, at + 1]));
            removed.iter().for_each(|index: &usize| std::fs::remove_file(&files[*index][0]).unwrap());
            let chains = Directory::open(folder.path(), None).unwrap().chains;
            assert_eq!(
                chains.iter().filter(|chain| has_expired(chain, &chains)).count(),
                expected,
                "{removed:?}"
            );
        }
    }
}
