//! The cluster's own state, kept in the system group: JSON values under a few keys, changed by
//! compare-and-set.
//!
//! Any gateway may write any key at any time, so a change that depends on a read states that with [`Expect`].
//! The loser of a race gets [`SystemStoreError::Conflict`] and reads again. Reads are linearizable. A write
//! is retried with the same request id until its outcome is known, so a gateway never conflicts with itself.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use evenkeel_protocol::SYSTEM_GROUP;
use evenkeel_protocol::internal::v1::{BrokerListRequest, Page};
use evenkeel_protocol::v1::{BatchDelete, Precondition, precondition};
use evenkeel_protocol::v2::{BatchOperation, BatchPut, Record, batch_operation};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::clock::timestamp;
use crate::cluster::{Cluster, Unavailable, Written};

/// Whether ownership is paused, and since when: [`Ownership`].
const OWNERSHIP_KEY: &str = "ownership";
/// The rules of co-location, which gateways write.
pub const COLOCATIONS_KEY: &str = "colocations";

/// How long one access may take: long enough for an election of the system group.
const ACCESS_TIMEOUT: Duration = Duration::from_secs(5);
/// Most records that one list request asks for.
const LIST_PAGE_RECORDS_MAX: u32 = 1_000;
const LIST_PAGE_BYTES_MAX: u64 = 2 << 20;
/// Most records that a list may have. More would mean a leak.
const LIST_RECORDS_MAX: usize = 100_000;
/// How many times a change is tried if another gateway keeps changing the same record.
pub const CHANGE_ATTEMPTS_MAX: u32 = 5;

/// Why an access to the system group failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SystemStoreError {
    /// Nothing was written: the record was not what the change expected.
    #[error("{key} was changed by another gateway (its version is {current_version}); read it again")]
    Conflict {
        /// Version of the record; 0 if there is none.
        current_version: u64,
        /// Key of the record.
        key: String,
    },
    /// The group could not be reached in time. A write may or may not have taken effect.
    #[error("the system group: {0}")]
    Unavailable(#[from] Unavailable),
    /// A record does not have the form that this version writes.
    #[error("{key} in the system group is not readable ({problem}); run gateways of one version")]
    Unreadable {
        /// Key of the record.
        key: String,
        /// The parser's message.
        problem: String,
    },
}

impl SystemStoreError {
    /// For a request that needs a cluster version which is still pending.
    pub(crate) fn starting() -> Self {
        let problem = "this gateway knows of no leader or cluster UUID yet; start all brokers and retry, or see `evenkeel health`";
        Unavailable::NoLeader(problem.to_owned()).into()
    }

    /// Whether another gateway was faster.
    pub fn is_conflict(&self) -> bool {
        matches!(self, Self::Conflict { .. })
    }
}

/// The precondition of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expect {
    /// Anything, or nothing.
    Anything,
    /// There must be none.
    Absent,
    /// There must be one.
    Present,
    /// It must have this version.
    Version(u64),
}

impl Expect {
    /// Requires that a record is still as it was read.
    pub fn unchanged<T>(read: &Option<Versioned<T>>) -> Self {
        read.as_ref().map_or(Self::Absent, |read| Self::Version(read.version))
    }
}

/// A value, and the version to expect when changing it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Versioned<T> {
    pub value: T,
    pub version: u64,
}

/// Changes that take effect together or not at all.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    operations: Vec<BatchOperation>,
    keys: Vec<String>,
}

impl Batch {
    /// Writes a record.
    ///
    /// # Errors
    /// If the value has no JSON form.
    pub fn put<T: Serialize>(
        &mut self,
        key: &str,
        value: &T,
        expect: Expect,
    ) -> Result<(), SystemStoreError> {
        let value = serde_json::to_vec(value).map_err(|error| unreadable(key, &error))?;
        let put = BatchPut {
            key: Bytes::copy_from_slice(key.as_bytes()),
            value: value.into(),
            precondition: precondition(expect),
            ttl_ms: None,
        };
        self.push(key, batch_operation::Operation::Put(put));
        Ok(())
    }

