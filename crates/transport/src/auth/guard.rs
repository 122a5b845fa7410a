//! Authenticates a request's caller and checks its role.

use std::sync::Arc;
use std::time::SystemTime;

use evenkeel_protocol::internal::v1::{CredentialsSummary, TokenSummary};
use http::{HeaderMap, HeaderValue, header};
use parking_lot::RwLock;
use subtle::ConstantTimeEq;

use super::caller::{Caller, Denied};
use super::connection::{CachedToken, Connection};
use super::history::TokenHistory;
use super::tokens::{Token, Tokens};
use crate::metric_definitions;
use crate::roles::{ClusterRole, Role, Roles};

const SCHEME: &[u8] = b"bearer ";
/// Every status of a broker lists this many at most. Its digest covers all.
const TOKENS_SUMMARIZED_MAX: usize = 200;

/// What a request requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// Nothing: anonymous requests are allowed.
    Nothing,
    /// A caller with this role, and without prefixes.
    Role(Role),
    /// A caller with this role. The handler checks its prefixes.
    Keyed(Role),
    /// A broker of the cluster, identified by its certificate.
    Broker,
}

/// The accepted credentials and their roles.
#[derive(Debug, Default)]
pub struct Guard {
    /// `None` if tokens are not accepted.
    tokens: Option<RwLock<Arc<Tokens>>>,
    history: Arc<TokenHistory>,
    client_certificates: bool,
    certificate_roles: Vec<(String, Roles)>,
}

impl Guard {
    pub(crate) fn new(
        tokens: Option<Tokens>,
        client_certificates: bool,
        certificate_roles: Vec<(String, Roles)>,
    ) -> Self {
        let history = Arc::new(TokenHistory::default());
        history.revoke(tokens.iter().flat_map(|tokens| &tokens.revoked).copied());
        let tokens = tokens.map(|tokens| RwLock::new(Arc::new(tokens)));
        Self { tokens, history, client_certificates, certificate_roles }
    }

    pub(crate) fn history(&self) -> &Arc<TokenHistory> {
        &self.history
    }

    /// A guard with the same credentials, which continues this history.
    pub(crate) fn with_history(&self, history: Arc<TokenHistory>) -> Self {
        history.merge(&self.history.revoked());
        Self {
            tokens: self.tokens.as_ref().map(|tokens| RwLock::new(Arc::clone(&tokens.read()))),
            history,
            client_certificates: self.client_certificates,
            certificate_roles: self.certificate_roles.clone(),
        }
    }

    /// The tokens that it accepts now. The other fields are empty.
    pub(crate) fn summary(&self) -> CredentialsSummary {
        let Some(tokens) = self.tokens.as_ref().map(|tokens| Arc::clone(&tokens.read())) else {
            return CredentialsSummary::default();
        };
        let (revoked, accepted): (Vec<&Token>, Vec<&Token>) =
            tokens.listed.iter().partition(|token| self.history.is_revoked(&token.hash));
        let summary = |token: &&Token| TokenSummary {
            id: token.id,
            rights: token.rights,
            name: token.caller.name.clone(),
            in_use: self.history.is_in_use(&token.hash),
        };
        let revoked = revoked.iter().take(TOKENS_SUMMARIZED_MAX);
        CredentialsSummary {
            tokens_digest: Some(accepted.iter().fold(0, |digest, token| digest ^ token.rights)),
            tokens: accepted.iter().take(TOKENS_SUMMARIZED_MAX).map(summary).collect(),
            tokens_truncated: accepted.len() > TOKENS_SUMMARIZED_MAX,
            revoked_but_listed: revoked.map(|token| token.caller.name.clone()).collect(),
            ..CredentialsSummary::default()
        }
    }

    /// Accepts these tokens from now on, and no others.
    pub(crate) fn replace_tokens(&self, tokens: Tokens) {
        if let Some(current) = &self.tokens {
            self.history.revoke(tokens.revoked.iter().copied());
            *current.write() = Arc::new(tokens);
            self.history.changes.send_replace(());
        }
    }

