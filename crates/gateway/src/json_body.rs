//! Strict parsing of request bodies in JSON.

use evenkeel_input::{decode, escape};
use serde::de::DeserializeOwned;

/// Parses a JSON object; `None` for no body, or `null`. An error names the field.
pub(crate) fn object<T: DeserializeOwned>(body: &[u8]) -> Result<Option<T>, String> {
    parse(body, '{', "a JSON object")
}

/// The same for an array.
pub(crate) fn array<T: DeserializeOwned>(body: &[u8]) -> Result<Option<T>, String> {
    parse(body, '[', "a JSON array")
}

fn parse<T: DeserializeOwned>(body: &[u8], opening: char, expected: &str) -> Result<Option<T>, String> {
    let text = decode(body).map_err(|error| format!("body: {error}"))?;
    let text = text.trim();
    if matches!(text, "" | "null") {
        return Ok(None);
    }
    // serde would also fill a struct from a list of values.
    if !text.starts_with(opening) {
        return Err(format!("body: send {expected}"));
    }
    let malformed = |problem: serde_json::Error| format!("body: {problem}; send {expected}");
    let mut json = serde_json::Deserializer::from_str(text);
    let parsed = serde_path_to_error::deserialize(&mut json).map_err(|error| {
        let field = error.path().to_string();
        match error.into_inner() {
            problem if field != "." && problem.is_data() => format!("{field}: {problem}"),
            problem => malformed(problem),
        }
    });
    let whole = parsed.and_then(|value| json.end().map(|()| Some(value)).map_err(malformed));
    whole.map_err(|problem| escape(&problem).into_owned())
}
