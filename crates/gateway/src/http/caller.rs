//! Tells callers their own name and roles, so that the console offers only what they may do.

use std::sync::Arc;

use axum::Json;
use axum::extract::Request;
use evenkeel_api::caller as api;
use evenkeel_server::http::sender;
use evenkeel_transport::{Caller, Role};

use super::operation::{Operation, get};

pub(super) fn operations() -> Vec<Operation> {
    vec![
        get("/cluster/v2/caller", show)
            .keyed()
            .named("caller", "The name and the roles of whoever asks")
            .json::<api::Caller>(200, "The caller"),
    ]
}

async fn show(request: Request) -> Json<api::Caller> {
    // The route needs a role, so the caller is unidentified only without authentication.
    let caller = request.extensions().get::<Arc<Caller>>();
    let has = |role: &Role| caller.is_none_or(|caller| caller.roles.include(*role));
    let roles = [Role::Read, Role::Write, Role::Operate].into_iter().filter(has);
    let (name, _) = sender(request.extensions());
    Json(api::Caller { name, roles: roles.map(|role| role.name().to_owned()).collect() })
}
