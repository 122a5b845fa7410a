//! Traces for OpenTelemetry: a request's way through gateway, leader and followers.
//!
//! A sampled request has a [`TraceContext`], W3C's `traceparent`. Between processes this travels in headers,
//! which [`TraceLayer`] reads and [`current()`] provides. For writes it also travels at the end of the command
//! itself ([`command`]), which goes to the leader and then to the followers as part of the log. So requests
//! that are not sampled make neither frames nor logs any larger.
//!
//! Without the feature `otlp` there are no spans, and the calls below do nothing. With the feature, but no
//! collector configured, they only check one pointer.

pub mod command;
mod context;
mod current;
mod layer;
mod options;
#[cfg(feature = "otlp")]
mod resource;
#[cfg(feature = "otlp")]
#[path = "otlp.rs"]
mod spans;
#[cfg(not(feature = "otlp"))]
#[path = "no_spans.rs"]
mod spans;

pub use context::{TRACEPARENT, TraceContext};
pub use current::{current, event, note, within};
pub use layer::{TraceLayer, Traced};
pub use options::{TracesOptions, check_endpoint, check_ratio, redacted_endpoint};
pub use spans::{Kind, Span, begin, finish, is_on, start};

/// The sender of the spans, as collectors show it.
#[derive(Clone, Debug)]
pub struct Service {
    /// `service.name`.
    pub name: &'static str,
    /// `service.version`.
    pub version: &'static str,
    /// `service.instance.id`.
    pub instance: String,
}

/// Traces cannot be sent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("traces.endpoint = {endpoint:?}: {problem}")]
pub struct StartError {
    /// The endpoint, without any password.
    pub endpoint: String,
    /// The reason.
    pub problem: String,
}
