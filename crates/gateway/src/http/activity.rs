//! Shows the last hour's rates, latencies, lag, leaders and failovers.

use std::time::{Duration, SystemTime};

use axum::Json;
use axum::extract::State;
use axum::http::Uri;
use evenkeel_api::activity::Activity;

use super::api_error::ApiResult;
use super::errors::BAD_REQUEST;
use super::operation::{Operation, get, integer_from};
use super::query::Parameters;
use super::state::SharedState;
use crate::activity::SECONDS_KEPT;

pub(super) fn operations() -> Vec<Operation> {
    let seconds = integer_from(1).default(Some(SECONDS_KEPT.into()));
    vec![
        get("/cluster/v2/activity", show)
            .named("activity", "The last hour's rates, latencies, lag, leaders and failovers")
            .query("seconds", seconds, "How far to look back. An hour is kept")
            .json::<Activity>(200, "What this gateway has seen")
            .errors(&[BAD_REQUEST]),
    ]
}

async fn show(State(state): State<SharedState>, uri: Uri) -> ApiResult<Json<Activity>> {
    let seconds = Parameters::of(&uri, &["seconds"])?.number("seconds", SECONDS_KEPT)?;
    let span = Duration::from_secs(seconds.min(SECONDS_KEPT).into());
    Ok(Json(state.activity.last(span, SystemTime::now())))
}
