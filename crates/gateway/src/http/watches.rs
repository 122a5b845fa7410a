//! Changes of records as server-sent events.
//!
//! ```text
//! id: UUID@1:17,2:40    resume with this as Last-Event-ID
//! event: put            or delete
//! data: {"key":"a","value":"1","version":1,"revision":"…","position":17,"partitionId":1}
//!
//! event: error          the last event: a problem's reason and detail
//! data: {"reason":"SLOW_WATCHER","detail":"…"}
//! ```
//!
//! An event's id is a cursor over all partitions. No id is sent until the watch has started in every partition
//! that has a leader, so a client that resumes misses nothing. With many partitions only some events have an
//! id, and a client that resumes receives the events since the last id again. If ids would be too long for a
//! request header, the watch is refused.

use std::collections::{BTreeSet, VecDeque};
use std::convert::Infallible;
use std::time::Duration;

use axum::http::{HeaderMap, Uri};
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use evenkeel_api::records::WatchError;
use evenkeel_cluster::topology::SharedTopology;
use evenkeel_protocol::v1::records_server::Records;
use evenkeel_protocol::v1::{WatchRequest, WatchResponse, watch_event};
use evenkeel_protocol::{ClusterUuid, Cursor};
use evenkeel_server::http::{HEADER_BYTES_MAX, LargeMessage, Unsent, in_chunks};
use futures::{Stream, StreamExt};
use tokio::sync::watch::Receiver;
use tokio::time::{Instant, timeout_at};
use tonic::{Request, Status};

use super::event_streams::LAST_EVENT_ID;
use super::grpc_problem;
use super::query::Parameters;
use super::records_json::{deleted_json, record_json};
use crate::records::cluster_identity::uuid_to_issue;
use crate::records::service::RecordsService;
use crate::refusals::Refusal;

/// Keeps proxies from closing an idle stream.
const KEEP_ALIVE: Duration = Duration::from_secs(10);
/// How long the response waits for all partitions to start. Until then its status can still report an error.
const START_TIMEOUT: Duration = Duration::from_secs(2);
/// Once this much has arrived, the response stops waiting for partitions to start: nothing else bounds the
/// backlog that may arrive meanwhile.
const START_BYTES_MAX: usize = 1 << 20;
/// With more partitions than this an id is longer than an event, and not every event has one.
const PARTITIONS_PER_ID_MAX: usize = 32;
/// The next id then comes after events of this many times the last id's length,
const EVENTS_PER_ID: usize = 8;
/// or after this long,
const ID_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// or after this long if partitions have started that the last id does not name: a client that resumes with
/// that id misses what changes there in the meantime. Not at once, since thousands may start one after
/// another, and an id names them all.
const LATE_ID_INTERVAL_MAX: Duration = Duration::from_millis(500);
/// What fits into a request's header besides the rest of it.
const ID_BYTES_MAX: usize = HEADER_BYTES_MAX - (16 << 10);

type Changes = <RecordsService as Records>::WatchStream;

/// Streams the changes of keys with a prefix, after `Last-Event-ID` or from now on.
pub(super) async fn watch(records: &RecordsService, uri: &Uri, headers: &HeaderMap) -> Response {
    let sent = LargeMessage::default();
    match start(records, uri, headers, sent.unsent()).await {
        Ok(stream) => response(stream, sent),
        Err(status) => grpc_problem::response(&status, uri),
    }
}

/// `sent` tracks how much of the stream the client has read.
fn response(stream: EventStream, sent: LargeMessage) -> Response {
    let keep_alive = KeepAlive::new().interval(KEEP_ALIVE);
    let mut response = Sse::new(stream.events()).keep_alive(keep_alive).into_response();
    response.extensions_mut().insert(sent);
    in_chunks(response.map(tonic::body::Body::new)).map(axum::body::Body::new)
}

