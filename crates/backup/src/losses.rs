//! The partitions of a running cluster that refuse applications after a loss.
//!
//! Each serves again by itself: when a restore has brought its writes back, or when an operator names it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::note;
use evenkeel_admin::polling::poll_until;
use evenkeel_client::{Client, ClientError};
use evenkeel_protocol::v3;

use crate::error::Error;
use crate::format::listed;
use crate::repairs::Repairs;

const END_TIMEOUT: Duration = Duration::from_secs(60);

/// By partition, the id of its last recovery.
#[derive(Clone, Debug, Default)]
pub struct Losses(BTreeMap<u32, u64>);

impl Losses {
    /// Those that are neither repaired nor given up. It needs no leader of the system group.
    pub async fn read(client: &Client) -> Result<Self, ClientError> {
        let found = Box::pin(client.partition_owners()).await?.unrestored.unwrap_or_default();
        Ok(Self(found.recovery_ids.into_iter().collect()))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn partitions(&self) -> BTreeSet<u32> {
        self.0.keys().copied().collect()
    }

    /// Those whose partition and recovery id are accepted.
    pub fn filter(&self, accepts: impl Fn(u32, u64) -> bool) -> Self {
        Self(self.0.clone().into_iter().filter(|(id, recovery)| accepts(*id, *recovery)).collect())
    }

    pub fn without(&self, others: &Self) -> Self {
        self.filter(|id, _| !others.0.contains_key(&id))
    }

    /// The partitions, each with the id of its recovery.
    pub fn iter(&self) -> impl Iterator<Item = (u32, u64)> {
        self.0.iter().map(|(id, recovery)| (*id, *recovery))
    }

    /// Ends these losses and the restore with this id, and records `repairs`.
    pub fn request(&self, restore_id: u64, repairs: &Repairs) -> v3::EndRestoreRequest {
        let settled = Some(v3::Losses { recovery_ids: self.iter().collect() });
        v3::EndRestoreRequest { restore_id, settled, repairs: repairs.to_wire() }
    }

    /// The command that gives these up.
    pub fn abandon_command(&self) -> String {
        abandon_command(&self.partitions())
    }

    /// Records `repairs`, and lets these partitions serve again. The mark of any restore stays.
    pub async fn end(&self, client: &Client, repairs: &Repairs) -> Result<(), Error> {
        if self.is_empty() && repairs.is_empty() {
            return Ok(());
        }
        self.end_with(client, rand::random_range(1..=u64::MAX), repairs).await.map(drop).map_err(|error| {
            Error::from(error).context(
                "the lost writes are restored, but their partitions may still refuse applications: ",
                if self.is_empty() {
                    "; repeat the command".to_owned()
                } else {
                    format!("; end that with `{}`", self.abandon_command())
                },
            )
        })
    }

    /// Ends these losses and the restore with this id. Returns whether the mark of another restore stays. It outlasts an
    /// election of the system group, because all the work is done by now.
    pub async fn end_with(
        &self,
        client: &Client,
        restore_id: u64,
        repairs: &Repairs,
    ) -> Result<bool, Failure> {
        let end =
            async || Ok::<_, Failure>(client.unmark(self.request(restore_id, repairs)).await?.is_marked);
        Box::pin(poll_until(Some(END_TIMEOUT), end, |_| None)).await
    }

    /// Says which of these partitions serve again, and which do not.
    pub fn report(&self, ended: &Self) {
        if !ended.is_empty() {
            note(format_args!("partition {} serves applications again", listed(&ended.partitions())));
        }
        let left = self.without(ended);
        if !left.is_empty() {
            note(format_args!("note: {}", left.advice()));
        }
    }

    /// The ways on for these partitions.
    pub fn advice(&self) -> String {
        format!(
            "partition {} still refuses applications, because it may lack writes since a loss. Repair it with \
             `evenkeel restore BACKUP --lost-writes` and the last backup before that loss, or accept its records as they are \
             with `{}`",
            listed(&self.partitions()),
            self.abandon_command()
        )
    }
}

/// The command that gives up the lost writes of these partitions.
pub fn abandon_command(partitions: &BTreeSet<u32>) -> String {
    format!("evenkeel restore --abandon --partition {}", listed(partitions))
}
