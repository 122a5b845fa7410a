//! Replaces the spans if the feature is off, and does nothing.

use crate::traces::context::TraceContext;
use crate::traces::{Service, StartError, TracesOptions};

/// What a span represents.
#[derive(Clone, Copy, Debug)]
pub enum Kind {
    /// A request from another process.
    Server,
    /// Work inside this process.
    Internal,
}

/// Not a span.
#[derive(Debug)]
pub struct Span;

/// Whether requests are traced. Never, in this build.
#[must_use]
pub fn is_on() -> bool {
    false
}

/// Refuses to send traces.
///
/// # Errors
/// If an endpoint to send them to is configured.
pub fn start(options: &TracesOptions, _sample_ratio: f64, _service: Service) -> Result<(), StartError> {
    if options.endpoint.is_empty() {
        return Ok(());
    }
    Err(StartError {
        endpoint: super::redacted_endpoint(&options.endpoint),
        problem: "this program was built without traces; leave it empty, or build with --features traces"
            .into(),
    })
}

/// There is nothing left to send.
pub fn finish() {}

/// Begins nothing.
pub fn begin(_name: impl FnOnce() -> String, _kind: Kind, _parent: Option<TraceContext>) -> Span {
    Span
}

impl Span {
    /// There is no trace to have a place in.
    #[must_use]
    pub fn context(&self) -> Option<TraceContext> {
        None
    }

    /// Does nothing.
    pub fn set(&mut self, _key: &'static str, _value: impl Into<i64>) {}

    /// Does nothing.
    pub fn event(&mut self, _name: &'static str, _detail: &'static str) {}

    /// Does nothing.
    pub fn fail(&mut self, _why: impl FnOnce() -> String) {}
}
