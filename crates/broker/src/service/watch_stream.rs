//! Serves many [watches](super::watches) of one gateway on one stream.
//!
//! Each watch sends only while it has credit, which the gateway grants as its watcher reads. So the gateway can
//! always read the stream, and a slow watcher holds up no other.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use bytes::Bytes;
use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::internal::v1::tagged_watch::Action;
use futures::StreamExt;
use futures::stream::BoxStream;
use prost::Message;
use tokio::sync::{Notify, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Status, Streaming};

use super::watches::{Outlet, admit, watch_partition};
use crate::change_feed::ChangeFeeds;
use crate::registry::Registry;

/// Twice what a gateway opens on one stream.
const WATCHES_MAX: usize = 131_072;
/// Messages that wait for the connection. Each watch may hold one more.
const QUEUE_MAX: usize = 256;
/// Larger messages would delay the other watches.
const MESSAGE_BYTES_MAX: u64 = 8 << 10;

type Queued = Result<pb::TaggedWatchResponse, Box<Status>>;

/// One watch's part of the stream.
struct TaggedOutlet {
    tag: u64,
    queue: mpsc::Sender<Queued>,
    /// The flow-control window in bytes. A message is sent whenever it is positive, so it can become negative.
    credit: AtomicI64,
    granted: Notify,
}

impl Outlet for TaggedOutlet {
    async fn ready(&self) {
        while self.credit.load(Ordering::Relaxed) <= 0 {
            self.granted.notified().await;
        }
    }

    fn send(&self, message: pb::BrokerWatchResponse) -> impl Future<Output = ()> + Send {
        let response = Bytes::from(message.encode_to_vec());
        async move {
            self.ready().await;
            let Ok(slot) = self.queue.reserve().await else { return };
            self.credit.fetch_sub(response.len() as i64, Ordering::Relaxed);
            slot.send(Ok(pb::TaggedWatchResponse { tag: self.tag, response }));
        }
    }
}

/// Serves watches until either direction of the stream ends.
pub fn serve(
    registry: Registry,
    feeds: Arc<ChangeFeeds>,
    mut requests: Streaming<pb::TaggedWatch>,
) -> BoxStream<'static, Result<pb::TaggedWatchResponse, Status>> {
    let (queue, responses) = mpsc::channel::<Queued>(QUEUE_MAX);
    tokio::spawn(async move {
        let mut watches = BTreeMap::new();
        while watches.len() <= WATCHES_MAX {
            let request = tokio::select! {
                request = requests.message() => request,
                () = queue.closed() => return,
            };
            let Ok(Some(pb::TaggedWatch { tag, credit_bytes, action })) = request else { return };
            match action {
                Some(Action::Open(request)) => {
                    let credit = AtomicI64::new(0);
                    let granted = Notify::new();
                    let outlet = Arc::new(TaggedOutlet { tag, queue: queue.clone(), credit, granted });
                    let task = start(registry.clone(), Arc::clone(&feeds), &request, Arc::clone(&outlet));
                    watches.insert(tag, (outlet, task));
                }
                Some(Action::Close(_)) => drop(watches.remove(&tag)),
                None => {}
            }
            if let Some((outlet, _)) = watches.get(&tag) {
                outlet.credit.fetch_add(credit_bytes.into(), Ordering::Relaxed);
                outlet.granted.notify_one();
            }
        }
        drop(watches);
        let problem = format!("more than {WATCHES_MAX} watches on one stream; open another");
        let _ = queue.send(Err(Box::new(Status::resource_exhausted(problem)))).await;
    });
    ReceiverStream::new(responses).map(|response| response.map_err(|status| *status)).boxed()
}

fn start(
    registry: Registry,
    feeds: Arc<ChangeFeeds>,
    request: &pb::BrokerWatchRequest,
    outlet: Arc<TaggedOutlet>,
) -> AbortOnDropHandle<()> {
    let request = pb::BrokerWatchRequest {
        // A slice would keep the stream's buffer for as long as the watch is open.
        prefix: Bytes::copy_from_slice(&request.prefix),
        room_bytes: 0,
        message_bytes_max: MESSAGE_BYTES_MAX,
        ..*request
    };
    let (partition, accepted) = (request.partition_id, Arc::clone(&outlet));
    // Boxed, so that an open watch does not keep the memory.
    let admitted = Box::pin(async move {
        let admitted = admit(&registry, partition).await;
        accepted.send(pb::BrokerWatchResponse::default()).await;
        admitted
    });
    AbortOnDropHandle::new(tokio::spawn(async move {
        let admitted = admitted.await;
        watch_partition(&admitted, &request, &feeds, &*outlet).await;
        outlet.send(pb::BrokerWatchResponse::default()).await;
    }))
}
