//! The security of one process: created from its options, shared by all its listeners and connections, and
//! kept up to date.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::{Mutex, RwLock};

use crate::accept::{Acceptor, Audience};
use crate::dial::Dialer;
use crate::files::{Stamp, read_public};
use crate::guard::Guard;
use crate::metric_definitions;
use crate::options::{Checked, OptionsError, TlsFiles, refuse};
use crate::roles::ClusterRole;
use crate::tls::Material;
use crate::tokens::Tokens;

/// How often to check whether the files have changed. A check takes a few system calls.
const LOOK_INTERVAL_MS: u64 = 1_000;

/// What the TLS files contained when they were last read successfully.
pub(crate) struct Current {
    material: RwLock<Arc<Material>>,
}

impl Current {
    pub(crate) fn material(&self) -> Arc<Material> {
        Arc::clone(&self.material.read())
    }
}

/// Created once, then cloned to everything that listens or connects.
#[derive(Clone, Default)]
pub struct Security {
    tls: Option<Arc<Current>>,
    guard: Option<Arc<Guard>>,
    peer_guard: Option<Arc<Guard>>,
    options: Checked,
    role: Option<ClusterRole>,
    seen: Arc<Mutex<Seen>>,
}

#[derive(Default)]
struct Seen {
    tls: Files,
    tokens: Files,
}

/// Files of one kind.
#[derive(Default)]
struct Files {
    /// The files' state when they were last read successfully.
    read: Stamp,
    /// The files' state at the last check.
    looked_at: Stamp,
    /// Why their current contents are not used, as last logged.
    told: Option<String>,
}

impl Files {
    fn known(stamp: Stamp) -> Self {
        Self { read: stamp.clone(), looked_at: stamp, told: None }
    }

    /// Reads the files again if they have changed and are no longer changing: half a file of tokens also
    /// parses, and would lock out everybody in the other half. Unusable files change nothing and are tried
    /// again at the next check, since several files may be in the middle of being replaced.
    fn refresh(&mut self, now: Stamp, read: impl FnOnce() -> Result<(), OptionsError>) {
        let is_changing = now != self.looked_at;
        self.looked_at = now;
        if is_changing || self.looked_at == self.read {
            return;
        }
        let problem = match read() {
            Ok(()) => {
                self.read = self.looked_at.clone();
                None
            }
            Err(error) => Some(error.to_string()),
        };
        // Logged once per kind of problem, not at every check.
        if let Some(problem) = problem.as_ref().filter(|problem| self.told.as_ref() != Some(problem)) {
            tracing::warn!("a changed file is not used, what was read before stays in force: {problem}");
        }
        self.told = problem;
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
        let mut seen = Seen::default();
        let tls = match &options.tls {
            None => None,
            Some(files) => {
                seen.tls = Files::known(Stamp::of(files.paths()));
                let material = Material::load(files, role, &options)?;
                Some(Arc::new(Current { material: RwLock::new(Arc::new(material)) }))
            }
        };
        let tokens = match &options.tokens {
            None => None,
            Some(path) => {
                seen.tokens = Files::known(Stamp::of([path.as_path()]));
                Some(read_tokens(path)?)
            }
        };
        let guard = (tokens.is_some() || options.client_certificates).then(|| {
            Arc::new(Guard::new(tokens, options.client_certificates, options.certificate_roles.clone()))
        });
        let peer_guard = tls.is_some().then(Arc::default);
        Ok(Self { tls, guard, peer_guard, options, role: Some(role), seen: Arc::new(Mutex::new(seen)) })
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

    /// Tells brokers from gateways on ports that only peers can reach. `None` without TLS.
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

    /// Reads changed files again, for ever. The metrics recorder must be installed first.
    pub async fn keep_fresh(self) {
        metric_definitions::describe();
        self.show_expiry();
        if self.tls.is_none() && self.options.tokens.is_none() {
            return std::future::pending().await;
        }
        loop {
            tokio::time::sleep(Duration::from_millis(LOOK_INTERVAL_MS)).await;
            let this = self.clone();
            // A disk that hangs must not block a worker thread.
            if tokio::task::spawn_blocking(move || this.refresh()).await.is_err() {
                tracing::error!("looking at certificate files failed; they are looked at again");
            }
        }
    }

    fn show_expiry(&self) {
        if let Some(current) = &self.tls {
            let material = current.material();
            metric_definitions::set_certificate_expiry("own", material.own.not_after);
            metric_definitions::set_certificate_expiry("authority", material.authority_not_after);
        }
    }

    /// Checks all files and reads those that have changed.
    fn refresh(&self) {
        let mut seen = self.seen.lock();
        if let (Some(current), Some(files), Some(role)) = (&self.tls, &self.options.tls, self.role) {
            seen.tls.refresh(Stamp::of(files.paths()), || self.reload_tls(current, files, role));
        }
        if let (Some(path), Some(guard)) = (&self.options.tokens, &self.guard) {
            seen.tokens.refresh(Stamp::of([path.as_path()]), || reload_tokens(path, guard));
        }
    }

    fn reload_tls(&self, current: &Current, files: &TlsFiles, role: ClusterRole) -> Result<(), OptionsError> {
        let material = Material::load(files, role, &self.options)
            .inspect_err(|_| metric_definitions::reloads("certificate", "failed").increment(1))?;
        tracing::info!(file = %files.certificate.display(), name = material.own.name, "certificate read again");
        metric_definitions::reloads("certificate", "loaded").increment(1);
        *current.material.write() = Arc::new(material);
        self.show_expiry();
        Ok(())
    }
}

fn reload_tokens(path: &Path, guard: &Guard) -> Result<(), OptionsError> {
    let tokens =
        read_tokens(path).inspect_err(|_| metric_definitions::reloads("tokens", "failed").increment(1))?;
    tracing::info!(file = %path.display(), tokens = tokens.len(), "tokens read again");
    metric_definitions::reloads("tokens", "loaded").increment(1);
    guard.replace_tokens(tokens);
    Ok(())
}

fn read_tokens(path: &Path) -> Result<Tokens, OptionsError> {
    const KEY: &str = "auth.tokens_file";
    let remedy = "name a readable file of tokens; `evenkeel token` makes its lines";
    let bytes = read_public(path).map_err(|error| refuse(KEY, path, error.problem, remedy))?;
    let text = String::from_utf8(bytes).map_err(|_| refuse(KEY, path, "is not a text in UTF-8", remedy))?;
    if text.trim().is_empty() {
        // A shell leaves an empty file if the command that should fill it has failed or has not finished.
        let remedy = "write its tokens anew; if all are revoked, leave a line in it that begins with #";
        return Err(refuse(KEY, path, "is empty", remedy));
    }
    text.parse().map_err(|error| refuse(KEY, path, format!("{error}"), "correct that line"))
}

#[cfg(test)]
mod tests {
    use http::{HeaderMap, header};

