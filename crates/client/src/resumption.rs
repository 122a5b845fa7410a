//! Resumes a broken stream with backoff, until a timeout.

use std::time::Duration;

use evenkeel_protocol::backoff::Backoff;
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::error::{ClientError, Retry, describe, is_exhausted, retry_advice};

/// The interruption of one stream. Forget it once the stream delivers again.
#[derive(Debug)]
pub(crate) struct Resumption {
    call: &'static str,
    timeout: Duration,
    backoff: Backoff,
    broken_since: Option<Instant>,
    attempts: u32,
}

impl Resumption {
    pub(crate) fn new(call: &'static str, timeout: Duration) -> Self {
        Self { call, timeout, backoff: Backoff::default(), broken_since: None, attempts: 0 }
    }

    /// To be called when the stream delivers again, even if nothing new: the next interruption then counts by
    /// itself.
    pub(crate) fn delivered(&mut self) {
        *self = Self::new(self.call, self.timeout);
    }

    /// The status that a failure to open the stream again counts as.
    ///
    /// # Errors
    /// This failure, if another attempt cannot help or the timeout has passed.
    pub(crate) fn not_opened(&self, error: ClientError) -> Result<Status, ClientError> {
        match error {
            ClientError::DeadlineExceeded { last, .. } => Ok(Status::unavailable(last)),
            error if error.may_pass() && !self.is_over() => {
                tracing::warn!(%error, "a stream cannot resume, and keeps trying");
                Ok(Status::unavailable(error.to_string()))
            }
            error => Err(error),
        }
    }

    fn is_over(&self) -> bool {
        self.broken_since.is_some_and(|since| since.elapsed() > self.timeout)
    }

    /// Returns when the stream may be opened again after it ended with `status`.
    ///
    /// # Errors
    /// `Refused` if another attempt cannot help, `DeadlineExceeded` once the timeout has passed.
    pub(crate) async fn pause_after(&mut self, status: &Status) -> Result<(), ClientError> {
        self.attempts += 1;
        let asked = match retry_advice(status) {
            Retry::After(asked) => asked,
            // The stream's token was revoked. Opening another shows whether the client has a newer one.
            Retry::Never if matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied) => None,
            Retry::Never => return Err(ClientError::refused(self.call, status)),
        };
        self.broken_since.get_or_insert_with(Instant::now);
        if self.is_over() {
            return Err(ClientError::DeadlineExceeded {
                call: self.call,
                timeout: self.timeout,
                attempts: self.attempts,
                in_doubt: false,
                last: describe(status),
            });
        }
        // Another gateway may go on at once. An overloaded one asks the client to wait, whichever gateway is
        // next.
        let asked = asked.filter(|_| self.attempts > 1 || is_exhausted(status));
        tokio::time::sleep(self.backoff.next_delay(rand::random(), asked)).await;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tonic_types::{ErrorDetails, StatusExt};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_full_gateway_delays_the_first_attempt_at_another() {
        const ASKED: Duration = Duration::from_millis(500);
        // How the stream ends in each interruption, and whether the pause that was asked for is kept.
        let interruptions: [&[(Code, bool)]; 3] = [
            &[(Code::Unavailable, false), (Code::Unavailable, true)],
            &[(Code::Unavailable, false)],
            &[(Code::ResourceExhausted, true)],
        ];
        let mut resumption = Resumption::new("watch", Duration::from_secs(60));
        for ends in interruptions {
            for (code, is_kept) in ends {
                let mut details = ErrorDetails::with_retry_info(Some(ASKED));
                details.set_error_info("STOPPING", evenkeel_protocol::ERROR_DOMAIN, []);
                let began = Instant::now();
                resumption.pause_after(&Status::with_error_details(*code, "", details)).await.unwrap();
                assert_eq!(began.elapsed() >= ASKED, *is_kept, "{ends:?}");
            }
            resumption.delivered();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_exhausted_gateway_is_retried_until_the_timeout() {
        const TIMEOUT: Duration = Duration::from_secs(60);
        let mut resumption = Resumption::new("watch", TIMEOUT);
        let full = || ClientError::refused("watch", &Status::resource_exhausted("too many watches"));
        let counts_as = resumption.not_opened(full()).unwrap();
        resumption.pause_after(&counts_as).await.unwrap();
        resumption.not_opened(full()).unwrap();
        tokio::time::sleep(2 * TIMEOUT).await;
        assert_eq!(resumption.not_opened(full()).unwrap_err().code(), Some(Code::ResourceExhausted));
    }
}
