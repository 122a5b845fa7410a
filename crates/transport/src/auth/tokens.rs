//! Bearer tokens. A server stores only their hashes.
//!
//! Each line describes one token: a name, its roles, and `sha256:` with the token's SHA-256 in hexadecimal.
//! [`Prefixes`] may follow. A word that begins with `#` starts a comment. A token's line that is commented out
//! revokes the token, unless another line lists it.
//!
//! Release 0.8.0 does not start with a file that names the role `metrics`. So that role is written as `read`, with
//! [`METRICS_ONLY`] as the first word of the line's comment. Both releases then let the token scrape.
//!
//! Tokens are long and random, so a plain hash is as good as a slow one. Every comparison takes the same
//! time, whatever matches.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use evenkeel_input::escape;
use ring::digest;
use subtle::{Choice, ConditionallySelectable, ConstantTimeEq};

use super::caller::Caller;
use super::prefixes::Prefixes;
use crate::roles::{Role, Roles};
use crate::short_hash::short_hash;

/// Shorter tokens could be guessed.
pub const TOKEN_BYTES_MIN: usize = 16;
/// Narrows a line's role from `read` to `metrics`.
pub const METRICS_ONLY: &str = "#only=metrics";
/// Anything longer is not one of our tokens.
const TOKEN_BYTES_MAX: usize = 1_024;
/// Each token costs a comparison per connection.
const TOKENS_MAX: usize = 10_000;
const HASH_PREFIX: &str = "sha256:";
const NAME_BYTES_MAX: usize = 64;

/// A token's SHA-256.
pub(crate) type Hash = [u8; 32];

/// What a server stores about a token.
#[derive(Clone)]
pub struct Token {
    pub(crate) caller: Arc<Caller>,
    pub(crate) hash: Hash,
    /// Short hashes of `hash`, and of that with the roles and prefixes.
    pub(crate) id: u64,
    pub(crate) rights: u64,
}

impl Token {
    fn new(caller: Caller, hash: Hash) -> Self {
        // `metrics` counts as `read`. Otherwise the same file would differ between this release and 0.8.0.
        let roles =
            [Role::Metrics, Role::Write, Role::Operate].map(|role| u8::from(caller.roles.include(role)));
        let rights = short_hash([&hash[..], &roles[..], caller.prefixes.to_string().as_bytes()]);
        Self { caller: Arc::new(caller), hash, id: short_hash([hash]), rights }
    }
}

/// All known tokens.
#[derive(Clone, Default)]
pub struct Tokens {
    pub(crate) listed: Vec<Token>,
    /// Those whose lines are commented out.
    pub(crate) revoked: Vec<Hash>,
}

impl fmt::Debug for Tokens {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.listed.iter().map(|token| &token.caller.name)).finish()
    }
}

/// A line that cannot be understood. The line itself is never shown, because it may contain a token by
/// mistake.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {problem}")]
pub struct TokensError {
    /// Counted from 1.
    pub line: usize,
    /// What is wrong, with the remedy.
    pub problem: String,
}

fn hash(token: &[u8]) -> Hash {
    let digest = digest::digest(&digest::SHA256, token);
    let mut hash = [0; 32];
    hash.copy_from_slice(digest.as_ref());
    hash
}

/// A token as it appears in the server's file.
#[must_use]
pub fn hashed(token: &str) -> String {
    format_hash(&hash(token.as_bytes()))
}

pub(crate) fn format_hash(hash: &Hash) -> String {
    let hex: String = hash.iter().map(|byte| format!("{byte:02x}")).collect();
    format!("{HASH_PREFIX}{hex}")
}

pub(crate) fn parse_hash(text: &str) -> Option<Hash> {
    let text = text.strip_prefix(HASH_PREFIX)?.as_bytes();
    if text.len() != 64 {
        return None;
    }
    let mut hash = [0; 32];
    for (byte, pair) in hash.iter_mut().zip(text.chunks(2)) {
        *byte = u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok()?;
    }
    Some(hash)
}

/// The token of a line that is commented out. A remark that merely mentions a hash revokes nothing.
fn commented_out(line: &str) -> Option<Hash> {
    let mut words = line.trim_start_matches(|c: char| c == '#' || c.is_whitespace()).split_whitespace();
    words.nth(1)?.parse::<Roles>().ok()?;
    parse_hash(words.next()?)
}

