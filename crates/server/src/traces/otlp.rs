//! Creates spans with OpenTelemetry's own crates and sends them as OTLP over gRPC.
//!
//! Spans are begun and ended explicitly, and their parent is passed in. On its way a write passes through
//! queues, frames and the polls of other tasks, where a thread's "current span" would belong to another
//! request. Finished spans wait in a bounded queue for the exporter's own thread. While the queue is full,
//! spans are dropped; requests are never held up.

use std::sync::OnceLock;
use std::time::Duration;

use opentelemetry::trace::{
    Span as _, SpanContext, SpanId, SpanKind, Status, TraceContextExt, TraceFlags, TraceId, TraceState,
    Tracer, TracerProvider,
};
use opentelemetry::{Context, KeyValue};
use opentelemetry_otlp::{SpanExporter, WithExportConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{
    BatchConfigBuilder, BatchSpanProcessor, Sampler, SdkTracer, SdkTracerProvider, Span as SdkSpan,
};

use crate::traces::context::TraceContext;
use crate::traces::{Service, StartError, TracesOptions, resource};

/// Most spans that wait to be sent. Any more are dropped.
const QUEUE_SPANS_MAX: usize = 8_192;
/// How long a span waits so that others can be sent with it.
const SEND_AFTER: Duration = Duration::from_secs(1);
/// How long the collector may take to accept a batch.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a stopping process waits for the last batch.
const FINISH_TIMEOUT: Duration = Duration::from_secs(2);

static TRACER: OnceLock<(SdkTracerProvider, SdkTracer)> = OnceLock::new();

/// What a span represents.
#[derive(Clone, Copy, Debug)]
pub enum Kind {
    /// A request from another process.
    Server,
    /// Work inside this process.
    Internal,
}

/// One part of a request's way. Ends on drop. Empty if the request is not sampled.
#[derive(Debug)]
pub struct Span(Option<Box<SdkSpan>>);

/// Whether requests are traced.
#[must_use]
pub fn is_on() -> bool {
    TRACER.get().is_some()
}

/// From now on spans go to the collector, if the options name one. This covers the requests that their
/// callers sampled, and this share of the requests that arrive without a trace. Must be called within a Tokio
/// runtime; only the first call has an effect.
///
/// # Errors
/// If the endpoint is not valid.
pub fn start(options: &TracesOptions, sample_ratio: f64, service: Service) -> Result<(), StartError> {
    if options.endpoint.is_empty() || is_on() {
        return Ok(());
    }
    let exporter = SpanExporter::builder()
        .with_tonic()
        .with_endpoint(&options.endpoint)
        .with_timeout(SEND_TIMEOUT)
        .build()
        .map_err(|error| StartError {
            endpoint: super::redacted_endpoint(&options.endpoint),
            problem: error.to_string(),
        })?;
    let batches = BatchConfigBuilder::default()
        .with_max_queue_size(QUEUE_SPANS_MAX)
        .with_scheduled_delay(SEND_AFTER)
        .build();
    let attributes = resource::attributes(service, |name| std::env::var(name).ok());
    let attributes = attributes.into_iter().map(|(key, value)| KeyValue::new(key, value));
    let resource = Resource::builder_empty().with_attributes(attributes).build();
    let provider = SdkTracerProvider::builder()
        .with_span_processor(BatchSpanProcessor::builder(exporter).with_batch_config(batches).build())
        .with_sampler(Sampler::ParentBased(Box::new(Sampler::TraceIdRatioBased(sample_ratio))))
        .with_resource(resource)
        .build();
    let tracer = provider.tracer("evenkeel");
    let _ = TRACER.set((provider, tracer));
    Ok(())
}

/// Sends the waiting spans before the process exits. Blocks for two seconds at most.
pub fn finish() {
    if let Some((provider, _)) = TRACER.get() {
        // If the collector is down, these spans are lost, and there is nowhere left to report that.
        let _ = provider.shutdown_with_timeout(FINISH_TIMEOUT);
    }
}

/// Begins a span below `parent`. Without a parent it begins a new trace, if sampling picks this request.
pub fn begin(name: impl FnOnce() -> String, kind: Kind, parent: Option<TraceContext>) -> Span {
    let Some((_, tracer)) = TRACER.get() else { return Span(None) };
    if parent.is_some_and(|parent| !parent.sampled) {
        return Span(None);
    }
    let above = parent.map_or_else(Context::new, |parent| {
        Context::new().with_remote_span_context(SpanContext::new(
            TraceId::from_bytes(parent.trace_id),
            SpanId::from_bytes(parent.span_id),
            TraceFlags::SAMPLED,
            true,
            TraceState::default(),
        ))
    });
    let kind = match kind {
        Kind::Server => SpanKind::Server,
        Kind::Internal => SpanKind::Internal,
    };
    let span = tracer.span_builder(name()).with_kind(kind).start_with_context(tracer, &above);
    Span(span.is_recording().then(|| Box::new(span)))
}

impl Span {
    /// The span's place in the trace.
    #[must_use]
    pub fn context(&self) -> Option<TraceContext> {
        let context = self.0.as_ref()?.span_context();
        Some(TraceContext {
            trace_id: context.trace_id().to_bytes(),
            span_id: context.span_id().to_bytes(),
            sampled: true,
        })
    }

    /// Adds an attribute.
    pub fn set(&mut self, key: &'static str, value: impl Into<i64>) {
        if let Some(span) = &mut self.0 {
            span.set_attribute(KeyValue::new(key, value.into()));
        }
    }

    /// Adds an event that happens now.
    pub fn event(&mut self, name: &'static str, detail: &'static str) {
        if let Some(span) = &mut self.0 {
            span.add_event(name, vec![KeyValue::new("detail", detail)]);
        }
    }

    /// Marks the span as failed.
    pub fn fail(&mut self, why: impl FnOnce() -> String) {
        if let Some(span) = &mut self.0 {
            span.set_status(Status::error(why()));
        }
    }
}
