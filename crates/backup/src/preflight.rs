//! What a restore asks of a cluster before it changes anything. Only [`Plan::apply`] changes the cluster.

use std::time::Duration;

use evenkeel_admin::failure::Failure;
use evenkeel_admin::import::item::Item;
use evenkeel_admin::output::records::quoted;
use evenkeel_admin::polling::poll_until;
use evenkeel_client::{Client, ClientError, Condition, ListQuery};
use evenkeel_protocol::v1::TopologyResponse;
use evenkeel_protocol::v2::Colocation;
use futures::{TryStreamExt, stream};
use tonic::Code;

use crate::error::Error;

/// A condition that holds for no record.
const NEVER: Condition = Condition::VersionEquals(i64::MAX.unsigned_abs());
const PROBES_IN_FLIGHT_MAX: usize = 64;
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// What precedes the records.
#[derive(Default)]
pub struct Plan {
    /// The cluster's rules of co-location, if they matter.
    pub declared: Vec<Colocation>,
    /// The backup's rules that the cluster lacks.
    pub missing: Vec<Colocation>,
    /// The backup's highest fencing token.
    pub token_floor: Option<u64>,
    /// Whether the backup is of the cluster that it is restored into.
    pub is_own: bool,
}

impl Plan {
    /// Turns a plan for an empty cluster into one for this cluster. Fails if that cannot take the rules.
    pub async fn for_cluster(self, client: &Client, needs_rules: bool) -> Result<Self, Error> {
        let mut plan = self;
        if !needs_rules && plan.missing.is_empty() {
            return Ok(plan);
        }
        plan.declared = match client.keyspace().await {
            Ok(keyspace) => keyspace.colocations,
            // A token with prefixes may not read the rules. But a cluster keeps each of its own for good.
            Err(error) if plan.is_own && !needs_rules && error.code() == Some(Code::PermissionDenied) => {
                plan.missing.clone()
            }
            Err(error) => {
                return Err(denied(
                    error,
                    "comparing the co-located prefixes needs a token without prefixes",
                ));
            }
        };
        plan.missing.retain(|rule| !plan.declared.contains(rule));
        for rule in &plan.missing {
            check_rule(client, rule, &plan.declared).await?;
        }
        Ok(plan)
    }

    /// Declares the missing rules, and raises the tokens. Safe to repeat.
    pub async fn apply(&self, client: &Client) -> Result<(), Error> {
        for rule in &self.missing {
            client.colocate(&rule.prefix, rule.segments).await?;
        }
        if let Some(floor) = self.token_floor {
            client.raise_tokens(floor).await?;
        }
        Ok(())
    }

    /// Fails unless the caller may carry out the plan, and write these records.
    pub async fn check_rights(
        &self,
        client: &Client,
        records: impl Iterator<Item = Result<Item, Error>>,
    ) -> Result<(), Error> {
        // A gateway checks the role first, and then refuses the empty prefix.
        if let Some(rule) = self.missing.first()
            && let Err(error) = client.colocate("", 0).await
            && error.code() != Some(Code::InvalidArgument)
        {
            let need = format!(
                "the co-located prefix {} needs the roles write and operate",
                quoted(rule.prefix.as_bytes())
            );
            return Err(denied(error, &need));
        }
        // This raises nothing, and needs the right to write every key.
        match client.raise_tokens(0).await {
            Ok(()) => return Ok(()),
            Err(error) if error.code() == Some(Code::PermissionDenied) && self.token_floor.is_none() => {}
            Err(error) => return Err(denied(error, "this backup needs the role write, without prefixes")),
        }
        let probe = |item: Item| async move {
            match client.put(item.key, "", Some(NEVER)).await {
                Err(error) if !error.is_precondition_failed() => {
                    Err(denied(error, "a restore needs the role write for every key"))
                }
                _ => Ok(()),
            }
        };
        stream::iter(records).try_for_each_concurrent(PROBES_IN_FLIGHT_MAX, probe).await
    }
}

/// Waits for a new cluster to generate its UUID, by which a restore recognises the cluster's own backups.
pub async fn started_topology(client: &Client) -> Result<TopologyResponse, Error> {
    let topology = async || client.found_topology().await.map_err(Failure::from);
    let awaited = |topology: &TopologyResponse| {
        topology
            .cluster_uuid
            .is_empty()
            .then(|| "the cluster has no UUID yet, and may be starting".to_owned())
    };
    Ok(poll_until(Some(START_TIMEOUT), topology, awaited).await?)
}

/// A declared rule stays for good, so none is declared if a later one would be refused.
async fn check_rule(client: &Client, rule: &Colocation, declared: &[Colocation]) -> Result<(), Error> {
    let prefix = &rule.prefix;
    let overlaps =
        |other: &&Colocation| other.prefix.starts_with(prefix) || prefix.starts_with(&other.prefix);
    let query = ListQuery { prefix: prefix.clone().into(), page_size: 1, ..ListQuery::default() };
    let obstacle = if let Some(other) = declared.iter().find(overlaps) {
        format!("declares {} with {} segments", quoted(other.prefix.as_bytes()), other.segments)
    } else if let Some(record) = client.list(query).await?.records.first() {
        format!("has the record {} without that rule", quoted(&record.key))
    } else {
        return Ok(());
    };
    let problem =
        format!("the backup co-locates {} with {} segments", quoted(prefix.as_bytes()), rule.segments);
    Err(Error::Conflict(format!("{problem}, and the cluster {obstacle}; restore into a new cluster")))
}

fn denied(error: ClientError, need: &str) -> Error {
    let error = Error::from(error);
    if error.is_denied() { error.context(format!("{need}, so nothing was changed: "), "") } else { error }
}
