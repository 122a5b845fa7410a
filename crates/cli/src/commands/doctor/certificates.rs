//! How long the certificates of gateways and brokers are still valid.

use std::time::{Duration, SystemTime};

use evenkeel_admin::client::connection::Connection;
use evenkeel_input::shell_word;
use evenkeel_transport::{Certificate, CertificateChain};

use super::Finding;

/// A certificate that expires within this time deserves a warning.
const EXPIRES_SOON: Duration = Duration::from_secs(30 * 86_400);
/// Timeout for each port.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

pub async fn examine(connection: &Connection) -> Vec<Finding> {
    let mut findings = Vec::new();
    for address in &connection.gateway {
        let step = format!("certificate of {address}");
        let found =
            tokio::time::timeout(RESPONSE_TIMEOUT, shown_by(address, connection.tls_server_name.as_deref()))
                .await;
        findings.push(match found {
            Ok(Ok(certificate)) => judge(step, &certificate, SystemTime::now()),
            Ok(Err(problem)) => {
                Finding::wrong(step, problem, format!("evenkeel tls inspect {}", shell_word(address)))
            }
            Err(_) => {
                let message = format!("no response within {RESPONSE_TIMEOUT:?}");
                Finding::wrong(step, message, "start the gateway, or see its log")
            }
        });
    }
    findings.extend(of_brokers(connection).await);
    findings
}

/// Brokers accept only their cluster's peers, so gateways report the brokers' certificates.
async fn of_brokers(connection: &Connection) -> Vec<Finding> {
    let asked = async { connection.cluster_api()?.brokers().await };
    let Ok(Ok(brokers)) = tokio::time::timeout(RESPONSE_TIMEOUT, asked).await else {
        let (step, message) = ("certificates of brokers", "no gateway reports when they expire");
        return vec![Finding::warning(step, message, "fix the connection to the API")];
    };
    let now = SystemTime::now();
    let known = brokers.into_iter().filter_map(|broker| {
        let until = humantime::parse_rfc3339(&broker.certificate_expires_at?).ok()?;
        Some(judge_end(format!("certificate of broker {}", broker.node_id), until, now))
    });
    known.collect()
}

async fn shown_by(address: &str, server_name: Option<&str>) -> Result<Certificate, String> {
    let (host, port) = address.rsplit_once(':').ok_or_else(|| "it is not host:port".to_owned())?;
    let port = port.parse().map_err(|error| format!("port {port:?}: {error}"))?;
    let host = host.trim_start_matches("https://").trim_matches(['[', ']']);
    let shown = CertificateChain::from_server_named(host, port, server_name.unwrap_or(host)).await;
    let shown = shown.map_err(|error| error.to_string())?;
    let own = shown.certificates().next().ok_or_else(|| "no certificate is shown".to_owned())?;
    Certificate::parse(own).map_err(|error| error.to_string())
}

fn judge(step: String, certificate: &Certificate, now: SystemTime) -> Finding {
    if certificate.not_before > now {
        let from = humantime::format_rfc3339_seconds(certificate.not_before);
        return Finding::wrong(step, format!("not valid before {from}"), "correct the clocks");
    }
    judge_end(step, certificate.not_after, now)
}

fn judge_end(step: String, not_after: SystemTime, now: SystemTime) -> Finding {
    let until = humantime::format_rfc3339_seconds(not_after);
    let renew = "renew it with `evenkeel tls issue --replace`; processes reload it automatically";
    match not_after.duration_since(now) {
        Err(_) => Finding::wrong(step, format!("expired at {until}"), renew),
        Ok(left) if left < EXPIRES_SOON => Finding::warning(step, format!("expires at {until}"), renew),
        Ok(_) => Finding::ok(step, format!("valid until {until}")),
    }
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use axum::{Json, Router};
    use evenkeel_admin::testing::{brokers_json, serve_http};
    use serde_json::json;

    use super::*;
    use crate::commands::doctor::Level;

    #[tokio::test]
    async fn expiring_broker_certificate_is_a_warning() {
        let in_days = |days: u64| {
            let at = SystemTime::now() + Duration::from_secs(days * 86_400);
            humantime::format_rfc3339_seconds(at).to_string()
        };
        let brokers = brokers_json(json!({"brokers": [
            {"nodeId": 0, "certificateExpiresAt": in_days(400)},
            {"nodeId": 1, "certificateExpiresAt": in_days(1)},
            {"nodeId": 2, "certificateExpiresAt": null},
        ]}));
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
