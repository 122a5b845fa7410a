//! The TLS and authentication settings of brokers and gateways. Validation refuses settings that cannot work,
//! or that would expose a process by mistake.
//!
//! No setting is itself a secret: keys and tokens are in files that the settings name.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::roles::Roles;

/// The process's certificate and the CAs that it trusts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TlsOptions {
    /// This process's certificate, followed by any intermediates, PEM.
    pub certificate_file: String,
    /// Its private key, PEM.
    pub key_file: String,
    /// Certificates of the cluster's CA, PEM.
    pub ca_file: String,
}

/// How callers authenticate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AuthOptions {
    /// Names, roles and hashes of bearer tokens.
    pub tokens_file: String,
    /// Whether a client certificate from the cluster's CA authenticates a caller.
    pub client_certificates: bool,
    /// `NAME=ROLES` for certificates that name no role themselves.
    pub certificate_roles: Vec<String>,
}

/// A setting that cannot work.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{key} = {value}: {problem}; {remedy}")]
pub struct OptionsError {
    /// Dotted path of the setting.
    pub key: &'static str,
    /// The value that it was set to.
    pub value: String,
    /// Why that cannot work.
    pub problem: String,
    /// What to do.
    pub remedy: String,
}

pub(crate) fn refuse(
    key: &'static str,
    value: impl std::fmt::Debug,
    problem: impl Into<String>,
    remedy: impl Into<String>,
) -> OptionsError {
    OptionsError { key, value: format!("{value:?}"), problem: problem.into(), remedy: remedy.into() }
}

/// Whether the refused value names an existing certificate, key or token file, so that a retry may succeed:
/// the file may be half written, or the clock not set yet. A missing file means a wrong name.
#[must_use]
pub fn may_be_replaced(key: &str, value: &str) -> bool {
    key.ends_with("_file") && Path::new(value.trim_matches('"')).exists()
}

/// The TLS files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TlsFiles {
    pub(crate) certificate: PathBuf,
    pub(crate) key: PathBuf,
    pub(crate) ca: PathBuf,
}

impl TlsFiles {
    pub(crate) fn paths(&self) -> [&Path; 3] {
        [&self.certificate, &self.key, &self.ca]
    }
}

/// Validated options.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Checked {
    pub(crate) tls: Option<TlsFiles>,
    pub(crate) tokens: Option<PathBuf>,
    pub(crate) client_certificates: bool,
    pub(crate) certificate_roles: Vec<(String, Roles)>,
    /// The host name by which other processes of the cluster connect to this one, if they do.
    pub(crate) advertised_host: Option<String>,
}

/// Refuses settings that cannot work. Reads no files.
///
/// # Errors
/// The first setting that cannot work.
pub fn check(tls: &TlsOptions, auth: &AuthOptions) -> Result<Checked, OptionsError> {
    let files = check_files(tls)?;
    if auth.client_certificates && files.is_none() {
        let remedy =
            "set tls.certificate_file, tls.key_file and tls.ca_file too, or auth.tokens_file instead";
        return Err(refuse("auth.client_certificates", true, "has no effect without TLS", remedy));
    }
    if !auth.certificate_roles.is_empty() && !auth.client_certificates {
        let remedy = "set auth.client_certificates = true, or remove it";
        return Err(refuse("auth.certificate_roles", &auth.certificate_roles, "has no effect", remedy));
    }
    let roles = whole_entries(&auth.certificate_roles);
    let roles = roles.iter().map(|text| certificate_role(text)).collect::<Result<_, _>>()?;
    Ok(Checked {
        tls: files,
        tokens: (!auth.tokens_file.is_empty()).then(|| auth.tokens_file.clone().into()),
        client_certificates: auth.client_certificates,
        certificate_roles: roles,
        advertised_host: None,
    })
}

