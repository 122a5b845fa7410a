//! A process's TLS and authentication state, shared by its listeners and connections, and its reloading.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use evenkeel_protocol::internal::v1::CredentialsSummary;
use parking_lot::Mutex;

use crate::accept::{Acceptor, Audience};
use crate::auth::{Guard, TokenHistory, Tokens};
use crate::dial::Dialer;
use crate::files::{Fingerprint, read_public};
use crate::metric_definitions;
use crate::options::{Checked, OptionsError, TlsFiles, refuse};
use crate::roles::ClusterRole;
use crate::tls::{Material, ReloadableMaterial};

/// How often to check whether the files have changed. A check takes a few system calls.
const POLL_INTERVAL_MS: u64 = 1_000;
/// A certificate and its key are replaced one after the other, within this time.
const REPLACEMENT_TIME: Duration = Duration::from_millis(250);

/// Created once, then cloned to everything that listens or connects.
#[derive(Clone, Default)]
pub struct Security {
    tls: Option<Arc<ReloadableMaterial>>,
    guard: Option<Arc<Guard>>,
    peer_guard: Option<Arc<Guard>>,
    history: Arc<TokenHistory>,
    options: Checked,
    role: Option<ClusterRole>,
    watched: Arc<Mutex<Watched>>,
    /// Apart from `watched`, which is locked while files are read.
    unusable: Arc<Mutex<Option<String>>>,
}

#[derive(Default)]
struct Watched {
    tls: Files,
    tokens: Files,
}

/// Files of one kind.
#[derive(Default)]
struct Files {
    /// The files' state when they were last read successfully.
    read: Fingerprint,
    /// The files' state at the last check.
    polled: Fingerprint,
    /// Why their current contents are not used, as last logged.
    logged: Option<String>,
}

impl Files {
    fn known(fingerprint: Fingerprint) -> Self {
        Self { read: fingerprint.clone(), polled: fingerprint, logged: None }
    }

    /// Reads the files again if they have changed and are no longer changing: half a file of tokens also
    /// parses, and would lock out everybody in the other half. Unusable files change nothing and are tried
    /// again at the next check, since several files may be in the middle of being replaced.
    fn refresh(&mut self, now: Fingerprint, read: impl FnOnce() -> Result<(), OptionsError>) {
        let is_changing = now != self.polled;
        self.polled = now;
        if is_changing || self.polled == self.read {
            return;
        }
        let problem = match read() {
            Ok(()) => {
                self.read = self.polled.clone();
                None
            }
            Err(error) => Some(error.to_string()),
        };
        // Logged once per kind of problem, not at every check.
        if let Some(problem) = problem.as_ref().filter(|problem| self.logged.as_ref() != Some(problem)) {
            tracing::warn!("a changed file is ignored, its previous contents stay in use: {problem}");
        }
        self.logged = problem;
    }
}

impl Security {
    /// No TLS and no authentication.
    #[must_use]
    pub fn off() -> Self {
        Self::default()
    }

    /// Reads the files for a process of this kind.
    ///
    /// # Errors
    /// If one of them cannot be used.
    pub fn load(options: Checked, role: ClusterRole) -> Result<Self, OptionsError> {
        let mut watched = Watched::default();
        let tls = match &options.tls {
            None => None,
            Some(files) => {
                watched.tls = Files::known(Fingerprint::of(files.paths()));
                let material = Material::load(files, role, &options).or_else(|error| {
                    std::thread::sleep(REPLACEMENT_TIME);
                    let has_changed = Fingerprint::of(files.paths()) != watched.tls.read;
                    if has_changed { Material::load(files, role, &options) } else { Err(error) }
                })?;
                Some(Arc::new(ReloadableMaterial::new(material)))
            }
        };
        let tokens = match &options.tokens {
            None => None,
            Some(path) => {
                watched.tokens = Files::known(Fingerprint::of([path.as_path()]));
                Some(read_tokens(path)?)
            }
        };
        let guard = (tokens.is_some() || options.client_certificates).then(|| {
            Arc::new(Guard::new(tokens, options.client_certificates, options.certificate_roles.clone()))
        });
        let peer_guard = tls.is_some().then(Arc::default);
        Ok(Self {
            tls,
            history: guard.as_ref().map(|guard| Arc::clone(guard.history())).unwrap_or_default(),
            guard,
            peer_guard,
            options,
            role: Some(role),
            unusable: Arc::default(),
            watched: Arc::new(Mutex::new(watched)),
        })
    }

    /// Continues a history that another server of this process has too. Call it before making clones.
    #[must_use]
    pub fn sharing(self, history: Arc<TokenHistory>) -> Self {
        let guard = self.guard.as_ref().map(|guard| Arc::new(guard.with_history(Arc::clone(&history))));
        Self { guard, history, ..self }
    }