    use super::*;
    use crate::guard::Need;
    use crate::options::{AuthOptions, TlsOptions, check};
    use crate::roles::Role;
    use crate::tls::tests::{authority, issue, write};
    use crate::tokens::hashed;

    #[test]
    fn files_are_read_again_when_they_change_and_bad_ones_change_nothing() {
        let folder = tempfile::tempdir().unwrap();
        let authority = authority();
        let first = issue(&authority, "first", &["127.0.0.1"], &["gateway"]);
        let files = write(folder.path(), &first, &authority);
        let tokens = folder.path().join("tokens");
        std::fs::write(&tokens, format!("ops operate {}", hashed("0123456789abcdef"))).unwrap();
        let text = |path: &Path| path.display().to_string();
        let tls = TlsOptions {
            certificate_file: text(&files.certificate),
            key_file: text(&files.key),
            ca_file: text(&files.authority),
        };
        let auth = AuthOptions { tokens_file: text(&tokens), ..AuthOptions::default() };
        let options = check(&tls, &auth).unwrap().dialled_at("127.0.0.1");
        let security = Security::load(options, ClusterRole::Gateway).unwrap();
        let name = || security.tls.as_ref().unwrap().material().own.name.clone();
        let admits = |token: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::AUTHORIZATION, format!("Bearer {token}").parse().unwrap());
            security.guard().unwrap().admit(Need::Role(Role::Operate), &headers, None).is_ok()
        };
        assert!(name() == "first" && admits("0123456789abcdef"));

        // The new certificate is in place, but its key is not yet.
        let second = issue(&authority, "second", &["127.0.0.1"], &["gateway"]);
        std::fs::write(&files.certificate, &second.pem).unwrap();
        std::fs::write(&tokens, "ops operate").unwrap();
        let told = || {
            let seen = security.seen.lock();
            [&seen.tls, &seen.tokens].map(|files| files.told.is_some())
        };
        security.refresh();
        assert_eq!(told(), [false, false], "they may be changing still");
        security.refresh();
        assert!(name() == "first" && admits("0123456789abcdef"));
        assert_eq!(told(), [true, true], "neither hides the other");

        // The tokens are still being written.
        std::fs::write(&files.key, &second.key).unwrap();
        std::fs::write(&tokens, "").unwrap();
        security.refresh();
        security.refresh();
        assert!(admits("0123456789abcdef"));
        assert_eq!(told(), [false, true], "whoever writes them has emptied the file first");
        std::fs::write(&tokens, format!("operators operate {}", hashed("fedcba9876543210"))).unwrap();
        security.refresh();
        assert!(name() == "second" && admits("0123456789abcdef"));
        security.refresh();
        assert!(!admits("0123456789abcdef") && admits("fedcba9876543210"));
        std::fs::write(&tokens, "# none").unwrap();
        security.refresh();
        security.refresh();
        assert!(!admits("fedcba9876543210"));
        assert_eq!(told(), [false, false]);

        // Renewed without the name that others dial.
        let third = issue(&authority, "third", &["elsewhere.example.net"], &["gateway"]);
        write(folder.path(), &third, &authority);
        security.refresh();
        security.refresh();
        assert_eq!((name().as_str(), told()), ("second", [true, false]));
    }
}
