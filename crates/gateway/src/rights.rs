//! Checks keys and the names of pools against the prefixes of a caller's token.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use evenkeel_protocol::v3::BatchOperation;
use evenkeel_protocol::v3::batch_operation::Operation;
use evenkeel_protocol::{BACKUP, RESTORE};
use evenkeel_transport::{Admission, Caller, Connection, Denied, Prefixes, Role, Security};
use http::HeaderMap;
use tonic::Extensions;

use crate::links::limiter::Origin;
use crate::refusals::Refusal;
use crate::revocation::Revocation;
use crate::traffic::ANONYMOUS;

/// How much of a key an error repeats.
const SHOWN_BYTES_MAX: usize = 100;

/// The guard refuses requests without credentials, so this one has not passed it.
const NO_CALLER: Denied = Denied::NoCredentials { accepts_certificates: true };

/// Whether a gateway identifies its callers. Its settings decide that, never a request.
#[derive(Clone)]
pub(crate) enum Authentication {
    Off,
    On {
        /// No broker has said yet which tokens are revoked. A request must not wait for a leader meanwhile,
        /// because it would not be checked again.
        awaits_revocations: Arc<AtomicBool>,
    },
}

impl Authentication {
    pub(crate) fn of(security: &Security) -> Self {
        if security.guard().is_some() { Self::On { awaits_revocations: Arc::default() } } else { Self::Off }
    }

    pub(crate) fn set_awaits_revocations(&self, awaits: bool) {
        if let Self::On { awaits_revocations } = self {
            awaits_revocations.store(awaits, Ordering::Release);
        }
    }

    /// The rights of the caller that the guard has put among a request's extensions.
    pub(crate) fn rights(&self, extensions: &Extensions) -> Result<Rights, Denied> {
        let principal = match self {
            Self::Off => Principal::AuthenticationOff,
            Self::On { awaits_revocations } => Principal::Known {
                unconfirmed: awaits_revocations
                    .load(Ordering::Acquire)
                    .then(|| Arc::clone(awaits_revocations)),
                caller: extensions.get().cloned().ok_or(NO_CALLER)?,
                admission: extensions.get().cloned(),
            },
        };
        Ok(Rights { principal, connection: extensions.get().cloned(), is_restore: false })
    }
}

/// What a caller may do. Services take it as an argument, and only [`Authentication::rights`] makes one.
#[derive(Clone)]
pub(crate) struct Rights {
    principal: Principal,
    /// Where the caller is connected. Under overload, each connection has a right to a fair share.
    pub(crate) connection: Option<Arc<Connection>>,
    /// Whether the caller is a backup or a restore. That is its own claim, and gives it no right to any key.
    pub(crate) is_restore: bool,
}

#[derive(Clone)]
enum Principal {
    /// Everything is allowed.
    AuthenticationOff,
    Known {
        caller: Arc<Caller>,
        admission: Option<Admission>,
        /// The gateway's `awaits_revocations`, if it was set when the caller was last admitted.
        unconfirmed: Option<Arc<AtomicBool>>,
    },
}

impl Rights {
    #[cfg(test)]
    pub(crate) fn without_authentication() -> Self {
        Self { principal: Principal::AuthenticationOff, connection: None, is_restore: false }
    }

    /// The name under which the caller is counted.
    pub(crate) fn name(&self) -> &str {
        match &self.principal {
            Principal::AuthenticationOff => ANONYMOUS,
            Principal::Known { caller, .. } => &caller.name,
        }
    }

    pub(crate) fn origin(&self) -> Origin {
        let id = self.connection.as_ref().map_or(0, |connection| connection.id);
        if self.is_restore { Origin::Restore(id) } else { Origin::Connection(id) }
    }

    pub(crate) fn has_role(&self, role: Role) -> bool {
        match &self.principal {
            Principal::AuthenticationOff => true,
            Principal::Known { caller, .. } => caller.roles.include(role),
        }
    }

