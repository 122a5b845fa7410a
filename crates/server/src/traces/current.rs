//! The span of the request that is being processed, for code that passes the request on.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::traces::context::TraceContext;
use crate::traces::spans::{Span, is_on};

struct Current {
    context: TraceContext,
    span: Mutex<Span>,
}

tokio::task_local! {
    static CURRENT: Arc<Current>;
}

/// Runs `work` as part of `span`, which ends with it. Before that, `record_outcome` is called with the
/// outcome.
pub async fn within<T>(
    mut span: Span,
    work: impl Future<Output = T>,
    record_outcome: impl FnOnce(&T, &mut Span),
) -> T {
    let Some(context) = span.context() else {
        let outcome = work.await;
        record_outcome(&outcome, &mut span);
        return outcome;
    };
    let current = Arc::new(Current { context, span: Mutex::new(span) });
    let outcome = CURRENT.scope(Arc::clone(&current), work).await;
    record_outcome(&outcome, &mut current.span.lock());
    outcome
}

/// Where the current request is in its trace. `None` if it is not sampled.
#[must_use]
pub fn current() -> Option<TraceContext> {
    if !is_on() {
        return None;
    }
    CURRENT.try_with(|current| current.context).ok()
}

/// Adds an attribute to the current request's span.
pub fn note(key: &'static str, value: impl Into<i64>) {
    if is_on() {
        let _ = CURRENT.try_with(|current| current.span.lock().set(key, value));
    }
}

/// Adds an event to the current request's span.
pub fn event(name: &'static str, detail: &'static str) {
    if is_on() {
        let _ = CURRENT.try_with(|current| current.span.lock().event(name, detail));
    }
}
