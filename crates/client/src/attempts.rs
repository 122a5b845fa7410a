//! What follows a failed attempt of a call. Pure: the caller supplies the randomness.

use std::collections::BTreeMap;
use std::time::Duration;

use evenkeel_protocol::Backoff;
use tonic::Status;

use crate::error::{ClientError, Retry, describe, is_exhausted, is_timeout, retry_advice};

/// The attempts that have failed in a row.
#[derive(Debug, Default)]
pub(crate) struct Attempts {
    gateways: usize,
    pub(crate) count: u32,
    /// Time spent on those without a response.
    pub(crate) silence: Duration,
    backoff: Backoff,
    /// Gateways where a certificate was rejected, and why.
    distrusted: BTreeMap<usize, String>,
}

impl Attempts {
    pub(crate) fn among(gateways: usize) -> Self {
        Self { gateways, ..Self::default() }
    }

    /// Records a failure after `took`, and returns the wait before the next attempt.
    pub(crate) fn failed(&mut self, status: &Status, took: Duration, chance: f64) -> Duration {
        self.count = self.count.saturating_add(1);
        if is_timeout(status) {
            self.silence += took;
        }
        // Another gateway may answer at once. But an overloaded one asks the client to wait, whichever is next.
        if (self.count as usize) < self.gateways && !is_exhausted(status) {
            return Duration::ZERO;
        }
        let asked = if let Retry::After(asked) = retry_advice(status) { asked } else { None };
        self.backoff.next_delay(chance, asked)
    }

    /// Records a rejected certificate. Returns whether that has happened at every gateway: one says nothing about
    /// the others.
    pub(crate) fn distrust(&mut self, gateway: usize, problem: String) -> bool {
        if self.distrusted.len() == self.gateways {
            self.distrusted.clear();
        }
        self.distrusted.insert(gateway, problem);
        self.distrusted.len() == self.gateways
    }

    pub(crate) fn tls_failure(&self) -> Option<&str> {
        self.distrusted.values().next().map(String::as_str)
    }
}

/// A request that gets no further attempt.
pub(crate) struct GivenUp<'a> {
    pub(crate) attempts: u32,
    /// Whether an attempt may have taken effect.
    pub(crate) in_doubt: bool,
    pub(crate) tls_failure: Option<&'a str>,
    pub(crate) last: Option<&'a Status>,
}

impl GivenUp<'_> {
    /// Any error but `DeadlineExceeded` promises that nothing was done.
    pub(crate) fn error(self, call: &'static str, timeout: Duration) -> ClientError {
        let Self { attempts, in_doubt, tls_failure, last } = self;
        match (tls_failure, last) {
            (Some(problem), _) if !in_doubt => ClientError::NotTrusted { call, detail: problem.to_owned() },
            (_, Some(last)) if !in_doubt && is_exhausted(last) => ClientError::refused(call, last),
            _ => {
                let last = last.map_or_else(|| "no response".into(), describe);
                ClientError::DeadlineExceeded { call, timeout, attempts, in_doubt, last }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;
    use crate::error::status_with;

    #[test]
    fn only_overload_or_a_full_round_of_gateways_causes_a_wait() {
        for (status, expected) in [
            (Status::unavailable(""), [0, 0, 5, 10]),
            (status_with(Code::ResourceExhausted, "DISK_FULL"), [5, 10, 20, 40]),
        ] {
            let mut attempts = Attempts::among(3);
            assert_eq!([(); 4].map(|()| attempts.failed(&status, Duration::ZERO, 1.0).as_millis()), expected);
        }
    }

    #[test]
    fn a_request_in_doubt_is_never_reported_as_refused() {
        let (busy, down) = (status_with(Code::ResourceExhausted, "DISK_FULL"), Status::unavailable(""));
        let table = [
            (false, Some("expired"), &down, "NotTrusted"),
            (false, None, &busy, "Refused"),
            (false, None, &down, "DeadlineExceeded"),
            (true, Some("expired"), &busy, "DeadlineExceeded"),
        ];
        for (in_doubt, tls_failure, last, expected) in table {
            let error =
                GivenUp { attempts: 1, in_doubt, tls_failure, last: Some(last) }.error("put", Duration::ZERO);
            assert!(format!("{error:?}").starts_with(expected), "{error:?}");
        }
    }
}