    /// For a call whose role depends on its request.
    pub(crate) fn require(&self, needs: Role) -> Result<(), Refusal> {
        match &self.principal {
            Principal::Known { caller, .. } if !self.has_role(needs) => {
                Err(Denied::Forbidden { name: caller.name.clone(), has: caller.roles, needs }.into())
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn revocation(&self) -> Revocation {
        match &self.principal {
            Principal::AuthenticationOff => Revocation(None),
            Principal::Known { admission, .. } => Revocation(admission.clone()),
        }
    }

    /// For a call that stays open: its token may have been revoked or changed.
    pub(crate) fn refresh(&mut self) -> Result<(), Denied> {
        if let Principal::Known { caller, admission: Some(admission), unconfirmed } = &mut self.principal {
            unconfirmed.take_if(|awaits| !awaits.load(Ordering::Acquire));
            *caller = admission.check()?.ok_or(NO_CALLER)?;
        }
        Ok(())
    }

    /// Checks a key, or a prefix with all of its keys.
    pub(crate) fn check(&self, needs: Role, key: impl AsRef<[u8]>) -> Result<(), Refusal> {
        let key = key.as_ref();
        self.require_prefix(|prefixes| prefixes.allow(needs, key), || format!("{needs} \"{}\"", shown(key)))
    }

    /// Checks the name of a pool or a lock.
    pub(crate) fn check_pool(&self, needs: Role, name: &str) -> Result<(), Refusal> {
        self.require_prefix(
            |prefixes| prefixes.allow_pool(needs, name),
            || format!("{needs} the pool \"{}\" (in a pool's name, : stands for /)", shown(name.as_bytes())),
        )
    }

    fn require_prefix(
        &self,
        allow: impl Fn(&Prefixes) -> bool,
        what: impl Fn() -> String,
    ) -> Result<(), Refusal> {
        match &self.principal {
            Principal::AuthenticationOff => Ok(()),
            Principal::Known { caller, .. } if !allow(&caller.prefixes) => {
                Err(caller.beyond_prefixes(what()).into())
            }
            Principal::Known { unconfirmed: Some(_), .. } => Err(Refusal::NoTopology),
            Principal::Known { .. } => Ok(()),
        }
    }

    /// As in the token's line.
    pub(crate) fn prefixes(&self) -> Vec<String> {
        match &self.principal {
            Principal::AuthenticationOff => Vec::new(),
            Principal::Known { caller, .. } => caller.prefixes.words(),
        }
    }

    /// For each message of a watch: its token may have got other prefixes.
    pub(crate) fn recheck(&mut self, prefix: impl AsRef<[u8]>) -> Result<(), Refusal> {
        self.refresh_token()?;
        self.check(Role::Read, prefix)
    }

    /// The same for a watch of a pool.
    pub(crate) fn recheck_pool(&mut self, name: &str) -> Result<(), Refusal> {
        self.refresh_token()?;
        self.check_pool(Role::Read, name)
    }

    fn refresh_token(&mut self) -> Result<(), Denied> {
        match self.refresh() {
            // Only tokens can be revoked.
            Err(Denied::CertificateExpired { .. }) => Ok(()),
            refreshed => refreshed,
        }
    }

    pub(crate) fn check_batch(&self, operations: &[BatchOperation]) -> Result<(), Refusal> {
        operations.iter().try_for_each(|operation| {
            let needs = if matches!(operation.operation, Some(Operation::Check(_) | Operation::Get(_))) {
                Role::Read
            } else {
                Role::Write
            };
            operation.key().map_or(Ok(()), |key| self.check(needs, key))
        })
    }
}

/// Whether a request with these headers says that it is of a backup or a restore.
pub(crate) fn names_restore(headers: &HeaderMap) -> bool {
    headers.contains_key(RESTORE) || headers.contains_key(BACKUP)
}

fn shown(key: &[u8]) -> impl std::fmt::Display {
    key[..key.len().min(SHOWN_BYTES_MAX)].escape_ascii()
}
