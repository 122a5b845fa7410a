//! Gives handlers their caller's rights. Tells callers their own name and roles, so that the console offers
//! only what they may do.

use axum::Json;
use axum::extract::{FromRequestParts, Request};
use axum::http::request::Parts;
use axum::response::Response;
use evenkeel_api::caller as api;
use evenkeel_server::http::sender;
use evenkeel_transport::Role;

use super::grpc_problem;
use super::operation::{Operation, get};
use super::state::SharedState;
use crate::rights::Rights;

impl FromRequestParts<SharedState> for Rights {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, state: &SharedState) -> Result<Self, Response> {
        let rights = state.records.authentication.rights(&parts.extensions);
        rights.map_err(|denied| grpc_problem::response(&denied.into(), &parts.uri))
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
