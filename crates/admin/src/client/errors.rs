//! Turns the admin API's error responses into failures, with remedies in terms of the command line.

use evenkeel_api::ownership::EscError;
use evenkeel_api::problem::{Cause, Problem, Reason};
use evenkeel_input::escape;
use http::Method;

use crate::client::http::HttpResponse;
use crate::failure::{EXIT_ALREADY_ACTIVE, EXIT_AUTH, Failure};

/// The response if it is a success, otherwise the failure that it reports.
pub fn accepted(url: &str, response: HttpResponse) -> Result<HttpResponse, Failure> {
    if response.status.is_success() {
        return Ok(response);
    }
    let message = if let Ok(Problem { cause, detail, .. }) = serde_json::from_slice(&response.body) {
        if cause.reason == Some(Reason::Active.into()) {
            // `evenkeel rebalance` knows nothing of a pool's rebalance.
            if url.contains("/v1/pools/") {
                return Err(Failure::new(EXIT_ALREADY_ACTIVE, escape(&detail)));
            }
            return Err(already_active(cause.rebalance_id));
        }
        if cause.reason == Some(Reason::ChangeActive.into()) {
            let remedy =
                "follow it with `evenkeel cluster status --watch`, or stop it with `evenkeel cluster cancel`";
            let change =
                cause.change_id.map_or_else(|| "another change".to_owned(), |id| format!("change {id}"));
            return Err(Failure::new(EXIT_ALREADY_ACTIVE, format!("{change} is running; {remedy}")));
        }
        with_command(&cause).unwrap_or(detail)
    } else if let Ok(EscError { error }) = serde_json::from_slice(&response.body) {
        error.error_message
    } else {
        describe_foreign_error(url, &response)
    };
    // It may quote the request.
    let message = escape(&message);
    Err(match response.status.as_u16() {
        400 => Failure::usage(message),
        401 | 403 => Failure::new(EXIT_AUTH, message),
        404 => Failure::not_found(message),
        409 => Failure::refused(message),
        // The request may have been carried out, or may still be.
        504 => Failure::timed_out(message),
        _ => Failure::unreachable(message),
    })
}

/// Describes an error that no gateway has written.
pub fn describe_foreign_error(url: &str, response: &HttpResponse) -> String {
    let cause = match response.status.as_u16() {
        502..=504 => "a proxy gets no response from its gateways",
        _ => "is that a gateway's API port?",
    };
    format!("{url} returned {}; {cause}", response.status)
}

/// Fails if a change got an error page from a proxy, which may have passed the request on.
pub fn reject_proxy_error(
    method: &Method,
    url: &str,
    response: HttpResponse,
) -> Result<HttpResponse, Failure> {
    let is_gateways = || {
        serde_json::from_slice::<Problem>(&response.body).is_ok()
            || serde_json::from_slice::<EscError>(&response.body).is_ok()
    };
    if method.is_safe() || !response.status.is_server_error() || is_gateways() {
        return Ok(response);
    }
    let status = response.status;
    Err(Failure::timed_out(format!(
        "{method} {url}: {status} from a proxy or another program, so the request may have been carried out"
    )))
}

/// Whether the server does not know the route, as opposed to the object that the request names.
pub fn lacks_route(response: &HttpResponse) -> bool {
    let problem = serde_json::from_slice::<Problem>(&response.body);
    response.status.as_u16() == 404 && !problem.is_ok_and(|problem| problem.cause.reason.is_some())
}

/// The failure for a response that [`lacks_route`].
pub fn missing_route(url: &str) -> Failure {
    Failure::refused(format!(
        "there is no {url}; if that is a gateway's API port, the servers are older than this program, which is release \
         {}: upgrade the servers first",
        env!("CARGO_PKG_VERSION")
    ))
}

/// A message that names a command where the gateway's names a route. `None` for other reasons.
fn with_command(cause: &Cause) -> Option<String> {
    Some(match cause.reason.as_ref()?.known()? {
        Reason::Paused => "ownership is paused; resume it with `evenkeel resume`".to_owned(),
        Reason::UnknownBroker => {
            format!("broker {} does not exist; `evenkeel status` lists those that do", cause.node_id?)
        }
        Reason::UnknownRun => format!(
            "run {} is not known; `evenkeel rebalance history` lists those that are",
            cause.rebalance_id?
        ),
        Reason::UnknownChange => {
            format!(
                "change {} is not known; `evenkeel cluster history` lists those that are",
                cause.change_id?
            )
        }
        Reason::PlanChanged => format!(
            "the plan is {} now: the cluster has changed since the dry run; review the new one with --dry-run",
            cause.plan.as_ref()?
        ),
        _ => return None,
    })
}

