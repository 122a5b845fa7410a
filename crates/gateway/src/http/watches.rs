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
//! Every event has an id, which is a cursor over the watched partitions. Inside a batch it ends in `~PARTITION:COUNT`: so
//! many events of that partition's next position have been sent. If ids would be too long for a request header,
//! the watch is refused.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::convert::Infallible;
use std::time::Duration;

use axum::Extension;
use axum::http::{HeaderMap, Uri};
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use evenkeel_api::records::WatchError;
use evenkeel_protocol::v1::watch_event;
use evenkeel_protocol::v2::{WatchEvent, WatchResponse};
use evenkeel_protocol::v3::WatchRequest;
use evenkeel_protocol::{ClusterUuid, Cursor};
use evenkeel_server::http::{HEADER_BYTES_MAX, LargeMessage, Unsent, in_chunks};
use futures::{Stream, StreamExt};
use prost::Message;
use tokio::time::{Instant, timeout_at};
use tonic::{Request, Status};

use super::api_error::ApiResult;
use super::counted_as::CountedAs;
use super::event_streams::LAST_EVENT_ID;
use super::grpc_problem;
use super::query::Parameters;
use crate::records::service::RecordsService;
use crate::records_json::{deleted_json, record_json};
use crate::refusals::Refusal;
use crate::rights::Rights;

/// Keeps proxies from closing an idle stream.
const KEEP_ALIVE: Duration = Duration::from_secs(10);
/// How long the response waits for all partitions to start. Until then its status can still report an error.
const START_TIMEOUT: Duration = Duration::from_secs(2);
/// Once this much has arrived, the response stops waiting for partitions to start: nothing else bounds the
/// backlog that may arrive meanwhile.
const START_BYTES_MAX: usize = 1 << 20;
/// With more partitions than this, progress without an event is not reported at once…
const PARTITIONS_PER_ID_MAX: usize = 32;
/// …but at this interval.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// What fits into a request's header besides the rest of it.
const ID_BYTES_MAX: usize = HEADER_BYTES_MAX - (16 << 10);

type Changes = crate::records::service::WatchStream;

/// Streams the changes of one key or of those with a prefix, after `Last-Event-ID` or from now on.
pub(super) async fn watch(
    records: &RecordsService,
    rights: Rights,
    uri: &Uri,
    headers: &HeaderMap,
) -> ApiResult {
    let sent = LargeMessage::default();
    Ok(response(start(records, rights, uri, headers, sent.unsent()).await?, sent))
}

/// `sent` tracks how much of the stream the client has read.
fn response(mut stream: EventStream, sent: LargeMessage) -> Response {
    let counted = CountedAs::default();
    stream.changes = stream.changes.map(|changes| counted.error_of(changes).boxed());
    (Extension(counted), event_response(stream.events(), sent)).into_response()
}

pub(super) fn event_response(
    events: impl Stream<Item = Result<Event, Infallible>> + Send + 'static,
    sent: LargeMessage,
) -> Response {
    let keep_alive = KeepAlive::new().interval(KEEP_ALIVE);
    let mut response = Sse::new(events).keep_alive(keep_alive).into_response();
    response.extensions_mut().insert(sent);
    in_chunks(response.map(tonic::body::Body::new)).map(axum::body::Body::new)
}

async fn start(
    records: &RecordsService,
    rights: Rights,
    uri: &Uri,
    headers: &HeaderMap,
    unsent: Unsent,
) -> Result<EventStream, Status> {
    // Browsers cannot set the header on their first request.
    let parameters = Parameters::of(uri, &["prefix", "key", "lastEventId"])?;
    let given = match headers.get(LAST_EVENT_ID) {
        Some(value) => value.as_bytes().to_vec(),
        None => parameters.bytes("lastEventId").to_vec(),
    };
    let (mut cursor, inside) = parse_id(&String::from_utf8_lossy(&given)).ok_or_else(|| {
        let problem =
            "Last-Event-ID: not a list of PARTITION:POSITION; send the id of an event as it was, or none";
        Refusal::invalid("BAD_AFTER", "Last-Event-ID", problem)
    })?;
    let key = parameters.bytes("key");
    if key.is_empty() && parameters.given("key").is_some() {
        return Err(Refusal::invalid(
            "EMPTY_KEY",
            "key",
            "key is empty; give a key, or leave it out to watch a prefix",
        )
        .into());
    }
    let mut request = Request::new(WatchRequest {
        prefix: parameters.bytes("prefix"),
        key,
        partition_ids: Vec::new(),
        after: cursor.after(),
        cluster_uuid: ClusterUuid::to_wire(cursor.cluster),
    });
    request.extensions_mut().insert(unsent);
    let (partitions, changes) = records.watch_partitions(rights, request, true).await?;
    let changes = changes.into_inner();
    for partition in &partitions {
        cursor.positions.entry(*partition).or_insert(Cursor::NOT_BEGUN);
    }
    let mut stream = EventStream { inside, ..EventStream::new(changes, cursor) };
    stream.wait_for_start(partitions.len()).await?;
    check_length(&stream.cursor)?;
    Ok(stream)
}

