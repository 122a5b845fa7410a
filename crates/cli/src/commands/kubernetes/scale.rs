//! `evenkeel kubernetes shrink` and `scale`: make the cluster's members and partitions follow the chart's values.
//!
//! Helm writes the wanted size to a ConfigMap with the StatefulSet's name. What `scale` learns is in [`state`].

use std::str::FromStr;
use std::time::Duration;

use clap::Args;
use evenkeel_admin::changes::follow::{follow, start};
use evenkeel_admin::changes::is_running;
use evenkeel_admin::changes::progress::Progress;
use evenkeel_admin::changes::report::{progress_sentence, warnings};
use evenkeel_admin::client::cluster_api::ClusterApi;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::{EXIT_ALREADY_ACTIVE, EXIT_AUTH, EXIT_TRANSFERS_FAILED, Failure};
use evenkeel_admin::output::note;
use evenkeel_admin::polling::{poll_until, with_timeout};
use evenkeel_api::changes::{ChangeRequest, ChangeStatus, Map};
use serde_json::Value;

use super::api::{Kubernetes, Object, RETRY_FOR};
use super::plan::{self, Next, Size};
use super::state::{self, JOIN};

/// The longest wait for a change, or for pods.
const WAIT_MAX: Duration = Duration::from_secs(86_400);
/// More changes in a row mean that something else keeps undoing them.
const CHANGES_MAX: usize = 10;

#[derive(Args, Debug)]
pub struct ShrinkArgs {
    /// Name of the brokers' StatefulSet and ConfigMap
    name: String,
    /// Number of brokers that the StatefulSet is about to get
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    brokers: u64,
    /// Replicas of each partition afterwards
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    replication_factor: u32,
}

#[derive(Args, Debug)]
pub struct ScaleArgs {
    /// Name of the brokers' StatefulSet and ConfigMap
    name: String,
}

/// A change to wait for.
enum Awaited {
    Own(u64),
    Other(u64),
}

/// Runs before every upgrade, so it needs the cluster only if pods would be removed.
pub async fn shrink(
    args: &ShrinkArgs,
    kubernetes: &Kubernetes,
    connection: &Connection,
) -> Result<(), Failure> {
    let ShrinkArgs { name, brokers, replication_factor } = args;
    let size = Size { brokers: *brokers, replication_factor: *replication_factor };
    let look = async || present_brokers(kubernetes, name, size).await;
    let present = poll_until(Some(RETRY_FOR), look, |_: &u64| None).await?;
    if present > size.brokers {
        let api = connection.cluster_api()?;
        let step = async || {
            let map = stored_map(&api).await?;
            match plan::surplus(&map, size).is_empty() {
                true => Ok(None),
                false => next_change(&api, &map, size, name).await,
            }
        };
        converge(&api, RETRY_FOR, step).await.map_err(|failure| {
            let remedy = format!("no pod was removed; retry, or keep broker.replicas={present}");
            Failure::new(failure.code, format!("{}; {remedy}", failure.message))
        })?;
    }
    note(format_args!("no pod that holds replicas is removed by broker.replicas={brokers}"));
    Ok(())
}

/// The size before the upgrade; 0 on the first. Refuses another size while the configuration alone says where
/// replicas are.
async fn present_brokers(kubernetes: &Kubernetes, name: &str, size: Size) -> Result<u64, Failure> {
    let config = kubernetes.find(Object::ConfigMap(name)).await?.unwrap_or_default();
    let set = kubernetes.find(Object::StatefulSet(name)).await?.unwrap_or_default();
    let present = number(&config, "replicas").unwrap_or(0).max(set["spec"]["replicas"].as_u64().unwrap_or(0));
    if present == 0 || present == size.brokers || state::has_formed(kubernetes, name, &config).await? {
        return Ok(present);
    }
    Err(Failure::unreachable(format!(
        "broker.replicas = {}: the cluster can be scaled only after all its {present} brokers have run this release; \
         upgrade with broker.replicas={present} first",
        size.brokers
    )))
}

pub async fn scale(
    args: &ScaleArgs,
    kubernetes: &Kubernetes,
    connection: &Connection,
) -> Result<(), Failure> {
    let (name, api) = (args.name.as_str(), connection.cluster_api()?);
    // Before any long change, and again for the claims of new brokers.
    pin(kubernetes, &api, name).await?;
    converge(&api, WAIT_MAX, async || resize(kubernetes, &api, name).await).await?;
    pin(kubernetes, &api, name).await?;
    converge(&api, WAIT_MAX, async || spread_over_zones(kubernetes, &api, name).await).await?;
    Box::pin(converge(&api, WAIT_MAX, async || double(kubernetes, &api, name).await)).await?;
    note("the cluster's members are the StatefulSet's pods");
    Ok(())
}

