//! The support bundle. It holds no records, keys or tokens: only the admin API's documents, the gateway's
//! metrics, and the variables that are set. Anything that still looks like a secret is redacted.

use std::fs::{File, Permissions};
use std::io::Write;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;

use evenkeel_admin::client::cluster_api::ClusterApi;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::client::http::{Http, join};
use evenkeel_admin::client::ports::Port;
use evenkeel_admin::failure::Failure;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures::future::join_all;
use serde_json::{Value, json};

use crate::commands::status::status_json;
use crate::commands::view::ClusterView;

/// Directory within the archive.
const DIRECTORY: &str = "evenkeel-doctor";
const REMOVED: &str = "(removed)";
/// Variables whose names contain one of these are listed without their values: an exporter's URL may be a
/// secret, too.
const SECRET_NAMES: [&str; 6] = ["TOKEN", "KEY", "SECRET", "PASSWORD", "CREDENTIAL", "EXPORTERS"];
/// What to request from the API, by file.
const API_DOCUMENTS: [(&str, &str); 6] = [
    ("topology.json", "/v2/topology"),
    ("brokers.json", "/cluster/v2/brokers"),
    ("rebalance.json", "/cluster/v2/rebalance"),
    ("rebalance-history.json", "/cluster/v2/rebalance/history"),
    ("ownership.json", "/ESCManager/internal/ownership"),
    ("audit.json", "/cluster/v2/audit?limit=1000"),
];
/// What to request from the first gateway's monitoring port, by file.
const MONITORING_DOCUMENTS: [(&str, &str); 2] =
    [("gateway-metrics.txt", "/actuator/prometheus"), ("gateway-health.json", "/actuator/health")];

/// Writes the archive. If something is not available, its file says why.
pub async fn write(
    path: &Path,
    connection: &Connection,
    view: Option<&ClusterView>,
    findings: &Value,
) -> Result<(), Failure> {
    let mut files = vec![
        ("findings.json".to_owned(), format!("{findings:#}")),
        ("program.json".to_owned(), format!("{:#}", program())),
        ("variables.txt".to_owned(), variables(std::env::vars_os().filter_map(readable))),
    ];
    let mut brokers = Vec::new();
    if let Some(ClusterView { topology, health, .. }) = view {
        files.push(("status.json".to_owned(), format!("{:#}", status_json(topology, health))));
        brokers.extend(topology.brokers.iter().map(|broker| broker.node_id));
    }
    let (api, http) = (connection.cluster_api()?, connection.http()?);
    let monitoring = connection.locate(Port::Monitoring).await;
    let from_monitoring = MONITORING_DOCUMENTS.map(|(file, path)| fetched(&http, &monitoring, file, path));
    let (documents, monitoring_documents) = tokio::join!(from_api(&api, &brokers), join_all(from_monitoring));
    files.extend(documents.into_iter().chain(monitoring_documents));
    let secrets = secrets(connection);
    let archive = packed(files.iter().map(|(file, text)| (file.as_str(), scrubbed(text, &secrets))));
    let archive = archive.map_err(|error| Failure::failed(format!("the archive: {error}")))?;
    write_private(path, &archive)
        .map_err(|error| Failure::failed(format!("--bundle {}: {error}; name another file", path.display())))
}

/// The audit log and the topology are not for every user of the machine. The path may also be a pipe or a device.
fn write_private(path: &Path, content: &[u8]) -> std::io::Result<()> {
    let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(path)?;
    if file.metadata()?.is_file() {
        // For a file that existed. Some file systems have no modes.
        let _ = file.set_permissions(Permissions::from_mode(0o600));
    }
    file.write_all(content)
}

fn program() -> Value {
    json!({
        "version": env!("CARGO_PKG_VERSION"),
        "system": std::env::consts::OS,
        "machine": std::env::consts::ARCH,
        "writtenAt": humantime::format_rfc3339_seconds(std::time::SystemTime::now()).to_string(),
    })
}

/// The API's documents by file name, from any responsive gateway.
async fn from_api(api: &ClusterApi, brokers: &[u64]) -> Vec<(String, String)> {
    let risk = |node: &u64| {
        (format!("restart-risk-{node}.json"), format!("/cluster/v2/brokers/{node}/restart-risk"))
    };
    let documents = API_DOCUMENTS.map(|(file, path)| (file.to_owned(), path.to_owned()));
    let asked = brokers.iter().map(risk).chain(documents).map(|(file, path)| async move {
        let text = api.text(&path).await.unwrap_or_else(|failure| format!("unavailable: {failure}"));
        (file, text)
    });
    join_all(asked).await
}

async fn fetched(http: &Http, base: &Result<String, Failure>, file: &str, path: &str) -> (String, String) {
    let base = match base {
        Ok(base) => base,
        Err(failure) => return (file.to_owned(), format!("unavailable: {failure}")),
    };
    let text = match http.get(&join(base, path)).await {
        Ok(response) if response.status.is_success() => response.text(),
        Ok(response) => format!("unavailable: {}\n{}", response.status, response.text()),
        Err(failure) => format!("unavailable: {failure}"),
    };
    (file.to_owned(), text)
}

fn readable((name, value): (std::ffi::OsString, std::ffi::OsString)) -> Option<(String, String)> {
    Some((name.into_string().ok()?, value.into_string().ok()?))
}

