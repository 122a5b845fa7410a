//! How a call can fail, for a program to branch on and a person to act on.

use std::collections::HashMap;
use std::time::Duration;

use evenkeel_protocol::v1::WriteError;
use evenkeel_protocol::{ERROR_DOMAIN, could_not_connect};
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

const GATEWAY_IS_OLDER: &str = "the gateway is older than this client; upgrade the servers first";

/// Why a call failed, after every retry that could help.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ClientError {
    /// The text is not a gateway's address.
    #[error("gateway address {address:?}: {detail}; write host:port, for example 127.0.0.1:26500")]
    BadAddress {
        /// As given.
        address: String,
        /// What is wrong with it.
        detail: String,
    },
    /// No gateway accepted a connection.
    #[error("no gateway answers at {addresses} ({detail}); start it, or name another with --gateway")]
    Unreachable {
        /// Every address that was tried.
        addresses: String,
        /// The last connection error.
        detail: String,
    },
    /// At every gateway that could be reached, one side rejected the other's certificate, or the gateway
    /// speaks only TLS and this client does not. Nothing was done.
    #[error("{call}: {detail}")]
    NotTrusted {
        /// Which call.
        call: &'static str,
        /// What is wrong, with whose certificate if it is one, and the remedy.
        detail: String,
    },
    /// The call's deadline passed.
    #[error("{call}: no response within {timeout:?} after {attempts} attempts (last: {last})")]
    DeadlineExceeded {
        /// Which call.
        call: &'static str,
        /// Its deadline.
        timeout: Duration,
        /// How many times it was sent; 0 if it spent all its time waiting in this client.
        attempts: u32,
        /// Whether one of these attempts may have been carried out. If not, the call certainly did nothing.
        in_doubt: bool,
        /// How the last attempt failed.
        last: String,
    },
    /// The cluster refused the request. The code `UNIMPLEMENTED` means that the servers are older than this client.
    #[error("{call}: {0}", .refusal.message)]
    Refused {
        /// Which call.
        call: &'static str,
        /// The response.
        refusal: Box<Refusal>,
    },
}

/// A gateway's response that no retry would change, or that none has changed in time.
#[derive(Clone, Debug)]
pub struct Refusal {
    /// gRPC status code.
    pub code: Code,
    /// The gateway's message.
    pub message: String,
    /// Reason from `google.rpc.ErrorInfo`, empty when there was none.
    pub reason: String,
    /// Details from `google.rpc.ErrorInfo`.
    pub metadata: HashMap<String, String>,
}

impl ClientError {
    pub(crate) fn refused(call: &'static str, status: &Status) -> Self {
        if lacks_method(status) {
            return Self::own_refusal(call, Code::Unimplemented, "CLUSTER_VERSION_TOO_LOW", GATEWAY_IS_OLDER);
        }
        let info = status.get_details_error_info().filter(|info| info.domain == ERROR_DOMAIN);
        let (reason, metadata) = info.map(|info| (info.reason, info.metadata)).unwrap_or_default();
        let message = match status.message() {
            "" => status.code().description().to_owned(),
            message => message.to_owned(),
        };
        Self::Refused { call, refusal: Box::new(Refusal { code: status.code(), message, reason, metadata }) }
    }

    /// The cluster's refusal, if it answered with one.
    #[must_use]
    pub fn refusal(&self) -> Option<&Refusal> {
        match self {
            Self::Refused { refusal, .. } => Some(refusal),
            _ => None,
        }
    }

    /// gRPC code of the cluster's refusal, if there was one.
    #[must_use]
    pub fn code(&self) -> Option<Code> {
        self.refusal().map(|refusal| refusal.code)
    }

    /// Whether the cluster does not know the caller or does not allow the call, a certificate was rejected,
    /// or TLS was missing. Nothing was done then.
    #[must_use]
    pub fn is_about_credentials(&self) -> bool {
        matches!(self, Self::NotTrusted { .. })
            || matches!(self.code(), Some(Code::Unauthenticated | Code::PermissionDenied))
    }

    /// Whether a write's condition did not hold. Nothing was written then.
    #[must_use]
    pub fn is_precondition_failed(&self) -> bool {
        // A caller reads the record and tries again, which never gets past a fence.
        self.code() == Some(Code::FailedPrecondition)
            && !["FENCED", "KEY_LOCKED", "NOT_A_LOCK", "NOT_A_NUMBER", "OVERFLOW"]
                .iter()
                .any(|reason| self.has_reason(reason))
    }

