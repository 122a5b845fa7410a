//! Which role each gRPC call to a gateway requires, and how it is admitted. Pure.

use evenkeel_transport::{Need, Role};

/// The only call whose request is a stream.
pub(crate) const REQUEST_STREAM: &str = "/evenkeel.v3.Requests/Stream";
/// A call's path is this, followed by its name in [`METHODS`].
const PATH_PREFIX: &str = "/evenkeel.";

/// Any caller may learn that the gateway lacks a method, so that a newer client can tell that it is older. A test calls
/// every method with the least role, and fails if one that is served is not named here.
const NOT_SERVED: Need = Need::Keyed(Role::Metrics);

/// How a call is admitted, apart from its role.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// Refused by its header while too many calls are in flight.
    Bounded,
    /// An application's stream. Its request takes from the budget of streams.
    StaysOpen,
    /// Only its handler limits it.
    Plain,
}

/// Every method of the public packages.
const METHODS: [(&str, Need, Kind); 40] = [
    ("v1.Records/Put", Need::Keyed(Role::Write), Kind::Bounded),
    ("v1.Records/Get", Need::Keyed(Role::Read), Kind::Bounded),
    ("v1.Records/Delete", Need::Keyed(Role::Write), Kind::Bounded),
    ("v1.Records/Batch", Need::Keyed(Role::Write), Kind::Bounded),
    ("v1.Records/List", Need::Keyed(Role::Read), Kind::Bounded),
    ("v1.Pools/Join", Need::Keyed(Role::Write), Kind::Plain),
    ("v1.Pools/Heartbeat", Need::Keyed(Role::Write), Kind::Plain),
    ("v2.Pools/ReportFailure", Need::Keyed(Role::Write), Kind::Plain),
    ("v1.Pools/Write", Need::Keyed(Role::Write), Kind::Bounded),
    ("v1.Pools/RaiseFence", Need::Keyed(Role::Write), Kind::Plain),
    ("v1.Pools/AwaitAssignment", Need::Keyed(Role::Read), Kind::Plain),
    ("v1.Pools/WatchPool", Need::Keyed(Role::Read), Kind::StaysOpen),
    ("v1.Cluster/Topology", Need::Keyed(Role::Read), Kind::Plain),
    ("v1.Cluster/WatchTopology", Need::Keyed(Role::Read), Kind::Plain),
    // A backup needs no other role, and whoever has it can take one.
    ("v1.Cluster/RecordBackup", Need::Role(Role::Read), Kind::Plain),
    ("v2.Records/Describe", Need::Role(Role::Read), Kind::Plain),
    ("v2.Records/Cut", Need::Role(Role::Read), Kind::Plain),
    ("v3.Backups/GetRestore", Need::Role(Role::Read), Kind::Plain),
    ("v3.Backups/GetOwners", Need::Keyed(Role::Read), Kind::Plain),
    ("v3.Histories/Get", Need::Keyed(Role::Read), Kind::Plain),
    ("v3.Backups/ReportFollower", Need::Role(Role::Read), Kind::Plain),
    ("v3.Backups/ForgetFollower", Need::Role(Role::Operate), Kind::Plain),
    // Whoever may write every key can restore.
    ("v3.Backups/BeginRestore", Need::Role(Role::Write), Kind::Plain),
    ("v3.Backups/EndRestore", Need::Role(Role::Write), Kind::Plain),
    ("v2.Records/RaiseTokens", Need::Role(Role::Write), Kind::Plain),
    ("v2.Records/Colocate", Need::Role(Role::Operate), Kind::Plain),
    ("v2.Records/Write", Need::Keyed(Role::Write), Kind::Bounded),
    ("v2.Records/Get", Need::Keyed(Role::Read), Kind::Bounded),
    ("v2.Records/List", Need::Keyed(Role::Read), Kind::Bounded),
    ("v2.Records/Watch", Need::Keyed(Role::Read), Kind::StaysOpen),
    // The handlers of these two require `write` for each batch that does more than read.
    ("v3.Records/Write", Need::Keyed(Role::Read), Kind::Bounded),
    ("v3.Requests/Stream", Need::Keyed(Role::Read), Kind::StaysOpen),
    ("v3.Records/List", Need::Keyed(Role::Read), Kind::Bounded),
    ("v3.Records/Watch", Need::Keyed(Role::Read), Kind::StaysOpen),
    ("v3.Records/Renew", Need::Keyed(Role::Write), Kind::Bounded),
    ("v3.Records/Release", Need::Keyed(Role::Write), Kind::Bounded),
    ("v3.Elections/Campaign", Need::Keyed(Role::Write), Kind::Bounded),
    ("v3.Elections/Proclaim", Need::Keyed(Role::Write), Kind::Bounded),
    ("v3.Elections/Resign", Need::Keyed(Role::Write), Kind::Bounded),
    ("v3.Elections/Observe", Need::Keyed(Role::Read), Kind::StaysOpen),
];

