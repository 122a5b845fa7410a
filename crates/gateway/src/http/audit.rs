//! The middleware that records operator actions in the audit log, and the route that shows the log.

use axum::Json;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{Method, StatusCode, Uri, header};
use axum::middleware::Next;
use axum::response::Response;
use evenkeel_api::audit::AuditLog;
use evenkeel_api::problem::Cause;
use evenkeel_controller::audit::{Audit, ENTRIES_KEPT_MAX, Entry, REFUSED_WAIT, STORED_WAIT};

use super::actuator;
use super::api_error::{ApiError, ApiResult};
use super::errors::{BAD_REQUEST, ErrorDetail, STORE_ERRORS, in_format_of_path};
use super::operation::{Operation, get, integer_from};
use super::query::Parameters;
use super::rebalance::{REBALANCE_PATH, REBALANCE_STATUS};
use super::rules::{Action, Rules};
use super::state::{HttpState, SharedState};
use crate::admission::budget::Permit;
use crate::refusals::Refusal;

const LIMIT_DEFAULT: usize = 100;

pub(super) fn operations() -> Vec<Operation> {
    let limit = integer_from(1).maximum(Some(ENTRIES_KEPT_MAX)).default(Some(LIMIT_DEFAULT.into()));
    vec![
        get("/cluster/v2/audit", show)
            .under(Rules::role(evenkeel_transport::Role::Operate))
            .named("audit", "Operator actions, newest first")
            .query("limit", limit, "The most entries to return")
            .json::<AuditLog>(200, "The entries")
            .errors(&[BAD_REQUEST])
            .errors(STORE_ERRORS),
    ]
}

async fn show(State(state): State<SharedState>, uri: Uri) -> ApiResult<Json<AuditLog>> {
    let limit = limit(&uri).map_err(|refusal| ApiError::bad_request(refusal.to_string()))?;
    Ok(Json(AuditLog { entries: state.audit.newest(limit).await? }))
}

fn limit(uri: &Uri) -> Result<usize, Refusal> {
    let parse = |text: &str| text.parse().ok().filter(|limit| (1..=ENTRIES_KEPT_MAX).contains(limit));
    let limit =
        Parameters::of(uri, &["limit"])?.parsed("limit", &format!("1 to {ENTRIES_KEPT_MAX}"), parse)?;
    Ok(limit.map_or(LIMIT_DEFAULT, |limit| usize::try_from(limit).unwrap_or(usize::MAX)))
}

/// Marks a response whose action continues while its body is sent.
#[derive(Clone, Copy, Debug)]
pub(super) struct StartedOnly;

/// What an action concerned, if only its response can tell.
#[derive(Clone, Debug)]
pub(super) struct Subject {
    pub(super) target: Option<String>,
    pub(super) detail: String,
}

/// Runs an operator action, and records it.
pub(super) async fn record(
    state: &HttpState,
    action: Action,
    request: Request<Body>,
    next: Next,
) -> Response {
    let uri = request.uri().clone();
    let audit = state.audit.clone();
    let Some(permit) = state.permits.actions.try_acquire(1) else {
        let detail = format!("this action was not started: {}", state.permits.actions.refuse());
        if (request.method(), uri.path()) == (&Method::POST, actuator::REBALANCE_PATH) {
            tracing::warn!("rebalance refused: {detail}");
            return actuator::rebalance_refused();
        }
        return in_format_of_path(StatusCode::SERVICE_UNAVAILABLE, &uri, detail, Cause::default());
    };
    // If the client disconnects, this future is dropped, but the action runs to its end.
    let task = state.audit.actions.spawn(run_and_record(audit, permit, action, request, next));
    task.await.unwrap_or_else(|_| {
        let detail = "the gateway failed during this request, and its log says why; check what was done before you retry";
        in_format_of_path(StatusCode::INTERNAL_SERVER_ERROR, &uri, detail.to_owned(), Cause::default())
    })
}

async fn run_and_record(
    audit: Audit,
    _permit: Permit,
    action: Action,
    request: Request<Body>,
    next: Next,
) -> Response {
    let (who, source) = evenkeel_server::http::sender(request.extensions());
    let response = next.run(request).await;

    let (outcome, rebalance_id) = outcome(&response);
    let detail = response.extensions().get::<ErrorDetail>().map(|ErrorDetail(detail)| detail.clone());
    let subject = response.extensions().get::<Subject>().cloned();
    let (target, summary) = subject.map_or((action.target, None), |about| (about.target, Some(about.detail)));
    let entry = Entry {
        who,
        source: source.map(|source| source.to_string()),
        action: action.name.to_owned(),
        target,
        outcome,
        rebalance_id,
        detail: detail.or(summary),
        ..Entry::default()
    };
    let timeout = if response.status().is_success() { STORED_WAIT } else { REFUSED_WAIT };
    audit.record(entry, timeout).await;
    response
}