    /// Removes a record.
    pub fn delete(&mut self, key: &str, expect: Expect) {
        let delete =
            BatchDelete { key: Bytes::copy_from_slice(key.as_bytes()), precondition: precondition(expect) };
        self.push(key, batch_operation::Operation::Delete(delete));
    }

    /// Makes the batch fail if the record exists. The conditional delete that does this never deletes
    /// anything.
    pub fn require_absent(&mut self, key: &str) {
        self.delete(key, Expect::Absent);
    }

    /// Adds all changes of another batch.
    pub fn append(&mut self, other: Self) {
        self.operations.extend(other.operations);
        self.keys.extend(other.keys);
    }

    fn push(&mut self, key: &str, operation: batch_operation::Operation) {
        self.operations.push(BatchOperation { operation: Some(operation) });
        self.keys.push(key.to_owned());
    }
}

fn precondition(expect: Expect) -> Option<Precondition> {
    let condition = match expect {
        Expect::Anything => return None,
        Expect::Absent => precondition::Condition::MustNotExist(true),
        Expect::Present => precondition::Condition::MustExist(true),
        Expect::Version(version) => precondition::Condition::VersionEquals(version),
    };
    Some(Precondition { condition: Some(condition) })
}

/// Access to the system group. Cheap to clone.
#[derive(Clone)]
pub struct SystemStore {
    cluster: Arc<dyn Cluster>,
}

impl SystemStore {
    pub(crate) fn new(cluster: Arc<dyn Cluster>) -> Self {
        Self { cluster }
    }

    /// A record, if there is one.
    pub async fn get<T: DeserializeOwned>(
        &self,
        key: &str,
    ) -> Result<Option<Versioned<T>>, SystemStoreError> {
        let deadline = Instant::now() + ACCESS_TIMEOUT;
        let found = self.cluster.get(Bytes::copy_from_slice(key.as_bytes()), deadline).await?;
        found.map(|record| read_record(&record).map(|(_, versioned)| versioned)).transpose()
    }

    /// Every record whose key begins with `prefix`, in order of key. This is not one snapshot if it takes
    /// several pages.
    pub async fn list<T: DeserializeOwned>(
        &self,
        prefix: &str,
    ) -> Result<Vec<(String, Versioned<T>)>, SystemStoreError> {
        self.list_after(prefix, "").await
    }

    /// Like [`list`](Self::list), but only the keys greater than `after`.
    pub async fn list_after<T: DeserializeOwned>(
        &self,
        prefix: &str,
        after: &str,
    ) -> Result<Vec<(String, Versioned<T>)>, SystemStoreError> {
        let deadline = Instant::now() + ACCESS_TIMEOUT;
        let mut all = Vec::new();
        let mut after_key = Bytes::copy_from_slice(after.as_bytes());
        loop {
            let page = self.page(prefix, after_key, deadline).await?;
            for record in &page.records {
                all.push(read_record(record)?);
            }
            match page.records.last() {
                Some(last) if page.more && all.len() < LIST_RECORDS_MAX => after_key = last.key.clone(),
                _ => return Ok(all),
            }
        }
    }

    async fn page(&self, prefix: &str, after_key: Bytes, deadline: Instant) -> Result<Page, Unavailable> {
        let request = BrokerListRequest {
            partition_id: SYSTEM_GROUP.0,
            prefix: Bytes::copy_from_slice(prefix.as_bytes()),
            after_key,
            limit: LIST_PAGE_RECORDS_MAX,
            bytes_max: LIST_PAGE_BYTES_MAX,
            ..BrokerListRequest::default()
        };
        self.cluster.list(request, deadline).await
    }

    /// Writes a record if it is as expected, and returns its new version.
    pub async fn put<T: Serialize>(
        &self,
        key: &str,
        value: &T,
        expect: Expect,
    ) -> Result<u64, SystemStoreError> {
        let mut batch = Batch::default();
        batch.put(key, value, expect)?;
        self.commit(batch).await
    }

