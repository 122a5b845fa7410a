//! Runs the operator's commands against a cluster.

use std::process::Output;

use crate::cluster::Cluster;
use crate::process::{evenkeel, evenkeel_with};
use crate::waiting::wait_until;

/// The exit code and everything that a command printed.
pub async fn command(cluster: &Cluster, line: &str) -> (i32, String) {
    let environment = [
        ("EVENKEEL_GATEWAY", format!("127.0.0.1:{}", cluster.ports.gateways[0][0])),
        ("EVENKEEL_API", cluster.api("")),
        ("EVENKEEL_MONITORING", cluster.monitoring("")),
    ];
    let output = evenkeel_with(&environment, line.split(' ')).await;
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

/// Waits until a command prints this, and returns its exit code and output.
pub async fn until_printed(cluster: &Cluster, line: &str, wanted: &str) -> (i32, String) {
    wait_until(&format!("`{line}` to print {wanted:?}"), async || match command(cluster, line).await {
        (code, text) if text.contains(wanted) => Ok((code, text)),
        (_, text) => Err(text),
    })
    .await
}

/// Runs a command against the first gateway.
pub async fn cli(cluster: &Cluster, words: &[&str]) -> Output {
    let gateway = format!("--gateway=127.0.0.1:{}", cluster.ports.gateways[0][0]);
    evenkeel([words, &[&gateway, "--api", &cluster.api("")]].concat()).await
}