    /// Admits a request, or says why not. If nothing is required, the caller is not identified.
    ///
    /// # Errors
    /// If the caller is not known or may not do this. The refusal has been counted.
    pub fn admit(
        &self,
        need: Need,
        headers: &HeaderMap,
        connection: Option<&Connection>,
    ) -> Result<Option<Arc<Caller>>, Denied> {
        let decided = match need {
            Need::Nothing => Ok(None),
            Need::Broker => broker(connection).map(|()| None),
            Need::Role(role) | Need::Keyed(role) => {
                self.caller(need, headers, connection).and_then(|caller| {
                    if need == Need::Role(role) && !caller.prefixes.0.is_empty() {
                        return Err(caller.beyond_prefixes("use the whole cluster".to_owned()));
                    }
                    allowed(caller, role)
                })
            }
        };
        if let Err(denied) = &decided {
            metric_definitions::requests_denied(denied.reason()).increment(1);
        }
        decided
    }

    /// The sender of a request, whatever its roles. `None` without valid credentials. Counts no refusal.
    #[must_use]
    pub fn identify(&self, headers: &HeaderMap, connection: Option<&Connection>) -> Option<Arc<Caller>> {
        self.caller(Need::Nothing, headers, connection).ok()
    }

    fn caller(
        &self,
        need: Need,
        headers: &HeaderMap,
        connection: Option<&Connection>,
    ) -> Result<Arc<Caller>, Denied> {
        if let (Some(tokens), Some(header)) = (&self.tokens, headers.get(header::AUTHORIZATION)) {
            let tokens = Arc::clone(&tokens.read());
            // Scrapes and operators' requests go to one machine. Only those for keys fail over to another.
            return bearer(&tokens, &self.history, matches!(need, Need::Keyed(_)), header, connection);
        }
        let certificate = connection.and_then(|connection| connection.certificate.as_ref());
        let Some(certificate) = certificate.filter(|_| self.client_certificates) else {
            // An Authorization header that this server does not check counts as no credentials.
            return Err(Denied::NoCredentials { accepts_certificates: self.client_certificates });
        };
        // A connection may outlive the certificate that it was opened with.
        if certificate.not_after < SystemTime::now() {
            return Err(Denied::CertificateExpired { name: certificate.name.clone() });
        }
        let given = self.certificate_roles.iter().filter(|(name, _)| certificate.is_for(name));
        let roles = given.fold(certificate.roles(), |roles, (_, more)| roles.and(*more));
        Ok(Arc::new(Caller::new(certificate.name.clone(), roles)))
    }
}

/// Looks up the token's owner. Each connection caches its last token.
fn bearer(
    tokens: &Arc<Tokens>,
    history: &TokenHistory,
    notes_use: bool,
    header: &HeaderValue,
    connection: Option<&Connection>,
) -> Result<Arc<Caller>, Denied> {
    // Read first, so that a revocation during the lookup voids what is cached.
    let revoked = history.digest();
    let holds = |known: &&CachedToken| {
        Arc::ptr_eq(&known.among, tokens) && known.revoked == revoked && (known.is_noted || !notes_use)
    };
    if let Some(known) = connection.and_then(|connection| {
        let known = connection.known.lock();
        let known = known.as_ref().filter(holds)?;
        bool::from(known.header.as_bytes().ct_eq(header.as_bytes())).then(|| Arc::clone(&known.caller))
    }) {
        return Ok(known);
    }
    let bytes = header.as_bytes();
    let token = bytes
        .split_at_checked(SCHEME.len())
        .filter(|(scheme, _)| scheme.eq_ignore_ascii_case(SCHEME))
        .map(|(_, token)| token.trim_ascii());
    let found = token.and_then(|token| tokens.entry(token));
    let found = found.filter(|found| !history.is_revoked(&found.hash)).ok_or(Denied::UnknownToken)?;
    if notes_use {
        history.note_use(found.hash);
    }
    if let Some(connection) = connection {
        *connection.known.lock() = Some(CachedToken {
            header: header.clone(),
            among: Arc::clone(tokens),
            revoked,
            is_noted: notes_use,
            caller: Arc::clone(&found.caller),
        });
    }
    Ok(Arc::clone(&found.caller))
}

