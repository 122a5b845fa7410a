//! Names and help texts of this crate's metrics.

use std::time::{SystemTime, UNIX_EPOCH};

use metrics::{Counter, counter, gauge};

evenkeel_protocol::metric_table! {
    gauge CERTIFICATE_EXPIRY = "evenkeel_certificate_expiry_timestamp_seconds",
        "When a certificate that this process uses expires, in Unix time: its own, or the earliest of the CA's.";
    counter RELOADS = "evenkeel_security_reloads_total", "Reloads of changed certificate or token files, by outcome.";
    counter CONNECTIONS_REFUSED = "evenkeel_tls_connections_refused_total", "Connections refused by TLS, by reason.";
    counter REQUESTS_DENIED = "evenkeel_requests_denied_total", "Requests without sufficient credentials, by reason.";
}

pub(crate) fn set_certificate_expiry(certificate: &'static str, at: SystemTime) {
    let seconds = at.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
    gauge!(CERTIFICATE_EXPIRY, "certificate" => certificate).set(seconds);
}

pub(crate) fn reloads(what: &'static str, outcome: &'static str) -> Counter {
    counter!(RELOADS, "what" => what, "outcome" => outcome)
}

pub(crate) fn connections_refused(reason: &'static str) -> Counter {
    counter!(CONNECTIONS_REFUSED, "reason" => reason)
}

pub(crate) fn requests_denied(reason: &'static str) -> Counter {
    counter!(REQUESTS_DENIED, "reason" => reason)
}