    /// Whether a write was refused because its shard has passed to another owner. Nothing was written then.
    #[must_use]
    pub fn is_fenced(&self) -> bool {
        self.has_reason("FENCED")
    }

    /// The index of the operation whose condition has failed.
    pub(crate) fn failed_operation(&self) -> Option<usize> {
        self.refusal().filter(|_| self.is_precondition_failed())?.metadata.get("operation")?.parse().ok()
    }

    /// Numbers operations as the caller does, who knows nothing of the first `count`.
    pub(crate) fn without_first_operations(mut self, count: usize) -> Self {
        if let Self::Refused { refusal, .. } = &mut self
            && let Some(message) = renumbered(&refusal.message, count)
        {
            refusal.message = message;
        }
        self.map_operation(|index| index.saturating_sub(count))
    }

    /// Changes the index in the metadata.
    pub(crate) fn map_operation(mut self, change: impl FnOnce(usize) -> usize) -> Self {
        if let Self::Refused { refusal, .. } = &mut self
            && let Some(text) = refusal.metadata.get_mut("operation")
            && let Ok(index) = text.parse()
        {
            *text = change(index).to_string();
        }
        self
    }

    /// A lease has ended, and nothing was written.
    pub(crate) fn fenced(call: &'static str, message: &str) -> Self {
        Self::own_refusal(call, Code::FailedPrecondition, "FENCED", message)
    }

    fn own_refusal(call: &'static str, code: Code, reason: &str, message: &str) -> Self {
        let refusal = Refusal {
            code,
            message: message.to_owned(),
            reason: reason.to_owned(),
            metadata: HashMap::new(),
        };
        Self::Refused { call, refusal: Box::new(refusal) }
    }

    /// A call has waited in this client until its deadline.
    pub(crate) fn never_sent(call: &'static str, timeout: Duration, why: &str) -> Self {
        let last = format!("never sent: {why}");
        Self::DeadlineExceeded { call, timeout, attempts: 0, in_doubt: false, last }
    }

    /// The error of a write that was not sent, because the barrier before it has failed with this one.
    pub(crate) fn before_sending(self, timeout: Duration) -> Self {
        match self {
            Self::DeadlineExceeded { call, timeout, attempts: 1.., last, .. } => {
                let why = format!(
                    "an earlier write of this key may still be applied, and the request to prevent that has failed ({last})"
                );
                Self::never_sent(call, timeout, &why)
            }
            Self::Refused { call, refusal } if refusal.reason == "OUTCOME_UNKNOWN" => Self::never_sent(
                call,
                timeout,
                "the outcome of an earlier write of this key is still unknown",
            ),
            error => error,
        }
    }

    /// A wait that has changed nothing has reached its deadline.
    pub(crate) fn timed_out(call: &'static str, timeout: Duration, why: &str) -> Self {
        Self::DeadlineExceeded { call, timeout, attempts: 1, in_doubt: false, last: why.to_owned() }
    }

    /// The task that made a call has ended with its runtime.
    pub(crate) fn runtime_stopped(call: &'static str, timeout: Duration) -> Self {
        let last = "the runtime has stopped".to_owned();
        Self::DeadlineExceeded { call, timeout, attempts: 1, in_doubt: true, last }
    }

    pub(crate) fn has_reason(&self, reason: &str) -> bool {
        self.refusal().is_some_and(|refusal| refusal.reason == reason)
    }

    /// Whether a different write had been applied under this one's request id, as happens if a process is
    /// forked with its client. Nothing was written then; create a new client.
    #[must_use]
    pub fn is_request_id_reused(&self) -> bool {
        self.has_reason("REQUEST_ID_REUSED")
    }

    /// Whether nobody responded: the cluster, or the network path to it, is down.
    #[must_use]
    pub fn is_unreachable(&self) -> bool {
        matches!(self, Self::Unreachable { .. } | Self::DeadlineExceeded { .. })
    }

    /// Whether the same request may succeed later: it timed out, or the cluster had no capacity for it.
    #[must_use]
    pub fn may_pass(&self) -> bool {
        self.is_unreachable() || self.code() == Some(Code::ResourceExhausted)
    }

