//! The settings of a run.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use evenkeel_cluster::REPLICATION_LAG_BYTES_MAX;
use evenkeel_protocol::{NodeId, PartitionId};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::planner::{LOAD_TOLERANCE_PERCENT, PlanRequest, Policy};

/// The limits of a run whose request names none. Zeebe has the same four, with the same defaults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RunLimits {
    /// The most bytes by which a target may lag when its transfer begins.
    pub replication_lag_bytes_max: u64,
    /// How long a target may take to catch up, or to recover from a stall.
    pub replication_timeout: Duration,
    /// How many times a transfer is attempted.
    pub transfer_attempts_max: u32,
    /// How long a leaderless partition may take to elect a leader.
    pub leader_wait_timeout: Duration,
}

impl RunLimits {
    /// The most attempts that a request or a setting may allow.
    pub const ATTEMPTS_MAX: u32 = 100;
    /// The longest timeout that a request or a setting may name.
    pub const TIMEOUT_MAX: Duration = Duration::from_secs(24 * 3_600);
}

impl Default for RunLimits {
    fn default() -> Self {
        Self {
            replication_lag_bytes_max: REPLICATION_LAG_BYTES_MAX,
            replication_timeout: Duration::from_secs(10),
            transfer_attempts_max: 3,
            leader_wait_timeout: Duration::from_secs(60),
        }
    }
}

/// How to execute a run. Stored with it, so that a gateway that takes over does the same. The field names are
/// fixed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct RunSettings {
    pub(crate) policy: Policy,
    pub(crate) replication_lag_bytes_max: u64,
    pub(crate) replication_timeout: Duration,
    pub(crate) leader_wait_timeout: Duration,
    pub(crate) transfer_attempts_max: u32,
    /// Most steps in flight. Set when the run starts, since its default depends on the number of partitions.
    pub(crate) concurrent_max: u32,
    /// Only these partitions; `None` for all.
    pub(crate) partitions: Option<BTreeSet<PartitionId>>,
    /// Most leaderships that a broker may be given.
    pub(crate) leaders_per_broker_max: Option<u32>,
    /// Leaders that override the policy.
    pub(crate) targets: BTreeMap<PartitionId, NodeId>,
    /// How long all steps together may freeze writes.
    pub(crate) pause_budget: Option<Duration>,
    /// Whether the run only moves leaders off drained brokers.
    #[serde(default)]
    pub(crate) is_drain: bool,
    /// Whether an automatic round started the run.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_automatic: bool,
    /// For [`Policy::Load`]; `None` for the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) load_tolerance_percent: Option<u32>,
    /// How long one partition's writes may be frozen, whatever the load and the distance.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) pause_max: Option<Duration>,
    /// The request or the gateway's settings have set limits for catching up, so the run does not wait beyond them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_own_limits: bool,
}

/// In the stored format, a run by `load` has the policy `records`, and is marked by its tolerance.
impl Serialize for RunSettings {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (policy, load_tolerance_percent) = match self.policy {
            Policy::Load => (Policy::Records, Some(self.tolerance_percent())),
            policy => (policy, None),
        };
        Self::serialize(&Self { policy, load_tolerance_percent, ..self.clone() }, serializer)
    }
}

impl<'de> Deserialize<'de> for RunSettings {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let stored = Self::deserialize(deserializer)?;
        let policy = if stored.load_tolerance_percent.is_some() { Policy::Load } else { stored.policy };
        Ok(Self { policy, ..stored })
    }
}

impl Default for RunSettings {
    fn default() -> Self {
        RunLimits::default().into()
    }
}

impl From<RunLimits> for RunSettings {
    fn from(limits: RunLimits) -> Self {
        let RunLimits { leader_wait_timeout, .. } = limits;
        Self {
            policy: Policy::default(),
            replication_lag_bytes_max: limits.replication_lag_bytes_max,
            replication_timeout: limits.replication_timeout,
            leader_wait_timeout,
            transfer_attempts_max: limits.transfer_attempts_max,
            concurrent_max: 1,
            partitions: None,
            leaders_per_broker_max: None,
            targets: BTreeMap::new(),
            pause_budget: None,
            is_drain: false,
            is_automatic: false,
            pause_max: None,
            // A catch-up limit that differs from the default is a hard limit, like one in a request.
            has_own_limits: limits != RunLimits { leader_wait_timeout, ..RunLimits::default() },
            load_tolerance_percent: None,
        }
    }
}

impl RunSettings {
    fn tolerance_percent(&self) -> u32 {
        self.load_tolerance_percent.unwrap_or(LOAD_TOLERANCE_PERCENT)
    }

    pub(crate) fn plan_request(&self) -> PlanRequest {
        PlanRequest {
            policy: self.policy,
            load_tolerance_percent: self.tolerance_percent(),
            replication_lag_bytes_max: self.replication_lag_bytes_max,
            leaders_per_broker_max: self.leaders_per_broker_max,
            partitions: self.partitions.clone(),
            targets: self.targets.clone(),
        }
    }
}
