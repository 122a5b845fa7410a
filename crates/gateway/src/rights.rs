//! Checks keys against the prefixes of a caller's token. The names of pools count as keys.

use std::sync::Arc;

use evenkeel_protocol::v2::BatchOperation;
use evenkeel_protocol::v2::batch_operation::Operation;
use evenkeel_transport::{Admission, Caller, Denied, Role, Security};
use tonic::Extensions;

use crate::refusals::Refusal;

/// How much of a key an error repeats.
const SHOWN_BYTES_MAX: usize = 100;

/// The guard refuses requests without credentials, so this one has not passed it.
const NO_CALLER: Denied = Denied::NoCredentials { accepts_certificates: true };

/// Whether a gateway identifies its callers. Its settings decide that, never a request.
#[derive(Clone, Copy)]
pub(crate) enum Authentication {
    Off,
    On,
}

impl Authentication {
    pub(crate) fn of(security: &Security) -> Self {
        if security.guard().is_some() { Self::On } else { Self::Off }
    }

    /// The rights of the caller that the guard has put among a request's extensions.
    pub(crate) fn rights(self, extensions: &Extensions) -> Result<Rights, Denied> {
        Ok(Rights(match self {
            Self::Off => Principal::AuthenticationOff,
            Self::On => Principal::Known {
                caller: extensions.get().cloned().ok_or(NO_CALLER)?,
                admission: extensions.get().cloned(),
            },
        }))
    }
}

/// What a caller may do. Services take it as an argument, and only [`Authentication::rights`] makes one.
#[derive(Clone)]
pub(crate) struct Rights(Principal);

#[derive(Clone)]
enum Principal {
    /// Everything is allowed.
    AuthenticationOff,
    Known {
        caller: Arc<Caller>,
        admission: Option<Admission>,
    },
}

impl Rights {
    #[cfg(test)]
    pub(crate) fn without_authentication() -> Self {
        Self(Principal::AuthenticationOff)
    }

    pub(crate) fn has_role(&self, role: Role) -> bool {
        match &self.0 {
            Principal::AuthenticationOff => true,
            Principal::Known { caller, .. } => caller.roles.include(role),
        }
    }

    /// For a call that stays open: its token may have been revoked or changed.
    pub(crate) fn refresh(&mut self) -> Result<(), Denied> {
        if let Principal::Known { caller, admission: Some(admission) } = &mut self.0 {
            *caller = admission.check()?.ok_or(NO_CALLER)?;
        }
        Ok(())
    }

    /// Checks a key, or a prefix with all of its keys.
    pub(crate) fn check(&self, needs: Role, key: impl AsRef<[u8]>) -> Result<(), Refusal> {
        let key = key.as_ref();
        match &self.0 {
            Principal::AuthenticationOff => Ok(()),
            Principal::Known { caller, .. } if caller.prefixes.allow(needs, key) => Ok(()),
            Principal::Known { caller, .. } => {
                let shown = key[..key.len().min(SHOWN_BYTES_MAX)].escape_ascii();
                Err(caller.beyond_prefixes(format!("{needs} \"{shown}\"")).into())
            }
        }
    }

    /// For each message of a watch.
    pub(crate) fn recheck(&mut self, prefix: impl AsRef<[u8]>) -> Result<(), Refusal> {
        match self.refresh() {
            // Only tokens can be revoked.
            Ok(()) | Err(Denied::CertificateExpired { .. }) => self.check(Role::Read, prefix),
            Err(denied) => Err(denied.into()),
        }
    }

    pub(crate) fn check_batch(&self, operations: &[BatchOperation]) -> Result<(), Refusal> {
        operations.iter().try_for_each(|operation| {
            let needs = if matches!(operation.operation, Some(Operation::Check(_))) {
                Role::Read
            } else {
                Role::Write
            };
            operation.key().map_or(Ok(()), |key| self.check(needs, key))
        })
    }
}
