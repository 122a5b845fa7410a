//! The `[[exporters]]` settings and their validation.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use evenkeel_raft_storage::{EXPORTER_NAME_BYTES_MAX, EXPORTERS_MAX};
use evenkeel_transport::{ClientTls, ClientTlsError, Dialer};
use http::uri::Scheme;
use http::{HeaderMap, Uri};
use serde::{Deserialize, Serialize};

use super::error;
use super::error::{DURATION_MAX, OptionsError};
use super::exporter_headers::{self, HeadersError};

const KEY: &str = "exporters";
/// A smaller limit would create a file for every few records.
const FILE_BYTES_MIN: u64 = 4_096;
const FILE_BYTES_MAX: u64 = 1 << 40;
const BATCH_RECORDS_MAX: usize = 10_000;
const BATCH_BYTES_MAX: usize = 16 << 20;
/// Stands for the parts of a URL that are not shown.
const REMOVED: &str = "(removed)";

/// One exporter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExporterOptions {
    /// The name under which the exporter's position is stored.
    pub name: String,
    /// Where records go.
    pub kind: ExporterKind,
    /// JSON Lines: the output directory.
    #[serde(default)]
    pub directory: String,
    /// JSON Lines: a file is rotated at this size.
    #[serde(default = "file_bytes_max_default")]
    pub file_bytes_max: u64,
    /// JSON Lines: files kept per partition; 0 keeps all while the disk has space.
    #[serde(default)]
    pub files_max: u32,
    /// HTTP: the URL to post to.
    #[serde(default)]
    pub url: String,
    /// HTTP: PEM file with the CAs that may have issued an https receiver's certificate.
    #[serde(default)]
    pub ca_file: String,
    /// HTTP: file with a bearer token for the receiver.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub token_file: String,
    /// HTTP: file with more request headers, one `Name: value` on each line.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub headers_file: String,
    /// HTTP: the timeout of one request.
    #[serde(default = "request_timeout_default", with = "evenkeel_input::serde_duration")]
    pub request_timeout: Duration,
    /// Maximum records in a batch.
    #[serde(default = "batch_records_max_default")]
    pub batch_records_max: usize,
    /// Maximum bytes of keys and values in a batch. A larger record is sent alone.
    #[serde(default = "batch_bytes_max_default")]
    pub batch_bytes_max: usize,
}

impl ExporterOptions {
    /// Removes all of the URL but its scheme, host and port, since a user, a path or a query may be secret. Settings
    /// from which something was removed are invalid, so they cannot be used by mistake.
    pub fn redact(&mut self) {
        if !self.url.is_empty() {
            self.url = redacted(&self.url).unwrap_or_else(|| REMOVED.to_owned());
        }
    }

    /// Reads `ca_file`, and returns a dialer that trusts it.
    pub(crate) fn dialer(&self) -> Result<Dialer, ClientTlsError> {
        match self.ca_file.as_str() {
            "" => Ok(Dialer::plain()),
            file => Ok(ClientTls::trusting("exporters.ca_file", Path::new(file))?.http()),
        }
    }

    /// Reads `token_file` and `headers_file`.
    pub(crate) fn headers(&self) -> Result<HeaderMap, HeadersError> {
        exporter_headers::read(&self.token_file, &self.headers_file, self.url_has_user())
    }

    fn url_has_user(&self) -> bool {
        self.url
            .parse::<Uri>()
            .is_ok_and(|url| url.authority().is_some_and(|host| host.as_str().contains('@')))
    }
}

/// `None` if the host cannot be told from the rest.
fn redacted(url: &str) -> Option<String> {
    let (scheme, rest) = url.split_once("://").filter(|(scheme, _)| ["http", "https"].contains(scheme))?;
    let (authority, target) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    // A password with an unescaped slash ends the authority early.
    if target.contains('@') {
        return None;
    }
    let address = authority
        .rsplit_once('@')
        .map_or_else(|| authority.to_owned(), |(_, host)| format!("{REMOVED}@{host}"));
    let target = if ["", "/"].contains(&target) { target.to_owned() } else { format!("/{REMOVED}") };
    Some(format!("{scheme}://{address}{target}"))
}

/// Where an exporter's records go.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ExporterKind {
    /// Local files.
    JsonLines,
    /// An HTTP endpoint.
    Http,
}

fn file_bytes_max_default() -> u64 {
    64 << 20
}

fn request_timeout_default() -> Duration {
    Duration::from_secs(10)
}

fn batch_records_max_default() -> usize {
    500
}

fn batch_bytes_max_default() -> usize {
    1 << 20
}