fn check_files(tls: &TlsOptions) -> Result<Option<TlsFiles>, OptionsError> {
    let files = [
        ("tls.certificate_file", &tls.certificate_file),
        ("tls.key_file", &tls.key_file),
        ("tls.ca_file", &tls.ca_file),
    ];
    let Some((given, _)) = files.iter().find(|(_, file)| !file.is_empty()) else { return Ok(None) };
    if let Some((missing, _)) = files.iter().find(|(_, file)| file.is_empty()) {
        let problem = format!("is missing while {given} is set");
        let remedy = "set all three, `evenkeel tls init` makes them; or none of them for no TLS";
        return Err(refuse(missing, "", problem, remedy));
    }
    Ok(Some(TlsFiles {
        certificate: (&tls.certificate_file).into(),
        key: (&tls.key_file).into(),
        ca: (&tls.ca_file).into(),
    }))
}

/// The entries of `auth.certificate_roles` as they were written. Variables and flags are split at every
/// comma, including those between the roles of one name.
fn whole_entries(texts: &[String]) -> Vec<String> {
    let mut entries: Vec<String> = Vec::new();
    for text in texts {
        match entries.last_mut() {
            Some(entry) if !text.contains('=') => *entry = format!("{entry},{text}"),
            _ => entries.push(text.clone()),
        }
    }
    entries
}

fn certificate_role(text: &str) -> Result<(String, Roles), OptionsError> {
    const KEY: &str = "auth.certificate_roles";
    let shape = "write NAME=ROLES, such as \"ops.example.net=operate\" or \"app=read,write\"";
    let Some((name, roles)) = text.rsplit_once('=').filter(|(name, _)| !name.trim().is_empty()) else {
        return Err(refuse(KEY, text, "is not a name and its roles", shape));
    };
    let roles = roles.parse().map_err(|error| refuse(KEY, text, format!("{error}"), shape))?;
    Ok((name.trim().to_owned(), roles))
}

/// Refuses a `network.host` that is a URL or has a port.
fn check_host(host: &str) -> Result<(), OptionsError> {
    let (is_url, address) = host.split_once("://").map_or((false, host), |(_, rest)| (true, rest));
    let address = address.trim_end_matches('/');
    // An IPv6 address has colons of its own, so it takes a port only in brackets.
    let with_port = address.rsplit_once(':').filter(|(name, _)| !name.contains(':') || name.ends_with(']'));
    let (problem, remedy) = match with_port {
        Some((name, port)) => {
            let name = if name.is_empty() { "0.0.0.0" } else { name };
            ("has a port", format!("set it to {name:?}: the port {port:?} belongs in network.port"))
        }
        None if is_url => ("is a URL", format!("set it to {address:?}")),
        None => return Ok(()),
    };
    Err(refuse("network.host", host, problem, remedy))
}

