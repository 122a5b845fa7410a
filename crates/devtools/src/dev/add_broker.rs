//! `evenkeel dev add-broker`: asks a running `evenkeel dev` for one more broker, and adds it to the cluster.
//!
//! `dev` starts the process, so that it stops it with the others. It listens on an abstract Unix socket named
//! after its gateway's port, so the options that select a cluster also find its `dev`. A connection is the
//! request, and the response is one JSON object. Both sides talk only to their own user.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use evenkeel_admin::changes::follow::{follow, start};
use evenkeel_admin::changes::progress::Progress;
use evenkeel_admin::changes::report::{brokers_table, progress_sentence};
use evenkeel_admin::client::cluster_api::ClusterApi;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::client::http::Http;
use evenkeel_admin::failure::{EXIT_TRANSFERS_FAILED, Failure};
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::{note, suggestions};
use evenkeel_api::changes::{ChangeRequest, ChangeStatus};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};

use crate::dev::announcement::broker_json;
use crate::local_cluster::{LocalCluster, until_joined};

const API_DEFAULT: &str = "http://127.0.0.1:8080";
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_BYTES_MAX: u64 = 64 * 1024;
/// Pause after a failed accept, as when this process has no file descriptor left.
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);

#[derive(Args, Clone, Copy, Debug)]
pub struct AddBrokerArgs {
    /// Only start the broker, which then waits for `evenkeel cluster add` or `replace`
    #[arg(long)]
    join_only: bool,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

/// The broker that `dev` has started.
#[derive(Debug, Deserialize, Serialize)]
struct Started {
    node: u64,
    pid: u32,
    log: PathBuf,
    /// The URL of the gateway's API.
    api: String,
    /// As in the announcement of `dev`.
    broker: Value,
}

fn socket_name(gateway_port: u16) -> String {
    format!("\0evenkeel-dev-{gateway_port}-add-broker")
}

fn is_own_user(stream: &UnixStream) -> bool {
    stream.peer_cred().is_ok_and(|peer| peer.uid() == rustix::process::geteuid().as_raw())
}

/// The listener in `dev`.
pub struct Requests(Option<UnixListener>);

/// A request for a broker.
pub struct Request(UnixStream);

impl Requests {
    /// The cluster is of use without the listener, so a failure is only reported.
    pub fn listen(gateway_port: u16) -> Self {
        let cannot = |error: &_| note(format_args!("`evenkeel dev add-broker` will not work: {error}"));
        Self(UnixListener::bind(socket_name(gateway_port)).inspect_err(cannot).ok())
    }

    pub async fn next(&self) -> Request {
        let Some(listener) = &self.0 else { return std::future::pending().await };
        loop {
            match listener.accept().await {
                Ok((stream, _)) if is_own_user(&stream) => return Request(stream),
                Ok(_) => {}
                Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
            }
        }
    }
}

impl Request {
    pub async fn respond(mut self, cluster: &LocalCluster, started: anyhow::Result<usize>) {
        let response = started.map_err(|error| format!("{error:#}")).map(|node| Started {
            node: node as u64,
            pid: cluster.brokers[node].process.pid(),
            log: cluster.brokers[node].log.clone(),
            api: cluster.api_url(),
            broker: broker_json(cluster, node),
        });
        // The caller may have gone.
        let response = serde_json::to_vec(&response).unwrap_or_default();
        let _ = tokio::time::timeout(EXCHANGE_TIMEOUT, self.0.write_all(&response)).await;
    }
}

pub async fn run(args: AddBrokerArgs, connection: &Connection) -> Result<(), Failure> {
    let gateway = connection.gateway.first().map_or("", String::as_str);
    let Started { node, pid, log, api, mut broker } = ask_for_a_broker(gateway).await?;
    // Suggested commands must reach this cluster too.
    if api != std::env::var("EVENKEEL_API").unwrap_or_else(|_| API_DEFAULT.to_owned()) {
        suggestions::repeat_flags(suggestions::flag("api", &api));
    }
    let api = ClusterApi::new(Http::default(), vec![api]);
    until_joined(&api, node, &log, || Path::new(&format!("/proc/{pid}")).exists()).await?;
    let add_it = format!("`evenkeel cluster add {node}`");
    if args.join_only {
        let text =
            || format!("broker {node} (pid {pid}) has joined, and holds nothing until you run {add_it}");
        return args.output.show(text, || broker);
    }
    note(format_args!("broker {node} (pid {pid}) has joined; running {add_it}"));
    let request = ChangeRequest { add: vec![node], ..ChangeRequest::default() };
    let id = start(&api, &request)
        .await
        .inspect_err(|_| note(format_args!("broker {node} waits for {add_it}")))?
        .id;
    let change = follow(&api, id, &mut Progress::default()).await?;
    let map = api.map().await?;
    broker["change"] = json!(change);
    args.output.show(|| format!("{}\n{}", brokers_table(&map), progress_sentence(&change)), || broker)?;
    match change.status == ChangeStatus::Completed {
        true => Ok(()),
        false => Err(Failure::new(EXIT_TRANSFERS_FAILED, format!("to resume the change, run {add_it}"))),
    }
}

async fn ask_for_a_broker(gateway: &str) -> Result<Started, Failure> {
    let no_dev = || {
        Failure::unreachable(format!(
            "no `evenkeel dev` of this user runs the gateway {gateway}; start one, or name its gateway with --gateway"
        ))
    };
    let local = gateway.rsplit_once(':').filter(|(host, _)| matches!(*host, "127.0.0.1" | "localhost"));
    let port = local.and_then(|(_, port)| port.parse().ok()).ok_or_else(no_dev)?;
    let exchange = async {
        let stream =
            UnixStream::connect(socket_name(port)).await.ok().filter(is_own_user).ok_or_else(no_dev)?;
        let mut response = Vec::new();
        stream.take(RESPONSE_BYTES_MAX).read_to_end(&mut response).await?;
        let response: Result<Started, String> = serde_json::from_slice(&response)
            .map_err(|_| Failure::unreachable("`evenkeel dev` is stopping, or is of another version"))?;
        response.map_err(|error| Failure::new(1, error))
    };
    let late = |_| Err(Failure::timed_out("`evenkeel dev` does not respond; it may still start the broker"));
    tokio::time::timeout(EXCHANGE_TIMEOUT, exchange).await.unwrap_or_else(late)
}
