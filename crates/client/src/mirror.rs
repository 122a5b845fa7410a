//! [`Mirror`]: a local copy of the records with a prefix.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use evenkeel_protocol::Cursor;
use evenkeel_protocol::backoff::Backoff;
use evenkeel_protocol::v1::watch_event::Kind;
use evenkeel_protocol::v1::{Record, WatchEvent};
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tonic::{Code, Status};

use crate::client::{Client, ListQuery};
use crate::error::ClientError;
use crate::watch::{Watch, WatchQuery};

const PAGE_RECORDS: u32 = 1_000;

type Records = BTreeMap<Bytes, Record>;

#[derive(Debug)]
struct Contents {
    records: Records,
    /// Why the copy no longer follows the cluster.
    failure: Option<ClientError>,
}

/// A copy in memory that a task keeps up to date; see [`Client::mirror`].
///
/// It lags behind the cluster, and keeps its contents while the cluster is unreachable.
#[derive(Debug)]
pub struct Mirror {
    copy: watch::Receiver<Contents>,
    task: AbortHandle,
}

impl Client {
    /// Lists the records whose keys begin with `prefix`, and then follows their changes. If those are no
    /// longer kept, or the cluster was restored, it lists again. Returns once the first list is complete.
    ///
    /// # Errors
    /// As [`Client::list`] and [`Client::watch`].
    pub async fn mirror(&self, prefix: impl Into<Bytes>) -> Result<Mirror, ClientError> {
        let prefix = prefix.into();
        let (records, changes) = list_and_watch(self, &prefix).await?;
        let (publish, copy) = watch::channel(Contents { records, failure: None });
        let client = self.clone();
        let task = tokio::spawn(async move {
            let failure = follow(&client, &prefix, changes, &publish).await;
            publish.send_modify(|copy| copy.failure = Some(failure));
        });
        Ok(Mirror { copy, task: task.abort_handle() })
    }
}

impl Mirror {
    /// The record with this key, which includes the prefix.
    #[must_use]
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<Record> {
        self.copy.borrow().records.get(key.as_ref()).cloned()
    }

    /// All records, in key order.
    #[must_use]
    pub fn records(&self) -> Vec<Record> {
        self.copy.borrow().records.values().cloned().collect()
    }

    /// Waits until the copy has changed since the last call.
    ///
    /// # Errors
    /// If the copy has stopped following the cluster for good, for example because a token was revoked.
    pub async fn changed(&mut self) -> Result<(), ClientError> {
        let is_followed = self.copy.changed().await.is_ok();
        match &self.copy.borrow().failure {
            Some(failure) => Err(failure.clone()),
            None if is_followed => Ok(()),
            None => Err(ClientError::refused("mirror", &Status::cancelled("the runtime has stopped"))),
        }
    }
}

impl Drop for Mirror {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn list_and_watch(client: &Client, prefix: &Bytes) -> Result<(Records, Watch), ClientError> {
    let mut query = ListQuery { prefix: prefix.clone(), page_size: PAGE_RECORDS, ..ListQuery::default() };
    let mut page = client.scanning().list(query.clone()).await?;
    let cursor = Cursor::of_list(&page).ok_or_else(|| {
        ClientError::refused("mirror", &Status::internal("the list has no positions to watch from"))
    })?;
    let mut records = Records::new();
    loop {
        records.extend(page.records.into_iter().map(detached).map(|record| (record.key.clone(), record)));
        if page.next_page_token.is_empty() {
            break;
        }
        query.page_token = page.next_page_token;
        page = client.list(query.clone()).await?;
    }
    let query = WatchQuery { prefix: prefix.clone(), ..WatchQuery::default() };
    Ok((records, client.watch_from(cursor, query).await?))
}

/// Returns the error that no retry cures.
async fn follow(
    client: &Client,
    prefix: &Bytes,
    changes: Watch,
    copy: &watch::Sender<Contents>,
) -> ClientError {
    let mut changes = Some(changes);
    let mut backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));
    loop {
        let followed = match &mut changes {
            Some(open) => open.next().await.map(|response| {
                copy.send_if_modified(|copy| apply(&mut copy.records, response.events));
            }),
            None => list_and_watch(client, prefix).await.map(|(records, open)| {
                copy.send_modify(|copy| copy.records = records);
                changes = Some(open);
            }),
        };
        match followed {
            Ok(()) => continue,
            Err(error) if error.code() == Some(Code::OutOfRange) => changes = None,
            Err(error) if error.may_pass() => {}
            Err(error) => return error,
        }
        tokio::time::sleep(backoff.next_delay(rand::random(), None)).await;
    }
}

/// Returns whether anything has changed. Later pages of a list are newer than the watch's start, so an event
/// may be older than the record that it concerns.
fn apply(records: &mut Records, events: Vec<WatchEvent>) -> bool {
    let mut has_changed = false;
    for event in events {
        let is_delete = event.kind() == Kind::Delete;
        let Some(record) = event.record else { continue };
        // The events of a batch share a position.
        if records.get(&record.key).is_some_and(|known| known.position > record.position) {
            continue;
        }
        if is_delete {
            has_changed |= records.remove(&record.key).is_some();
        } else {
            let record = detached(record);
            records.insert(record.key.clone(), record);
            has_changed = true;
        }
    }
    has_changed
}

/// A slice would keep the whole response in memory for as long as the record stays.
fn detached(record: Record) -> Record {
    Record {
        key: Bytes::copy_from_slice(&record.key),
        value: Bytes::copy_from_slice(&record.value),
        ..record
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(kind: Kind, position: u64) -> WatchEvent {
        WatchEvent {
            kind: kind.into(),
            record: Some(Record { key: "k".into(), position, ..Record::default() }),
        }
    }

    #[test]
    fn events_older_than_the_listed_record_are_skipped() {
        let mut records = Records::new();
        assert!(apply(&mut records, vec![event(Kind::Put, 5)]));
        assert!(!apply(&mut records, vec![event(Kind::Put, 3), event(Kind::Delete, 4)]));
        assert!(apply(&mut records, vec![event(Kind::Put, 6), event(Kind::Delete, 6)]));
        assert!(records.is_empty());
    }
}
