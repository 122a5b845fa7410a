//! The request headers that an HTTP exporter reads from `token_file` and `headers_file`.
//!
//! Both files are secrets. An error names the line, and never any of its text.

use std::path::Path;

use evenkeel_input::filled_lines;
use evenkeel_transport::read_secret;
use http::{HeaderMap, HeaderName, HeaderValue, header};

/// Receivers commonly refuse a request with more than 8 to 64 KiB of headers.
const FILE_BYTES_MAX: usize = 64 << 10;
/// Headers that describe the body or the connection. The exporter also owns all that begin with `evenkeel-`.
const RESERVED: [HeaderName; 5] = [
    header::CONNECTION,
    header::CONTENT_ENCODING,
    header::CONTENT_LENGTH,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
];

/// Why a file with a token or headers cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("{field} {path:?} cannot be used: {problem}")]
pub struct HeadersError {
    pub(super) field: &'static str,
    pub(super) path: String,
    pub(super) problem: String,
}

/// Reads both files; an empty path means none. `url_has_user` is whether the URL has credentials, too.
pub(super) fn read(
    token_file: &str,
    headers_file: &str,
    url_has_user: bool,
) -> Result<HeaderMap, HeadersError> {
    let is_authorized = url_has_user || !token_file.is_empty();
    let mut headers = parsed("headers_file", headers_file, |text| parse_headers(text, is_authorized))?;
    headers.extend(parsed("token_file", token_file, parse_token)?);
    Ok(headers)
}

fn parsed(
    field: &'static str,
    path: &str,
    parse: impl Fn(&str) -> Result<HeaderMap, String>,
) -> Result<HeaderMap, HeadersError> {
    if path.is_empty() {
        return Ok(HeaderMap::new());
    }
    let headers = read_text(path).and_then(|text| parse(&text));
    headers.map_err(|problem| HeadersError { field, path: path.to_owned(), problem })
}

fn read_text(path: &str) -> Result<String, String> {
    let secret = read_secret(Path::new(path)).map_err(|error| error.problem)?;
    if secret.len() > FILE_BYTES_MAX {
        return Err(format!("it is larger than the limit of {} KiB", FILE_BYTES_MAX >> 10));
    }
    // `read_secret` has decoded it.
    Ok(String::from_utf8_lossy(&secret).into_owned())
}

/// One token, with or without `Bearer` before it.
fn parse_token(text: &str) -> Result<HeaderMap, String> {
    let token = match text.split_whitespace().collect::<Vec<_>>()[..] {
        [] => return Err("it is empty".to_owned()),
        [token] => token,
        [scheme, token] if scheme.eq_ignore_ascii_case("bearer") => token,
        _ => return Err("it has more than one word; other schemes than Bearer go in headers_file".to_owned()),
    };
    let value = secret_value(&format!("Bearer {token}")).ok_or("the token is not printable ASCII")?;
    Ok(HeaderMap::from_iter([(header::AUTHORIZATION, value)]))
}

/// One `Name: value` on each line, as curl's `-H @FILE` reads them. `#` begins a comment line.
fn parse_headers(text: &str, is_authorized: bool) -> Result<HeaderMap, String> {
    let mut headers = HeaderMap::new();
    for (number, line) in filled_lines(text).filter(|(_, line)| !line.starts_with('#')) {
        let pair = line.split_once(':').and_then(|(name, value)| {
            Some((HeaderName::try_from(name.trim_end()).ok()?, secret_value(value.trim_start())?))
        });
        let (name, value) =
            pair.ok_or_else(|| format!("line {number} is not `Name: value` in printable ASCII"))?;
        if RESERVED.contains(&name) || name.as_str().starts_with("evenkeel-") {
            return Err(format!("line {number} sets a header that the exporter controls"));
        }
        if name == header::AUTHORIZATION && is_authorized {
            return Err(format!(
                "line {number} sets Authorization, and so does token_file or the user in url"
            ));
        }
        headers.try_append(name, value).map_err(|_| "it has too many headers")?;
    }
    Ok(headers)
}

/// A value that `Debug` does not show.
fn secret_value(text: &str) -> Option<HeaderValue> {
    let mut value = HeaderValue::from_str(text).ok().filter(|_| text.is_ascii())?;
    value.set_sensitive(true);
    Some(value)
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    /// The headers from files with this content, one on each line.
    fn read_from(token: Option<&[u8]>, headers: Option<&[u8]>, mode: u32) -> Result<String, String> {
        let folder = tempfile::tempdir().unwrap();
        let file = |name: &str, content: Option<&[u8]>| {
            let Some(content) = content else { return String::new() };
            let path = folder.path().join(name);
            fs::write(&path, content).unwrap();
            fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
            path.display().to_string()
        };
        let read = read(&file("token", token), &file("headers", headers), false)
            .map_err(|error| error.to_string())?;
        assert!(!format!("{read:?}").contains("s3cret"));
        Ok(read.iter().map(|(name, value)| format!("{name}: {}\n", value.to_str().unwrap())).collect())
    }

    #[test]
    fn files_are_read_as_editors_save_them() {
        let utf16: Vec<u8> = "\u{feff}s3cret\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        for token in [&b"s3cret"[..], b"\xef\xbb\xbfs3cret\r\n\r\n", b"bearer s3cret\n", &utf16] {
            assert_eq!(read_from(Some(token), None, 0o600).unwrap(), "authorization: Bearer s3cret\n");
        }
        let headers = b"\xef\xbb\xbf# ours\r\nX-Api-Key: s3cret\r\n\r\nAuthorization:Splunk a:b";
        assert_eq!(
            read_from(None, Some(headers), 0o640).unwrap(),
            "x-api-key: s3cret\nauthorization: Splunk a:b\n"
        );
    }

    #[test]
    fn errors_name_the_file_and_the_line_but_no_secret() {
        let table = [
            (Some("s3cret"), None, 0o644, "world-readable"),
            (Some("\n"), None, 0o600, "token\" cannot be used: it is empty"),
            (Some("Splunk s3cret"), None, 0o600, "go in headers_file"),
            (Some("s3cret\u{e9}"), None, 0o600, "not printable ASCII"),
            (None, Some("A: b\n\ns3cret"), 0o600, "headers\" cannot be used: line 3 is not `Name: value`"),
            (None, Some("Content-Length: 1"), 0o600, "line 1 sets a header that the exporter controls"),
            (Some("s3cret"), Some("Authorization: s3cret"), 0o600, "line 1 sets Authorization"),
        ];
        for (token, headers, mode, expected) in table {
            let error = read_from(token.map(str::as_bytes), headers.map(str::as_bytes), mode).unwrap_err();
            assert!(error.contains(expected) && !error.contains("s3cret"), "{error}");
        }
    }
}
