//! Strict parsing of query strings and percent-encoding.

use axum::body::Bytes;
use axum::http::Uri;
use evenkeel_input::{parse_bool, same_name};
use evenkeel_protocol::v1::Consistency;
use percent_encoding::percent_decode_str;

use crate::refusals::Refusal;

/// A `%` that is not followed by two hexadecimal digits is an error, not a literal.
pub(super) fn decoded(encoded: &str, what: &str) -> Result<Bytes, Refusal> {
    let is_digit = |byte: Option<&u8>| byte.is_some_and(u8::is_ascii_hexdigit);
    let after = |part: &str| is_digit(part.as_bytes().first()) && is_digit(part.as_bytes().get(1));
    if !encoded.split('%').skip(1).all(after) {
        let problem = format!("{what}: {encoded:?} is not percent-encoded; write %25 for %");
        return Err(Refusal::invalid("BAD_PARAMETER", what, problem));
    }
    Ok(percent_decode_str(encoded).collect::<Vec<u8>>().into())
}

/// The parameters of a query, form-decoded.
pub(super) struct Parameters(Vec<(String, Bytes)>);

impl Parameters {
    /// Refuses unknown parameters, and any that is given twice.
    pub(super) fn of(uri: &Uri, known: &[&str]) -> Result<Self, Refusal> {
        let mut parameters: Vec<(String, Bytes)> = Vec::new();
        for pair in uri.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let problem = if !known.contains(&name) {
                let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
                format!("{name:?} is no parameter here; there are: {known}")
            } else if parameters.iter().any(|(other, _)| other == name) {
                format!("{name} is given twice; give it once")
            } else {
                parameters.push((name.to_owned(), decoded(&value.replace('+', " "), name)?));
                continue;
            };
            return Err(Refusal::invalid("BAD_PARAMETER", name.escape_debug().to_string(), problem));
        }
        Ok(Self(parameters))
    }

    pub(super) fn given(&self, name: &str) -> Option<&Bytes> {
        self.0.iter().find(|(known, _)| known == name).map(|(_, value)| value)
    }

    /// Empty if it is not given.
    pub(super) fn bytes(&self, name: &str) -> Bytes {
        self.given(name).cloned().unwrap_or_default()
    }

    /// `None` if it is not given. If `parse` rejects it, the error tells the caller to write `expected`.
    pub(super) fn parsed<T>(
        &self,
        name: &str,
        expected: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Result<Option<T>, Refusal> {
        let Some(given) = self.given(name) else { return Ok(None) };
        parse(&String::from_utf8_lossy(given)).map(Some).ok_or_else(|| {
            let problem = format!("{name} = \"{}\": write {expected}", given.escape_ascii());
            Refusal::invalid("BAD_PARAMETER", name, problem)
        })
    }

    pub(super) fn number(&self, name: &str, default: u32) -> Result<u32, Refusal> {
        let parse = |text: &str| text.parse().ok().filter(|number| *number > 0);
        Ok(self.parsed(name, "a number from 1", parse)?.unwrap_or(default))
    }

    /// False if it is not given.
    pub(super) fn switch(&self, name: &str) -> Result<bool, Refusal> {
        Ok(self
            .parsed(name, "true or false", |text| text.to_ascii_lowercase().parse().ok())?
            .unwrap_or(false))
    }

    /// Like [`Self::switch`], in every spelling that Zeebe's gateway accepts.
    pub(super) fn zeebe_switch(&self, name: &str) -> Result<bool, Refusal> {
        Ok(self.parsed(name, "true or false", |text| parse_bool(text).ok())?.unwrap_or(false))
    }

    pub(super) fn consistency(&self) -> Result<Consistency, Refusal> {
        let parse = |text: &str| {
            if text.is_empty() || same_name(text, "linearizable") {
                return Some(Consistency::Linearizable);
            }
            same_name(text, "stale").then_some(Consistency::Stale)
        };
        Ok(self.parsed("consistency", "linearizable or stale", parse)?.unwrap_or(Consistency::Linearizable))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_and_repeated_parameters_are_refused() {
        let of = |uri: &str| Parameters::of(&uri.parse().unwrap(), &["prefix", "limit", "consistency"]);
        let given = of("/v2/records?prefix=a%2Fb+c&limit=5&").unwrap();
        assert_eq!((&given.bytes("prefix")[..], given.number("limit", 0)), (&b"a/b c"[..], Ok(5)));
        assert_eq!(given.consistency(), Ok(Consistency::Linearizable));
        assert_eq!(of("/v2/records?consistency=STALE").unwrap().consistency(), Ok(Consistency::Stale));
        assert!(of("/v2/records?prefx=a").is_err());
        assert!(of("/v2/records?limit=1&limit=2").is_err());
        for wrong in ["limit=0", "limit=-1", "limit=x", "limit="] {
            assert!(of(&format!("/v2/records?{wrong}")).unwrap().number("limit", 0).is_err(), "{wrong}");
        }
        assert!(of("/v2/records?consistency=maybe").unwrap().consistency().is_err());
    }
}