    /// Whether the write may have been applied. Only reading the record can tell.
    #[must_use]
    pub fn outcome_is_unknown(&self) -> bool {
        matches!(self, Self::DeadlineExceeded { in_doubt: true, .. }) || self.has_reason("OUTCOME_UNKNOWN")
    }
}

/// A gateway names an operation only at the start of a message. What follows may quote keys.
fn renumbered(message: &str, less: usize) -> Option<String> {
    let starts = ["precondition of operation ", "operation ", "operations["];
    let (start, rest) = starts.iter().find_map(|start| Some((start, message.strip_prefix(start)?)))?;
    let (index, rest) = rest.split_at(rest.find(|letter: char| !letter.is_ascii_digit())?);
    Some(format!("{start}{}{rest}", index.parse::<usize>().ok()?.checked_sub(less)?))
}

/// Whether repeating the request can help, and how long the gateway asks to wait first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Retry {
    Never,
    After(Option<Duration>),
}

/// Decides by the status alone. Every request may be repeated: reads change nothing and writes carry an id.
pub(crate) fn retry_advice(status: &Status) -> Retry {
    let asked = status.get_details_retry_info().and_then(|info| info.retry_delay);
    if asked.is_some() {
        return Retry::After(asked);
    }
    let is_lasting = match reason(status).as_deref() {
        // The first ends a watch that nobody has read for a while. After the second, the next connection presents
        // what the file holds now. The third says nothing about the request.
        Some("SLOW_WATCHER" | "CERTIFICATE_EXPIRED" | BROKER_MISBEHAVED) => false,
        _ => is_from_gateway(status) && !is_transient(status.code()),
    };
    if is_lasting { Retry::Never } else { Retry::After(None) }
}

/// The reason of a failure whose outcome the gateway does not know, although its code is not transient.
const BROKER_MISBEHAVED: &str = "BROKER_MISBEHAVED";

/// The reason that a gateway gives; `None` for a status that did not come from one.
fn reason(status: &Status) -> Option<String> {
    status.get_details_error_info().filter(|info| info.domain == ERROR_DOMAIN).map(|info| info.reason)
}

/// Whether a status is Evenkeel's word. A proxy may make up any other, even after the request was applied.
pub(crate) fn is_from_gateway(status: &Status) -> bool {
    reason(status).is_some() || lacks_method(status)
}

/// Whether a gateway does not know the method. tonic gives a proxy's HTTP 404 the same code.
fn lacks_method(status: &Status) -> bool {
    status.code() == Code::Unimplemented
        && reason(status).map_or_else(
            || http_status(status).is_none() && !connection_broke(status),
            |reason| reason == "UNKNOWN_METHOD",
        )
}

/// The status of a response that was no gRPC. tonic reports it only in its message.
fn http_status(status: &Status) -> Option<&str> {
    let marks = ["mapped from HTTP status code ", "while receiving response with status: "];
    marks.iter().find_map(|mark| status.message().split_once(mark)?.1.get(..3))
}

/// How an attempt has failed, for a message.
pub(crate) fn describe(status: &Status) -> String {
    match http_status(status) {
        Some("413") => "HTTP 413 from a proxy; lift its limit on the size of a request, such as nginx's \
                        client_max_body_size"
            .to_owned(),
        Some(code) => format!("HTTP {code} from a proxy, or from a port that does not serve gRPC"),
        None => format!("{:?}: {}", status.code(), status.message()),
    }
}

/// Whether a connection has outlived the certificate that it was opened with.
pub(crate) fn has_expired(status: &Status) -> bool {
    reason(status).as_deref() == Some("CERTIFICATE_EXPIRED")
}

/// Whether a stream was refused by a gateway that is isolated.
pub(crate) fn is_isolation(status: &Status) -> bool {
    reason(status).as_deref() == Some("NO_LEADER")
}

/// Whether a stream that ended with this status has had a response to every request that its gateway has started. That
/// holds when the gateway ends it, unless the client has read nothing.
pub(crate) fn has_answered_all(status: &Status) -> bool {
    reason(status).is_some_and(|reason| reason != "ANSWERS_UNTAKEN")
}

/// Whether the connection broke: a status with a source was created on this side, by a broken connection.
pub(crate) fn connection_broke(status: &Status) -> bool {
    std::error::Error::source(status).is_some()
}

/// Whether a gateway is out of capacity.
pub(crate) fn is_exhausted(status: &Status) -> bool {
    status.code() == Code::ResourceExhausted && is_from_gateway(status)
}

