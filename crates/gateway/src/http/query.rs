//! Strict parsing of query strings and percent-encoding.

use axum::body::Bytes;
use axum::http::Uri;
use evenkeel_input::same_name;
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

    pub(super) fn number(&self, name: &'static str, default: u32) -> Result<u32, Refusal> {
        let Some(value) = self.given(name) else { return Ok(default) };
        let number = std::str::from_utf8(value).ok().and_then(|text| text.parse().ok());
        number.filter(|number| *number > 0).ok_or_else(|| {
            let problem = format!("{name} = \"{}\": write a number from 1", value.escape_ascii());
            Refusal::invalid("BAD_PARAMETER", name, problem)
        })
    }

    /// False if it is not given.
    pub(super) fn switch(&self, name: &'static str) -> Result<bool, Refusal> {
        match self.given(name) {
            None => Ok(false),
            Some(given) if given.eq_ignore_ascii_case(b"true") => Ok(true),
            Some(given) if given.eq_ignore_ascii_case(b"false") => Ok(false),
            Some(other) => {
                let problem = format!("{name} = \"{}\": write true or false", other.escape_ascii());
                Err(Refusal::invalid("BAD_PARAMETER", name, problem))
            }
        }
    }

    pub(super) fn consistency(&self) -> Result<Consistency, Refusal> {
        let is = |given: &[u8], name| same_name(&String::from_utf8_lossy(given), name);
        match &*self.bytes("consistency") {
            given if given.is_empty() || is(given, "linearizable") => Ok(Consistency::Linearizable),
            given if is(given, "stale") => Ok(Consistency::Stale),
            other => {
                let problem =
                    format!("consistency = \"{}\": write linearizable or stale", other.escape_ascii());
                Err(Refusal::invalid("BAD_PARAMETER", "consistency", problem))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_and_repeated_parameters_are_refused() {
        let of = |uri: &str| Parameters::of(&uri.parse().unwrap(), &["prefix", "limit", "consistency"]);
        let given = of("/v1/records?prefix=a%2Fb+c&limit=5&").unwrap();
        assert_eq!((&given.bytes("prefix")[..], given.number("limit", 0)), (&b"a/b c"[..], Ok(5)));
        assert_eq!(given.consistency(), Ok(Consistency::Linearizable));
        assert_eq!(of("/v1/records?consistency=STALE").unwrap().consistency(), Ok(Consistency::Stale));
        assert!(of("/v1/records?prefx=a").is_err());
        assert!(of("/v1/records?limit=1&limit=2").is_err());
        for wrong in ["limit=0", "limit=-1", "limit=x", "limit="] {
            assert!(of(&format!("/v1/records?{wrong}")).unwrap().number("limit", 0).is_err(), "{wrong}");
        }
        assert!(of("/v1/records?consistency=maybe").unwrap().consistency().is_err());
    }
}