/// Keeps brokers from bootstrapping another cluster for as long as one of the claims exists.
async fn pin(kubernetes: &Kubernetes, api: &ClusterApi, name: &str) -> Result<(), Failure> {
    let (_, size) =
        poll_until(Some(WAIT_MAX), async || record_join(kubernetes, api, name).await, |_| None).await?;
    let tie = async || state::tie_to_claims(kubernetes, name, size.brokers).await;
    match poll_until(Some(RETRY_FOR), tie, |()| None).await {
        // Roles that were granted by hand for an earlier chart may lack this.
        Err(failure) if failure.code == EXIT_AUTH => {
            note(format_args!("warning: an uninstall will forget that the cluster exists: {failure}"));
            Ok(())
        }
        tied => tied,
    }
}

/// Reads the size anew each time, so the Job of an earlier revision cannot work against a later one.
async fn resize(kubernetes: &Kubernetes, api: &ClusterApi, name: &str) -> Result<Option<Awaited>, Failure> {
    let (map, size) = record_join(kubernetes, api, name).await?;
    next_change(api, &map, size, name).await
}

/// Returns the cluster's map, and the wanted size.
async fn record_join(kubernetes: &Kubernetes, api: &ClusterApi, name: &str) -> Result<(Map, Size), Failure> {
    // Gateways of an uninstalled release may still answer with their cached map, and the new brokers would wait
    // for ever to join its cluster. Listing changes needs a live system group.
    api.changes().await?;
    let map = stored_map(api).await?;
    let config = state::record(kubernetes, name, JOIN, &plan::seeds(&map)).await?;
    let (brokers, replication_factor) = (number(&config, "replicas")?, number(&config, "replicationFactor")?);
    Ok((map, Size { brokers, replication_factor }))
}

/// Waits for the changes that `step` returns, until it returns none. Retries it for `timeout`.
async fn converge(
    api: &ClusterApi,
    timeout: Duration,
    step: impl AsyncFn() -> Result<Option<Awaited>, Failure>,
) -> Result<(), Failure> {
    for _ in 0..CHANGES_MAX {
        let Some(awaited) = poll_until(Some(timeout), &step, |_| None).await? else { return Ok(()) };
        let (Awaited::Own(id) | Awaited::Other(id)) = awaited;
        let ended = with_timeout(WAIT_MAX, follow(api, id, &mut Progress::default())).await?;
        note(progress_sentence(&ended));
        if matches!(awaited, Awaited::Own(_)) && ended.status.known() == Some(ChangeStatus::Cancelled) {
            let message = format!("change {id} was cancelled; the next `helm upgrade` continues it");
            return Err(Failure::new(EXIT_TRANSFERS_FAILED, message));
        }
    }
    Err(Failure::failed(format!("not done after {CHANGES_MAX} changes; see `evenkeel cluster history`")))
}

/// The change that leads to `size`, or the one that is in its way.
async fn next_change(
    api: &ClusterApi,
    map: &Map,
    size: Size,
    name: &str,
) -> Result<Option<Awaited>, Failure> {
    if let Some(running) = api.changes().await?.into_iter().find(is_running) {
        if plan::contradicts(&running.request, map, size) {
            api.cancel_change(running.id).await?;
        }
        return Ok(Some(Awaited::Other(running.id)));
    }
    match plan::next(map, size) {
        Next::Done => Ok(None),
        Next::Await(node) => Err(Failure::unreachable(format!(
            "broker {node} has not joined; `kubectl describe pod {name}-{node}` and its log say why"
        ))),
        Next::Change(request) => begin(api, &request).await,
    }
}

/// `None` if the cluster is as requested.
async fn begin(api: &ClusterApi, request: &ChangeRequest) -> Result<Option<Awaited>, Failure> {
    match start(api, request).await {
        Ok(change) if change.status.known() == Some(ChangeStatus::Unchanged) => Ok(None),
        Ok(change) => {
            warnings(&change.warnings).for_each(note);
            Ok(Some(Awaited::Own(change.id)))
        }
        Err(failure) if failure.code == EXIT_ALREADY_ACTIVE => Err(Failure::unreachable(failure.message)),
        Err(failure) => Err(failure),
    }
}

/// A new cluster's layout ignores zones, and so does a broker that moves to another. Evens out only after the
/// zones have changed, so that an upgrade does not undo an operator's moves.
async fn spread_over_zones(
    kubernetes: &Kubernetes,
    api: &ClusterApi,
    name: &str,
) -> Result<Option<Awaited>, Failure> {
    if !is_rolled_out(&kubernetes.get(Object::StatefulSet(name)).await?) {
        return Err(Failure::unreachable("not every broker is updated and ready"));
    }
    let map = stored_map(api).await?;
    let zones = plan::zones(&map);
    if zones.is_empty() || state::read(kubernetes, name).await?["zones"] == zones {
        return Ok(None);
    }
    let awaited = begin(api, &ChangeRequest { even_out: true, ..ChangeRequest::default() }).await?;
    state::record(kubernetes, name, "zones", &zones).await?;
    Ok(awaited)
}