/// Whether the attempt timed out, at the client, the connection or the gateway.
pub(crate) fn is_timeout(status: &Status) -> bool {
    matches!(status.code(), Code::DeadlineExceeded | Code::Cancelled)
        || matches!(reason(status).as_deref(), Some("NO_ANSWER" | "OUTCOME_UNKNOWN"))
}

/// Whether a request was refused before its message was read.
fn is_rejected_unread(status: &Status) -> bool {
    matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied | Code::Unimplemented)
        && is_from_gateway(status)
}

/// Whether the request itself was judged, so that every attempt had the same result. Any other refusal says nothing
/// about an earlier attempt.
pub(crate) fn is_verdict(status: &Status) -> bool {
    let is_about_request =
        matches!(status.code(), Code::FailedPrecondition | Code::InvalidArgument | Code::NotFound);
    reason(status).is_some_and(|reason| is_about_request || reason == "POSITION_NOT_AVAILABLE")
}

/// Whether a call that ended with this status certainly did nothing.
pub(crate) fn did_nothing(status: &Status) -> bool {
    could_not_connect(status)
        // This reason ends a stream that has writes in flight.
        || is_exhausted(status) && reason(status).as_deref() != Some("ANSWERS_UNTAKEN")
        || is_rejected_unread(status)
        || matches!(reason(status).as_deref(), Some("NO_LEADER" | "NO_TOPOLOGY" | "RESTORING" | "STOPPING"))
}

/// How the errors of a batch begin the names of its first operation's fields. Those of a put or a delete do not.
pub(crate) const ONLY_OPERATION: &str = "operations[0].";

/// The status that a separate call would have got for a request on a stream. `prefix` is left out of the names of fields.
pub(crate) fn status_of_write(error: WriteError, prefix: &str) -> Status {
    let WriteError { code, message, reason, mut metadata, retry_after_ms } = error;
    metadata.values_mut().for_each(|value| *value = value.replace(prefix, ""));
    let mut details = ErrorDetails::with_error_info(reason, ERROR_DOMAIN, metadata);
    if let Some(after) = retry_after_ms {
        details.set_retry_info(Some(Duration::from_millis(after.into())));
    }
    Status::with_error_details(code.into(), message.replace(prefix, ""), details)
}

/// Whether something that failed with this code may succeed later.
fn is_transient(code: Code) -> bool {
    matches!(code, Code::Unavailable | Code::DeadlineExceeded | Code::Aborted | Code::Cancelled)
}

