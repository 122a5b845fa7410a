//! The ConfigMap `NAME-state`, which holds what the Jobs have learnt. Helm may replace its own, `NAME`.
//!
//! - `EVENKEEL_CLUSTER_JOIN`, once the cluster has a map. From then on a broker with an empty volume joins, and
//!   never bootstraps another cluster.
//! - `zones`, the zones over which the replicas were last spread.
//!
//! Its owners are Helm's ConfigMap and the brokers' claims. So Kubernetes deletes it only once both the release
//! and the data are gone.

use evenkeel_admin::failure::Failure;
use serde_json::{Value, json};

use super::api::{Kubernetes, Object};

pub const JOIN: &str = "EVENKEEL_CLUSTER_JOIN";

fn state_name(name: &str) -> String {
    format!("{name}-state")
}

/// The keys and their values.
pub async fn read(kubernetes: &Kubernetes, name: &str) -> Result<Value, Failure> {
    Ok(kubernetes.find(Object::ConfigMap(&state_name(name))).await?.unwrap_or_default()["data"].take())
}

/// Whether a Job has seen the cluster with a map. `config` is Helm's ConfigMap.
pub async fn has_formed(kubernetes: &Kubernetes, name: &str, config: &Value) -> Result<bool, Failure> {
    Ok(config["data"]["join"].is_string() || read(kubernetes, name).await?[JOIN].is_string())
}

/// Sets one key, and returns Helm's ConfigMap.
pub async fn record(kubernetes: &Kubernetes, name: &str, key: &str, value: &str) -> Result<Value, Failure> {
    let config = kubernetes.get(Object::ConfigMap(name)).await?;
    let state_name = state_name(name);
    let owners = json!([reference("ConfigMap", name, &config)]);
    let state = kubernetes.get_or_create(Object::ConfigMap(&state_name), owners).await?;
    let mut next_state = state.clone();
    let mut next_config = config.clone();
    // Release 0.3.0 keeps both in Helm's.
    for (old, new) in [("join", JOIN), ("zones", "zones")] {
        if let Some(kept) = next_config["data"].as_object_mut().and_then(|data| data.remove(old)) {
            next_state["data"][new] = kept;
        }
    }
    next_state["data"][key] = value.into();
    for (name, before, next) in [(state_name.as_str(), &state, next_state), (name, &config, next_config)] {
        if next != *before {
            kubernetes.replace(Object::ConfigMap(name), &next).await?;
        }
    }
    Ok(config)
}

/// Makes Helm's ConfigMap and the volume claims of the first `brokers` brokers the owners of the state.
pub async fn tie_to_claims(kubernetes: &Kubernetes, name: &str, brokers: u64) -> Result<(), Failure> {
    let mut owners = vec![reference("ConfigMap", name, &kubernetes.get(Object::ConfigMap(name)).await?)];
    for claim in (0..brokers).map(|node| format!("data-{name}-{node}")) {
        let found = kubernetes.find(Object::Claim(&claim)).await?;
        owners.extend(found.map(|found| reference("PersistentVolumeClaim", &claim, &found)));
    }
    let state_name = state_name(name);
    let owners = Value::Array(owners);
    let mut state = kubernetes.get(Object::ConfigMap(&state_name)).await?;
    if state["metadata"]["ownerReferences"] == owners {
        return Ok(());
    }
    state["metadata"]["ownerReferences"] = owners;
    kubernetes.replace(Object::ConfigMap(&state_name), &state).await
}

fn reference(kind: &str, name: &str, owner: &Value) -> Value {
    json!({"apiVersion": "v1", "kind": kind, "name": name, "uid": owner["metadata"]["uid"]})
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use axum::{Json, Router};
    use evenkeel_admin::testing::serve_http;

    use super::*;

    #[tokio::test]
    async fn the_state_belongs_to_the_release_and_its_claims() {
        let (sender, replaced) = std::sync::mpsc::channel();
        let replace = move |Json(state): Json<Value>| {
            sender.send(state.clone()).unwrap();
            std::future::ready(Json(state))
        };
        let with_uid =
            |uid: &'static str| get(move || async move { Json(json!({"metadata": {"uid": uid}})) });
        let routes = Router::new()
            .route("/configmaps/b", with_uid("release"))
            .route("/configmaps/b-state", with_uid("state").put(replace))
            .route("/persistentvolumeclaims/data-b-0", with_uid("first"))
            .route("/persistentvolumeclaims/data-b-2", with_uid("third"))
            .route("/persistentvolumeclaims/data-b-3", with_uid("decommissioned"));
        let kubernetes =
            Kubernetes::at(serve_http(Router::new().nest("/api/v1/namespaces/store", routes)).await);
        tie_to_claims(&kubernetes, "b", 3).await.unwrap();
        let state = replaced.try_recv().unwrap();
        let owners = state["metadata"]["ownerReferences"].as_array().unwrap();
        assert_eq!(
            owners.iter().map(|owner| &owner["uid"]).collect::<Vec<_>>(),
            ["release", "first", "third"]
        );
    }
}
