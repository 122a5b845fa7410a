//! Gives up a stream on which a gateway has stopped sending progress notifications.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use tonic::metadata::MetadataValue;
use tonic::{Request, Status};

/// A gateway sends something at least every 6 s.
const SILENCE_MAX: Duration = Duration::from_secs(8);
/// A large message may need longer on a slow link, so each silence in a row doubles the limit, this often at most.
const DOUBLINGS_MAX: u32 = 4;

/// Watches the successive streams of one handle.
#[derive(Debug, Default)]
pub(crate) struct Silence {
    /// Outlasts a wait that is cancelled.
    waiting_since: Option<Instant>,
    doublings: u32,
    /// When the present stream delivered its first message.
    delivers_since: Option<Instant>,
}

impl Silence {
    /// The stream's next message, or the status with which it counts as ended.
    pub(crate) async fn next<T>(
        &mut self,
        message: impl Future<Output = Result<Option<T>, Status>>,
    ) -> Result<T, Status> {
        let since = *self.waiting_since.get_or_insert_with(Instant::now);
        let received = timeout_at(since + SILENCE_MAX * (1 << self.doublings), message).await;
        if received.is_err() {
            self.doublings = DOUBLINGS_MAX.min(self.doublings + 1);
        } else if self.delivers_since.is_some_and(|first| first.elapsed() >= SILENCE_MAX) {
            // Not sooner: small messages of other partitions may precede the one that was too slow.
            self.doublings = 0;
        }
        self.note(received.unwrap_or_else(|_| Err(Status::deadline_exceeded("the gateway is silent"))))
    }

    /// The same for a stream that was opened [`with_progress`]. Returns `None` for a notification.
    pub(crate) async fn next_or_progress<T: Default + PartialEq>(
        &mut self,
        message: impl Future<Output = Result<Option<T>, Status>>,
    ) -> Result<Option<T>, Status> {
        Ok(Some(self.next(message).await?).filter(|next| *next != T::default()))
    }

    fn note<T>(&mut self, received: Result<Option<T>, Status>) -> Result<T, Status> {
        self.waiting_since = None;
        let has_delivered = matches!(received, Ok(Some(_)));
        self.delivers_since = has_delivered.then(|| self.delivers_since.unwrap_or_else(Instant::now));
        received?.ok_or_else(|| Status::unavailable("the gateway ended the stream"))
    }
}

/// Asks for empty messages while a pool or the topology does not change.
pub(crate) fn with_progress<M>(mut request: Request<M>) -> Request<M> {
    request.metadata_mut().insert("evenkeel-progress", MetadataValue::from_static("true"));
    request
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_message_behind_quick_ones_arrives_on_the_second_stream() {
        let mut silence = Silence::default();
        for (seconds, arrives) in
            [(0, true), (0, true), (9, false), (0, true), (0, true), (9, true), (9, false)]
        {
            let message = async {
                tokio::time::sleep(Duration::from_secs(seconds)).await;
                Ok(Some(()))
            };
            assert_eq!(silence.next(message).await.is_ok(), arrives);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_without_progress_is_given_up() {
        for messages in [&[7_u8, 0][..], &[7], &[]] {
            let mut silence = Silence::default();
            for message in messages {
                silence.next_or_progress(ready(Ok(Some(*message)))).await.unwrap();
            }
            // Neither wait is long enough alone.
            let wait = SILENCE_MAX * 2 / 3;
            assert!(timeout(wait, silence.next_or_progress::<u8>(pending())).await.is_err());
            assert!(timeout(wait, silence.next_or_progress::<u8>(pending())).await.unwrap().is_err());
        }
    }
}