    /// The revoked tokens. A process without tokens also passes them on.
    #[must_use]
    pub fn token_history(&self) -> &Arc<TokenHistory> {
        &self.history
    }

    /// Whether it has a file of tokens.
    #[must_use]
    pub fn has_tokens(&self) -> bool {
        self.options.tokens.is_some()
    }

    /// What it presents and accepts now, for comparison with other processes.
    #[must_use]
    pub fn summary(&self) -> CredentialsSummary {
        let trust = self.tls.as_ref().map(|tls| tls.material().trust.clone()).unwrap_or_default();
        CredentialsSummary {
            issuers: trust.issuers,
            trusted: trust.trusted,
            revoked_digest: self.history.digest(),
            ..self.guard.as_ref().map(|guard| guard.summary()).unwrap_or_default()
        }
    }

    fn acceptor(&self, audience: Audience) -> Acceptor {
        Acceptor::new(self.tls.clone().map(|current| (current, audience)))
    }

    /// For a listener that serves gRPC clients.
    #[must_use]
    pub fn grpc(&self) -> Acceptor {
        self.acceptor(Audience::GrpcClients)
    }

    /// For a listener that serves HTTP clients.
    #[must_use]
    pub fn http(&self) -> Acceptor {
        self.acceptor(Audience::HttpClients)
    }

    /// For a listener that serves only brokers and gateways.
    #[must_use]
    pub fn peers(&self) -> Acceptor {
        self.acceptor(Audience::Peers)
    }

    /// For connections to brokers.
    #[must_use]
    pub fn dialer(&self) -> Dialer {
        self.tls.clone().map_or_else(Dialer::plain, Dialer::to_brokers)
    }

    /// Decides who may call. `None` if everybody may.
    #[must_use]
    pub fn guard(&self) -> Option<Arc<Guard>> {
        self.guard.clone()
    }

    /// Distinguishes brokers from gateways on peer ports. `None` without TLS.
    #[must_use]
    pub fn peer_guard(&self) -> Option<Arc<Guard>> {
        self.peer_guard.clone()
    }

    /// Whether connections are encrypted.
    #[must_use]
    pub fn has_tls(&self) -> bool {
        self.tls.is_some()
    }

    /// When this process's own certificate expires. `None` without TLS.
    #[must_use]
    pub fn certificate_expires_at(&self) -> Option<SystemTime> {
        Some(self.tls.as_ref()?.material().own.not_after)
    }

    /// When the first certificate that it uses expires: its own, or a CA's. `None` without TLS.
    #[must_use]
    pub fn certificates_expire_at(&self) -> Option<SystemTime> {
        let material = self.tls.as_ref()?.material();
        Some(material.own.not_after.min(material.ca_not_after))
    }

    /// Why a changed file cannot be loaded, if there is one. The process could not start with it.
    #[must_use]
    pub fn unusable_file(&self) -> Option<String> {
        self.unusable.lock().clone()
    }

    /// Reloads changed files, forever. The metrics recorder must be installed first.
    pub async fn watch_files(self) {
        metric_definitions::describe_all();
        self.export_expiry();
        if self.tls.is_none() && self.options.tokens.is_none() {
            return std::future::pending().await;
        }
        // An alert rates these, and would miss the first increment of a new series.
        for what in ["certificate", "tokens"] {
            metric_definitions::reloads(what, "failed").increment(0);
        }
        loop {
            tokio::time::sleep(Duration::from_millis(POLL_INTERVAL_MS)).await;
            let this = self.clone();
            // A disk that hangs must not block a worker thread.
            if tokio::task::spawn_blocking(move || this.refresh()).await.is_err() {
                tracing::error!("checking the certificate and token files failed; retrying");
            }
        }
    }

    fn export_expiry(&self) {
        if let Some(current) = &self.tls {
            let material = current.material();
            metric_definitions::set_certificate_expiry("own", material.own.not_after);
            metric_definitions::set_certificate_expiry("authority", material.ca_not_after);
        }
    }

    /// Checks all files and reads those that have changed.
    fn refresh(&self) {
        let mut watched = self.watched.lock();
        if let (Some(current), Some(files), Some(role)) = (&self.tls, &self.options.tls, self.role) {
            watched.tls.refresh(Fingerprint::of(files.paths()), || self.reload_tls(current, files, role));
        }
        if let (Some(path), Some(guard)) = (&self.options.tokens, &self.guard) {
            watched.tokens.refresh(Fingerprint::of([path.as_path()]), || reload_tokens(path, guard));
        }
        *self.unusable.lock() = [&watched.tls, &watched.tokens]
            .into_iter()
            .filter(|files| files.polled != files.read)
            .find_map(|files| files.logged.clone());
    }

