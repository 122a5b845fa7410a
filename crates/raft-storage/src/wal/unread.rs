//! Bounds the memory of committed entries that wait to be applied.
//!
//! openraft collects a whole range of them before the state machine sees the first, whatever their size. So it gets
//! only their ids, and the state machine reads them piece by piece.

use std::io;

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use openraft::storage::RaftLogReader;

use crate::type_config::raft::{Entry, LogId, Payload};
use crate::type_config::{Command, TypeConfig};

/// No protobuf message begins with a zero.
const UNREAD: &[u8] = b"\0unread";

pub(super) fn unread(log_id: LogId) -> Entry {
    Entry { log_id, payload: Payload::Normal(Command(Bytes::from_static(UNREAD))) }
}

/// Replaces each unread entry with the log's.
pub(crate) fn read_on_demand<T>(
    log: Option<&mut impl RaftLogReader<TypeConfig>>,
    entries: impl Stream<Item = io::Result<(Entry, T)>> + Unpin,
) -> impl Stream<Item = io::Result<(Entry, T)>> {
    stream::try_unfold(
        (log, entries, Vec::new().into_iter()),
        |(mut log, mut entries, mut piece)| async move {
            let Some((mut entry, rest)) = entries.next().await.transpose()? else { return Ok(None) };
            let id = entry.log_id;
            if entry == unread(id) {
                if let Some(log) = log.as_mut().filter(|_| piece.len() == 0) {
                    let end = id.index + 1 + entries.size_hint().0 as u64;
                    piece = log.limited_get_log_entries(id.index, end).await?.into_iter();
                }
                let read = piece.next().filter(|read| read.log_id == id);
                entry =
                    read.ok_or_else(|| io::Error::other(format!("committed entry {id} is not in the log")))?;
            }
            Ok(Some(((entry, rest), (log, entries, piece))))
        },
    )
}
