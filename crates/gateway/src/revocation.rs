//! Ends a stream when its caller's token is revoked, whether or not it has anything to send.

use evenkeel_transport::{Admission, Denied};
use futures::future::{BoxFuture, pending};
use futures::{FutureExt, Stream, StreamExt, stream};
use http::Extensions;

use crate::refusals::Refusal;

/// The revocation of one caller's token. Without authentication it never happens.
pub(crate) struct Revocation(pub(crate) Option<Admission>);

impl Revocation {
    /// Of the caller that the guard has put among a request's extensions.
    pub(crate) fn of(extensions: &Extensions) -> Self {
        Self(extensions.get().cloned())
    }

    pub(crate) fn happened(self) -> BoxFuture<'static, Denied> {
        match self.0 {
            Some(admission) => admission.revoked().boxed(),
            None => pending().boxed(),
        }
    }

    /// Ends a stream with the error that a new request would get.
    pub(crate) fn ending<T, E, S>(self, items: S) -> impl Stream<Item = Result<T, E>> + use<T, E, S>
    where
        S: Stream<Item = Result<T, E>> + Unpin,
        E: From<Refusal>,
    {
        let mut items = items.take_until(self.happened());
        stream::poll_fn(move |cx| {
            let next = items.poll_next_unpin(cx);
            next.map(|item| {
                item.or_else(|| items.take_result().map(|denied| Err(Refusal::Denied(denied).into())))
            })
        })
    }
}
