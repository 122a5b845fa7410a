//! Drives the stream that carries the writes: which gateway it goes to, how long a response may take, and
//! when to move on to another gateway.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::StreamExt;
use tokio::time::Instant;
use tonic::Status;
use tonic::metadata::{Ascii, MetadataValue};

use super::shared::{CALL, Outgoing, Retries, Shared, TICK_INTERVAL};
use super::unary::{self, Fallback};
use crate::attempts::Attempts;
use crate::call::{Core, transfer_time};
use crate::credentials::Token;
use crate::error::{ClientError, did_nothing, is_exhausted};
use crate::gateways::Route;
use crate::rpc::{new_request, records};

/// How a stream ended, and how far it had got.
struct Ended {
    status: Status,
    /// Whether the gateway accepted it.
    opened: bool,
    /// Whether any write was answered on it.
    responded: bool,
}

/// Keeps one stream open while there is something to write.
pub(super) struct Driver {
    pub(super) core: Arc<Core>,
    pub(super) shared: Arc<Shared>,
}

/// Its runtime may end before those of the callers. Without it, nobody would ever end their writes.
impl Drop for Driver {
    fn drop(&mut self) {
        self.shared.permits.close();
        let _abandoned = self.shared.state.lock().abandon();
        // Lets the sending half end.
        self.shared.sender.wake();
    }
}

impl Driver {
    pub(super) async fn run(self) {
        let core = &self.core;

        let mut route = core.gateways.first();
        let mut attempts = Attempts::among(core.gateways.count());
        let mut fallback = Fallback::default();
        loop {
            while self.shared.is_idle() {
                if self.shared.is_over() {
                    return;
                }
                self.shared.driver.notified().await;
            }
            let timeout = self.timeout(attempts.silence);
            let token = core.options.token.as_ref().map(Token::current_header);
            let ended = self.stream(route, timeout, token.clone(), &fallback).await;
            let Some(Ended { status, opened, responded }) = ended else {
                // Lets the sending half end, too.
                self.shared.sender.wake();
                continue;
            };
            fallback.stream_ended(&status, self.shared.state.lock().stream_bytes, Instant::now());
            if responded {
                attempts = Attempts::among(core.gateways.count());
            }
            let wait =
                attempts.failed(&status, if responded { Duration::ZERO } else { timeout }, rand::random());
            let problem = core.gateways.tls_failure(route, &status);
            let nothing_done = problem.is_some() || !opened && did_nothing(&status);
            self.shared.state.lock().end_stream(&status, nothing_done);
            self.shared.sender.wake();
            if let Some(problem) = problem {
                self.shared.state.lock().tls_failure = Some(problem.clone());
                if attempts.distrust(route.gateway, problem.clone()) {
                    self.shared.refuse_all(&ClientError::NotTrusted { call: CALL, detail: problem });
                }
            } else if core.is_final(&status, token.as_ref()) {
                self.shared.refuse_all(&ClientError::refused(CALL, &status));
            }
            if !is_exhausted(&status) {
                core.gateways.failed(route);
            }
            let in_flight = self.shared.state.lock().in_flight as u64;
            core.retries.fetch_add(in_flight, Relaxed);
            route = core.gateways.leave(route);
            if !wait.is_zero() {
                tracing::debug!(%status, "write stream ended; opening another");

                self.shared.tick_during(tokio::time::sleep(wait)).await;
            }
        }
    }

    /// How long to wait for a response after a silence: as long as the silence was, otherwise slow writes
    /// would be sent again and again, but short enough to leave time for another stream before a write's
    /// deadline.
    fn timeout(&self, silence: Duration) -> Duration {
        let options = &self.core.options;
        options.attempt_timeout.max(silence.min(options.call_timeout / 2))
    }

    /// Writes on one stream until it ends, gives no response within `timeout`, or its gateway reaches no
    /// leader. Returns `None` if nothing is left to write, and the pipeline is closed or the fallback over.
    async fn stream(
        &self,
        route: Route,
        mut timeout: Duration,
        token: Option<MetadataValue<Ascii>>,
        fallback: &Fallback,
    ) -> Option<Ended> {
        let core = &self.core;
        let stream = self.shared.state.lock().begin_stream();
        let writes = Outgoing { shared: Arc::clone(&self.shared), stream };
        let silent = |timeout| {
            core.gateways.silent(route, timeout);
            Status::deadline_exceeded(format!("no response within {timeout:?}"))
        };
        let (channel, is_unary) = (core.gateways.link(route).channel, fallback.is_on(Instant::now()));
        let mut responses = if is_unary {
            unary::send(core, channel, writes)
        } else {
            let (mut client, mut request) = (records(channel), new_request(writes));
            if let Some(token) = token {
                request.metadata_mut().insert("authorization", token);
            }
            let opening = tokio::time::timeout(timeout, client.write_stream(request));
            match self.shared.tick_during(opening).await {
                Ok(Ok(response)) => response.into_inner().boxed(),
                Ok(Err(status)) => return Some(Ended { status, opened: false, responded: false }),
                Err(_) => return Some(Ended { status: silent(timeout), opened: false, responded: false }),
            }
        };
        let mut responded = false;
        let opened_at = Instant::now();
        let mut last_response = opened_at;
        let mut ticker = tokio::time::interval(TICK_INTERVAL);
        ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let idle = self.shared.is_idle();
            if self.shared.is_over() || idle && is_unary && !fallback.is_on(Instant::now()) {
                return None;
            }
            let status = tokio::select! {
                message = responses.next() => match message.transpose() {
                    Ok(Some(message)) => {
                        core.gateways.responded(route);
                        if !responded {
                            let mut state = self.shared.state.lock();
                            (state.tls_failure, state.ended) = (None, None);
                            responded = true;
                        }
                        // The next response may take longer.
                        timeout = self.timeout(2 * last_response.elapsed());
                        last_response = Instant::now();
                        let Retries { count, reached_no_leader } = self.shared.apply_results(message);
                        core.retries.fetch_add(count, Relaxed);
                        // Not at once: an election may be in progress. Or no gateway reaches a leader, and
                        // then that partition's writes hold up all others whenever a stream begins.
                        let is_old = opened_at.elapsed() >= 3 * core.options.attempt_timeout;
                        if !(reached_no_leader && is_old) {
                            continue;
                        }
                        Status::unavailable("the gateway reaches no leader")
                    }
                    Ok(None) => Status::unavailable("the gateway ended the stream"),
                    Err(status) => status,
                },
                () = self.shared.driver.notified() => {
                    last_response = Instant::now();
                    continue;
                }
                _ = ticker.tick(), if !idle => {
                    if self.shared.state.lock().is_backing_off() {
                        last_response = Instant::now();
                    }
                    if last_response.elapsed() > timeout {
                        // Writes behind a large one are answered after it.
                        let bytes = self.shared.state.lock().largest_bytes();
                        timeout = timeout.max(transfer_time(bytes, core.options.call_timeout));
                    }
                    if last_response.elapsed() <= timeout {
                        self.shared.tick();
                        continue;
                    }
                    silent(timeout)
                }
            };
            return Some(Ended { status, opened: true, responded });
        }
    }
}