/// A status as a gateway sends it.
#[cfg(test)]
pub(crate) fn status_with(code: Code, reason: &str) -> Status {
    Status::with_error_details(code, "", ErrorDetails::with_error_info(reason, ERROR_DOMAIN, HashMap::new()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_a_retry_can_cure_is_retried() {
        let cases = [
            (Status::unavailable("moving"), Retry::After(None)),
            (Status::deadline_exceeded("slow"), Retry::After(None)),
            (Status::aborted("leader changed"), Retry::After(None)),
            (status_with(Code::FailedPrecondition, "PRECONDITION_FAILED"), Retry::Never),
            (status_with(Code::Internal, BROKER_MISBEHAVED), Retry::After(None)),
            (Status::failed_precondition("a proxy"), Retry::After(None)),
            (Status::unimplemented(""), Retry::Never),
            (
                Status::unimplemented("grpc-status header missing, mapped from HTTP status code 404"),
                Retry::After(None),
            ),
            (broken(Code::Internal), Retry::After(None)),
            (broken(Code::ResourceExhausted), Retry::After(None)),
            (broken(Code::Unknown), Retry::After(None)),
            (Status::unknown("no status at the end of the answer"), Retry::After(None)),
            (status_with(Code::Unknown, "OUTCOME_UNKNOWN"), Retry::Never),
            (status_with(Code::ResourceExhausted, "SLOW_WATCHER"), Retry::After(None)),
            (status_with(Code::Unauthenticated, "CERTIFICATE_EXPIRED"), Retry::After(None)),
            (status_with(Code::Unauthenticated, "UNKNOWN_TOKEN"), Retry::Never),
            (status_with(Code::InvalidArgument, "REQUEST_ID_REUSED"), Retry::Never),
            (status_with(Code::Unimplemented, "CLUSTER_VERSION_TOO_LOW"), Retry::Never),
        ];
        for (status, expected) in cases {
            assert_eq!(retry_advice(&status), expected, "{status}");
        }
    }

    #[test]
    fn the_checks_of_locks_are_not_counted_as_operations() {
        for (sent, shown) in [
            ("precondition of operation 11 does not hold", "precondition of operation 9 does not hold"),
            ("operation 11: the sum", "operation 9: the sum"),
            ("operations[11].value is 11 bytes", "operations[9].value is 11 bytes"),
            ("the key \"operation 11\"", "the key \"operation 11\""),
        ] {
            let metadata = [("operation".to_owned(), "11".to_owned())].into();
            let error = WriteError {
                code: Code::Aborted.into(),
                message: sent.to_owned(),
                metadata,
                ..WriteError::default()
            };
            let error =
                ClientError::refused("write", &status_of_write(error, "")).without_first_operations(2);
            let refusal = error.refusal().unwrap();
            assert_eq!((refusal.message.as_str(), refusal.metadata["operation"].as_str()), (shown, "9"));
        }
    }

    #[test]
    fn timeouts_are_recognized() {
        let table = [
            (Status::cancelled("Timeout expired"), true),
            (Status::deadline_exceeded("no response within 2s"), true),
            (status_with(Code::Unavailable, "NO_ANSWER"), true),
            (status_with(Code::Aborted, "OUTCOME_UNKNOWN"), true),
            (status_with(Code::Unavailable, "NO_LEADER"), false),
            (status_with(Code::ResourceExhausted, "TOO_MANY_IN_FLIGHT"), false),
            (Status::unavailable("connection refused"), false),
        ];
        for (status, expected) in table {
            assert_eq!(is_timeout(&status), expected, "{status}");
        }
    }

    /// A status as a broken connection produces it.
    fn broken(code: Code) -> Status {
        let mut status = Status::new(code, "broken");
        status.set_source(std::sync::Arc::new(std::io::Error::other("reset")));
        status
    }

    #[test]
    fn only_explicit_refusals_rule_out_a_write() {
        let certain = [
            status_with(Code::ResourceExhausted, "DISK_FULL"),
            status_with(Code::PermissionDenied, "FORBIDDEN"),
            status_with(Code::Unavailable, "NO_LEADER"),
        ];
        let doubtful = [
            Status::unavailable("a proxy"),
            Status::permission_denied("a proxy"),
            Status::resource_exhausted("a proxy"),
            status_with(Code::Unavailable, "NO_ANSWER"),
            status_with(Code::ResourceExhausted, "ANSWERS_UNTAKEN"),
            broken(Code::ResourceExhausted),
            broken(Code::Unknown),
        ];
        assert!(certain.iter().all(did_nothing) && !doubtful.iter().any(did_nothing));
    }

    #[test]
    fn retry_info_makes_any_status_retryable() {
        let delay = Duration::from_millis(40);
        let details = ErrorDetails::with_retry_info(Some(delay));
        let status = Status::with_error_details(Code::ResourceExhausted, "overloaded", details);
        assert_eq!(retry_advice(&status), Retry::After(Some(delay)));
    }

    #[test]
    fn a_refusal_carries_reason_and_details_of_our_domain_only() {
        let metadata = HashMap::from([("first_available_position".to_owned(), "17".to_owned())]);
        for (domain, reason) in [(ERROR_DOMAIN, "POSITION_GONE"), ("elsewhere", "")] {
            let details = ErrorDetails::with_error_info("POSITION_GONE", domain, metadata.clone());
            let status = Status::with_error_details(Code::OutOfRange, "too old", details);
            let error = ClientError::refused("watch", &status);
            assert_eq!(error.refusal().unwrap().reason, reason);
            assert_eq!(error.to_string(), "watch: too old");
        }
    }

    #[test]
    fn a_write_behind_a_failed_barrier_has_made_no_attempt() {
        let (call, timeout, last) = ("put", Duration::from_secs(1), "late".to_owned());
        let barrier = ClientError::DeadlineExceeded { call, timeout, attempts: 1, in_doubt: true, last };
        let error = barrier.before_sending(timeout);
        assert!(matches!(error, ClientError::DeadlineExceeded { attempts: 0, .. }), "{error}");
        assert!(!error.outcome_is_unknown());
    }
}
