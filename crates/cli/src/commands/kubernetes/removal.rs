//! What `evenkeel pre-stop` does in a pod, depending on why the pod stops.
//!
//! A pod that is being scaled away keeps running until its broker has been decommissioned. The chart's hook
//! decommissions first, so this covers upgrades that run no hooks. If all pods stop, none waits for the others.

use std::time::Duration;

use evenkeel_admin::client::cluster_api::ClusterApi;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::note;
use evenkeel_admin::polling::{poll_until, with_timeout};
use serde_json::Value;

use super::api::{Kubernetes, Object};
use super::plan;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Why a pod stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    Restart,
    AllStop,
    Removal,
}

fn cause(set: Option<&Value>, broker: u64) -> Cause {
    let Some(set) = set else { return Cause::AllStop };
    match set["spec"]["replicas"].as_u64() {
        _ if set["metadata"]["deletionTimestamp"].is_string() => Cause::AllStop,
        Some(0) => Cause::AllStop,
        Some(replicas) if broker >= replicas => Cause::Removal,
        _ => Cause::Restart,
    }
}

/// Waits while the broker's pod is being removed and holds replicas. Returns whether this stop is a restart,
/// which it assumes when in doubt.
pub async fn is_restart(set: &str, broker: u64, timeout: Duration, connection: &Connection) -> bool {
    let waited =
        async { wait(&Kubernetes::of_this_pod()?, &connection.cluster_api()?, set, broker, timeout).await };
    with_timeout(timeout, waited)
        .await
        .inspect_err(|failure| note(failure))
        .ok()
        .is_none_or(|cause| cause == Cause::Restart)
}

/// Resolves once all pods are being stopped. An uninstall may show only after a while: it first revokes this
/// pod's access.
pub async fn all_stop(set: &str, broker: u64) {
    let Ok(kubernetes) = Kubernetes::of_this_pod() else { return std::future::pending().await };
    while !matches!(look(&kubernetes, set, broker).await, Ok(Cause::AllStop)) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn look(kubernetes: &Kubernetes, set: &str, broker: u64) -> Result<Cause, Failure> {
    Ok(cause(kubernetes.find_unless_uninstalled(Object::StatefulSet(set)).await?.as_ref(), broker))
}

async fn wait(
    kubernetes: &Kubernetes,
    api: &ClusterApi,
    set: &str,
    broker: u64,
    timeout: Duration,
) -> Result<Cause, Failure> {
    // Not retried: a restart must not wait for the API server.
    match look(kubernetes, set, broker).await? {
        Cause::Removal => {}
        other => return Ok(other),
    }
    // The StatefulSet may grow again meanwhile.
    let ask = async || {
        let cause = look(kubernetes, set, broker).await?;
        Ok((cause, cause == Cause::Removal && plan::is_member(&api.map().await?, broker)))
    };
    let awaited =
        |(_, is_needed): &(Cause, bool)| is_needed.then(|| format!("broker {broker} has not left yet"));
    Ok(poll_until(Some(timeout), ask, awaited).await?.0)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::AtomicUsize;
    use std::sync::atomic::Ordering::Relaxed;

    use axum::routing::get;
    use axum::{Json, Router};
    use evenkeel_admin::client::http::Http;
    use evenkeel_admin::testing::serve_http;
    use serde_json::json;

    use super::*;

    #[test]
    fn the_stateful_set_says_why_a_pod_stops() {
        let of = |replicas: u64| json!({"spec": {"replicas": replicas}});
        let deleted =
            json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}, "spec": {"replicas": 5}});
        let table = [
            (Some(of(4)), Cause::Restart),
            (Some(of(3)), Cause::Removal),
            (Some(of(0)), Cause::AllStop),
            (Some(deleted), Cause::AllStop),
            (None, Cause::AllStop),
        ];
        for (set, expected) in table {
            assert_eq!(cause(set.as_ref(), 3), expected, "{set:?}");
        }
    }

    #[tokio::test]
    async fn a_removed_pod_waits_until_its_broker_has_left() {
        let polls = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&polls);
        let map = move || {
            let state = ["AAAA", "AAAG", "AAAL"][counted.fetch_add(1, Relaxed).min(2)];
            std::future::ready(Json(plan::tests::map(state)))
        };
        let set = || async { Json(json!({"spec": {"replicas": 3}})) };
        let routes = Router::new()
            .route("/cluster/v2/map", get(map))
            .route("/apis/apps/v1/namespaces/store/statefulsets/b", get(set));
        let url = serve_http(routes).await;
        let (kubernetes, api) = (Kubernetes::at(url.clone()), ClusterApi::new(Http::default(), vec![url]));
        let cause = wait(&kubernetes, &api, "b", 3, Duration::from_secs(3_600)).await.unwrap();
        assert_eq!(cause, Cause::Removal);
        assert!(polls.load(Relaxed) >= 3);
    }
}