async fn start(
    records: &RecordsService,
    uri: &Uri,
    headers: &HeaderMap,
    unsent: Unsent,
) -> Result<EventStream, Status> {
    // Browsers cannot set the header on their first request.
    let parameters = Parameters::of(uri, &["prefix", "lastEventId"])?;
    let given = match headers.get(LAST_EVENT_ID) {
        Some(value) => value.as_bytes().to_vec(),
        None => parameters.bytes("lastEventId").to_vec(),
    };
    let cursor = String::from_utf8_lossy(&given).parse::<Cursor>().map_err(|_| {
        let problem =
            "Last-Event-ID: not a list of PARTITION:POSITION; send the id of an event as it was, or none";
        Refusal::invalid("BAD_AFTER", "Last-Event-ID", problem)
    })?;
    let (prefix, after) = (parameters.bytes("prefix"), cursor.after());
    let cluster_uuid = ClusterUuid::to_wire(cursor.cluster);
    let mut request = Request::new(WatchRequest { prefix, partition_ids: Vec::new(), after, cluster_uuid });
    request.extensions_mut().insert(unsent);
    let changes = records.watch(request).await?.into_inner();
    let partitions = records.partitions_known();
    let mut stream = EventStream::new(changes, cursor, records.topology().clone());
    stream.wait_for_start(partitions).await?;
    check_length(&stream.cursor, partitions)?;
    // Other partitions may stay without a leader. If the stream breaks, no change must be missed because of
    // them.
    stream.partitions = records.partitions_led().max(1);
    stream.send_cursor();
    // Shows the client that the watch has started, and where.
    stream.queue.push_front(Event::default().comment("watching"));
    Ok(stream)
}

/// Browsers reconnect by themselves. Without an id they would miss what changed in between, and not know it.
/// Partitions that have yet to start may be missing from the cursor.
fn check_length(cursor: &Cursor, partitions: usize) -> Result<(), Refusal> {
    if cursor.to_string().len() * partitions / cursor.positions.len().max(1) <= ID_BYTES_MAX {
        return Ok(());
    }
    let problem = "the cluster has too many partitions for ids of events; watch over gRPC";
    Err(Refusal::invalid("TOO_MANY_PARTITIONS", "Accept", problem))
}

struct EventStream {
    /// `None` once they have ended.
    changes: Option<Changes>,
    cursor: Cursor,
    topology: Receiver<SharedTopology>,
    /// No ids are sent until this many have started.
    partitions: usize,
    queue: VecDeque<Event>,
    /// Whether the cursor has changed since the last id.
    has_moved: bool,
    last_id_bytes: usize,
    last_id_partitions: usize,
    last_id_at: Instant,
    /// Bytes of events since the last id.
    bytes_since_id: usize,
}

impl EventStream {
    /// Sends no ids until it is known how many partitions have to start.
    fn new(changes: Changes, cursor: Cursor, topology: Receiver<SharedTopology>) -> Self {
        Self {
            changes: Some(changes),
            cursor,
            topology,
            partitions: usize::MAX,
            queue: VecDeque::new(),
            has_moved: true,
            last_id_bytes: 0,
            last_id_partitions: 0,
            last_id_at: Instant::now(),
            bytes_since_id: 0,
        }
    }

    /// Waits, for a limited time, for this many partitions to start.
    async fn wait_for_start(&mut self, partitions: usize) -> Result<(), Status> {
        let until = Instant::now() + START_TIMEOUT;
        let mut started = BTreeSet::new();
        while started.len() < partitions && self.bytes_since_id < START_BYTES_MAX {
            let Some(changes) = &mut self.changes else { break };
            match timeout_at(until, changes.next()).await {
                Ok(Some(Ok(message))) => {
                    started.insert(message.partition_id);
                    self.handle(message);
                }
                Ok(Some(Err(status))) => return Err(status),
                Ok(None) => self.changes = None,
                Err(_) => break,
            }
        }
        Ok(())
    }

    fn events(self) -> impl Stream<Item = Result<Event, Infallible>> {
        futures::stream::unfold(self, |mut this| async move {
            loop {
                if let Some(event) = this.queue.pop_front() {
                    return Some((Ok(event), this));
                }
                match this.changes.as_mut()?.next().await {
                    Some(Ok(message)) => this.handle(message),
                    Some(Err(status)) => {
                        this.queue.push_back(error_event(&status));
                        this.changes = None;
                    }
                    None => return None,
                }
            }
        })
    }

