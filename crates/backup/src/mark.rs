//! The mark of a cluster that is being restored. It names its restore, so that the same command continues that one,
//! and another is not mixed into it.

use std::time::Duration;

use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::note;
use evenkeel_admin::polling::poll_until;
use evenkeel_client::{Client, ClientError};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tonic::Code;
use xxhash_rust::xxh3::xxh3_64;

use crate::error::Error;
use crate::format::{Summary, Time};

const END_TIMEOUT: Duration = Duration::from_secs(60);

/// Stored in the cluster, so the field names are fixed.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Mark {
    /// Of the last file, which names all before it.
    checksum: String,
    pub at: Time,
    /// A hash of `--until` as it was typed. "10m ago" means the same when the command is repeated.
    until: u64,
}

impl Mark {
    pub fn new(last: &Summary, until: Option<&str>) -> Self {
        Self { checksum: last.checksum.clone(), at: last.at(), until: hash(until) }
    }

    pub fn is_of(&self, last: &Summary) -> bool {
        self.checksum == last.checksum
    }

    pub fn has_until(&self, until: Option<&str>) -> bool {
        self.until == hash(until)
    }

    /// `None` also if the cluster has no marks, or does not show them to this caller.
    pub async fn read(client: &Client) -> Result<Option<Self>, Error> {
        match client.unfinished_restore().await {
            Ok(text) => Ok(text.map(|text| serde_json::from_str(&text).unwrap_or_default())),
            Err(error) if is_unsupported(&error) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the id for [`clear`], or `None` with a warning if the cluster cannot be marked.
    pub async fn set(&self, client: &Client) -> Result<Option<u64>, Error> {
        match client.begin_restore(json!(self).to_string()).await {
            Ok(id) => Ok(Some(id)),
            Err(error) if is_unsupported(&error) => {
                note(
                    "warning: the cluster goes on granting shards and locks, because holding them back needs cluster \
                     version 0.5 and the role write without prefixes; stop the members of pools until the restore ends",
                );
                Ok(None)
            }
            Err(error) => {
                let remedy =
                    "run it again, or let the cluster grant shards with `evenkeel restore --abandon`";
                Err(Error::from(error).context("", format!("; no record was written: {remedy}")))
            }
        }
    }
}

fn hash(until: Option<&str>) -> u64 {
    xxh3_64(until.unwrap_or_default().as_bytes())
}

fn is_unsupported(error: &ClientError) -> bool {
    matches!(error.code(), Some(Code::Unimplemented | Code::PermissionDenied))
}

/// Ends the restore with this id, once all its records are written.
pub async fn clear(client: &Client, id: u64) -> Result<(), Error> {
    let end = async || client.end_restore(id).await.map_err(Failure::from);
    match poll_until(Some(END_TIMEOUT), end, |_| None).await {
        Ok(true) => Ok(()),
        Ok(false) => Err(Error::Conflict(
            "all records are written, but another restore has begun meanwhile; the cluster waits for that one"
                .into(),
        )),
        Err(failure) => Err(Error::from(failure).context(
            "all records are written, but the cluster may still count as being restored: ",
            "; end that with `evenkeel restore --abandon`",
        )),
    }
}

/// `evenkeel restore --abandon`.
pub async fn abandon(client: &Client, output: Output) -> Result<(), Error> {
    let abandoned = client.abandon_restore().await?;
    let text = match abandoned {
        true => "the restore is abandoned: its records stay, and the cluster grants shards and locks again",
        false => "no restore is unfinished",
    };
    Ok(output.show(|| text, || json!({"abandoned": abandoned}))?)
}

/// Half a restore is no state to go back to.
pub async fn refuse_unfinished(client: &Client) -> Result<(), Error> {
    match Mark::read(client).await? {
        Some(_) => {
            Err(Error::Refused("a restore of the cluster is unfinished; see `evenkeel health`".into()))
        }
        None => Ok(()),
    }
}
