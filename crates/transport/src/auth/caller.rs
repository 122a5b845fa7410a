//! Who is calling, and why a call may be refused.

use super::prefixes::Prefixes;
use crate::roles::{Role, Roles};

/// A caller whose credentials are known.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    /// From the token or the certificate.
    pub name: String,
    /// What they may do.
    pub roles: Roles,
    /// With which keys.
    pub prefixes: Prefixes,
}

impl Caller {
    pub(crate) fn new(name: impl Into<String>, roles: Roles) -> Self {
        Self { name: name.into(), roles, prefixes: Prefixes::default() }
    }

    /// The refusal of something, such as `write "a"`, that the caller's prefixes do not allow.
    #[must_use]
    pub fn beyond_prefixes(&self, what: String) -> Denied {
        Denied::BeyondPrefixes { name: self.name.clone(), prefixes: self.prefixes.to_string(), what }
    }
}

/// Why a request was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Denied {
    /// No credentials that this server checks.
    #[error(
        "no credentials; send a token as `Authorization: Bearer TOKEN` (evenkeel --token-file FILE){}",
        certificate_hint(*.accepts_certificates)
    )]
    NoCredentials {
        /// Whether a client certificate would be accepted too.
        accepts_certificates: bool,
    },
    /// The token is unknown, or is not a token at all.
    #[error("the token is not known here, or was revoked; get a valid one from the cluster's operator")]
    UnknownToken,
    /// The certificate of the connection is no longer valid.
    #[error("the certificate of {name} has expired; connect again with a new one")]
    CertificateExpired {
        /// The certificate's holder.
        name: String,
    },
    /// The caller is known, but not allowed to do this.
    #[error("{name} has the role {has} and this needs {needs}; use credentials with that role")]
    Forbidden {
        /// The caller.
        name: String,
        /// The roles that the caller has.
        has: Roles,
        /// The role that this requires.
        needs: Role,
    },
    /// The caller's token is limited to other keys.
    #[error(
        "{name} is limited to {prefixes} and may not {what}; stay within those prefixes, or use another token"
    )]
    BeyondPrefixes {
        /// The caller.
        name: String,
        /// As in the token's line.
        prefixes: String,
        /// What was asked.
        what: String,
    },
    /// The caller is not the kind of cluster process that may do this.
    #[error(
        "only brokers may do this, and the certificate of {name} does not name that role; correct the certificate"
    )]
    NotABroker {
        /// The certificate's holder.
        name: String,
    },
}

fn certificate_hint(accepted: bool) -> &'static str {
    if accepted {
        " or present a client certificate"
    } else {
        "; client certificates are not accepted, since auth.client_certificates is off"
    }
}

impl Denied {
    /// The machine-readable reason, the same over gRPC and HTTP.
    #[must_use]
    pub fn reason(&self) -> &'static str {
        match self {
            Self::NoCredentials { .. } => "NO_CREDENTIALS",
            Self::UnknownToken => "UNKNOWN_TOKEN",
            Self::CertificateExpired { .. } => "CERTIFICATE_EXPIRED",
            Self::BeyondPrefixes { .. } | Self::Forbidden { .. } => "FORBIDDEN",
            Self::NotABroker { .. } => "NOT_A_BROKER",
        }
    }

    /// Whether the caller is authenticated but not authorized.
    #[must_use]
    pub fn is_forbidden(&self) -> bool {
        matches!(self, Self::BeyondPrefixes { .. } | Self::Forbidden { .. } | Self::NotABroker { .. })
    }
}
