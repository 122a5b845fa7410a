//! A copy of all records that a watch keeps current. Each event must continue its key's history.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use evenkeel_protocol::Cursor;
use evenkeel_protocol::v1::WatchRequest;
use evenkeel_protocol::v1::watch_event::Kind;
use evenkeel_protocol::v2::WatchEvent;
use evenkeel_protocol::v2::records_server::Records;
use futures::StreamExt;
use parking_lot::Mutex;
use tokio::time::sleep;
use tonic::{Code, Request, Status};

use super::user::User;
use crate::scripted::POLL_INTERVAL;

/// A page of this size has all records.
pub const PAGE_SIZE_MAX: i32 = 1_000;

/// A key's last change. The version is 0 after a delete.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LastChange {
    pub version: u64,
    pub position: u64,
}

#[derive(Clone)]
pub struct Mirror {
    cursor: Cursor,
    pub keys: BTreeMap<Bytes, LastChange>,
}

impl Mirror {
    pub async fn from_list(user: &User) -> Result<Self> {
        let list = user.list(PAGE_SIZE_MAX).await?;
        let cursor =
            Cursor::of_positions(&list.cluster_uuid, &list.positions).context("a list has no positions")?;
        let keys = list
            .records
            .into_iter()
            .map(|record| (record.key, LastChange { version: record.version, position: record.position }));
        Ok(Self { cursor, keys: keys.collect() })
    }

    fn apply(&mut self, user: &User, event: WatchEvent) -> Result<()> {
        let (kind, record) = (event.kind(), event.record.unwrap_or_default());
        let (key, is_put) = (record.key, kind == Kind::Put);
        let last = self.keys.get(&key).copied().unwrap_or_default();
        if event.expired {
            let promised = user.promises.lock().alive_until.get(&(key.clone(), last.position)).copied();
            let early = promised.unwrap_or_default().saturating_sub(user.now());
            ensure!(early.is_zero(), "a watch sees {key:?} expire {early:?} early");
        }
        let (version, position) = (record.version, record.position);
        ensure!(
            position > last.position && version == last.version + u64::from(is_put),
            "a watch delivers a {kind:?} of {key:?} with version {version} at {position}, after {last:?}"
        );
        self.keys.insert(key, LastChange { version: if is_put { version } else { 0 }, position });
        Ok(())
    }
}

/// Resumes from the mirror's cursor. Returns only if something is wrong.
pub async fn follow(user: &User, mirror: &Mutex<Mirror>) -> Result<()> {
    loop {
        if let Err(error) = follow_stream(user, mirror).await {
            let status: Status = error.downcast()?;
            // The run has far fewer changes than are retained.
            ensure!(
                status.code() != Code::OutOfRange,
                "a watch cannot go on from {}: {status}",
                mirror.lock().cursor
            );
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn follow_stream(user: &User, mirror: &Mutex<Mirror>) -> Result<()> {
    let request = WatchRequest { after: mirror.lock().cursor.after(), ..WatchRequest::default() };
    let mut stream = Box::pin(user.gateway.records_v2().watch(Request::new(request)).await?.into_inner());
    while let Some(changes) = stream.next().await {
        let (changes, mut mirror) = (changes?, mirror.lock());
        mirror.cursor.reach(changes.partition_id, changes.position);
        changes.events.into_iter().try_for_each(|event| mirror.apply(user, event))?;
    }
    Ok(())
}