    fn handle(&mut self, message: WatchResponse) {
        let WatchResponse { partition_id, events, position, cluster_uuid } = message;
        if self.cursor.cluster.is_none() {
            self.cursor.cluster =
                uuid_to_issue(ClusterUuid::from_wire(&cluster_uuid), &self.topology.borrow());
            self.has_moved |= self.cursor.cluster.is_some();
        }
        let mut events = events.into_iter().peekable();
        if events.peek().is_none() {
            self.has_moved |= self.cursor.reach(partition_id, position);
            self.send_cursor();
            return;
        }
        while let Some(event) = events.next() {
            let Some(record) = &event.record else { continue };
            let next = events.peek().and_then(|next| next.record.as_ref()).map(|next| next.position);
            let reached = match next {
                None => position,
                // A batch: a client that resumes in the middle of it gets all of it.
                Some(next) if next == record.position => record.position.saturating_sub(1),
                Some(_) => record.position,
            };
            self.has_moved |= self.cursor.reach(partition_id, reached);
            let (name, data) = match event.kind() {
                watch_event::Kind::Delete => ("delete", deleted_json(record)),
                _ => ("put", record_json(record)),
            };
            let data = serde_json::to_string(&data).expect("a record has only string keys");
            self.bytes_since_id += data.len();
            let event = Event::default().event(name).data(data);
            // Without an id of its own, the one before it holds.
            let event = match self.id() {
                Some(id) => event.id(id),
                None => event,
            };
            self.queue.push_back(event);
        }
    }

    /// Without data it is no event, but the client still remembers the id.
    fn send_cursor(&mut self) {
        let id = self.id();
        self.queue.extend(id.map(|id| Event::default().id(id)));
    }

    /// The cursor, if it has moved and an id is due.
    fn id(&mut self) -> Option<String> {
        let started = self.cursor.positions.len();
        let id_is_complete = started == self.last_id_partitions;
        let interval_max = if id_is_complete { ID_INTERVAL_MAX } else { LATE_ID_INTERVAL_MAX };
        let is_due = || {
            started <= PARTITIONS_PER_ID_MAX
                || self.bytes_since_id >= EVENTS_PER_ID * self.last_id_bytes
                || self.last_id_at.elapsed() >= interval_max
        };
        if started < self.partitions || !self.has_moved || !is_due() {
            return None;
        }
        let id = self.cursor.to_string();
        (self.has_moved, self.bytes_since_id) = (false, 0);
        (self.last_id_bytes, self.last_id_partitions, self.last_id_at) = (id.len(), started, Instant::now());
        Some(id)
    }
}

