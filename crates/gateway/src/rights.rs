//! Checks keys against the prefixes of a caller's token. The names of pools count as keys.

use std::convert::Infallible;
use std::sync::Arc;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use evenkeel_protocol::v2::BatchOperation;
use evenkeel_protocol::v2::batch_operation::Operation;
use evenkeel_transport::{Admission, Caller, Denied, Role};
use tonic::{Extensions, Request};

use crate::refusals::Refusal;

/// How much of a key an error repeats.
const SHOWN_BYTES_MAX: usize = 100;

/// Without authentication, it allows everything.
#[derive(Clone, Default)]
pub(crate) struct Rights {
    caller: Option<Arc<Caller>>,
    admission: Option<Admission>,
}

impl Rights {
    pub(crate) fn of(extensions: &Extensions) -> Self {
        Self { caller: extensions.get().cloned(), admission: extensions.get().cloned() }
    }

    /// A call of a gRPC service on behalf of the same caller.
    pub(crate) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(caller) = &self.caller {
            request.extensions_mut().insert(Arc::clone(caller));
        }
        if let Some(admission) = &self.admission {
            request.extensions_mut().insert(admission.clone());
        }
        request
    }

    /// For a call that stays open: its token may have been revoked or changed.
    pub(crate) fn refresh(&mut self) -> Result<(), Denied> {
        if let Some(admission) = &self.admission {
            self.caller = admission.check()?;
        }
        Ok(())
    }

    /// Checks a key, or a prefix with all of its keys.
    pub(crate) fn check(&self, needs: Role, key: impl AsRef<[u8]>) -> Result<(), Refusal> {
        let key = key.as_ref();
        let Some(caller) = self.caller.as_ref().filter(|caller| !caller.prefixes.allow(needs, key)) else {
            return Ok(());
        };
        Err(caller
            .beyond_prefixes(format!("{needs} \"{}\"", key[..key.len().min(SHOWN_BYTES_MAX)].escape_ascii()))
            .into())
    }

    /// For each message of a watch.
    pub(crate) fn recheck(&mut self, prefix: impl AsRef<[u8]>) -> Result<(), Refusal> {
        match self.refresh() {
            // Only tokens can be revoked.
            Ok(()) | Err(Denied::CertificateExpired { .. }) => self.check(Role::Read, prefix),
            Err(denied) => Err(denied.into()),
        }
    }

    pub(crate) fn check_batch(&self, operations: &[BatchOperation]) -> Result<(), Refusal> {
        operations.iter().try_for_each(|operation| {
            let needs = if matches!(operation.operation, Some(Operation::Check(_))) {
                Role::Read
            } else {
                Role::Write
            };
            operation.key().map_or(Ok(()), |key| self.check(needs, key))
        })
    }
}

impl<S: Sync> FromRequestParts<S> for Rights {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(Self::of(&parts.extensions))
    }
}
