//! What a caller may do, and which kind of process a member of the cluster is.

use std::fmt;
use std::str::FromStr;

/// A permission of a caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// See records, topology, runs and metrics.
    Read,
    /// Change records.
    Write,
    /// Move leaderships, drain, pause; see the audit.
    Operate,
    /// See metrics, and nothing else. Every other role includes it.
    Metrics,
}

impl Role {
    const ALL: [Self; 4] = [Self::Read, Self::Write, Self::Operate, Self::Metrics];

    /// The name used in files.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Operate => "operate",
            Self::Metrics => "metrics",
        }
    }

    fn bit(self) -> u8 {
        1 << self as u8
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The text is not the name of a role.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a role; use metrics, read, write or operate, separated by commas")]
pub struct NoSuchRole(String);

impl FromStr for Role {
    type Err = NoSuchRole;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::ALL.into_iter().find(|role| role.name() == text).ok_or_else(|| NoSuchRole(text.to_owned()))
    }
}

/// A set of roles. Anyone who may write or operate may also read, and any role may see metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Roles(u8);

impl Roles {
    /// Adds a role.
    #[must_use]
    pub fn with(self, role: Role) -> Self {
        let implied = if role == Role::Metrics { 0 } else { Role::Read.bit() | Role::Metrics.bit() };
        Self(self.0 | role.bit() | implied)
    }

    /// Whether the role is in the set.
    #[must_use]
    pub fn include(self, role: Role) -> bool {
        self.0 & role.bit() != 0
    }

    /// Whether the set is empty.
    #[must_use]
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// The roles of both sets.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl fmt::Display for Roles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_shown =
            |role: &Role| self.include(*role) && !(*role == Role::Metrics && self.include(Role::Read));
        let names: Vec<&str> = Role::ALL.into_iter().filter(is_shown).map(Role::name).collect();
        f.write_str(if names.is_empty() { "none" } else { "" })?;
        f.write_str(&names.join(","))
    }
}

impl FromStr for Roles {
    type Err = NoSuchRole;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.split(',').try_fold(Self::default(), |roles, name| Ok(roles.with(name.trim().parse()?)))
    }
}

/// The kind of a cluster process. Its certificate names it, and ports for peers admit only these kinds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterRole {
    /// Holds replicas.
    Broker,
    /// Serves clients in front of the brokers.
    Gateway,
}

impl ClusterRole {
    /// The name used in certificates.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Broker => "broker",
            Self::Gateway => "gateway",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn roles_round_trip_and_imply_read() {
        for (text, shown) in [
            ("read", "read"),
            ("write", "read,write"),
            ("operate, write", "read,write,operate"),
            ("metrics", "metrics"),
            ("metrics,read", "read"),
        ] {
            assert_eq!(text.parse::<Roles>().unwrap().to_string(), shown);
        }
        assert!(!"write".parse::<Roles>().unwrap().include(Role::Operate));
        assert!(!"operate".parse::<Roles>().unwrap().include(Role::Write));
        assert!("read".parse::<Roles>().unwrap().include(Role::Metrics));
        assert!(!"metrics".parse::<Roles>().unwrap().include(Role::Read));
        assert_eq!(Roles::default().to_string(), "none");
        for wrong in ["", "admin", "read,,write", "Read"] {
            assert!(
                wrong
                    .parse::<Roles>()
                    .unwrap_err()
                    .to_string()
                    .contains("use metrics, read, write or operate")
            );
        }
    }
}