    /// Applies all changes or, if a precondition fails, none. Returns the new version of the batch's first
    /// record, or 0 if that was deleted.
    pub async fn commit(&self, batch: Batch) -> Result<u64, SystemStoreError> {
        let deadline = Instant::now() + ACCESS_TIMEOUT;
        let Batch { operations, keys } = batch;
        match self.cluster.write(operations, deadline).await? {
            Written::Applied(versions) => Ok(versions.first().copied().unwrap_or_default()),
            Written::Conflict { operation, current_version } => {
                let key = keys.get(operation).cloned().unwrap_or_default();
                Err(SystemStoreError::Conflict { key, current_version })
            }
        }
    }

    /// Whether ownership is paused.
    pub async fn ownership(&self) -> Result<Ownership, SystemStoreError> {
        Ok(self.get(OWNERSHIP_KEY).await?.map(|stored| stored.value).unwrap_or_default())
    }

    /// A precondition for any change that moves leaders, which fails if ownership is paused meanwhile. `None`
    /// if it is paused now. It rewrites the record, even if there was none, so the second of two concurrent
    /// changes fails too.
    pub async fn not_paused(&self) -> Result<Option<Batch>, SystemStoreError> {
        let stored: Option<Versioned<Ownership>> = self.get(OWNERSHIP_KEY).await?;
        let expect = Expect::unchanged(&stored);
        let ownership = stored.map(|stored| stored.value).unwrap_or_default();
        if ownership.paused {
            return Ok(None);
        }
        let mut condition = Batch::default();
        condition.put(OWNERSHIP_KEY, &ownership, expect)?;
        Ok(Some(condition))
    }

    /// Pauses or resumes ownership durably, and returns the new state. Requesting the current state changes
    /// nothing.
    pub async fn set_ownership_paused(
        &self,
        paused: bool,
        by: &str,
        now: SystemTime,
    ) -> Result<Ownership, SystemStoreError> {
        let since = timestamp(now);
        let wanted = Ownership { paused, since: Some(since), by: Some(by.to_owned()) };
        let changed = self.change(OWNERSHIP_KEY, |stored: Option<&Ownership>| {
            stored.is_none_or(|stored| stored.paused != paused).then(|| wanted.clone())
        });
        Ok(changed.await?.unwrap_or_default())
    }

    /// Reads, modifies and writes a record, retrying on conflict. Nothing is written if `to` returns `None`.
    /// Returns the resulting value.
    pub async fn change<T: Serialize + DeserializeOwned>(
        &self,
        key: &str,
        to: impl Fn(Option<&T>) -> Option<T>,
    ) -> Result<Option<T>, SystemStoreError> {
        let mut attempt = 1;
        loop {
            let stored: Option<Versioned<T>> = self.get(key).await?;
            let expect = Expect::unchanged(&stored);
            let stored = stored.map(|stored| stored.value);
            let Some(wanted) = to(stored.as_ref()) else { return Ok(stored) };
            match self.put(key, &wanted, expect).await {
                Ok(_) => return Ok(Some(wanted)),
                Err(error) if error.is_conflict() && attempt < CHANGE_ATTEMPTS_MAX => attempt += 1,
                Err(error) => return Err(error),
            }
        }
    }
}

/// Whether leaders may be moved. Stored, so the field names are fixed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ownership {
    /// Nothing is rebalanced until resumed.
    pub paused: bool,
    /// When it was last changed, in RFC 3339; `None` if never.
    pub since: Option<String>,
    /// Who changed it.
    pub by: Option<String>,
}

fn read_record<T: DeserializeOwned>(record: &Record) -> Result<(String, Versioned<T>), SystemStoreError> {
    let key = String::from_utf8_lossy(&record.key).into_owned();
    let value = serde_json::from_slice(&record.value).map_err(|error| unreadable(&key, &error))?;
    Ok((key, Versioned { value, version: record.version }))
}

fn unreadable(key: &str, error: &serde_json::Error) -> SystemStoreError {
    SystemStoreError::Unreadable { key: key.to_owned(), problem: error.to_string() }
}