/// Our own variables, without the values of those that could be secrets.
fn variables(all: impl Iterator<Item = (String, String)>) -> String {
    let mut lines: Vec<String> = all
        .filter(|(name, _)| name.starts_with("EVENKEEL_"))
        .map(|(name, value)| {
            let secret = SECRET_NAMES.iter().any(|part| name.contains(part));
            format!("{name}={}\n", if secret { REMOVED } else { &value })
        })
        .collect();
    lines.sort();
    lines.concat()
}

/// The text of the token that this command uses.
fn secrets(connection: &Connection) -> Vec<String> {
    const TOKEN_BYTES_MAX: u64 = 1 << 20;
    let text =
        connection.token_file.as_ref().and_then(|path| evenkeel_input::read_text(path, TOKEN_BYTES_MAX).ok());
    text.into_iter().map(|text| text.trim().to_owned()).filter(|text| !text.is_empty()).collect()
}

/// The text without these secrets, without bearer tokens, and without names and passwords in URLs.
fn scrubbed(text: &str, secrets: &[String]) -> String {
    let mut text = text.to_owned();
    for secret in secrets {
        text = text.replace(secret, REMOVED);
    }
    let text = cut(&text, "Bearer ", |c| c.is_whitespace() || c == '"', |_| true);
    cut(&text, "://", |c| c.is_whitespace() || "\"/'<>".contains(c), |rest| rest.contains('@'))
}

/// Redacts what follows each `mark` up to an `end`, if it `is_secret`. A URL keeps its host.
fn cut(text: &str, mark: &str, end: impl Fn(char) -> bool, is_secret: impl Fn(&str) -> bool) -> String {
    let mut parts = text.split(mark);
    let mut clean = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (found, rest) = part.split_at(part.find(&end).unwrap_or(part.len()));
        clean.push_str(mark);
        match found {
            found if found.is_empty() || !is_secret(found) => clean.push_str(found),
            found => {
                clean.push_str(REMOVED);
                if let Some((_, host)) = found.rsplit_once('@') {
                    clean.push('@');
                    clean.push_str(host);
                }
            }
        }
        clean.push_str(rest);
    }
    clean
}

fn packed<'a>(files: impl Iterator<Item = (&'a str, String)>) -> std::io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    for (file, text) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(now.as_ref().map_or(0, std::time::Duration::as_secs));
        archive.append_data(&mut header, format!("{DIRECTORY}/{file}"), text.as_bytes())?;
    }
    let mut whole = archive.into_inner()?;
    whole.flush()?;
    whole.finish()
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use axum::Router;
    use axum::routing::get;
    use evenkeel_admin::process::free_ports::free_ports;
    use evenkeel_admin::testing::serve_http;

    use super::*;

    #[tokio::test]
    async fn documents_fail_over_to_another_gateway() {
        let nobody = format!("http://127.0.0.1:{}", free_ports(1).unwrap()[0]);
        let answers = serve_http(Router::new().route("/v2/topology", get(async || "{}"))).await;
        let documents = from_api(&ClusterApi::new(Http::default(), vec![nobody, answers]), &[]).await;
        assert!(documents.contains(&("topology.json".to_owned(), "{}".to_owned())), "{documents:?}");
    }

    #[test]
    fn secrets_are_redacted() {
        let secrets = ["s3cret".to_owned()];
        let table = [
            ("token s3cret here", "token (removed) here"),
            ("\"Authorization\": \"Bearer abc.def\"", "\"Authorization\": \"Bearer (removed)\""),
            ("http://ops:pass@h:1/x y", "http://(removed)@h:1/x y"),
            ("http://h:1/x a@b", "http://h:1/x a@b"),
            ("plain", "plain"),
        ];
        for (text, expected) in table {
            assert_eq!(scrubbed(text, &secrets), expected);
        }
        let variables = variables(
            [
                ("EVENKEEL_TOKEN_FILE", "/t"),
                ("PATH", "/bin"),
                ("EVENKEEL_GATEWAY", "a:1"),
                ("EVENKEEL_EXPORTERS", "[]"),
            ]
            .into_iter()
            .map(|(name, value)| (name.to_owned(), value.to_owned())),
        );
        let expected = "EVENKEEL_EXPORTERS=(removed)\nEVENKEEL_GATEWAY=a:1\nEVENKEEL_TOKEN_FILE=(removed)\n";
        assert_eq!(variables, expected);
    }

    #[test]
    fn the_archive_is_private_although_its_file_was_not() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::set_permissions(&file, Permissions::from_mode(0o644)).unwrap();
        write_private(file.path(), b"archive").unwrap();
        assert_eq!(file.path().metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn the_archive_can_be_unpacked() {
        let bytes = packed([("a.txt", "text".to_owned())].into_iter()).unwrap();
        let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(&bytes[..]));
        let mut entries = archive.entries().unwrap();
        let mut entry = entries.next().unwrap().unwrap();
        let mut text = String::new();
        entry.read_to_string(&mut text).unwrap();
        assert_eq!((entry.path().unwrap().to_str(), text.as_str()), (Some("evenkeel-doctor/a.txt"), "text"));
        assert!(entries.next().is_none());
    }
}