impl FromStr for Tokens {
    type Err = TokensError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut tokens: Vec<Token> = Vec::new();
        let mut revoked = Vec::new();
        for (index, line) in text.lines().enumerate() {
            let wrong = |problem: String| TokensError { line: index + 1, problem };
            let line = line.trim();
            if line.is_empty() || line.starts_with('#') {
                revoked.extend(commented_out(line));
                continue;
            }
            if tokens.len() == TOKENS_MAX {
                return Err(wrong(format!("there are more than {TOKENS_MAX} tokens; remove some")));
            }
            let words: Vec<&str> =
                line.split_whitespace().take_while(|word| !word.starts_with('#')).collect();
            let [name, roles, hash, ref prefixes @ ..] = words[..] else {
                return Err(wrong(
                    "has not three words; write NAME ROLES sha256:HASH, as `evenkeel token` does".into(),
                ));
            };
            if name.len() > NAME_BYTES_MAX {
                return Err(wrong(format!("the name is longer than {NAME_BYTES_MAX} bytes; shorten it")));
            }
            // If the words are in the wrong order, the second one could be a token as well.
            let mut roles: Roles = roles.parse().map_err(|_| {
                wrong(
                    "the second word is not a list of roles; use metrics, read, write or operate, separated by commas"
                        .into(),
                )
            })?;
            if line.split_whitespace().nth(words.len()) == Some(METRICS_ONLY) {
                if roles.include(Role::Write) || roles.include(Role::Operate) || !prefixes.is_empty() {
                    return Err(wrong(format!(
                        "{METRICS_ONLY} needs the role read, and no prefixes; remove it to give the token more"
                    )));
                }
                roles = Roles::default().with(Role::Metrics);
            }
            let hash = parse_hash(hash).ok_or_else(|| {
                wrong(
                    "the third word is not sha256: and 64 hexadecimal digits; make one with `evenkeel token`"
                        .into(),
                )
            })?;
            // Names may repeat: while a token is being replaced, the old one and the new one are both in use.
            if let Some(same) = tokens.iter().find(|known| known.hash == hash) {
                let problem = format!("repeats the token of {}; remove one", escape(&same.caller.name));
                return Err(wrong(problem));
            }
            let prefixes = Prefixes::parse(prefixes).map_err(wrong)?;
            if prefixes.0.iter().any(|(role, _)| roles.include(Role::Operate) || !roles.include(*role)) {
                return Err(wrong("a token with prefixes needs the role write to write, and cannot operate; change its roles".into()));
            }
            tokens.push(Token::new(Caller { prefixes, ..Caller::new(name, roles) }, hash));
        }
        // Whoever changes a token's roles may keep its old line as a comment.
        revoked.retain(|hash| tokens.iter().all(|token| token.hash != *hash));
        Ok(Self { listed: tokens, revoked })
    }
}

impl Tokens {
    /// Finds whose token this is. It always compares all of them, so that the time reveals nothing.
    #[must_use]
    pub fn find(&self, token: &[u8]) -> Option<&Arc<Caller>> {
        self.entry(token).map(|token| &token.caller)
    }

    pub(crate) fn entry(&self, token: &[u8]) -> Option<&Token> {
        if token.len() > TOKEN_BYTES_MAX {
            return None;
        }
        let given = hash(token);
        let mut found = 0u32;
        for (number, token) in (1u32..).zip(&self.listed) {
            let same: Choice = token.hash.ct_eq(&given);
            found.conditional_assign(&number, same);
        }
        self.listed.get((found as usize).checked_sub(1)?)
    }

    /// How many tokens there are.
    #[must_use]
    pub fn len(&self) -> usize {
        self.listed.len()
    }

    /// Whether there are none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.listed.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::roles::Role;

