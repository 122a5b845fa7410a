//! The settings of automatic rebalancing.

use std::time::Duration;

use chrono::{DateTime, Utc};
use croner::Cron;
use croner::parser::{CronParser, Year};
use evenkeel_controller::planner::{LOAD_TOLERANCE_PERCENT, LOAD_TOLERANCE_PERCENT_MAX, Policy};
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
}

/// Automatic rebalancing.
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
    /// How often `when-idle` checks.
    #[serde(with = "evenkeel_input::serde_duration")]
    pub interval: Duration,
    /// A partition that was moved is left alone for this long.
    #[serde(with = "evenkeel_input::serde_duration")]
    pub cool_down: Duration,
}

impl Default for RebalanceOptions {
    fn default() -> Self {
        Self {
            automatic: Automatic::Off,
            schedule: String::new(),
            policy: Policy::Primary,
            load_tolerance_percent: LOAD_TOLERANCE_PERCENT,
            idle_bytes_per_s: 65_536,
            idle_window: Duration::from_secs(60),
            interval: Duration::from_secs(30),
            cool_down: Duration::from_secs(600),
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

    /// The controller's settings for automatic rebalancing; `None` if it is off.
    pub(crate) fn config(&self) -> Result<Option<automatic::Config>, OptionsError> {
        let schedule = match self.automatic {
            Automatic::Off => return Ok(None),
            Automatic::WhenIdle => Schedule::Every(self.interval),
            Automatic::Scheduled => Schedule::Cron(Box::new(self.cron()?)),
        };
        Ok(Some(automatic::Config {
            schedule,
            policy: self.policy,
            load_tolerance_percent: self.load_tolerance_percent,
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
        let durations = [
            ("rebalance.idle_window", self.idle_window, Duration::from_secs(1)),
            ("rebalance.interval", self.interval, Duration::from_secs(1)),
            ("rebalance.cool_down", self.cool_down, Duration::ZERO),
        ];
        for (key, given, least) in durations {
            if given < least || given > AUTOMATIC_TIME_MAX {
                return Err(refuse(
                    key,
                    humantime::format_duration(given),
                    "is out of range",
                    format!(
                        "set {} to {}",
                        humantime::format_duration(least),
                        humantime::format_duration(AUTOMATIC_TIME_MAX)
                    ),
                ));
            }
        }
        Ok(())
    }
}
