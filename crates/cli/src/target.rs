//! Which commands name their cluster before they act, and how they learn its name.

use std::io::IsTerminal;
use std::time::Duration;

use clap::ArgMatches;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::output::target;
use evenkeel_admin::polling::with_timeout;
use evenkeel_protocol::v3::HistoryRequest;

/// After this long, the address stands for the name.
const TIMEOUT: Duration = Duration::from_secs(3);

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

pub async fn announce(matches: &ArgMatches, connection: &Connection) {
    let Some(port) = port_of(matches, std::io::stderr().is_terminal()) else { return };
    let name = async {
        Ok(match port {
            Port::Grpc => connection.client().await?.history(HistoryRequest::default()).await?.cluster_name,
            Port::Http => connection.cluster_api()?.health().await?.cluster_name.unwrap_or_default(),
        })
    };
    let name = with_timeout(TIMEOUT, Box::pin(name)).await.ok().filter(|name| !name.is_empty());
    let addresses = if port == Port::Grpc { connection.gateway.clone() } else { connection.apis() };
    target::announce(name.as_deref(), &addresses, connection.context.as_deref());
}

#[cfg(test)]
mod tests {
    use super::*;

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
