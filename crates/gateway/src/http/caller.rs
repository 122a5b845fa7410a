//! Gives handlers their caller's rights. Tells callers their own name and roles, so that the console offers
//! only what they may do.

use axum::Json;
use axum::body::Bytes;
use axum::extract::{FromRequest, FromRequestParts, Request};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Uri};
use axum::response::Response;
use evenkeel_api::caller as api;
use evenkeel_server::http::sender;
use evenkeel_transport::Role;

use super::api_error::{ApiError, ApiResult};
use super::operation::{Operation, get};
use super::state::SharedState;
use crate::refusals::Refusal;
use crate::rights::{Rights, names_restore};

impl FromRequestParts<SharedState> for Rights {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &SharedState) -> ApiResult<Self> {
        let mut rights = state.records.authentication.rights(&parts.extensions).map_err(Refusal::from)?;
        rights.is_restore = names_restore(&parts.headers);
        Ok(rights)
    }
}

/// A whole request to a route that checks keys against its caller's rights.
pub(super) struct KeyedCall {
    pub(super) state: SharedState,
    pub(super) rights: Rights,
    pub(super) uri: Uri,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
}

impl FromRequest<SharedState> for KeyedCall {
    type Rejection = Response;

    async fn from_request(request: Request, state: &SharedState) -> Result<Self, Response> {
        let (rights, uri, headers, body) =
            <(Rights, Uri, HeaderMap, Bytes)>::from_request(request, state).await?;
        Ok(Self { state: state.clone(), rights, uri, headers, body })
    }
}

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/cluster/v2/caller", show)
            .keyed()
            .named("caller", "The name, roles and prefixes of whoever asks")
            .json::<api::Caller>(200, "The caller"),
    ]
}

async fn show(rights: Rights, request: Request) -> Json<api::Caller> {
    let roles = [Role::Read, Role::Write, Role::Operate].into_iter().filter(|role| rights.has_role(*role));
    let (name, _) = sender(request.extensions());
    let roles = roles.map(|role| role.name().to_owned()).collect();
    Json(api::Caller { name, roles, prefixes: rights.prefixes() })
}