/// By partition, how many events of the position after the cursor's the client has.
type Inside = BTreeMap<u32, u64>;

fn parse_id(text: &str) -> Option<(Cursor, Inside)> {
    let (cursor, inside) = text.split_once('~').unwrap_or((text, ""));
    Some((cursor.parse().ok()?, inside.parse::<Cursor>().ok()?.positions))
}

/// Browsers reconnect by themselves. Without an id they would miss what changed in between, and not know it.
fn check_length(cursor: &Cursor) -> Result<(), Refusal> {
    if cursor.to_string().len() <= ID_BYTES_MAX {
        return Ok(());
    }
    let problem = "the cluster has too many partitions for ids of events; watch over gRPC";
    Err(Refusal::invalid("TOO_MANY_PARTITIONS", "Accept", problem))
}

struct EventStream {
    /// `None` once they have ended.
    changes: Option<Changes>,
    cursor: Cursor,
    inside: Inside,
    /// Received, and not sent yet. Ids may be long, so each is made only when its event is sent.
    queue: VecDeque<Step>,
    /// Whether the cursor has changed since the last id.
    has_moved: bool,
    last_id_at: Instant,
}

/// An event, or mere progress.
struct Step {
    partition: u32,
    event: Option<WatchEvent>,
    /// The partition's position afterwards.
    reached: u64,
    /// The events so far of a batch that goes on, or 0.
    inside: u64,
}

impl EventStream {
    fn new(changes: Changes, cursor: Cursor) -> Self {
        Self {
            changes: Some(changes),
            cursor,
            inside: Inside::default(),
            queue: VecDeque::new(),
            has_moved: false,
            last_id_at: Instant::now(),
        }
    }

    /// Waits, for a limited time, for this many partitions to start.
    async fn wait_for_start(&mut self, partitions: usize) -> Result<(), Status> {
        let until = Instant::now() + START_TIMEOUT;
        let (mut started, mut bytes) = (BTreeSet::new(), 0);
        while started.len() < partitions && bytes < START_BYTES_MAX {
            let Some(changes) = &mut self.changes else { break };
            match timeout_at(until, changes.next()).await {
                Ok(Some(Ok(message))) => {
                    started.insert(message.partition_id);
                    bytes += message.encoded_len();
                    self.receive(message);
                }
                Ok(Some(Err(status))) => return Err(status),
                Ok(None) => self.changes = None,
                Err(_) => break,
            }
        }
        Ok(())
    }

    fn events(mut self) -> impl Stream<Item = Result<Event, Infallible>> {
        // Without data it is no event, but the client still remembers the id.
        let start = [Event::default().comment("watching"), Event::default().id(self.id())];
        let rest = futures::stream::unfold(self, |mut this| async move { Some((this.next().await?, this)) });
        futures::stream::iter(start).chain(rest).map(Ok)
    }

    async fn next(&mut self) -> Option<Event> {
        loop {
            while let Some(step) = self.queue.pop_front() {
                if let Some(event) = self.take(step) {
                    return Some(event);
                }
            }
            match self.changes.as_mut()?.next().await? {
                Ok(message) => self.receive(message),
                Err(status) => {
                    self.changes = None;
                    return Some(error_event(&status));
                }
            }
        }
    }

    fn receive(&mut self, message: WatchResponse) {
        let WatchResponse { partition_id: partition, events, position, cluster_uuid } = message;
        if self.cursor.cluster.is_none() {
            self.cursor.cluster = ClusterUuid::from_wire(&cluster_uuid);
            self.has_moved |= self.cursor.cluster.is_some();
        }
        let position_of =
            |event: &WatchEvent| event.record.as_ref().map_or(position, |record| record.position);
        if self.cursor.positions.get(&partition) == Some(&Cursor::NOT_BEGUN) {
            let before = events.first().map_or(position, |first| position_of(first).saturating_sub(1));
            self.has_moved |= self.cursor.reach(partition, before);
        }
        if events.is_empty() {
            self.queue.push_back(Step { partition, event: None, reached: position, inside: 0 });
        }
        let (mut events, mut inside) = (events.into_iter().peekable(), 0);
        while let Some(event) = events.next() {
            let at = position_of(&event);
            let reached;
            (reached, inside) = match events.peek().map(position_of) {
                None => (position, 0),
                Some(next) if next == at => (at.saturating_sub(1), inside + 1),
                Some(_) => (at, 0),
            };
            self.queue.push_back(Step { partition, event: Some(event), reached, inside });
        }
    }

