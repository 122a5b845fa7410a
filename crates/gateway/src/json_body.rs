//! Strict parsing of request bodies in JSON.

use evenkeel_input::{decode, escape};
use serde::de::DeserializeOwned;

/// Why a body cannot be parsed.
#[derive(Debug)]
pub(crate) struct BodyError {
    /// The path of the invalid field, such as `partitions.count`. `None` if the body as a whole is malformed.
    pub(crate) field: Option<String>,
    /// The message for the client. It begins with the field, or with `body`.
    pub(crate) message: String,
}

impl BodyError {
    fn malformed(message: String) -> Self {
        Self { field: None, message }
    }
}

impl From<BodyError> for String {
    fn from(error: BodyError) -> Self {
        error.message
    }
}

/// Parses a JSON object; `None` for no body, or `null`. An error names the field.
pub(crate) fn object<T: DeserializeOwned>(body: &[u8]) -> Result<Option<T>, BodyError> {
    parse(body, '{', "a JSON object")
}

/// The same for an array.
pub(crate) fn array<T: DeserializeOwned>(body: &[u8]) -> Result<Option<T>, BodyError> {
    parse(body, '[', "a JSON array")
}

fn parse<T: DeserializeOwned>(body: &[u8], opening: char, expected: &str) -> Result<Option<T>, BodyError> {
    let text = decode(body).map_err(|error| BodyError::malformed(format!("body: {error}")))?;
    let text = text.trim();
    if matches!(text, "" | "null") {
        return Ok(None);
    }
    // serde would also fill a struct from a list of values.
    if !text.starts_with(opening) {
        return Err(BodyError::malformed(format!("body: send {expected}")));
    }
    let malformed =
        |problem: serde_json::Error| BodyError::malformed(format!("body: {problem}; send {expected}"));
    let mut json = serde_json::Deserializer::from_str(text);
    let parsed = serde_path_to_error::deserialize(&mut json).map_err(|error| {
        let field = error.path().to_string();
        match error.into_inner() {
            problem if field != "." && problem.is_data() => {
                BodyError { message: format!("{field}: {problem}"), field: Some(field) }
            }
            problem => malformed(problem),
        }
    });
    let whole = parsed.and_then(|value| json.end().map(|()| Some(value)).map_err(malformed));
    whole.map_err(|BodyError { field, message }| BodyError { field, message: escape(&message).into_owned() })
}
