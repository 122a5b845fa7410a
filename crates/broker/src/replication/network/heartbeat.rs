//! A partition's heartbeat: a stream of one request and one response.

use std::time::Duration;

use futures::{Stream, StreamExt};
use openraft::RPCTypes;
use openraft::errors::{RPCError, Unreachable};
use openraft::raft::{AppendEntriesRequest, AppendResult};
use tokio::time::{Instant, timeout_at};

use super::{C, Client};
use crate::replication::peer_stream::{AppendStream, Enqueued};
use crate::replication::wire;

impl Client {
    /// Sends the first of `requests`, if there is one, and waits up to `timeout` for its response.
    pub(super) async fn heartbeat(
        &self,
        mut requests: impl Stream<Item = AppendEntriesRequest<C>> + Unpin,
        mut stream: AppendStream,
        timeout: Duration,
    ) -> Result<Option<AppendResult<C>>, RPCError<C>> {
        let Some(request) = requests.next().await else { return Ok(None) };
        debug_assert!(request.entries.is_empty(), "a heartbeat carries no entries");
        let (sent_at, _in_flight) = (Instant::now(), self.state.in_flight.one());
        let enqueued = self.enqueue(&stream, self.encode(&stream, request)?);
        let round_trip = async {
            let is_queued = match enqueued {
                Enqueued::Queued => true,
                Enqueued::Blocked(queued) => queued.await,
                Enqueued::Disconnected => false,
            };
            if is_queued { stream.responses.recv().await } else { None }
        };
        let response = timeout_at(sent_at + timeout, round_trip).await;
        let response = response.map_err(|_| self.timed_out(RPCTypes::AppendEntries, timeout))?;
        let response = response.ok_or_else(|| self.disconnected())?;
        let response = wire::append_result_from_wire(*response).map_err(Unreachable::from_string)?;
        if response.is_ok() {
            self.metrics.appended(0, 0, sent_at.elapsed());
        }
        self.record(&response);
        Ok(Some(response))
    }
}
