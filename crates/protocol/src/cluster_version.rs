//! The cluster version: the one switch for stored formats and wire features that an earlier release would
//! misread.
//!
//! It rises once every broker agrees to a higher one, and never falls. Code that writes a new format, or
//! proposes a new kind of command, first compares the active version with the one that introduced it.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The minor number of the oldest release that can take part in the cluster: 5 stands for 0.5.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ClusterVersion(u32);

impl ClusterVersion {
    /// Data directory 5, snapshot 5 and wire 5.
    pub const V0_5: Self = Self(5);
    /// The lowest version at which this program runs. A broker raises an older data directory to it.
    pub const OLDEST: Self = Self::V0_5;
    /// The highest version that this program supports.
    pub const NEWEST: Self = Self::V0_5;

    /// Reads a protobuf field. No version is below 0.1.
    #[must_use]
    pub const fn from_wire(number: u32) -> Self {
        Self(if number == 0 { 1 } else { number })
    }

    /// The inverse of [`Self::from_wire`].
    #[must_use]
    pub const fn to_wire(self) -> u32 {
        self.0
    }
}

impl Default for ClusterVersion {
    fn default() -> Self {
        Self::OLDEST
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "0.{}", self.0)
    }
}

impl FromStr for ClusterVersion {
    type Err = String;

    /// Accepts `0.5`, and a release such as `0.5.1`.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let numbers: Result<Vec<u32>, _> = text.split('.').map(str::parse).collect();
        match numbers.as_deref() {
            Ok([0, minor] | [0, minor, _]) if *minor > 0 => Ok(Self(*minor)),
            _ => Err(format!("{text:?} is not a cluster version such as \"{}\"", Self::NEWEST)),
        }
    }
}

impl TryFrom<String> for ClusterVersion {
    type Error = String;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<ClusterVersion> for String {
    fn from(version: ClusterVersion) -> Self {
        version.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_versions_and_releases() {
        assert_eq!("0.1".parse(), Ok(ClusterVersion(1)));
        assert_eq!("0.5.7".parse(), Ok(ClusterVersion::V0_5));
        for wrong in ["", "2", "0.0", "1.2", "0.2.x", "0.2.0.0"] {
            assert!(wrong.parse::<ClusterVersion>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_newest_version_is_this_release() {
        assert!(env!("CARGO_PKG_VERSION").parse::<ClusterVersion>().unwrap() >= ClusterVersion::NEWEST);
    }
}
