//! Which commands name their cluster before they act, and how they learn its name.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::time::Duration;

use clap::ArgMatches;
use evenkeel_admin::client::cluster_api::ClusterApi;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::{EXIT_USAGE, Failure};
use evenkeel_admin::output::target;
use evenkeel_protocol::v3::HistoryRequest;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::time::timeout;

/// After this long, the address stands for the name.
const TIMEOUT: Duration = Duration::from_secs(3);
/// How long a silent gateway delays the command once another has responded.
const OTHERS_TIMEOUT: Duration = Duration::from_secs(1);

/// The two ports may lead to different clusters, so the name comes from the one that the command uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Port {
    Grpc,
    Http,
}

/// `None` unless the command replaces or deletes data, or changes members. Scripts call the commands for single
/// records in loops, so those name the cluster only on a terminal.
fn port_of(matches: &ArgMatches, is_terminal: bool) -> Option<Port> {
    let (command, args) = matches.subcommand()?;
    match (command, args.subcommand_name().unwrap_or_default()) {
        ("restore" | "import", _) | ("colocate", "add") => Some(Port::Grpc),
        ("delete", _) if args.contains_id("prefix") => Some(Port::Grpc),
        ("put" | "delete" | "batch" | "increment" | "touch", _) if is_terminal => Some(Port::Grpc),
        ("verify", _) if args.get_flag("repair") => Some(Port::Http),
        ("cluster", "status" | "history") => None,
        ("cluster", _) | ("pools", "delete" | "evict") | ("kubernetes", "scale" | "shrink") => {
            Some(Port::Http)
        }
        _ => None,
    }
}

/// What one gateway says about its cluster. The name and the UUID are empty if it does not tell them.
struct Identity {
    address: String,
    name: String,
    uuid: String,
}

async fn ask_grpc(connection: &Connection, address: &str, wants_uuid: bool) -> Result<Identity, Failure> {
    let client = Connection { gateway: vec![address.to_owned()], ..connection.clone() }.client().await?;
    let uuid = async { if wants_uuid { client.topology().await.ok() } else { None } };
    let (history, topology) = tokio::join!(client.history(HistoryRequest::default()), uuid);
    let uuid = topology.map(|topology| topology.cluster_uuid).unwrap_or_default();
    Ok(Identity { address: address.to_owned(), name: history?.cluster_name, uuid })
}

async fn ask_http(api: ClusterApi, wants_uuid: bool) -> Result<Identity, Failure> {
    let address = api.base().await?;
    let uuid = async { if wants_uuid { api.cluster_uuid().await.ok() } else { None } };
    let (health, uuid) = tokio::join!(api.health(), uuid);
    Ok(Identity { address, name: health?.cluster_name.unwrap_or_default(), uuid: uuid.unwrap_or_default() })
}

/// Asks every gateway, because the command may use any. Fails if they belong to different clusters.
pub async fn announce(matches: &ArgMatches, connection: &Connection) -> Result<(), Failure> {
    let Some(port) = port_of(matches, std::io::stderr().is_terminal()) else { return Ok(()) };
    let mut asked = FuturesUnordered::new();
    if port == Port::Grpc {
        for address in &connection.gateway {
            asked.push(ask_grpc(connection, address, connection.gateway.len() > 1).boxed_local());
        }
    } else {
        let apis = connection.cluster_api()?.of_each_gateway();
        let are_several = apis.len() > 1;
        asked.extend(apis.into_iter().map(|api| ask_http(api, are_several).boxed_local()));
    }
    let mut found = Vec::new();
    while let Ok(Some(response)) =
        timeout(if found.is_empty() { TIMEOUT } else { OTHERS_TIMEOUT }, asked.next()).await
    {
        match response {
            Ok(identity) => found.push(identity),
            // One API is another cluster's, and the command would fail over to the next.
            Err(failure) if port == Port::Http && failure.code == EXIT_USAGE => return Err(failure),
            Err(_) => {}
        }
    }
    refuse_several(found.iter().map(|one| (&one.name, &one.address)))?;
    refuse_several(found.iter().map(|one| (&one.uuid, &one.address)))?;
    let name = found.iter().map(|one| one.name.as_str()).find(|name| !name.is_empty());
    let uses_named_api = port == Port::Http && connection.api.is_some();
    let addresses = if uses_named_api { connection.apis() } else { connection.gateway.clone() };
    target::announce(name, &addresses, connection.context.as_deref());
    Ok(())
}

/// Takes a name or UUID with each address.
fn refuse_several<'a>(clusters: impl Iterator<Item = (&'a String, &'a String)>) -> Result<(), Failure> {
    let clusters: BTreeMap<_, _> = clusters.filter(|(cluster, _)| !cluster.is_empty()).collect();
    if clusters.len() < 2 {
        return Ok(());
    }
    let found: Vec<_> =
        clusters.iter().map(|(cluster, address)| format!("{address} is of cluster {cluster}")).collect();
    Err(Failure::usage(format!(
        "{}; nothing was changed. Name only one cluster's gateways, with --gateway and --api or in the context",
        found.join(", and ")
    )))
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use axum::{Json, Router};
    use evenkeel_admin::testing::serve_http;
    use evenkeel_api::health::Assessment;

    use super::*;

    #[tokio::test]
    async fn gateways_of_two_clusters_are_refused() {
        let mut apis = Vec::new();
        for name in ["prod", "prod-2"] {
            let health = Json(Assessment { cluster_name: Some(name.into()), ..Assessment::default() });
            apis.push(
                serve_http(Router::new().route("/v1/health", get(move || std::future::ready(health)))).await,
            );
        }
        let matches = crate::command_line().get_matches_from(["evenkeel", "pools", "delete", "a"]);
        let message = announce(&matches, &Connection::to_api(apis.join(","))).await.unwrap_err().message;
        assert!(message.contains(&format!("{} is of cluster prod-2", apis[1])), "{message}");
    }

    #[test]
    fn commands_that_destroy_name_their_cluster() {
        for (line, in_script, on_terminal) in [
            ("restore file --dry-run", true, true),
            ("restore --abandon", true, true),
            ("import file", true, true),
            ("rm --prefix a", true, true),
            ("verify --repair", true, true),
            ("cluster accept-loss --partition 1", true, true),
            ("pools delete a", true, true),
            ("delete a", false, true),
            ("verify", false, false),
            ("cluster status", false, false),
            ("get a", false, false),
        ] {
            let matches =
                crate::command_line().get_matches_from(["evenkeel"].into_iter().chain(line.split(' ')));
            assert_eq!(
                [false, true].map(|is| port_of(&matches, is).is_some()),
                [in_script, on_terminal],
                "{line}"
            );
        }
    }
}
