//! Takes a backup to standard output, to a file or to a directory. One that fails changes no existing backup.

use std::fmt::Display;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use evenkeel_admin::atomic_file::{AtomicFile, directory_of, target_of};
use evenkeel_admin::backup_headroom::SparingWriter;
use evenkeel_admin::output::note;
use evenkeel_admin::process::signals::stop_requested;
use evenkeel_client::{Client, ListQuery};
use indicatif::ProgressBar;

use crate::capture::{Wanted, capture};
use crate::compression::Compression;
use crate::directory::{self, Name};
use crate::error::Error;
use crate::feed::Cluster;
use crate::format::{Summary, Time};
use crate::lineage::{Relation, relate, still_needed};
use crate::part::{Part, check, in_background, shown};
use crate::{no_cut, partial_file, reverts};

pub struct Save {
    pub client: Client,
    /// `None` leaves the choice to the destination.
    pub compression: Option<Compression>,
    pub wanted: Wanted,
    pub bar: ProgressBar,
}

impl Save {
    /// What the reader of a pipe replaces is unknown, so it gets no backup of a cluster that may await its restore.
    pub async fn to_standard_output(&self) -> Result<Summary, Error> {
        if self.wanted.only.is_empty() && Box::pin(is_unused(&self.client)).await {
            return Err(Error::Conflict(
                "the cluster is new and has never had a record, and an empty backup in a pipe could replace that of \
                 a lost cluster; restore or write records first, or name a file"
                    .into(),
            ));
        }
        self.write(io::stdout(), "standard output", self.compression.unwrap_or(Compression::None), 0).await
    }

    /// Writes next to the file, and replaces it once the backup is complete and on disk. Returns where the backup is: one
    /// that has missed its cut replaces no other.
    pub async fn to_file(&self, file: &Path) -> Result<(PathBuf, Summary), Error> {
        let name = shown(file);
        let is_other = file.exists() && !file.is_file() || name.ends_with('/');
        let path = if is_other { file.to_owned() } else { target_of(file).map_err(unwritable(&name))? };
        let (Some(stem), false) = (path.file_name(), is_other) else {
            return Err(Error::Invalid(format!(
                "{name}: no file; name one, - for standard output, or a directory with --directory"
            )));
        };
        let compression = self.compression.or(Compression::of(file)).unwrap_or_else(|| {
            note(format_args!("warning: {name} will not be compressed; only .gz and .zst files are"));
            Compression::None
        });
        let directory = directory_of(&path);
        let partial =
            partial_file::create(directory, &stem.to_string_lossy()).map_err(not_created(directory, file))?;
        let saved = unless_stopped(&name, async {
            let reverts = reverts::count_after(&self.client, reverts::header_of(&path)).await;
            let summary =
                self.write(SparingWriter::for_single(partial.as_file()), &name, compression, reverts).await?;
            let goes_aside = summary.missed_cut().is_some() && reverts::header_of(&path).is_some();
            let place = if goes_aside { no_cut::beside(&path) } else { path.clone() };
            protect(&place, &summary).await?;
            Ok((place, summary))
        });
        let (place, summary) = Box::pin(saved).await?;
        partial.commit(&place).map_err(unwritable(&name))?;
        Ok((if place == path { file.to_owned() } else { place }, summary))
    }

    /// Adds a file to the directory. It is read back first, because older backups are deleted for it.
    pub async fn to_directory(&self, path: &Path) -> Result<(Name, Summary), Error> {
        let (shown, compression) = (shown(path), self.compression.unwrap_or(Compression::Zstd));
        let partial = partial_file::create(path, directory::STEM).map_err(not_created(path, path))?;
        wait_for_a_free_name(path).await.map_err(unwritable(&shown))?;
        let summary = unless_stopped(&shown, async {
            let cluster = Cluster::find(&self.client).await?.origin.cluster;
            let reverts = reverts::count_after(&self.client, reverts::newest_header(path, cluster)).await;
            self.write(SparingWriter::new(partial.as_file(), path), &shown, compression, reverts).await?;
            read_back(&partial, &shown).await
        });
        let summary = Box::pin(summary).await?;
        let name = directory::free_name(path, &summary, compression).map_err(unwritable(&shown))?;
        partial.commit(&no_cut::place_in(path, &name, &summary)).map_err(unwritable(&shown))?;
        Ok((name, summary))
    }