    #[test]
    fn a_token_is_found_by_its_hash_and_no_other_is() {
        let file = format!(
            "# tokens\n\nops operate {}\n  app read,write {}  # a laptop\n",
            hashed("0123456789abcdef"),
            hashed("fedcba9876543210")
        );
        let tokens: Tokens = file.parse().unwrap();
        assert_eq!(tokens.len(), 2);
        let ops = tokens.find(b"0123456789abcdef").unwrap();
        assert!(ops.name == "ops" && ops.roles.include(Role::Operate));
        assert_eq!(tokens.find(b"fedcba9876543210").unwrap().name, "app");
        for wrong in [&b""[..], b"0123456789abcdeF", b"sha256:", hashed("0123456789abcdef").as_bytes()] {
            assert!(tokens.find(wrong).is_none());
        }
        assert!(tokens.find(&[b'x'; TOKEN_BYTES_MAX + 1]).is_none());
        assert!(Tokens::default().find(b"").is_none());
        assert_eq!(format!("{tokens:?}"), r#"["ops", "app"]"#, "hashes are not shown");
    }

    #[test]
    fn the_old_and_the_new_token_of_one_name_are_both_found() {
        let [old, new] = ["0123456789abcdef", "fedcba9876543210"];
        let file = format!("app read {}\napp write {}", hashed(old), hashed(new));
        let tokens: Tokens = file.parse().unwrap();
        for (token, role) in [(old, Role::Read), (new, Role::Write)] {
            let caller = tokens.find(token.as_bytes()).unwrap();
            assert!(caller.name == "app" && caller.roles.include(role), "{caller:?}");
        }
    }

    #[test]
    fn a_marked_reader_has_only_the_role_metrics() {
        let token = |roles: &str, rest: &str| {
            let tokens = format!("prometheus {roles} {} {rest}", hashed("a")).parse::<Tokens>();
            tokens.map(|tokens| tokens.listed[0].clone())
        };
        let (marked, reader) =
            (token("read", "#only=metrics # lab").unwrap(), token("read", "# lab").unwrap());
        assert_eq!([marked.caller.roles.to_string(), reader.caller.roles.to_string()], ["metrics", "read"]);
        assert_eq!(marked.rights, reader.rights, "release 0.8.0 takes the first for the second");
        assert_eq!(token("metrics", "").unwrap().caller, marked.caller);
        for (roles, rest) in [("write", "#only=metrics"), ("read", "read=a/ #only=metrics")] {
            assert!(
                token(roles, rest).is_err_and(|error| error.problem.contains("remove it")),
                "{roles} {rest}"
            );
        }
    }

    #[test]
    fn only_a_line_that_is_commented_out_revokes() {
        let (old, new) = (hashed("old"), hashed("new"));
        for (file, revokes) in [
            (format!("# app write {old}"), true),
            (format!("  #app read,write {old} write=a/ # leaked"), true),
            (format!("# # app write {old}"), true),
            (format!("# the laptop has {old}\n# formerly it: {old}\n# {old}"), false),
            (format!("app write {new} # app write {old}"), false),
            (format!("# app write {old}\napp read {old}"), false),
        ] {
            let expected = Vec::from_iter(revokes.then(|| hash(b"old")));
            assert_eq!(file.parse::<Tokens>().unwrap().revoked, expected, "{file}");
        }
    }

    #[test]
    fn an_invalid_line_is_numbered_and_never_shown() {
        let good = hashed("0123456789abcdef");
        let table = [
            ("ops operate", "has not three words"),
            ("ops topsecret sha256:00", "not a list of roles"),
            ("ops operate topsecret", "is not sha256:"),
            ("ops operate sha256:topsecret", "is not sha256:"),
            ("ops operate sha256:00", "is not sha256:"),
        ];
        for (line, expected) in table {
            let error = format!("\n{line}").parse::<Tokens>().unwrap_err().to_string();
            assert!(error.starts_with("line 2: ") && error.contains(expected), "{error}");
            assert!(!error.contains("topsecret"), "{error}");
        }
        let twice = format!("a read {good}\nb read {good}").parse::<Tokens>().unwrap_err().to_string();
        assert!(twice.contains("line 2: repeats the token of a"), "{twice}");
    }

    #[test]
    fn any_text_is_read_or_refused_without_a_panic() {
        let pieces = ["ops", " ", "operate", "sha256:", "é", "00", "\n", "\0", ","];
        let mut seed = 1u64;
        for _ in 0..2_000 {
            let mut text = String::new();
            for _ in 0..8 {
                seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                text.push_str(pieces[(seed >> 33) as usize % pieces.len()]);
            }
            let _ = text.parse::<Tokens>();
        }
    }
}
