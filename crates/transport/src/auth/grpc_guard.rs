//! Authenticates and authorizes gRPC calls, once per call and without reading their messages.

use std::collections::HashMap;
use std::future::{Ready, ready};
use std::sync::Arc;
use std::task::{Context, Poll};

use evenkeel_protocol::ERROR_DOMAIN;
use futures::future::Either;
use http::{HeaderMap, Request, Response, header};
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};
use tower::{Layer, Service};

use super::caller::{Caller, Denied};
use super::connection::Connection;
use super::guard::{Guard, Need};

/// A layer for a tonic server. Without a guard it only passes calls on.
#[derive(Clone)]
pub struct GrpcGuard {
    guard: Option<Arc<Guard>>,
    need: fn(&str) -> Need,
    stays_open: fn(&str) -> bool,
}

/// What a call was admitted with. Calls that stay open carry it among their extensions, because tokens may be
/// revoked and certificates may expire in the meantime.
#[derive(Clone, Debug)]
pub struct Admission {
    guard: Arc<Guard>,
    need: Need,
    authorization: HeaderMap,
    connection: Option<Arc<Connection>>,
}

impl Admission {
    /// For a request that was admitted with these headers.
    #[must_use]
    pub fn new(
        guard: &Arc<Guard>,
        need: Need,
        headers: &HeaderMap,
        connection: Option<Arc<Connection>>,
    ) -> Self {
        let authorization = headers
            .get(header::AUTHORIZATION)
            .map(|given| (header::AUTHORIZATION, given.clone()))
            .into_iter()
            .collect();
        Self { guard: Arc::clone(guard), need, authorization, connection }
    }

    /// Checks whether the call would still be admitted now.
    ///
    /// # Errors
    /// If it would not. The refusal has been counted.
    pub fn check(&self) -> Result<Option<Arc<Caller>>, Denied> {
        self.guard.admit(self.need, &self.authorization, self.connection.as_deref())
    }

    /// Returns once the call's token is revoked, has left the file, or has lost the call's role. That may be at once.
    pub async fn revoked(self) -> Denied {
        let mut changes = self.guard.history().changes.subscribe();
        loop {
            match self.check() {
                // Only tokens can be revoked.
                Ok(_) | Err(Denied::CertificateExpired { .. }) => {}
                Err(denied) => return denied,
            }
            // The guard holds the sender, so the channel stays open.
            let _ = changes.changed().await;
        }
    }
}

impl GrpcGuard {
    /// `need` returns what a call requires, from its path `/package.Service/Method`.
    #[must_use]
    pub fn new(guard: Option<Arc<Guard>>, need: fn(&str) -> Need) -> Self {
        Self { guard, need, stays_open: |_| false }
    }

    /// Calls for whose path `stays_open` returns true get an [`Admission`], to check as they go on.
    #[must_use]
    pub fn with_admissions(self, stays_open: fn(&str) -> bool) -> Self {
        Self { stays_open, ..self }
    }
}

impl<S> Layer<S> for GrpcGuard {
    type Service = Guarded<S>;

    fn layer(&self, inner: S) -> Guarded<S> {
        Guarded { inner, guard: self.clone() }
    }
}

/// A service behind the guard.
#[derive(Clone)]
pub struct Guarded<S> {
    inner: S,
    guard: GrpcGuard,
}

impl<S, B, R> Service<Request<B>> for Guarded<S>
where
    S: Service<Request<B>, Response = Response<R>>,
    R: Default,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Either<S::Future, Ready<Result<S::Response, S::Error>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<B>) -> Self::Future {
        let need = |request: &Request<B>| (self.guard.need)(request.uri().path());
        let Some(guard) = &self.guard.guard else {
            // Without authentication every caller counts as authenticated, except on anonymous routes.
            if let Some(connection) = request.extensions().get::<Arc<Connection>>()
                && connection.has_errors()
                && need(&request) != Need::Nothing
            {
                connection.reset_errors();
            }
            return Either::Left(self.inner.call(request));
        };
        let need = need(&request);
        let connection = request.extensions().get::<Arc<Connection>>().cloned();
        match guard.admit(need, request.headers(), connection.as_deref()) {
            Ok(caller) => {
                if let (Some(_), Some(connection)) = (&caller, &connection) {
                    connection.reset_errors();
                }
                if (self.guard.stays_open)(request.uri().path()) {
                    let admission = Admission::new(guard, need, request.headers(), connection);
                    request.extensions_mut().insert(admission);
                }
                if let Some(caller) = caller {
                    request.extensions_mut().insert(caller);
                }
                Either::Left(self.inner.call(request))
            }
            Err(denied) => {
                if let Some(connection) = connection {
                    connection.count_error();
                }
                Either::Right(ready(Ok(Status::from(denied).into_http())))
            }
        }
    }
}

