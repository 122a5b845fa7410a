//! How long the certificates of gateways and brokers are still valid.

use std::time::{Duration, SystemTime};

use evenkeel_transport::{Certificate, Shown};

use super::{Finding, Level};
use crate::cluster::connection::Connection;

/// A certificate that expires within this time deserves a warning.
const EXPIRES_SOON: Duration = Duration::from_secs(30 * 86_400);
/// How long to wait for a port that does not answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

pub async fn examine(connection: &Connection) -> Vec<Finding> {
    let mut findings = Vec::new();
    for address in &connection.gateway {
        let step = format!("certificate of {address}");
        let found = tokio::time::timeout(ANSWER_TIMEOUT, shown_by(address)).await;
        findings.push(match found {
            Ok(Ok(certificate)) => judge(step, &certificate, SystemTime::now()),
            Ok(Err(problem)) => {
                Finding::new(step, Level::Wrong, problem, format!("evenkeel tls inspect {address}"))
            }
            Err(_) => {
                let told = format!("not shown within {ANSWER_TIMEOUT:?}");
                Finding::new(step, Level::Wrong, told, "start the gateway, or see its log")
            }
        });
    }
    findings.extend(of_brokers(connection).await);
    findings
}

/// Brokers let only their cluster in, so gateways report the brokers' certificates.
async fn of_brokers(connection: &Connection) -> Vec<Finding> {
    let asked = async { connection.cluster_api()?.brokers().await };
    let Ok(Ok(brokers)) = tokio::time::timeout(ANSWER_TIMEOUT, asked).await else {
        let (step, told) = ("certificates of brokers", "no gateway tells until when they are valid");
        return vec![Finding::new(step, Level::Warning, told, "mend the way to the API")];
    };
    let now = SystemTime::now();
    let known = brokers.into_iter().filter_map(|broker| {
        let until = humantime::parse_rfc3339(&broker.certificate_expires_at?).ok()?;
        Some(judge_end(format!("certificate of broker {}", broker.node_id), until, now))
    });
    known.collect()
}

async fn shown_by(address: &str) -> Result<Certificate, String> {
    let (host, port) = address.rsplit_once(':').ok_or_else(|| "it is not host:port".to_owned())?;
    let port = port.parse().map_err(|error| format!("port {port:?}: {error}"))?;
    let host = host.trim_matches(['[', ']']);
    let shown = Shown::by_server(host, port).await.map_err(|error| error.to_string())?;
    let own = shown.certificates().next().ok_or_else(|| "no certificate is shown".to_owned())?;
    Certificate::parse(own).map_err(|error| error.to_string())
}

fn judge(step: String, certificate: &Certificate, now: SystemTime) -> Finding {
    if certificate.not_before > now {
        let from = humantime::format_rfc3339_seconds(certificate.not_before);
        return Finding::new(step, Level::Wrong, format!("not valid before {from}"), "set the clocks right");
    }
    judge_end(step, certificate.not_after, now)
}

fn judge_end(step: String, not_after: SystemTime, now: SystemTime) -> Finding {
    let until = humantime::format_rfc3339_seconds(not_after);
    let renew = "renew it with `evenkeel tls issue --replace`; processes take it up by themselves";
    match not_after.duration_since(now) {
        Err(_) => Finding::new(step, Level::Wrong, format!("expired at {until}"), renew),
        Ok(left) if left < EXPIRES_SOON => {
            Finding::new(step, Level::Warning, format!("expires at {until}"), renew)
        }
        Ok(_) => Finding::ok(step, format!("valid until {until}")),
    }
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use axum::{Json, Router};
    use serde_json::json;

    use super::*;
    use crate::cluster::fake_gateway::serve_http;

    #[tokio::test]
    async fn a_brokers_certificate_that_expires_soon_is_named() {
        let in_days = |days: u64| {
            let at = SystemTime::now() + Duration::from_secs(days * 86_400);
            humantime::format_rfc3339_seconds(at).to_string()
        };
        let brokers = json!({"brokers": [
            {"nodeId": 0, "certificateExpiresAt": in_days(400)},
            {"nodeId": 1, "certificateExpiresAt": in_days(1)},
            {"nodeId": 2, "certificateExpiresAt": null},
        ]});
        let routes =
            Router::new().route("/cluster/v2/brokers", get(move || std::future::ready(Json(brokers))));
        let found = examine(&Connection::to_api(serve_http(routes).await)).await;
        let found: Vec<_> = found.iter().map(|finding| (finding.step.as_str(), finding.level)).collect();
        let expected = [("certificate of broker 0", Level::Ok), ("certificate of broker 1", Level::Warning)];
        assert_eq!(found, expected);

        let silent = examine(&Connection::to_api(serve_http(Router::new()).await)).await;
        assert_eq!(silent[0].level, Level::Warning, "{silent:?}");
    }
}