fn outcome(response: &Response) -> (String, Option<u64>) {
    let text = |name: &str| response.headers().get(name).and_then(|value| value.to_str().ok());
    let run = text(header::LOCATION.as_str())
        .and_then(|location| location.strip_prefix(REBALANCE_PATH)?.strip_prefix('/')?.parse().ok());
    let outcome = match (text(REBALANCE_STATUS), response.status()) {
        (Some(status), _) => status.to_owned(),
        (None, _) if response.extensions().get::<StartedOnly>().is_some() => "started".to_owned(),
        (None, status) if status.is_success() => "done".to_owned(),
        (None, status) if status.is_client_error() || status == StatusCode::NOT_IMPLEMENTED => {
            format!("refused ({})", status.as_u16())
        }
        // It is unknown whether it took effect.
        (None, status) => format!("failed ({})", status.as_u16()),
    };
    (outcome, run)
}

#[cfg(test)]
mod tests {
    use evenkeel_protocol::Dialer;
    use futures::StreamExt;
    use futures::stream::FuturesUnordered;
    use tonic::codegen::Service;

    use super::*;
    use crate::{InProcess, Options};

    #[tokio::test]
    async fn actions_in_flight_are_bounded() {
        let mut options = Options::default();
        // Nobody listens there, so anything that needs the system group has to wait.
        options.cluster.brokers = vec!["0=127.0.0.1:1".into()];
        let gateway = InProcess::start(&options, &Dialer::network()).unwrap();
        let mut api = gateway.api();
        let pause = |_| {
            let request = Request::put("/ESCManager/internal/ownership/pause").body(Body::empty());
            api.call(request.unwrap())
        };
        let mut pending: FuturesUnordered<_> = (0..=crate::http::state::ACTIONS_MAX).map(pause).collect();
        let first = pending.next().await.unwrap().unwrap();
        assert_eq!(first.status(), StatusCode::SERVICE_UNAVAILABLE);
        let detail = first.extensions().get::<ErrorDetail>().unwrap();
        assert!(detail.0.contains("256 operator actions in flight"), "{}", detail.0);

        let request = Request::post("/actuator/rebalance").body(Body::empty());
        let refused = gateway.monitoring().call(request.unwrap()).await.unwrap();
        assert_eq!(
            (refused.status().as_u16(), refused.headers()[REBALANCE_STATUS].to_str().unwrap()),
            (200, "refused")
        );
        assert!(axum::body::to_bytes(refused.into_body(), 1).await.unwrap().is_empty());
    }

    #[test]
    fn only_operator_actions_are_audited() {
        type Named = Option<(&'static str, Option<&'static str>)>;
        let table: [(Method, &str, Named); 15] = [
            (Method::GET, "/cluster/v2/rebalance", None),
            (Method::POST, "/cluster/v2/rebalance?dryRun=true", None),
            (Method::PUT, "/v2/records/k", None),
            (Method::DELETE, "/v2/records/k", None),
            (Method::POST, "/cluster/v2/partitions/0/verify", Some(("verify", Some("partition 0")))),
            (Method::POST, "/cluster/v2/rebalance?dryRun=false", Some(("rebalance", None))),
            (Method::POST, "/actuator/rebalance", Some(("rebalance", None))),
            (Method::DELETE, "/cluster/v2/rebalance", Some(("cancel", None))),
            (Method::DELETE, "/cluster/v2/rebalance/7", Some(("cancel", Some("rebalance 7")))),
            (Method::PUT, "/cluster/v2/brokers/1/drain", Some(("drain", Some("broker 1")))),
            (Method::DELETE, "/cluster/v2/brokers/1/drain", Some(("undrain", Some("broker 1")))),
            (Method::PUT, "/ESCManager/internal/ownership/rebalance", Some(("ownership-rebalance", None))),
            (Method::PUT, "/ESCManager/internal/ownership/pause", Some(("pause", None))),
            (Method::PUT, "/ESCManager/internal/ownership/resume", Some(("resume", None))),
            (Method::POST, "/something/new", None),
        ];
        for (method, path, expected) in table {
            let found = crate::http::routes::action(&method, &path.parse().unwrap());
            let found = found.map(|action| (action.name.to_owned(), action.target));
            let expected = expected.map(|(name, target)| (name.to_owned(), target.map(str::to_owned)));
            assert_eq!(found, expected, "{method} {path}");
        }
    }

    #[test]
    fn the_limit_is_between_1_and_1000() {
        let of = |text: &str| limit(&text.parse().unwrap());
        assert_eq!(of("/a"), Ok(100));
        assert_eq!(of("/a?limit=1000"), Ok(1000));
        for wrong in ["/a?limit=0", "/a?limit=1001", "/a?limit=", "/a?limit=x", "/a?limit=-1"] {
            assert!(of(wrong).unwrap_err().to_string().ends_with("write 1 to 1000"), "{wrong}");
        }
    }
}