    /// Advances the cursor. Returns what is to be sent, if anything.
    fn take(&mut self, Step { partition, event, reached, inside }: Step) -> Option<Event> {
        if self.cursor.reach(partition, reached) {
            self.has_moved = true;
            self.inside.remove(&partition);
        }
        if inside > 0 {
            let sent = self.inside.entry(partition).or_default();
            if inside <= *sent {
                return None;
            }
            *sent = inside;
        }
        let Some(event) = event else {
            let is_due = self.cursor.positions.len() <= PARTITIONS_PER_ID_MAX
                || self.last_id_at.elapsed() >= PROGRESS_INTERVAL;
            return (self.has_moved && is_due).then(|| Event::default().id(self.id()));
        };
        let record = event.record.as_ref()?;
        let (name, data) = match event.kind() {
            watch_event::Kind::Delete => (
                "delete",
                evenkeel_api::records::Record {
                    expired: event.expired.then_some(true),
                    ..deleted_json(record)
                },
            ),
            _ => ("put", record_json(record)),
        };
        Some(
            Event::default()
                .event(name)
                .json_data(data)
                .expect("a record has only string keys")
                .id(self.id()),
        )
    }

    fn id(&mut self) -> String {
        (self.has_moved, self.last_id_at) = (false, Instant::now());
        if self.inside.is_empty() {
            return self.cursor.to_string();
        }
        format!("{}~{}", self.cursor, Cursor { cluster: None, positions: self.inside.clone() })
    }
}

pub(super) fn error_event(status: &Status) -> Event {
    let error = WatchError { detail: status.message().to_owned(), cause: grpc_problem::cause(status) };
    Event::default().event("error").json_data(error).expect("a problem has only string keys")
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use evenkeel_protocol::v2::Record;
    use http_body_util::BodyExt;

    use super::*;
    use crate::records::watches::delivery::deliver;

    fn cursor_over(partitions: u32) -> Cursor {
        let mut cursor = Cursor::default();
        (1..=partitions).for_each(|partition| {
            cursor.reach(partition, 1);
        });
        cursor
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

    /// The id of each event that a watch sends after this id.
    async fn ids_after(id: &str) -> Vec<String> {
        let (cursor, inside) = parse_id(id).unwrap();
        let messages = [(1, vec![5, 5, 5, 6]), (2, vec![3, 9, 9])].map(|(partition, mut positions)| {
            let after = cursor.positions[&partition];
            positions.retain(|at| *at > after);
            [
                Ok(idle(partition, after)),
                Ok(if positions.is_empty() {
                    idle(partition, after)
                } else {
                    message(partition, &positions, 1)
                }),
            ]
        });
        let changes = Box::pin(futures::stream::iter(messages.into_iter().flatten()));
        let stream = EventStream { inside, ..EventStream::new(changes, cursor) };
        let text = response(stream, LargeMessage::default()).into_body().collect().await.unwrap().to_bytes();
        let events =
            std::str::from_utf8(&text).unwrap().split("\n\n").filter(|event| event.contains("data:"));
        events.map(|event| event.split_once("\nid: ").unwrap().1.to_owned()).collect()
    }

    #[tokio::test]
    async fn every_id_resumes_exactly_also_inside_a_batch() {
        for partitions in [2, 1_000] {
            let all = ids_after(&cursor_over(partitions).to_string()).await;
            assert_eq!(all.len(), 7);
            for (index, id) in all.iter().enumerate() {
                assert_eq!(ids_after(id).await, all[index + 1..]);
            }
        }
    }

    #[test]
    fn an_id_names_the_partitions_that_have_not_begun() {
        let mut stream =
            EventStream::new(Box::pin(futures::stream::pending()), "1:?,2:?,3:?".parse().unwrap());
        stream.receive(idle(1, 7));
        stream.receive(message(3, &[4], 1));
        assert_eq!(stream.id(), "1:7,2:?,3:3");
    }

    #[tokio::test]
    async fn the_backlog_is_bounded_while_a_partition_has_no_leader() {
        const MESSAGE_BYTES: usize = 256 << 10;
        let kept = futures::stream::repeat_with(|| Ok(message(1, &[5], MESSAGE_BYTES)));
        let mut stream = EventStream::new(Box::pin(kept), Cursor::default());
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
        let stream = EventStream::new(delivered, Cursor::default());
        let mut body = response(stream, sent).into_body();
        for number in 0..30 {
            let event = body.frame().await.unwrap().unwrap().into_data().unwrap();
            assert!(number < 2 || event.starts_with(b"event: put"), "{event:?}");
            tokio::time::sleep(TIMEOUT * 3 / 4).await;
        }
    }

    #[test]
    fn a_watch_with_oversized_ids_is_refused() {
        assert_eq!(check_length(&cursor_over(10_000)), Ok(()));
        assert!(check_length(&cursor_over(20_000)).is_err());
    }
}