/// The role that a gRPC call requires, from its path `/package.Service/Method`.
pub(crate) fn grpc_need(path: &str) -> Need {
    if let Some(method) = path.strip_prefix(PATH_PREFIX) {
        return METHODS.iter().find(|(name, ..)| *name == method).map_or(NOT_SERVED, |(_, need, _)| *need);
    }
    match path.trim_start_matches('/').split_once('/') {
        Some(("grpc.health.v1.Health", _)) => Need::Nothing,
        Some(
            ("gateway_protocol.Gateway", "Topology")
            | ("grpc.reflection.v1.ServerReflection" | "grpc.reflection.v1alpha.ServerReflection", _),
        ) => Need::Keyed(Role::Read),
        _ => NOT_SERVED,
    }
}

/// Whether a call is an application's stream.
pub(crate) fn stays_open(path: &str) -> bool {
    is_of_kind(path, Kind::StaysOpen)
}

/// Whether a call needs to learn that its token is revoked. Every call that is not known to be short does.
pub(crate) fn may_be_long(path: &str) -> bool {
    !is_bounded(path)
}

/// Whether a call is refused by its header under overload.
pub(crate) fn is_bounded(path: &str) -> bool {
    is_of_kind(path, Kind::Bounded)
}

/// Whether a call is served on a connection beyond the limit.
pub(crate) fn may_use_reserve<B>(request: &http::Request<B>) -> bool {
    let path = request.uri().path();
    let is_backup = request.headers().contains_key(evenkeel_protocol::BACKUP);
    is_backup || path == "/evenkeel.v3.Records/Renew" || !(is_bounded(path) || stays_open(path))
}

fn is_of_kind(path: &str, wanted: Kind) -> bool {
    let method = path.strip_prefix(PATH_PREFIX);
    METHODS.iter().any(|(name, _, kind)| *kind == wanted && Some(*name) == method)
}

#[cfg(test)]
mod tests {
    use axum::http::Method;

    use super::*;
    use crate::http::http_need;

    const METRICS: Need = Need::Role(Role::Metrics);
    const READ: Need = Need::Role(Role::Read);
    const WRITE: Need = Need::Role(Role::Write);
    const OPERATE: Need = Need::Role(Role::Operate);

    fn role(need: Need) -> Need {
        if let Need::Keyed(role) = need { Need::Role(role) } else { need }
    }

    #[test]
    fn calls_require_the_least_role() {
        let table = [
            ("/grpc.health.v1.Health/Check", Need::Nothing),
            ("/evenkeel.v1.Records/Get", READ),
            ("/evenkeel.v1.Records/List", READ),
            ("/evenkeel.v3.Records/Watch", READ),
            ("/evenkeel.v1.Records/Put", WRITE),
            ("/evenkeel.v1.Records/Delete", WRITE),
            ("/evenkeel.v1.Records/Batch", WRITE),
            ("/evenkeel.v3.Requests/Stream", READ),
            ("/evenkeel.v1.Pools/WatchPool", READ),
            ("/evenkeel.v1.Pools/Heartbeat", WRITE),
            ("/evenkeel.v1.Pools/RaiseFence", WRITE),
            ("/evenkeel.v1.Cluster/WatchTopology", READ),
            ("/evenkeel.v1.Cluster/RecordBackup", READ),
            ("/gateway_protocol.Gateway/Topology", READ),
            ("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo", READ),
            ("/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo", READ),
            ("/evenkeel.v1.Records/Unlisted", METRICS),
            ("/somebody.else/Anything", METRICS),
            ("/", METRICS),
            ("", METRICS),
        ];
        for (path, need) in table {
            assert_eq!(role(grpc_need(path)), need, "{path}");
        }
    }

