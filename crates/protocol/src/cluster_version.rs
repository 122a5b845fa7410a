//! The cluster version: the one switch for stored formats and wire features that an earlier release would
//! misread.
//!
//! It rises once every broker agrees to a higher one, and never falls. Code that writes a new format, or
//! proposes a new kind of command, first compares the active version with the one that introduced it.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The minor number of the oldest release that can take part in the cluster: 2 stands for 0.2.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ClusterVersion(u32);

impl ClusterVersion {
    /// Only what release 0.1.0 reads.
    pub const V0_1: Self = Self(1);
    /// Data directory 2, snapshot 2, wire 2, conditions on revisions, and restarts of the running checksum.
    pub const V0_2: Self = Self(2);
    /// The cluster map, membership changes and fenced writes: data directory 3 and wire 3.
    pub const V0_3: Self = Self(3);
    /// Groups that begin again after an accepted loss, TTLs, increments and co-location: data directory 4,
    /// snapshot 4 and wire 4.
    pub const V0_4: Self = Self(4);
    /// Key locks that the cluster protects, writes that keep or set only a TTL, gets in batches, and ranges: data
    /// directory 5 and wire 5.
    pub const V0_5: Self = Self(5);
    /// The highest version that this program supports.
    pub const NEWEST: Self = Self::V0_5;

    /// Reads a protobuf field, which release 0.1.0 leaves at 0.
    #[must_use]
    pub fn from_wire(number: u32) -> Self {
        Self(number.max(1))
    }

    /// The inverse of [`Self::from_wire`].
    #[must_use]
    pub const fn to_wire(self) -> u32 {
        self.0
    }
}

impl Default for ClusterVersion {
    fn default() -> Self {
        Self::V0_1
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "0.{}", self.0)
    }
}

impl FromStr for ClusterVersion {
    type Err = String;

    /// Accepts `0.2`, and a release such as `0.2.1`.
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
        assert_eq!("0.1".parse(), Ok(ClusterVersion::V0_1));
        assert_eq!("0.2.7".parse(), Ok(ClusterVersion::V0_2));
        for wrong in ["", "2", "0.0", "1.2", "0.2.x", "0.2.0.0"] {
            assert!(wrong.parse::<ClusterVersion>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_newest_version_is_this_release() {
        assert!(env!("CARGO_PKG_VERSION").parse::<ClusterVersion>().unwrap() >= ClusterVersion::NEWEST);
    }
}
