//! Progress notifications for the streams that otherwise send nothing while nothing changes.
//!
//! They are empty messages. A client must ask for them, because older ones would take one for a change.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::{self, BoxStream};
use tokio::time::timeout;
use tonic::{Request, Status};

const HEADER: &str = "evenkeel-progress";
const INTERVAL: Duration = Duration::from_secs(5);

type Messages<T> = BoxStream<'static, Result<T, Status>>;

/// Whether a request with these headers wants to see progress.
pub(crate) fn is_asked_for(headers: &http::HeaderMap) -> bool {
    headers.get(HEADER).is_some_and(|value| value == "true")
}

/// Whether a request has asked for notifications.
#[derive(Clone, Copy)]
pub(crate) struct Notifications(bool);

impl Notifications {
    pub(crate) fn of<Q>(request: &Request<Q>) -> Self {
        Self(is_asked_for(request.metadata().as_ref()))
    }

    /// One follows the first message at once, so the client learns that this gateway sends them.
    pub(crate) fn add_to<T: Default + Send + 'static>(self, messages: Messages<T>) -> Messages<T> {
        if !self.0 {
            return messages;
        }
        let notified = stream::unfold((messages, 0_u8), |(mut messages, sent)| async move {
            let next = match sent {
                0 => messages.next().await?,
                1 => Ok(T::default()),
                _ => timeout(INTERVAL, messages.next()).await.unwrap_or_else(|_| Some(Ok(T::default())))?,
            };
            Some((next, (messages, sent.saturating_add(1))))
        });
        notified.boxed()
    }
}