/// Checks at startup that every `ca_file`, `token_file` and `headers_file` is usable.
pub(crate) fn check_files(exporters: &[ExporterOptions]) -> Result<(), OptionsError> {
    for exporter in exporters.iter().filter(|exporter| exporter.kind == ExporterKind::Http) {
        exporter.dialer().map_err(|error| {
            let remedy = "name a PEM file with the CA of the receiver's certificate";
            let problem = format!("of exporter {:?} cannot be used ({error})", exporter.name);
            refuse(format!("{:?}", exporter.ca_file), problem, remedy)
        })?;
        exporter.headers().map_err(|HeadersError { field, path, problem }| {
            let problem = format!("of exporter {:?} cannot be used ({problem})", exporter.name);
            refuse(format!("{path:?}"), problem, format!("correct the file, or change {field}"))
        })?;
    }
    Ok(())
}

/// Validates the exporters' settings.
pub(crate) fn check(exporters: &[ExporterOptions]) -> Result<(), OptionsError> {
    if exporters.len() > EXPORTERS_MAX {
        return Err(refuse(
            format!("[{} tables]", exporters.len()),
            "is too many",
            format!("list at most {EXPORTERS_MAX}"),
        ));
    }
    let (mut names, mut directories) = (BTreeSet::new(), BTreeSet::new());
    for exporter in exporters {
        let name = format!("{:?}", exporter.name);
        let fits = (1..=EXPORTER_NAME_BYTES_MAX).contains(&exporter.name.len());
        if !fits || !exporter.name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c)) {
            let remedy = format!("use 1 to {EXPORTER_NAME_BYTES_MAX} letters, digits, '-', '_' or '.'");
            return Err(refuse(name, "is not a name", remedy));
        }
        if !names.insert(&exporter.name) {
            return Err(refuse(name, "is the name of two exporters", "give each its own"));
        }
        check_one(exporter)?;
        // Files there are named for partitions and positions, not for exporters.
        if exporter.kind == ExporterKind::JsonLines
            && std::path::absolute(&exporter.directory).is_ok_and(|directory| !directories.insert(directory))
        {
            let directory = format!("{:?}", exporter.directory);
            return Err(refuse(directory, "is the directory of two exporters", "give each its own"));
        }
    }
    Ok(())
}

fn check_one(exporter: &ExporterOptions) -> Result<(), OptionsError> {
    let of = |what: &str| format!("of exporter {:?} {what}", exporter.name);
    match exporter.kind {
        ExporterKind::JsonLines if exporter.directory.is_empty() => {
            let remedy = "set directory to the directory for its files";
            return Err(refuse("json-lines", of("has no directory"), remedy));
        }
        ExporterKind::JsonLines if !exporter.url.is_empty() => {
            return Err(refuse("json-lines", of("has a url"), "remove it, or set kind to \"http\""));
        }
        ExporterKind::JsonLines if !exporter.ca_file.is_empty() => {
            return Err(refuse("json-lines", of("has a ca_file"), "remove it, or set kind to \"http\""));
        }
        ExporterKind::JsonLines if !exporter.token_file.is_empty() || !exporter.headers_file.is_empty() => {
            let problem = of("has a token_file or headers_file");
            return Err(refuse("json-lines", problem, "remove it, or set kind to \"http\""));
        }
        ExporterKind::Http if !exporter.token_file.is_empty() && exporter.url_has_user() => {
            return Err(refuse("http", of("has a token_file and a user in its url"), "remove one of them"));
        }
        ExporterKind::Http if !exporter.directory.is_empty() => {
            return Err(refuse("http", of("has a directory"), "remove it, or set kind to \"json-lines\""));
        }
        ExporterKind::Http if exporter.url.contains(REMOVED) => {
            let problem = of("has a url that `evenkeel config print` has shortened");
            return Err(refuse("http", problem, "write the whole URL"));
        }
        // The URL is not shown: it may have a password in it.
        ExporterKind::Http => {
            let uri: Option<Uri> = exporter.url.parse().ok();
            let scheme = uri.filter(|uri| uri.host().is_some()).and_then(|uri| uri.scheme().cloned());
            match scheme.as_ref().map(Scheme::as_str) {
                Some("https") if exporter.ca_file.is_empty() => {
                    let remedy = "set ca_file to a PEM file with the CA of its certificate, such as \
                                  /etc/ssl/certs/ca-certificates.crt";
                    return Err(refuse("https", of("has no ca_file"), remedy));
                }
                Some("http") if !exporter.ca_file.is_empty() => {
                    let remedy = "write https:// in url, or remove ca_file";
                    return Err(refuse("http", of("is not encrypted"), remedy));
                }
                Some("http" | "https") => {}
                _ => {
                    let remedy = "write http://HOST:PORT/PATH or https://HOST/PATH";
                    return Err(refuse("http", of("has no http URL"), remedy));
                }
            }
        }
        ExporterKind::JsonLines => {}
    }
    let ranges = [
        ("file_bytes_max", exporter.file_bytes_max, FILE_BYTES_MIN, FILE_BYTES_MAX),
        ("batch_records_max", exporter.batch_records_max as u64, 1, BATCH_RECORDS_MAX as u64),
        ("batch_bytes_max", exporter.batch_bytes_max as u64, 1, BATCH_BYTES_MAX as u64),
    ];
    for (field, value, least, most) in ranges {
        if !(least..=most).contains(&value) {
            return Err(refuse(value, of("is out of range"), format!("set {field} to {least} to {most}")));
        }
    }
    if exporter.request_timeout < Duration::from_millis(1) || exporter.request_timeout > DURATION_MAX {
        let value = humantime::format_duration(exporter.request_timeout);
        return Err(refuse(value, of("is out of range"), "set request_timeout to 1ms to 10m"));
    }
    Ok(())
}