fn allowed(caller: Arc<Caller>, role: Role) -> Result<Option<Arc<Caller>>, Denied> {
    if caller.roles.include(role) {
        return Ok(Some(caller));
    }
    Err(Denied::Forbidden { name: caller.name.clone(), has: caller.roles, needs: role })
}

fn broker(connection: Option<&Connection>) -> Result<(), Denied> {
    let certificate = connection.and_then(|connection| connection.certificate.as_ref());
    match certificate.map(|certificate| (certificate.cluster_role(), &certificate.name)) {
        Some((Some(ClusterRole::Broker), _)) => Ok(()),
        Some((_, name)) => Err(Denied::NotABroker { name: name.clone() }),
        None => Err(Denied::NoCredentials { accepts_certificates: true }),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::auth::tokens::hashed;
    use crate::tls::Certificate;
    use crate::tls::testing::{ca, issue};

    fn tokens() -> Tokens {
        let line =
            |name: &str, roles: &str| format!("{name} {roles} {}\n", hashed(&format!("token-of-{name}")));
        (line("ops", "operate") + &line("app", "write") + &line("look", "read")).parse().unwrap()
    }

    fn headers(authorization: Option<&str>) -> HeaderMap {
        let mut headers = HeaderMap::new();
        if let Some(text) = authorization {
            headers.insert(header::AUTHORIZATION, text.parse().unwrap());
        }
        headers
    }

    #[test]
    fn tokens_give_their_roles_and_nothing_else() {
        let guard = Guard::new(Some(tokens()), false, Vec::new());
        let connection = Connection::new(None, None);
        let reason = |authorization, need| {
            let decided = guard.admit(need, &headers(authorization), Some(&connection));
            decided.map(|caller| caller.map(|caller| caller.name.clone())).map_err(|denied| denied.reason())
        };
        let role = Need::Role;
        let table = [
            (None, Need::Nothing, Ok(None)),
            (Some("Bearer wrong"), Need::Nothing, Ok(None)),
            (None, role(Role::Read), Err("NO_CREDENTIALS")),
            (Some("Bearer token-of-ops"), role(Role::Operate), Ok(Some("ops"))),
            (Some("bearer  token-of-ops "), role(Role::Read), Ok(Some("ops"))),
            (Some("Bearer token-of-ops"), role(Role::Write), Err("FORBIDDEN")),
            (Some("Bearer token-of-look"), role(Role::Read), Ok(Some("look"))),
            (Some("Bearer token-of-look"), role(Role::Write), Err("FORBIDDEN")),
            (Some("Bearer token-of-look"), role(Role::Operate), Err("FORBIDDEN")),
            (Some("Bearer token-of-app"), role(Role::Write), Ok(Some("app"))),
            (Some("Bearer token-of-nobody"), role(Role::Read), Err("UNKNOWN_TOKEN")),
            (Some("Basic b3BzOng="), role(Role::Read), Err("UNKNOWN_TOKEN")),
            (Some("Bearer"), role(Role::Read), Err("UNKNOWN_TOKEN")),
            (Some("Bearer token-of-ops"), Need::Broker, Err("NO_CREDENTIALS")),
        ];
        for (authorization, need, expected) in table {
            let expected = expected.map(|name: Option<&str>| name.map(str::to_owned));
            assert_eq!(reason(authorization, need), expected, "{authorization:?} {need:?}");
        }
    }

    #[test]
    fn a_token_that_is_removed_is_refused_on_the_same_connection() {
        let guard = Guard::new(Some(tokens()), false, Vec::new());
        let connection = Connection::new(None, None);
        let ops = headers(Some("Bearer token-of-ops"));
        for _ in 0..2 {
            guard.admit(Need::Role(Role::Operate), &ops, Some(&connection)).unwrap();
        }
        assert!(!format!("{connection:?}").contains("token-of-ops"), "a token is never shown");
        guard.replace_tokens(Tokens::default());
        let denied = guard.admit(Need::Role(Role::Operate), &ops, Some(&connection)).unwrap_err();
        assert_eq!(denied, Denied::UnknownToken);
    }

    #[test]
    fn a_revocation_outlasts_the_file_and_the_connection() {
        let guard = Guard::new(Some(tokens()), false, Vec::new());
        let connection = Connection::new(None, None);
        let admits = |name: &str| {
            let headers = headers(Some(&format!("Bearer token-of-{name}")));
            guard.admit(Need::Role(Role::Read), &headers, Some(&connection)).is_ok()
        };
        assert!(admits("app"));
        guard.history().merge(&[hashed("token-of-app")]);
        assert!(!admits("app") && admits("ops"));
        guard.replace_tokens(format!("# ops operate {}", hashed("token-of-ops")).parse().unwrap());
        guard.replace_tokens(tokens());
        assert_eq!(["ops", "app", "look"].map(admits), [false, false, true]);
        assert_eq!(guard.summary().revoked_but_listed, ["ops", "app"]);
    }

    #[test]
    fn only_a_request_for_keys_puts_a_token_in_use() {
        let guard = Guard::new(Some(tokens()), false, Vec::new());
        let (connection, app) = (Connection::new(None, None), headers(Some("Bearer token-of-app")));
        for (need, expected) in [(Need::Role(Role::Read), None), (Need::Keyed(Role::Read), Some("app"))] {
            guard.admit(need, &app, Some(&connection)).unwrap();
            let in_use = guard.summary().tokens.into_iter().find(|token| token.in_use);
            assert_eq!(in_use.map(|token| token.name).as_deref(), expected);
        }
    }

    #[test]
    fn certificates_get_embedded_and_configured_roles() {
        let ca = ca();
        let shown = |name: &str, roles: &[&str]| {
            let certificate = Certificate::parse(&issue(&ca, name, &["a.example.net"], roles).der).unwrap();
            Connection::new(None, Some(certificate))
        };
        let guard = Guard::new(None, true, vec![("web".into(), "write".parse().unwrap())]);
        let decide = |connection: &Connection, need| {
            guard.admit(need, &headers(None), Some(connection)).map(|_| ()).map_err(|denied| denied.reason())
        };
        let (operate, write) = (Need::Role(Role::Operate), Need::Role(Role::Write));
        assert_eq!(decide(&shown("ops", &["operate"]), operate), Ok(()));
        assert_eq!(decide(&shown("ops", &["operate"]), write), Err("FORBIDDEN"));
        assert_eq!(decide(&shown("web", &[]), write), Ok(()));
        assert_eq!(decide(&shown("webb", &[]), write), Err("FORBIDDEN"));
        assert_eq!(decide(&shown("b", &["broker"]), Need::Broker), Ok(()));
        assert_eq!(decide(&shown("g", &["gateway"]), Need::Broker), Err("NOT_A_BROKER"));
        assert_eq!(decide(&shown("g", &["gateway"]), Need::Role(Role::Read)), Err("FORBIDDEN"));

        let mut old = shown("ops", &["operate"]);
        if let Some(certificate) = &mut old.certificate {
            certificate.not_after = SystemTime::now() - Duration::from_secs(1);
        }
        assert_eq!(decide(&old, operate), Err("CERTIFICATE_EXPIRED"));
        let tokens_only = Guard::new(Some(tokens()), false, Vec::new());
        let denied = tokens_only.admit(operate, &headers(None), Some(&shown("ops", &["operate"])));
        assert_eq!(denied.unwrap_err(), Denied::NoCredentials { accepts_certificates: false });
    }
}