/// Whether a listener on this host can only be reached from this machine. A name other than `localhost` could
/// resolve to anything.
#[must_use]
pub fn is_loopback(host: &str) -> bool {
    let host = host.trim_matches(['[', ']']);
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

impl Checked {
    /// Requires the certificate to be valid for `host`, the name by which peers connect to this process.
    #[must_use]
    pub fn with_advertised_host(mut self, host: &str) -> Self {
        self.advertised_host = Some(host.trim_matches(['[', ']']).to_owned());
        self
    }

    /// Refuses unprotected listeners that other machines can reach.
    ///
    /// # Errors
    /// If the host is more than a name or an address. Also if it is not a loopback address and TLS or
    /// authentication is off, unless `insecure` says that this is intended.
    pub fn check_exposure(&self, host: &str, insecure: bool) -> Result<(), OptionsError> {
        check_host(host)?;
        if insecure || is_loopback(host) {
            return Ok(());
        }
        let trusted = "or, in a network where you trust everybody, network.insecure = true";
        if self.tls.is_none() {
            let problem = "would serve other machines without TLS";
            let remedy = format!(
                "set tls.certificate_file, tls.key_file and tls.ca_file (`evenkeel tls init` makes them), {trusted}"
            );
            return Err(refuse("network.host", host, problem, remedy));
        }
        if self.tokens.is_none() && !self.client_certificates {
            let problem = "would serve other machines without authentication";
            let remedy = format!("set auth.tokens_file or auth.client_certificates = true, {trusted}");
            return Err(refuse("network.host", host, problem, remedy));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tls() -> TlsOptions {
        TlsOptions { certificate_file: "c".into(), key_file: "k".into(), ca_file: "a".into() }
    }

    #[test]
    fn invalid_options_name_value_and_remedy() {
        type Change = fn(&mut TlsOptions, &mut AuthOptions);
        let table: [(&str, Change); 6] = [
            ("tls.key_file = \"\": is missing while tls.certificate_file is set", |t, _| t.key_file.clear()),
            ("tls.certificate_file = \"\": is missing while tls.key_file", |t, _| t.certificate_file.clear()),
            ("auth.client_certificates = true: has no effect without TLS; set tls.", |t, a| {
                *t = TlsOptions::default();
                a.client_certificates = true;
            }),
            ("auth.certificate_roles = [\"a=read\"]: has no effect; set auth.client_certificates", |_, a| {
                a.certificate_roles = vec!["a=read".into()];
            }),
            ("auth.certificate_roles = \"ops\": is not a name and its roles; write NAME=ROLES", |_, a| {
                a.client_certificates = true;
                a.certificate_roles = vec!["ops".into()];
            }),
            ("auth.certificate_roles = \"ops=root\": \"root\" is not a role; use metrics", |_, a| {
                a.client_certificates = true;
                a.certificate_roles = vec!["ops=root".into()];
            }),
        ];
        for (expected, change) in table {
            let (mut tls, mut auth) = (tls(), AuthOptions::default());
            change(&mut tls, &mut auth);
            let error = check(&tls, &auth).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
    }

    #[test]
    fn roles_split_at_commas_are_rejoined() {
        let roles = |texts: &[&str]| {
            let certificate_roles = texts.iter().map(ToString::to_string).collect();
            let auth = AuthOptions { client_certificates: true, certificate_roles, ..AuthOptions::default() };
            check(&tls(), &auth).unwrap().certificate_roles
        };
        let split = roles(&["app=write", "operate", "ops=read"]);
        assert_eq!(split, roles(&["app=write,operate", "ops=read"]));
        assert_eq!(split[0], ("app".to_owned(), "write,operate".parse().unwrap()));
    }

    #[test]
    fn a_host_has_neither_port_nor_scheme() {
        for (host, remedy) in [
            ("127.0.0.1:26500", r#"set it to "127.0.0.1": the port "26500" belongs in network.port"#),
            ("[::1]:1", r#"set it to "[::1]": the port "1" belongs in network.port"#),
            (":1", r#"set it to "0.0.0.0": the port "1" belongs in network.port"#),
            ("http://node-1/", r#"set it to "node-1""#),
        ] {
            assert_eq!(Checked::default().check_exposure(host, true).unwrap_err().remedy, remedy);
        }
        for host in ["::", "::1", "[::1]", "fe80::1%eth0", "node-1"] {
            assert_eq!(check_host(host), Ok(()), "{host}");
        }
    }

    #[test]
    fn only_loopback_listeners_may_be_unprotected() {
        let open = check(&TlsOptions::default(), &AuthOptions::default()).unwrap();
        let encrypted = check(&tls(), &AuthOptions::default()).unwrap();
        let tokens = AuthOptions { tokens_file: "t".into(), ..AuthOptions::default() };
        let certificates = AuthOptions { client_certificates: true, ..AuthOptions::default() };
        for host in ["127.0.0.1", "127.8.8.8", "::1", "[::1]", "localhost"] {
            assert_eq!(open.check_exposure(host, false), Ok(()), "{host}");
        }
        for host in ["0.0.0.0", "::", "[::]", "10.0.0.1", "node-1", "localhost.example.net"] {
            let message = |checked: &Checked| checked.check_exposure(host, false).unwrap_err().to_string();
            assert!(message(&open).contains("without TLS; set tls.certificate_file"), "{}", message(&open));
            assert!(message(&encrypted).contains("without authentication; set auth.tokens_file"));
            assert!(message(&open).starts_with(&format!("network.host = {host:?}: ")));
            assert!(message(&check(&TlsOptions::default(), &tokens).unwrap()).contains("without TLS"));
            assert_eq!(open.check_exposure(host, true), Ok(()));
            for auth in [&tokens, &certificates] {
                assert_eq!(check(&tls(), auth).unwrap().check_exposure(host, false), Ok(()));
            }
        }
    }
}
