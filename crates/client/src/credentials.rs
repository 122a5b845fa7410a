//! How a client authenticates, other than by certificate.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use evenkeel_transport::{UnreadableFile, read_secret};
use parking_lot::Mutex;
use tonic::metadata::{Ascii, MetadataMap, MetadataValue};

/// How often a token's file is read while the token is in use.
const REREAD_INTERVAL: Duration = Duration::from_secs(1);

/// A bearer token. Never shown, not even by `Debug`.
#[derive(Clone, Debug)]
pub struct Token {
    header: MetadataValue<Ascii>,
    file: Option<Arc<TokenFile>>,
}

#[derive(Debug)]
struct TokenFile {
    path: PathBuf,
    /// When it was last read, and the last usable header.
    latest: Mutex<(Instant, MetadataValue<Ascii>)>,
}

/// The text is not a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a token: it is empty, or holds spaces or characters outside of ASCII")]
pub struct NotAToken;

impl Token {
    /// Creates a token from `text`, without the spaces or line ends around it.
    ///
    /// # Errors
    /// If no server could have issued it.
    pub fn new(text: &str) -> Result<Self, NotAToken> {
        let text = text.trim();
        if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(NotAToken);
        }
        let mut header = MetadataValue::try_from(format!("Bearer {text}")).map_err(|_| NotAToken)?;
        header.set_sensitive(true);
        Ok(Self { header, file: None })
    }

    /// Reads a token from a file, which may be replaced at any time. While the file is unusable, its last token
    /// stays. A pipe is read once.
    ///
    /// # Errors
    /// If the file cannot be read, is world-readable, or holds no token.
    pub fn from_file(path: impl AsRef<Path>) -> Result<Self, UnreadableFile> {
        let path = std::path::absolute(&path).unwrap_or_else(|_| path.as_ref().to_owned());
        let header = read_header(&path)?;
        let latest = Mutex::new((Instant::now(), header.clone()));
        Ok(Self { header, file: path.is_file().then(|| Arc::new(TokenFile { path, latest })) })
    }

    /// The token as the value of an `authorization` header. From a file, it is the first one.
    #[must_use]
    pub fn header(&self) -> &MetadataValue<Ascii> {
        &self.header
    }

    /// As [`Token::header`], with what the file held at most a second ago.
    #[must_use]
    pub fn current_header(&self) -> MetadataValue<Ascii> {
        self.read_within(REREAD_INTERVAL)
    }

    pub(crate) fn read_within(&self, age_max: Duration) -> MetadataValue<Ascii> {
        let Some(file) = &self.file else { return self.header.clone() };
        let (read_at, header) = &mut *file.latest.lock();
        if read_at.elapsed() >= age_max {
            *read_at = Instant::now();
            match read_header(&file.path) {
                Ok(read) => *header = read,
                Err(error) => tracing::warn!(%error, "keeping the last token"),
            }
        }
        header.clone()
    }
}

/// Where a client's [`Identity`] comes from.
#[derive(Clone, Debug)]
pub(crate) struct Credentials {
    pub(crate) token: Option<Token>,
    pub(crate) is_restore: Arc<AtomicBool>,
}

impl Credentials {
    pub(crate) fn current(&self) -> Identity {
        let token = self.token.as_ref().map(Token::current_header);
        Identity { token, is_restore: self.is_restore.load(Relaxed) }
    }
}

/// The headers that decide what a call or a stream may do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) token: Option<MetadataValue<Ascii>>,
    is_restore: bool,
}

impl Identity {
    pub(crate) fn present(&self, headers: &mut MetadataMap) {
        if let Some(token) = &self.token {
            headers.insert("authorization", token.clone());
        }
        if self.is_restore {
            headers.insert(evenkeel_protocol::RESTORE, 1.into());
        }
    }
}

fn read_header(path: &Path) -> Result<MetadataValue<Ascii>, UnreadableFile> {
    let token = Token::new(&String::from_utf8_lossy(&read_secret(path)?));
    token
        .map(|token| token.header)
        .map_err(|error| UnreadableFile { path: path.to_owned(), problem: error.to_string() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_sent_and_never_shown() {
        let token = Token::new(" secret-token\n").unwrap();
        assert_eq!(token.header().to_str().unwrap(), "Bearer secret-token");
        assert!(!format!("{token:?}").contains("secret"), "{token:?}");
        for bad in ["", " \n", "two words", "tökén", "a\0b"] {
            assert!(Token::new(bad).is_err(), "{bad:?}");
        }
    }
}
