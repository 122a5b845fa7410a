//! A fake broker's stream of watches, made of its single watches.

use std::collections::BTreeMap;
use std::sync::Arc;

use evenkeel_protocol::internal::v1 as pb;
use evenkeel_protocol::internal::v1::broker_server::Broker;
use evenkeel_protocol::internal::v1::tagged_watch::Action;
use futures::{StreamExt, stream};
use prost::Message;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status, Streaming};

type Response = Result<pb::TaggedWatchResponse, Status>;

pub fn serve(broker: impl Broker, mut requests: Streaming<pb::TaggedWatch>) -> ReceiverStream<Response> {
    let broker = Arc::new(broker);
    let (responses, ready) = mpsc::channel(1);
    tokio::spawn(async move {
        // All the credit that each open watch has been granted. Dropping it ends the watch.
        let mut grants = BTreeMap::new();
        while let Ok(Some(pb::TaggedWatch { tag, credit_bytes, action })) = requests.message().await {
            match action {
                Some(Action::Open(request)) => {
                    let (grant, granted) = watch::channel(0);
                    grants.insert(tag, grant);
                    tokio::spawn(forward(Arc::clone(&broker), tag, request, granted, responses.clone()));
                }
                Some(Action::Close(_)) => drop(grants.remove(&tag)),
                None => {}
            }
            if let Some(grant) = grants.get(&tag) {
                grant.send_modify(|bytes| *bytes += credit_bytes as usize);
            }
        }
    });
    ReceiverStream::new(ready)
}

/// Sends a watch's messages while it has credit. An empty one accepts the watch, and another ends it.
async fn forward(
    broker: Arc<impl Broker>,
    tag: u64,
    request: pb::BrokerWatchRequest,
    mut granted: watch::Receiver<usize>,
    responses: mpsc::Sender<Response>,
) {
    let changes = match broker.watch(Request::new(request)).await {
        Ok(changes) => changes.into_inner(),
        Err(status) => return drop(responses.send(Err(status)).await),
    };
    let empty = || stream::iter([Ok(pb::BrokerWatchResponse::default())]);
    let mut messages = Box::pin(empty().chain(changes).chain(empty()));
    let mut sent_bytes = 0;
    while let Some(message) = messages.next().await {
        if granted.wait_for(|bytes| *bytes > sent_bytes).await.is_err() {
            return;
        }
        sent_bytes += message.as_ref().map_or(0, Message::encoded_len);
        let tagged =
            message.map(|message| pb::TaggedWatchResponse { tag, response: message.encode_to_vec().into() });
        if responses.send(tagged).await.is_err() {
            return;
        }
    }
}
