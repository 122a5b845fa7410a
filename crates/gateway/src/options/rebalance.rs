//! The settings of rebalancing: when it happens by itself, and the limits of runs.

use std::time::Duration;

use chrono::{DateTime, Utc};
use croner::Cron;
use croner::parser::{CronParser, Year};
use evenkeel_controller::planner::{LOAD_TOLERANCE_PERCENT, LOAD_TOLERANCE_PERCENT_MAX, Policy};
use evenkeel_controller::runs::RunLimits;
use evenkeel_controller::triggers::automatic::{self, Schedule};
use serde::{Deserialize, Serialize};

use super::{OptionsError, refuse};

/// Longest time that automatic rebalancing may be set to wait for anything: a week.
const AUTOMATIC_TIME_MAX: Duration = Duration::from_secs(7 * 86_400);

/// When a gateway rebalances by itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Automatic {
    /// Never: leadership moves only on request.
    #[default]
    Off,
    /// At the times of `schedule`, if the cluster is idle then.
    Scheduled,
    /// Whenever the cluster is idle.
    WhenIdle,
    /// Under any load.
    Always,
}

/// Automatic rebalancing, and the limits of runs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RebalanceOptions {
    /// When to rebalance.
    pub automatic: Automatic,
    /// Five cron fields, in UTC.
    pub schedule: String,
    /// Which brokers should lead.
    pub policy: Policy,
    /// The policy `load` moves leaders only to lower a broker's load by more than this.
    pub load_tolerance_percent: u32,
    /// The cluster is idle while its leaders replicate less than this per second, all together…
    pub idle_bytes_per_s: i64,
    /// …for this long.
    #[serde(with = "evenkeel_input::serde_duration")]
    pub idle_window: Duration,
    /// How often `always` and `when-idle` check.
    #[serde(with = "evenkeel_input::serde_duration")]
    pub interval: Duration,
    /// A partition that an automatic round has moved is left alone for this long.
    #[serde(with = "evenkeel_input::serde_duration")]
    pub cool_down: Duration,
    /// The default of a request's `replicationLagThreshold`.
    pub replication_lag_bytes_max: u64,
    /// The default of a request's `replicationTimeout`.
    #[serde(with = "evenkeel_input::serde_duration")]
    pub replication_timeout: Duration,
    /// The default of a request's `maxTransferAttempts`.
    pub transfer_attempts_max: u32,
    /// The default of a request's `leaderWaitTimeout`.
    #[serde(with = "evenkeel_input::serde_duration")]
    pub leader_wait_timeout: Duration,
}

impl Default for RebalanceOptions {
    fn default() -> Self {
        let limits = RunLimits::default();
        Self {
            automatic: Automatic::Off,
            schedule: String::new(),
            policy: Policy::Primary,
            load_tolerance_percent: LOAD_TOLERANCE_PERCENT,
            idle_bytes_per_s: 65_536,
            idle_window: Duration::from_secs(60),
            interval: Duration::from_secs(30),
            cool_down: Duration::from_secs(600),
            replication_lag_bytes_max: limits.replication_lag_bytes_max,
            replication_timeout: limits.replication_timeout,
            transfer_attempts_max: limits.transfer_attempts_max,
            leader_wait_timeout: limits.leader_wait_timeout,
        }
    }
}

impl RebalanceOptions {
    /// The times of `schedule`.
    ///
    /// # Errors
    /// If it is not a cron expression, or describes a time that never comes.
    pub(crate) fn cron(&self) -> Result<Cron, OptionsError> {
        let refused = |problem: String| {
            refuse(
                "rebalance.schedule",
                format!("{:?}", self.schedule),
                problem,
                "write minute, hour, day, month and weekday in UTC, such as \"0 3 * * *\" for 3 o'clock every night",
            )
        };
        let parser = CronParser::builder().year(Year::Disallowed).build();
        let cron = parser.parse(&self.schedule);
        let cron = cron.map_err(|error| refused(format!("is no cron expression ({error})")))?;
        // The schedule names no year: if nothing follows this time, it never comes.
        match cron.find_next_occurrence(&DateTime::<Utc>::UNIX_EPOCH, false) {
            Ok(_) => Ok(cron),
            Err(_) => Err(refused("is a time that never comes".to_owned())),
        }
    }

    /// The limits of a run whose request names none.
    pub(crate) fn limits(&self) -> RunLimits {
        RunLimits {
            replication_lag_bytes_max: self.replication_lag_bytes_max,
            replication_timeout: self.replication_timeout,
            transfer_attempts_max: self.transfer_attempts_max,
            leader_wait_timeout: self.leader_wait_timeout,
        }
    }

    /// The controller's settings for automatic rebalancing; `None` if it is off.
    pub(crate) fn config(&self) -> Result<Option<automatic::Config>, OptionsError> {
        let schedule = match self.automatic {
            Automatic::Off => return Ok(None),
            Automatic::Always | Automatic::WhenIdle => Schedule::Every(self.interval),
            Automatic::Scheduled => Schedule::Cron(Box::new(self.cron()?)),
        };
        Ok(Some(automatic::Config {
            schedule,
            under_any_load: self.automatic == Automatic::Always,
            idle_bytes_per_s: self.idle_bytes_per_s as f64,
            idle_window: self.idle_window,
            cool_down: self.cool_down,
        }))
    }

    pub(super) fn validate(&self) -> Result<(), OptionsError> {
        if self.automatic == Automatic::Scheduled || !self.schedule.is_empty() {
            self.cron()?;
        }
        if self.idle_bytes_per_s < 1 {
            return Err(refuse(
                "rebalance.idle_bytes_per_s",
                self.idle_bytes_per_s,
                "is a rate that no cluster stays below",
                "set 1 or more; 65536 is the default",
            ));
        }
        if !(1..=LOAD_TOLERANCE_PERCENT_MAX).contains(&self.load_tolerance_percent) {
            return Err(refuse(
                "rebalance.load_tolerance_percent",
                self.load_tolerance_percent,
                "is out of range",
                format!("set 1 to {LOAD_TOLERANCE_PERCENT_MAX}; {LOAD_TOLERANCE_PERCENT} is the default"),
            ));
        }
        if !(1..=RunLimits::ATTEMPTS_MAX).contains(&self.transfer_attempts_max) {
            let (most, default) = (RunLimits::ATTEMPTS_MAX, RunLimits::default().transfer_attempts_max);
            return Err(refuse(
                "rebalance.transfer_attempts_max",
                self.transfer_attempts_max,
                "is out of range",
                format!("set 1 to {most}; {default} is the default"),
            ));
        }
        let (second, millisecond) = (Duration::from_secs(1), Duration::from_millis(1));
        let durations = [
            ("rebalance.idle_window", self.idle_window, second, AUTOMATIC_TIME_MAX),
            ("rebalance.interval", self.interval, second, AUTOMATIC_TIME_MAX),
            ("rebalance.cool_down", self.cool_down, Duration::ZERO, AUTOMATIC_TIME_MAX),
            ("rebalance.replication_timeout", self.replication_timeout, millisecond, RunLimits::TIMEOUT_MAX),
            ("rebalance.leader_wait_timeout", self.leader_wait_timeout, millisecond, RunLimits::TIMEOUT_MAX),
        ];
        for (key, given, least, most) in durations {
            if given < least || given > most {
                return Err(refuse(
                    key,
                    humantime::format_duration(given),
                    "is out of range",
                    format!(
                        "set {} to {}",
                        humantime::format_duration(least),
                        humantime::format_duration(most)
                    ),
                ));
            }
        }
        Ok(())
    }
}