fn already_active(id: Option<u64>) -> Failure {
    let (run, show) = match id {
        Some(id) => (format!("rebalance {id}"), format!("status {id} --watch")),
        None => ("a rebalance".to_owned(), "status --watch".to_owned()),
    };
    let remedy =
        format!("follow it with `evenkeel rebalance {show}`, or stop it with `evenkeel rebalance cancel`");
    Failure::new(EXIT_ALREADY_ACTIVE, format!("{run} is running; {remedy}"))
}

#[cfg(test)]
mod tests {
    use http::StatusCode;

    use super::*;
    use crate::failure::{EXIT_UNREACHABLE, EXIT_USAGE};

    fn response(status: u16, body: &str) -> HttpResponse {
        HttpResponse {
            status: StatusCode::from_u16(status).unwrap(),
            headers: Default::default(),
            body: body.to_owned().into(),
        }
    }

    #[test]
    fn a_proxys_error_is_no_wrong_port() {
        for (status, cause) in [(504, "a proxy"), (404, "API port")] {
            assert!(describe_foreign_error("http://a:1", &response(status, "<html>")).contains(cause));
        }
    }

    #[test]
    fn only_a_gateway_can_refuse_a_change() {
        for (method, body, code) in [
            (Method::PUT, "<html>", Some(5)),
            (Method::GET, "<html>", None),
            (Method::PUT, r#"{"detail":"x"}"#, None),
        ] {
            let judged = reject_proxy_error(&method, "http://a:1", response(503, body));
            assert_eq!(judged.err().map(|failure| failure.code), code, "{method} {body}");
        }
    }

    #[test]
    fn error_responses_map_to_exit_codes() {
        let table = [
            (409, r#"{"detail":"x","reason":"ACTIVE","rebalanceId":17}"#, 7, "status 17 --watch"),
            (409, r#"{"detail":"x","reason":"ACTIVE"}"#, 7, "rebalance cancel"),
            (409, r#"{"detail":"ownership is paused","reason":"PAUSED"}"#, 3, "refused: ownership is paused"),
            (409, r#"{"detail":"the plan is b now","reason":"PLAN_CHANGED"}"#, 3, "the plan is b now"),
            (409, r#"{"detail":"x","reason":"PAUSED"}"#, 3, "`evenkeel resume`"),
            (409, r#"{"detail":"x","reason":"PLAN_CHANGED","plan":"b"}"#, 3, "--dry-run"),
            (400, r#"{"detail":"x","reason":"UNKNOWN_BROKER","nodeId":9}"#, 2, "`evenkeel status` lists"),
            (404, r#"{"detail":"x","reason":"UNKNOWN_RUN","rebalanceId":4}"#, 1, "rebalance history"),
            (400, r#"{"detail":"GET /cluster/v2/brokers lists"}"#, 2, "GET /cluster/v2/brokers lists"),
            (409, r#"{"detail":"as it is","reason":"FROM_THE_FUTURE"}"#, 3, "refused: as it is"),
            (503, r#"{"detail":"no broker can be reached"}"#, 3, "no broker"),
            (400, r#"{"detail":"partition 99 does not exist"}"#, 2, "partition 99"),
            (
                401,
                r#"{"detail":"no credentials; send a token","reason":"NO_CREDENTIALS"}"#,
                4,
                "no credentials",
            ),
            (403, r#"{"detail":"app has the role read and this needs operate"}"#, 4, "needs operate"),
            (404, r#"{"detail":"run 4 is not known"}"#, 1, "run 4"),
            (501, r#"{"error":{"error_code":501,"error_message":"one broker"}}"#, 3, "one broker"),
            (502, "<html>", 3, "http://a:1 returned 502"),
            (504, r#"{"detail":"the write may or may not have taken effect"}"#, 5, "may or may not"),
        ];
        for (status, body, code, said) in table {
            let failure = accepted("http://a:1", response(status, body)).unwrap_err();
            assert_eq!(failure.code, code, "{body}");
            assert!(failure.message.contains(said), "{failure}");
        }
        assert_eq!((EXIT_USAGE, EXIT_UNREACHABLE, EXIT_ALREADY_ACTIVE), (2, 3, 7));
        assert!(accepted("", response(202, "")).is_ok());
    }
}