    pub async fn write(
        &self,
        out: impl Write,
        name: &str,
        compression: Compression,
        reverts: u32,
    ) -> Result<Summary, Error> {
        let wanted = Wanted { reverts, ..self.wanted.clone() };
        let mut encoder = compression.encoder(out).map_err(unwritable(name))?;
        let summary = Box::pin(capture(&self.client, &wanted, encoder.as_writer(), name, &self.bar)).await;
        self.bar.finish_and_clear();
        let summary = summary?;
        encoder.finish().map_err(unwritable(name))?;
        Ok(summary)
    }
}

/// Names differ by the second.
pub async fn wait_for_a_free_name(path: &Path) -> io::Result<()> {
    let now = Time::after_now().whole_second();
    if directory::list(path)?.iter().any(|chain| chain.full().time == now) {
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    Ok(())
}

/// Makes sure that replacing the file at `path` with the backup `new` loses nothing.
///
/// If the file is an intact backup that `new` does not supersede, it is kept under another name. If it also has more
/// records, the recovery is probably still to come, and will look for it under its own name. So that is refused. Nothing
/// is known of any other content, so it is kept too.
async fn protect(path: &Path, new: &Summary) -> Result<(), Error> {
    let (owned, name) = (path.to_owned(), shown(path));
    let old = match in_background(move || Part::check(owned, &mut |_| {})).await? {
        Ok(part) if part.checked.lines > 0 => part.checked.summary,
        Ok(_) => return Ok(()),
        Err(error) if error.is_unreadable() => {
            return Err(error.context("", "; it was not replaced, because it may be the only copy of some records. Make it readable, or move it away"));
        }
        Err(_) if path.metadata().is_ok_and(|file| file.len() > 0) => {
            return keep(path, new, "file", "it is no intact backup");
        }
        Err(_) => return Ok(()),
    };
    let Some(why) = still_needed(&old, new) else { return Ok(()) };
    // A cluster that cannot answer needs its backup all the more.
    let is_known = relate(&old, new).values().any(|relation| *relation != Relation::Unknown);
    if is_known && new.counts.listed < old.counts.listed || !new.header.only.is_empty() {
        return Err(Error::Conflict(format!(
            "{name} was not replaced, because {why}. It has {} records as of {}, and the new backup has {}. Restore \
             from it first, move it away, or name another file",
            old.counts.listed,
            old.at(),
            new.counts.listed
        )));
    }
    keep(path, &old, "backup", why)
}

/// Gives the file a second name, with the time and the checksum of `named_after`.
fn keep(path: &Path, named_after: &Summary, what: &str, why: impl Display) -> Result<(), Error> {
    let mut kept = path.as_os_str().to_owned();
    let at = directory::compact(named_after.at().whole_second());
    kept.push(format!(".kept-{at}-{:.8}", named_after.checksum));
    let kept = Path::new(&kept);
    std::fs::hard_link(path, kept)
        .or_else(|_| std::fs::rename(path, kept))
        .map_err(unwritable(&shown(kept)))?;
    note(format_args!("the previous {what} is kept as {}, because {why}", shown(kept)));
    Ok(())
}

/// Whether no record has ever been written to the cluster. False if that is unknown.
async fn is_unused(client: &Client) -> bool {
    let page = client.list(ListQuery { page_size: 1, ..ListQuery::default() }).await;
    page.is_ok_and(|page| page.records.is_empty())
        && client.cut().await.is_ok_and(|cut| cut.positions.iter().all(|last| last.position == 0))
}

async fn read_back(partial: &AtomicFile, directory: &str) -> Result<Summary, Error> {
    let file = partial.reopen().map_err(unwritable(directory))?;
    let name = format!("the new backup in {directory}");
    Ok(in_background(move || check(&name, file, &mut |_| {})).await??.summary)
}

/// Turns SIGINT and SIGTERM into a failure, so that the partial file is removed.
pub async fn unless_stopped<T>(name: &str, work: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    let stop = stop_requested()?;
    tokio::select! {
        done = work => done,
        signal = stop => Err(Error::Interrupted(format!("{name}: not written: ended by {signal}"))),
    }
}

/// `destination` is as on the command line.
pub fn not_created(directory: &Path, destination: &Path) -> impl Fn(io::Error) -> Error {
    move |error| match error.kind() {
        io::ErrorKind::NotFound => {
            Error::Directory(format!("there is no directory {}; create it, and try again", shown(directory)))
        }
        _ => unwritable(&shown(destination))(error),
    }
}

pub fn unwritable(name: &str) -> impl Fn(io::Error) -> Error {
    move |source| Error::File { name: name.to_owned(), source }
}
