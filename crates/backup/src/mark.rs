//! The mark of a cluster that is being restored. It names its restore, so that the same command continues that one,
//! and another is not mixed into it.

use std::time::Duration;

use evenkeel_admin::output::note;
use evenkeel_client::{Client, ClientError};
use evenkeel_cluster::restore_source::RestoreSource;
use evenkeel_protocol::MARK_POOL;
use evenkeel_protocol::v1::Fence;
use serde_json::json;
use tonic::Code;
use xxhash_rust::xxh3::xxh3_64;

use crate::error::Error;
use crate::losses::Losses;
use crate::repairs::Repairs;

/// A backup matters most when the system group does not respond, so it waits only this long for the mark.
const READ_TIMEOUT: Duration = Duration::from_secs(3);

/// `None` also if the cluster does not show the mark to this caller.
pub async fn read(client: &Client) -> Result<Option<RestoreSource>, Error> {
    match client.unfinished_restore().await {
        Ok(text) => Ok(text.as_deref().map(RestoreSource::parse)),
        Err(error) if is_denied(&error) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Returns the id for [`clear`], or `None` with a warning if this caller may not mark the cluster.
pub async fn set(client: &Client, source: &RestoreSource) -> Result<Option<u64>, Error> {
    let mut begun = client.begin_restore(json!(source).to_string()).await;
    // The paths are too long.
    if begun.as_ref().is_err_and(|error| error.code() == Some(Code::InvalidArgument)) {
        let survivors = source.survivors.as_ref().map(|_| String::new());
        let more_survivors = vec![String::new(); source.more_survivors.len()];
        let prefer = vec![String::new(); source.prefer.len()];
        let short = RestoreSource { path: None, survivors, more_survivors, prefer, ..source.clone() };
        begun = client.begin_restore(json!(short).to_string()).await;
    }
    match begun {
        Ok(id) => Ok(Some(id)),
        Err(error) if is_denied(&error) => {
            note(
                "warning: the cluster goes on granting shards and locks, and serving records, because holding them back \
                 needs the role write without prefixes; stop its clients until the restore ends",
            );
            Ok(None)
        }
        Err(error) => {
            let remedy = "run it again, or let the cluster grant shards with `evenkeel restore --abandon`";
            Err(Error::from(error).context("", format!("; no record was written: {remedy}")))
        }
    }
}

/// Derives a client whose writes are refused once the mark with this id is gone or replaced.
///
/// A write has one fence, so this takes the place of a job's. That cannot pass on any more: no shard is granted under the mark.
pub async fn bind(writer: Client, id: Option<u64>) -> Result<Client, Error> {
    let Some(id) = id else { return Ok(writer) };
    Box::pin(writer.check_job()).await?;
    let bound = writer.fenced(fence(id));
    match Box::pin(bound.raise(&[])).await {
        Ok(()) => Ok(Client::clone(&bound)),
        // The gateway is older, and takes it for the fence of a pool.
        Err(error) if has_reason(&error, "BAD_FENCE") || error.code() == Some(Code::Unimplemented) => {
            Ok(writer)
        }
        Err(error) => Err(error.into()),
    }
}

/// What has become of the mark with this id, if the cluster is known not to have it any more.
pub async fn why_gone(client: &Client, id: Option<u64>) -> Option<String> {
    let bound = client.fenced(fence(id?));
    let error = tokio::time::timeout(READ_TIMEOUT, Box::pin(bound.raise(&[]))).await.ok()?.err()?;
    error.refusal().filter(|_| has_reason(&error, "BAD_RESTORE")).map(|refusal| refusal.message.clone())
}

fn fence(id: u64) -> Fence {
    Fence { pool: MARK_POOL.to_owned(), shard: 0, token: id }
}

fn has_reason(error: &ClientError, reason: &str) -> bool {
    error.refusal().is_some_and(|refusal| refusal.reason == reason)
}

/// For [`RestoreSource::until`].
pub fn hash(until: Option<&str>) -> u64 {
    xxh3_64(until.unwrap_or_default().as_bytes())
}

fn is_denied(error: &ClientError) -> bool {
    error.code() == Some(Code::PermissionDenied)
}

/// Ends the restore with this id, once all its records are written. The `repaired` partitions serve again.
pub async fn clear(client: &Client, id: u64, repaired: &Losses, repairs: &Repairs) -> Result<(), Error> {
    match repaired.end_with(client, id, repairs).await {
        Ok(false) => Ok(()),
        Ok(true) => Err(Error::Conflict(
            "all records are written, but another restore has begun meanwhile; the cluster waits for that one"
                .into(),
        )),
        Err(failure) => Err(Error::from(failure).context(
            "all records are written, but the cluster may still count as being restored: ",
            "; end that with `evenkeel restore --abandon`",
        )),
    }
}

/// Fails during a restore: a backup would verify, and lack the records that are not written yet.
pub async fn refuse_unfinished(client: &Client) -> Result<(), Error> {
    client.identify_as_backup();
    read(client).await?.map_or(Ok(()), |source| Err(unfinished(&source)))
}

/// As [`refuse_unfinished`], but succeeds if the mark cannot be read.
pub async fn refuse_known_unfinished(client: &Client) -> Result<(), Error> {
    client.identify_as_backup();
    match tokio::time::timeout(READ_TIMEOUT, Box::pin(read(client))).await {
        Ok(Ok(Some(source))) => Err(unfinished(&source)),
        _ => Ok(()),
    }
}

fn unfinished(source: &RestoreSource) -> Error {
    Error::Refused(format!(
        "a restore of the cluster is unfinished, so a backup would lack records; wait for it, continue it with `{}`, \
         or give it up with `evenkeel restore --abandon`",
        source.command()
    ))
}