/// Comes last, since a doubling needs every broker updated and running.
async fn double(kubernetes: &Kubernetes, api: &ClusterApi, name: &str) -> Result<Option<Awaited>, Failure> {
    let config = kubernetes.get(Object::ConfigMap(name)).await?;
    let wanted = number(&config, "partitions")?;
    let Some(request) = plan::doubling(&stored_map(api).await?, wanted) else { return Ok(None) };
    match begin(api, &request).await {
        // The gateway refuses because a recent batch would span two partitions, and only its message says so. This exit
        // code fails the Job for good: a retry would double without consent, once the cluster has forgotten the batch.
        Err(failure) if failure.message.contains("--break-batches") => {
            Err(Failure::new(EXIT_TRANSFERS_FAILED, failure.message))
        }
        begun => begun,
    }
}

fn is_rolled_out(set: &Value) -> bool {
    let (status, replicas) = (&set["status"], &set["spec"]["replicas"]);
    status["observedGeneration"] == set["metadata"]["generation"]
        && ["replicas", "updatedReplicas", "readyReplicas"].iter().all(|count| status[count] == *replicas)
}

async fn stored_map(api: &ClusterApi) -> Result<Map, Failure> {
    let map = api.map().await?;
    if map.version == 0 { Err(Failure::unreachable("the cluster has no map yet")) } else { Ok(map) }
}

fn number<T: FromStr>(config: &Value, key: &str) -> Result<T, Failure> {
    let parsed = config["data"][key].as_str().and_then(|text| text.parse().ok());
    parsed.ok_or_else(|| {
        Failure::usage(format!("{key} in the ConfigMap is no number; `helm upgrade` restores it"))
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

    use axum::http::StatusCode;
    use axum::routing::get;
    use axum::{Json, Router};
    use evenkeel_admin::client::http::Http;
    use evenkeel_admin::testing::serve_http;
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn only_a_cluster_with_a_map_may_change_its_size() {
        let table = [
            ("the first install", None, None, Some(0)),
            ("the same size", Some(json!({"replicas": "3"})), Some(3), Some(3)),
            ("an earlier chart", None, Some(5), None),
            ("no map yet", Some(json!({"replicas": "5"})), Some(5), None),
            ("a map", Some(json!({"replicas": "5", "join": "b0:1"})), Some(5), Some(5)),
            ("stopped", Some(json!({"replicas": "5", "join": "b0:1"})), Some(0), Some(5)),
            ("scaled by hand", Some(json!({"replicas": "3", "join": "b0:1"})), Some(4), Some(4)),
        ];
        for (case, data, replicas, expected) in table {
            let objects = [
                ("/api/v1/namespaces/store/configmaps/b", data.map(|data| json!({"data": data}))),
                (
                    "/apis/apps/v1/namespaces/store/statefulsets/b",
                    replicas.map(|replicas: u64| json!({"spec": {"replicas": replicas}})),
                ),
            ];
            let mut routes = Router::new();
            for (path, object) in objects.into_iter().filter_map(|(path, object)| Some((path, object?))) {
                routes = routes.route(path, get(move || std::future::ready(Json(object.clone()))));
            }
            let kubernetes = Kubernetes::at(serve_http(routes).await);
            let present = present_brokers(&kubernetes, "b", Size { brokers: 3, replication_factor: 3 }).await;
            assert_eq!(present.ok(), expected, "{case}");
        }
    }

    #[tokio::test]
    async fn join_is_recorded_only_if_the_system_group_answers() {
        for status in [StatusCode::SERVICE_UNAVAILABLE, StatusCode::OK] {
            let is_recorded = Arc::new(AtomicBool::new(false));
            let recorded = Arc::clone(&is_recorded);
            let config = || async { Json(json!({"data": {"replicas": "3", "replicationFactor": "3"}})) };
            let replace = move || {
                recorded.store(true, Relaxed);
                config()
            };
            let routes = Router::new()
                .route("/cluster/v2/map", get(|| async { Json(plan::tests::map("AAA")) }))
                .route(
                    "/cluster/v2/changes",
                    get(move || async move { (status, Json(json!({"changes": []}))) }),
                )
                .route("/api/v1/namespaces/store/configmaps/b", get(config))
                .route(
                    "/api/v1/namespaces/store/configmaps/b-state",
                    get(StatusCode::NOT_FOUND).patch(config).put(replace),
                );
            let url = serve_http(routes).await;
            let (kubernetes, api) =
                (Kubernetes::at(url.clone()), ClusterApi::new(Http::default(), vec![url]));
            let is_done = resize(&kubernetes, &api, "b").await.is_ok();
            assert_eq!([is_done, is_recorded.load(Relaxed)], [status.is_success(); 2], "{status}");
        }
    }
}
