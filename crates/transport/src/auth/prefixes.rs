//! Limits a token to some keys.

use std::fmt;

use evenkeel_protocol::is_pool_under;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, percent_encode};

use crate::roles::Role;

const PREFIXES_MAX: usize = 16;
const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'%').add(b'#');

/// Prefixes, each with the role [`Role::Read`] or [`Role::Write`]. Without any, there is no limit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Prefixes(pub Vec<(Role, Vec<u8>)>);

impl Prefixes {
    /// From words such as `write=orders/`. The error never repeats one, which may be a token by mistake.
    pub(crate) fn parse(words: &[&str]) -> Result<Self, String> {
        if words.len() > PREFIXES_MAX {
            return Err(format!(
                "has more than {PREFIXES_MAX} prefixes; use shorter ones, or several tokens"
            ));
        }
        let parse = |word: &&str| {
            let (role, prefix) = match word.split_once('=')? {
                ("read", prefix) => (Role::Read, prefix),
                ("write", prefix) if !prefix.is_empty() => (Role::Write, prefix),
                _ => return None,
            };
            Some((role, percent_decode_str(prefix).collect()))
        };
        let parsed = words.iter().map(parse).collect::<Option<_>>().map(Self);
        parsed.ok_or_else(|| {
            "has not three words and then prefixes; write each as read=PREFIX or write=PREFIX".to_owned()
        })
    }

    /// Whether a key, and so every key that begins with it, may be used in this way. Writing includes reading.
    #[must_use]
    pub fn allow(&self, needs: Role, key: &[u8]) -> bool {
        self.allow_if(needs, |prefix| key.starts_with(prefix))
    }

    /// The same for a pool or a lock. The prefix `orders/` covers `orders:nightly`.
    #[must_use]
    pub fn allow_pool(&self, needs: Role, name: &str) -> bool {
        self.allow_if(needs, |prefix| is_pool_under(prefix, name))
    }

    fn allow_if(&self, needs: Role, covers: impl Fn(&[u8]) -> bool) -> bool {
        self.0.is_empty()
            || self.0.iter().any(|(role, prefix)| (needs == Role::Read || *role == needs) && covers(prefix))
    }

    /// As in a token's line, such as `write=orders/`.
    #[must_use]
    pub fn words(&self) -> Vec<String> {
        self.0.iter().map(|(role, prefix)| format!("{role}={}", percent_encode(prefix, ESCAPED))).collect()
    }
}

impl fmt::Display for Prefixes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.words().join(" "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_colon_stands_for_a_slash_only_in_pools() {
        let prefixes = Prefixes::parse(&["write=eu/orders/", "read=config."]).unwrap();
        for (name, may_read, may_write) in [
            ("eu:orders:nightly", true, true),
            ("eu:orders", false, false),
            ("eu:orders.nightly", false, false),
            ("config.reload", true, false),
            ("config:reload", false, false),
        ] {
            let allowed = [Role::Read, Role::Write].map(|role| prefixes.allow_pool(role, name));
            assert_eq!(allowed, [may_read, may_write], "{name}");
        }
        assert!(!prefixes.allow(Role::Read, b"eu:orders:nightly"));
    }
}
