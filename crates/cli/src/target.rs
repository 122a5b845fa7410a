//! Which commands name their cluster before they act, and how they learn its name.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::time::Duration;

use clap::ArgMatches;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::target;
use evenkeel_protocol::v3::HistoryRequest;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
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

/// Asks every gateway, because the command may use any. Fails if they name different clusters.
pub async fn announce(matches: &ArgMatches, connection: &Connection) -> Result<(), Failure> {
    let Some(port) = port_of(matches, std::io::stderr().is_terminal()) else { return Ok(()) };
    let addresses = if port == Port::Grpc { connection.gateway.clone() } else { connection.apis() };
    let ask = |address: String| async move {
        let one =
            Connection { gateway: vec![address.clone()], api: Some(address.clone()), ..connection.clone() };
        let name = match port {
            Port::Grpc => one.client().await?.history(HistoryRequest::default()).await?.cluster_name,
            Port::Http => one.cluster_api()?.health().await?.cluster_name.unwrap_or_default(),
        };
        Ok::<_, Failure>((name, address))
    };
    let mut asked = addresses.iter().cloned().map(ask).collect::<FuturesUnordered<_>>();
    let mut names = BTreeMap::new();
    while let Ok(Some(found)) =
        timeout(if names.is_empty() { TIMEOUT } else { OTHERS_TIMEOUT }, asked.next()).await
    {
        names.extend(found.ok().filter(|(name, _)| !name.is_empty()));
    }
    if names.len() > 1 {
        let found: Vec<_> =
            names.iter().map(|(name, address)| format!("{address} is of cluster {name}")).collect();
        return Err(Failure::usage(format!(
            "{}; nothing was changed. Name only one cluster's gateways, with --gateway and --api or in the context",
            found.join(", and ")
        )));
    }
    target::announce(names.keys().next().map(String::as_str), &addresses, connection.context.as_deref());
    Ok(())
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