fn refuse(value: impl ToString, problem: impl Into<String>, remedy: impl Into<String>) -> OptionsError {
    error::refuse(KEY, value, problem, remedy)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Result<(), String> {
        let options: crate::config::Options = toml::from_str(text).map_err(|error| error.to_string())?;
        check(&options.exporters).map_err(|error| error.to_string())
    }

    #[test]
    fn a_redacted_url_has_no_secret_and_cannot_be_used() {
        for (url, expected) in [
            ("https://host:8443/", "https://host:8443/"),
            ("http://[::1]", "http://[::1]"),
            ("https://me:s3cret@host/", "https://(removed)@host/"),
            ("https://me:s3@cret@host:1", "https://(removed)@host:1"),
            ("https://host/hooks/s3cret", "https://host/(removed)"),
            ("https://host?key=s3cret", "https://host/(removed)"),
            ("https://me:s3/cret@host/", "(removed)"),
            ("me:s3cret@host", "(removed)"),
        ] {
            let mut exporter: ExporterOptions =
                toml::from_str(&format!("name = 'a'\nkind = 'http'\nurl = '{url}'")).unwrap();
            exporter.redact();
            assert_eq!(exporter.url, expected);
            let is_refused = check_one(&exporter).is_err_and(|error| error.to_string().contains("shortened"));
            assert_eq!(is_refused, url != expected, "{url}");
        }
    }

    #[test]
    fn invalid_exporters_are_refused_by_name() {
        let files = "[[exporters]]\nname = \"files\"\nkind = \"json-lines\"\ndirectory = \"exports\"\n";
        let hook =
            "[[exporters]]\nname = \"hook\"\nkind = \"http\"\nurl = \"http://me:secret@127.0.0.1:8000/in\"\n";
        assert_eq!(parsed(&format!("{files}{hook}")), Ok(()));
        let secured = format!("{}ca_file = \"ca.crt\"", hook.replace("http:", "https:"));
        assert_eq!(parsed(&secured), Ok(()));
        let table = [
            (files.replace("files\"", "fi les\""), "exporters = \"fi les\": is not a name; use"),
            (format!("{files}{files}"), "exporters = \"files\": is the name of two exporters; give"),
            (
                format!("{files}{}", files.replace("files\"", "more\"").replace("exports\"", "./exports/\"")),
                "exporters = \"./exports/\": is the directory of two exporters; give",
            ),
            (
                files.replace("directory = \"exports\"", ""),
                "exporters = json-lines: of exporter \"files\" has no directory; set",
            ),
            (
                format!("{files}url = \"http://h\""),
                "exporters = json-lines: of exporter \"files\" has a url; remove",
            ),
            (hook.replace("http:", "https:"), "exporters = https: of exporter \"hook\" has no ca_file; set"),
            (hook.replace("http:", "ftp:"), "exporters = http: of exporter \"hook\" has no http URL; write"),
            (
                format!("{hook}ca_file = \"ca.crt\""),
                "exporters = http: of exporter \"hook\" is not encrypted; write",
            ),
            (
                format!("{hook}token_file = \"token\""),
                "exporters = http: of exporter \"hook\" has a token_file and a user in its url; remove",
            ),
            (
                format!("{files}headers_file = \"headers\""),
                "exporters = json-lines: of exporter \"files\" has a token_file or headers_file; remove",
            ),
            (
                format!("{hook}batch_records_max = 0"),
                "exporters = 0: of exporter \"hook\" is out of range; set batch_records_max",
            ),
            (
                format!("{hook}request_timeout = \"0s\""),
                "exporters = 0s: of exporter \"hook\" is out of range; set request_timeout",
            ),
            (
                format!("{files}file_bytes_max = 1"),
                "exporters = 1: of exporter \"files\" is out of range; set file_bytes_max",
            ),
        ];
        for (text, expected) in table {
            let refused = parsed(&text).unwrap_err();
            assert!(refused.starts_with(expected) && !refused.contains("secret"), "{refused}");
        }
        assert!(parsed("[[exporters]]\nname = \"a\"\nkind = \"kafka\"").unwrap_err().contains("kafka"));
    }
}