impl From<Denied> for Status {
    fn from(denied: Denied) -> Self {
        let code = if denied.is_forbidden() { Code::PermissionDenied } else { Code::Unauthenticated };
        let mut metadata = HashMap::new();
        if let Denied::Forbidden { name, has, needs } = &denied {
            metadata = [("caller", name.clone()), ("roles", has.to_string()), ("needs", needs.to_string())]
                .map(|(key, value)| (key.to_owned(), value))
                .into();
        }
        let details = ErrorDetails::with_error_info(denied.reason(), ERROR_DOMAIN, metadata);
        Status::with_error_details(code, denied.to_string(), details)
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use futures::FutureExt;

    use super::*;
    use crate::auth::connection::ERRORS_MAX;
    use crate::auth::tokens::hashed;
    use crate::roles::{Role, Roles};

    #[test]
    fn too_many_denials_close_an_unauthenticated_connection() {
        let tokens = format!("ops operate {}\n", hashed("right")).parse().unwrap();
        let guard = Arc::new(Guard::new(Some(tokens), false, Vec::new()));
        let inner = tower::service_fn(|_: Request<()>| ready(Ok::<_, Infallible>(Response::new(()))));
        let mut service = GrpcGuard::new(Some(guard), |_| Need::Role(Role::Read)).layer(inner);
        let connection = Arc::new(Connection::new(None, None));
        let mut goes_on_after = |token: &str| {
            let mut request = Request::new(());
            request.headers_mut().insert(header::AUTHORIZATION, format!("Bearer {token}").parse().unwrap());
            request.extensions_mut().insert(Arc::clone(&connection));
            service.call(request).now_or_never().unwrap().unwrap();
            connection.check_errors().is_ok()
        };
        for _ in 0..2 {
            assert!((0..ERRORS_MAX).all(|_| goes_on_after("wrong")));
            assert!(goes_on_after("right"));
        }
        assert!((0..ERRORS_MAX).all(|_| goes_on_after("wrong")));
        assert!(!goes_on_after("wrong"));
    }

    #[test]
    fn without_authentication_role_calls_reset_the_error_count() {
        let need = |path: &str| if path == "/Health/Check" { Need::Nothing } else { Need::Role(Role::Read) };
        let inner = tower::service_fn(|_: Request<()>| ready(Ok::<_, Infallible>(Response::new(()))));
        let mut service = GrpcGuard::new(None, need).layer(inner);
        for (path, goes_on) in [("/Records/Get", true), ("/Health/Check", false)] {
            let connection = Arc::new(Connection::new(None, None));
            (0..=ERRORS_MAX).for_each(|_| connection.count_error());
            let mut request = Request::get(path).body(()).unwrap();
            request.extensions_mut().insert(Arc::clone(&connection));
            service.call(request).now_or_never().unwrap().unwrap();
            assert_eq!(connection.check_errors().is_ok(), goes_on, "{path}");
        }
    }

    #[test]
    fn an_open_call_learns_that_its_token_has_lost_its_role() {
        let file = |role: &str| format!("ops {role} {}\n", hashed("right")).parse().unwrap();
        let guard = Arc::new(Guard::new(Some(file("operate")), false, Vec::new()));
        let headers = HeaderMap::from_iter([(header::AUTHORIZATION, "Bearer right".parse().unwrap())]);
        let mut revoked = Admission::new(&guard, Need::Role(Role::Read), &headers, None).revoked().boxed();
        assert_eq!((&mut revoked).now_or_never(), None);
        guard.history().merge(&[hashed("another")]);
        guard.replace_tokens(file("read"));
        assert_eq!((&mut revoked).now_or_never(), None);
        guard.replace_tokens(file("metrics"));
        assert_eq!(revoked.now_or_never().unwrap().reason(), "FORBIDDEN");
    }

    #[test]
    fn a_denied_call_carries_its_reason() {
        let status = Status::from(Denied::NoCredentials { accepts_certificates: true });
        assert_eq!(status.code(), Code::Unauthenticated);
        assert_eq!(status.get_details_error_info().unwrap().reason, "NO_CREDENTIALS");
        let has = Roles::default().with(Role::Read);
        let status = Status::from(Denied::Forbidden { name: "app".into(), has, needs: Role::Write });
        assert_eq!(status.code(), Code::PermissionDenied);
        let info = status.get_details_error_info().unwrap();
        assert_eq!((info.domain.as_str(), info.reason.as_str()), (ERROR_DOMAIN, "FORBIDDEN"));
        assert_eq!((info.metadata["roles"].as_str(), info.metadata["needs"].as_str()), ("read", "write"));
    }
}