    #[test]
    fn every_public_method_has_a_role() {
        let set: prost_types::FileDescriptorSet =
            prost::Message::decode(evenkeel_protocol::FILE_DESCRIPTOR_SET).unwrap();
        let mut methods = Vec::new();
        for file in &set.file {
            let Some(version) = file.package().strip_prefix("evenkeel.v") else { continue };
            for service in &file.service {
                methods.extend(
                    service
                        .method
                        .iter()
                        .map(|method| format!("v{version}.{}/{}", service.name(), method.name())),
                );
            }
        }
        assert_eq!(
            std::collections::BTreeSet::from_iter(methods),
            METHODS.map(|(name, ..)| name.to_owned()).into()
        );
    }

    #[test]
    fn the_page_on_security_names_every_call_that_writes() {
        let page = include_str!("../../../docs/operations/security.md");
        let row = page.lines().find(|line| line.starts_with("| `write` |")).unwrap();
        let writes = METHODS.iter().filter(|(_, need, _)| *need == Need::Keyed(Role::Write));
        for call in writes.filter_map(|(name, ..)| name.strip_prefix("v1.Records/")) {
            assert!(row.contains(&format!("`{call}`")), "{call} is not in {row}");
        }
    }

    #[test]
    fn reads_need_read_and_actions_need_operate() {
        let (get, post, put, delete) = (Method::GET, Method::POST, Method::PUT, Method::DELETE);
        let table = [
            (&get, "/actuator/health", Need::Nothing),
            (&get, "/actuator/health/readiness", Need::Nothing),
            (&post, "/actuator/health", OPERATE),
            (&get, "/actuator/healthy", READ),
            (&get, "/actuator/prometheus", METRICS),
            (&get, "/metrics", METRICS),
            (&get, "/", Need::Nothing),
            (&get, "/console/console.css", Need::Nothing),
            (&get, "/console", READ),
            (&post, "/", OPERATE),
            (&get, "/cluster/v2/topology/events", READ),
            (&get, "/cluster/v2/partitions/1", READ),
            (&get, "/cluster/v2/brokers/1", READ),
            (&get, "/v2/topology", READ),
            (&get, "/v2/status", Need::Nothing),
            (&get, "/cluster/v2/status", Need::Nothing),
            (&get, "/cluster/v2/rebalance/history", READ),
            (&get, "/ESCManager/internal/ownership", READ),
            (&get, "/cluster/v2/audit", OPERATE),
            (&post, "/actuator/rebalance", OPERATE),
            (&post, "/cluster/v2/rebalance", OPERATE),
            (&delete, "/cluster/v2/rebalance/3", OPERATE),
            (&put, "/cluster/v2/brokers/1/drain", OPERATE),
            (&post, "/cluster/v2/brokers/1/restart-risk", READ),
            (&put, "/ESCManager/internal/ownership/rebalance", OPERATE),
            (&get, "/cluster/v2/map", READ),
            (&get, "/actuator/cluster", READ),
            (&post, "/cluster/v2/changes", OPERATE),
            (&delete, "/cluster/v2/changes/1", OPERATE),
            (&Method::PATCH, "/actuator/cluster", OPERATE),
            (&post, "/actuator/cluster/brokers/", OPERATE),
            (&put, "/v1/records/k", READ),
            (&put, "/v2/records", OPERATE),
            (&get, "/v2/records", READ),
            (&put, "/v2/records/k", WRITE),
            (&delete, "/v2/records/k", WRITE),
            (&get, "/v2/records/k", READ),
            (&post, "/cluster/v2/partitions/1/verify", OPERATE),
            (&post, "/cluster/v2/partitions/1/misplaced/move", OPERATE),
            (&post, "/cluster/v2/partitions/1/misplaced/drop", OPERATE),
            (&get, "/v1/pools/p/members/m", READ),
            (&post, "/v1/pools/p/members/m/heartbeat", WRITE),
            (&put, "/v1/fence", WRITE),
            (&put, "/v1/pools/p/rebalance", OPERATE),
            (&delete, "/v1/pools/members", OPERATE),
            (&get, "/openapi.json", Need::Nothing),
        ];
        for (method, path, need) in table {
            assert_eq!(role(http_need(method, path)), need, "{method} {path}");
        }
    }
}
