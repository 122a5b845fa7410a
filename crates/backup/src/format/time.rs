//! The times in backups.

use std::fmt;
use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

/// The end of the year 9999, after which RFC 3339 has no form.
const UNIX_MS_MAX: u64 = 253_402_300_799_999;

/// A time to the millisecond. Its text is RFC 3339 in UTC, and gives the same time when it is parsed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(into = "String", try_from = "String")]
pub struct Time(u64);

impl Time {
    /// Rounded down.
    pub fn now() -> Self {
        SystemTime::now().into()
    }

    /// Rounded up, so that it follows everything that has happened.
    pub fn after_now() -> Self {
        Self::now().plus(Duration::from_millis(1))
    }

    pub fn from_unix_ms(unix_ms: u64) -> Self {
        Self(unix_ms.min(UNIX_MS_MAX))
    }

    pub fn unix_ms(self) -> u64 {
        self.0
    }

    /// The start of its second.
    pub fn whole_second(self) -> Self {
        Self(self.0 - self.0 % 1000)
    }

    pub fn plus(self, duration: Duration) -> Self {
        Self(u128::from(UNIX_MS_MAX).min(u128::from(self.0) + duration.as_millis()) as u64)
    }

    pub fn minus(self, duration: Duration) -> Self {
        Self(u128::from(self.0).saturating_sub(duration.as_millis()) as u64)
    }

    /// Zero if `earlier` is later.
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }
}

impl From<SystemTime> for Time {
    fn from(time: SystemTime) -> Self {
        Self(0).plus(time.duration_since(UNIX_EPOCH).unwrap_or_default())
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(self.0)))
    }
}

impl FromStr for Time {
    type Err = humantime::TimestampError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if !text.is_ascii() {
            return Err(humantime::TimestampError::InvalidFormat);
        }
        humantime::parse_rfc3339(text).map(Self::from)
    }
}

impl From<Time> for String {
    fn from(time: Time) -> Self {
        time.to_string()
    }
}

impl TryFrom<String> for Time {
    type Error = humantime::TimestampError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}