fn error_event(status: &Status) -> Event {
    let error = WatchError { detail: status.message().to_owned(), cause: grpc_problem::cause(status) };
    Event::default().event("error").json_data(error).expect("a problem has only string keys")
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use evenkeel_protocol::v1::{Record, WatchEvent};
    use http_body_util::BodyExt;

    use super::*;
    use crate::records::watch_delivery::deliver;

    fn no_topology() -> Receiver<SharedTopology> {
        tokio::sync::watch::channel(SharedTopology::default()).1
    }

    fn cursor_over(partitions: u32) -> Cursor {
        let mut cursor = Cursor::default();
        (1..=partitions).for_each(|partition| {
            cursor.reach(partition, 1);
        });
        cursor
    }

    /// A stream of this many partitions that has already sent an id.
    fn started(partitions: u32) -> EventStream {
        let mut stream =
            EventStream::new(Box::pin(futures::stream::pending()), cursor_over(partitions), no_topology());
        stream.partitions = partitions as usize;
        assert!(stream.id().is_some());
        stream
    }

    fn message(partition_id: u32, positions: &[u64], value_bytes: usize) -> WatchResponse {
        let value = Bytes::from(vec![b'v'; value_bytes]);
        let event = |position: &u64| WatchEvent {
            record: Some(Record { position: *position, value: value.clone(), ..Record::default() }),
            ..WatchEvent::default()
        };
        let events = positions.iter().map(event).collect();
        WatchResponse {
            partition_id,
            events,
            position: positions.last().copied().unwrap_or_default(),
            ..Default::default()
        }
    }

    fn idle(partition_id: u32, position: u64) -> WatchResponse {
        WatchResponse { partition_id, position, events: Vec::new(), ..Default::default() }
    }

    /// Which of the queued events have ids.
    fn with_ids(stream: &mut EventStream) -> Vec<bool> {
        stream.queue.drain(..).map(|event| format!("{event:?}").contains("id: ")).collect()
    }

    #[test]
    fn every_event_has_an_id_if_ids_are_short() {
        for (positions, expected) in [
            ([5, 6, 7], [true, true, true]),
            // One write: a client that resumes inside it gets all of it.
            ([5, 5, 5], [true, false, true]),
        ] {
            let mut stream = started(3);
            stream.handle(message(1, &positions, 1));
            assert_eq!(with_ids(&mut stream), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn long_ids_come_with_many_events_or_after_a_while() {
        const PARTITIONS: u32 = 1_000;
        let mut stream = started(PARTITIONS);
        (1..=PARTITIONS).for_each(|partition| stream.handle(idle(partition, 9)));
        assert_eq!(with_ids(&mut stream), [false; 0], "only the cursor has changed");
        stream.handle(message(1, &[10, 11], EVENTS_PER_ID * stream.last_id_bytes));
        assert_eq!(with_ids(&mut stream), [true, true]);
        stream.handle(message(1, &[12], 1));
        assert_eq!(with_ids(&mut stream), [false]);
        tokio::time::advance(ID_INTERVAL_MAX).await;
        // The last event had no id, and nothing has changed since.
        stream.handle(idle(1, 12));
        assert_eq!(with_ids(&mut stream), [true]);
        tokio::time::advance(ID_INTERVAL_MAX).await;
        stream.handle(idle(1, 12));
        assert_eq!(with_ids(&mut stream), [false; 0], "nothing is new");
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_partition_is_soon_in_an_id() {
        const PARTITIONS: u32 = PARTITIONS_PER_ID_MAX as u32 + 1;
        let mut stream = started(PARTITIONS);
        tokio::time::advance(LATE_ID_INTERVAL_MAX).await;
        stream.handle(idle(PARTITIONS, 9));
        assert_eq!(with_ids(&mut stream), [false; 0], "the last id has it");
        stream.handle(idle(PARTITIONS + 1, 7));
        assert_eq!(with_ids(&mut stream), [true]);
    }

    #[tokio::test]
    async fn the_backlog_is_bounded_while_a_partition_has_no_leader() {
        const MESSAGE_BYTES: usize = 256 << 10;
        let kept = futures::stream::repeat_with(|| Ok(message(1, &[5], MESSAGE_BYTES)));
        let mut stream = EventStream::new(Box::pin(kept), Cursor::default(), no_topology());
        stream.wait_for_start(2).await.unwrap();
        assert_eq!(stream.queue.len(), START_BYTES_MAX / MESSAGE_BYTES);
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_but_steady_reader_is_not_disconnected() {
        const TIMEOUT: Duration = Duration::from_secs(1);
        let changes = futures::stream::repeat_with(|| Ok(message(1, &[5; 9], 1)));
        let sent = LargeMessage::default();
        let delivered = deliver(changes, sent.unsent(), TIMEOUT);
        let delivered = Box::pin(delivered.map(|changes| changes.map_err(Status::from)));
        let stream = EventStream::new(delivered, Cursor::default(), no_topology());
        let mut body = response(stream, sent).into_body();
        for _ in 0..30 {
            let event = body.frame().await.unwrap().unwrap().into_data().unwrap();
            assert!(event.starts_with(b"event: put"), "{event:?}");
            tokio::time::sleep(TIMEOUT * 3 / 4).await;
        }
    }

    #[test]
    fn a_watch_with_oversized_ids_is_refused() {
        assert_eq!(check_length(&cursor_over(10_000), 10_000), Ok(()));
        for started in [1_000, 20_000] {
            assert!(check_length(&cursor_over(started), 20_000).is_err(), "{started}");
        }
    }
}
