//! `evenkeel kubernetes`: the steps that the Helm chart runs in its pods, whose image has no shell.

mod api;
mod plan;
pub mod removal;
mod scale;
mod secret;
mod state;
mod zone;

use clap::Subcommand;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;

use self::api::Kubernetes;

#[derive(Debug, Subcommand)]
pub enum Step {
    /// Add the certificates and tokens that a Secret lacks, and renew its certificates
    Secret(secret::SecretArgs),
    /// Copy a broker's settings, and add its zone
    Zone(zone::ZoneArgs),
    /// Decommission the brokers whose pods are about to be removed
    Shrink(scale::ShrinkArgs),
    /// Add and decommission brokers until the cluster is as its ConfigMap says
    Scale(scale::ScaleArgs),
}

pub async fn run(step: Step, connection: &Connection) -> Result<(), Failure> {
    match step {
        Step::Secret(args) => secret::run(&args, &Kubernetes::of_this_pod()?).await,
        Step::Zone(args) => zone::run(&args).await,
        Step::Shrink(args) => scale::shrink(&args, &Kubernetes::of_this_pod()?, connection).await,
        Step::Scale(args) => scale::scale(&args, &Kubernetes::of_this_pod()?, connection).await,
    }
}