    fn reload_tls(
        &self,
        current: &ReloadableMaterial,
        files: &TlsFiles,
        role: ClusterRole,
    ) -> Result<(), OptionsError> {
        let material = Material::load(files, role, &self.options)
            .inspect_err(|_| metric_definitions::reloads("certificate", "failed").increment(1))?;
        tracing::info!(file = %files.certificate.display(), name = material.own.name, "certificate reloaded");
        metric_definitions::reloads("certificate", "loaded").increment(1);
        current.replace(material);
        self.export_expiry();
        Ok(())
    }
}

fn reload_tokens(path: &Path, guard: &Guard) -> Result<(), OptionsError> {
    let tokens =
        read_tokens(path).inspect_err(|_| metric_definitions::reloads("tokens", "failed").increment(1))?;
    tracing::info!(file = %path.display(), tokens = tokens.len(), "tokens reloaded");
    metric_definitions::reloads("tokens", "loaded").increment(1);
    guard.replace_tokens(tokens);
    Ok(())
}

fn read_tokens(path: &Path) -> Result<Tokens, OptionsError> {
    const KEY: &str = "auth.tokens_file";
    let remedy = "name a readable file of tokens; `evenkeel token` makes its lines";
    let text = read_public(path).map_err(|error| refuse(KEY, path, error.problem, remedy))?;
    if text.trim().is_empty() {
        // A shell leaves an empty file if the command that should fill it has failed or has not finished.
        let remedy = "write its tokens again; if all are revoked, leave a line in it that begins with #";
        return Err(refuse(KEY, path, "is empty", remedy));
    }
    text.parse().map_err(|error| refuse(KEY, path, format!("{error}"), "correct that line"))
}

#[cfg(test)]
mod tests {
    use http::{HeaderMap, header};

    use super::*;
    use crate::auth::{Need, hashed};
    use crate::options::{AuthOptions, TlsOptions, check};
    use crate::roles::Role;
    use crate::tls::testing::{ca, issue, write};

    #[test]
    fn changed_files_are_reloaded_unless_invalid() {
        let dir = tempfile::tempdir().unwrap();
        let ca = ca();
        let first = issue(&ca, "first", &["127.0.0.1"], &["gateway"]);
        let files = write(dir.path(), &first, &ca);
        let tokens = dir.path().join("tokens");
        std::fs::write(&tokens, format!("ops operate {}", hashed("0123456789abcdef"))).unwrap();
        let text = |path: &Path| path.display().to_string();
        let tls = TlsOptions {
            certificate_file: text(&files.certificate),
            key_file: text(&files.key),
            ca_file: text(&files.ca),
        };
        let auth = AuthOptions { tokens_file: text(&tokens), ..AuthOptions::default() };
        let options = check(&tls, &auth).unwrap().with_advertised_host("127.0.0.1");
        let security = Security::load(options, ClusterRole::Gateway).unwrap();
        let name = || security.tls.as_ref().unwrap().material().own.name.clone();
        let admits = |token: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::AUTHORIZATION, format!("Bearer {token}").parse().unwrap());
            security.guard().unwrap().admit(Need::Role(Role::Operate), &headers, None).is_ok()
        };
        assert!(name() == "first" && admits("0123456789abcdef"));

        // The new certificate is in place, but its key is not yet.
        let second = issue(&ca, "second", &["127.0.0.1"], &["gateway"]);
        std::fs::write(&files.certificate, &second.pem).unwrap();
        std::fs::write(&tokens, "ops operate").unwrap();
        let logged = || {
            let watched = security.watched.lock();
            [&watched.tls, &watched.tokens].map(|files| files.logged.is_some())
        };
        security.refresh();
        assert_eq!(logged(), [false, false], "they may be changing still");
        security.refresh();
        assert!(name() == "first" && admits("0123456789abcdef"));
        assert_eq!(logged(), [true, true], "neither hides the other");

        // The tokens are still being written.
        std::fs::write(&files.key, &second.key).unwrap();
        std::fs::write(&tokens, "").unwrap();
        security.refresh();
        security.refresh();
        assert!(admits("0123456789abcdef"));
        assert_eq!(logged(), [false, true], "whoever writes them has emptied the file first");
        std::fs::write(&tokens, format!("operators operate {}", hashed("fedcba9876543210"))).unwrap();
        security.refresh();
        assert!(name() == "second" && admits("0123456789abcdef"));
        security.refresh();
        assert!(!admits("0123456789abcdef") && admits("fedcba9876543210"));
        std::fs::write(&tokens, "# none").unwrap();
        security.refresh();
        security.refresh();
        assert!(!admits("fedcba9876543210"));
        assert_eq!(logged(), [false, false]);

        // Renewed without the advertised host.
        let third = issue(&ca, "third", &["elsewhere.example.net"], &["gateway"]);
        write(dir.path(), &third, &ca);
        security.refresh();
        security.refresh();
        assert_eq!((name().as_str(), logged()), ("second", [true, false]));
    }
}
