//! The operator's own machine: the files of `evenkeel init`, the CLI, and clients with credentials.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use evenkeel_admin::client::http::Http;
use evenkeel_api::health::Assessment;
use evenkeel_client::{Client, ClientTls, ListQuery, Options, Token};
use evenkeel_harness::{shell, wait_until};
use evenkeel_protocol::v1::{Record, TopologyResponse};
use futures::future::join_all;
use serde::de::DeserializeOwned;

use super::network::End;
use super::shape::Shape;

pub const GATEWAY_PORT: u16 = 26500;
pub const BROKER_PORT: u16 = 26501;
pub const API_PORT: u16 = 8080;
pub const MONITORING_PORT: u16 = 9600;
/// The directory of `evenkeel init`, and so the name of the cluster.
pub const CLUSTER: &str = "chaos";
/// How long a single gateway may take to answer a question about the cluster.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Some commands wait for minutes while a fault lasts. The operator interrupts them.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(40);

pub fn address(machine: usize, port: u16) -> String {
    format!("{}:{port}", End::Machine(machine).address())
}

pub fn url(machine: usize, port: u16, path: &str) -> String {
    format!("https://{}{path}", address(machine, port))
}

/// A command that has ended.
pub struct Exit {
    line: String,
    /// `None` after a signal. 5 also if it was interrupted.
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

impl fmt::Display for Exit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { line, code, stdout, stderr } = self;
        write!(f, "`evenkeel {line}` ended with {code:?}: {}\n{}", stderr.trim(), stdout.trim())
    }
}

impl Exit {
    /// The output of a command that has succeeded. Panics if a valid command was refused as invalid, or has crashed.
    pub fn output(self) -> Result<String, String> {
        assert!(matches!(self.code, Some(0 | 1 | 3 | 5..=7 | 10 | 11)), "{self}");
        if self.code == Some(0) { Ok(self.stdout) } else { Err(self.to_string()) }
    }
}

/// Runs `evenkeel` with the rest of a shell's line, in a folder that also has its contexts.
pub async fn run_in(folder: &Path, line: &str) -> Exit {
    let output =
        shell(&format!("exec evenkeel {line}")).current_dir(folder).env("XDG_CONFIG_HOME", folder).output();
    let (line, text) = (line.to_owned(), |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned());
    match tokio::time::timeout(COMMAND_TIMEOUT, output).await.map(Result::unwrap) {
        Ok(ended) => {
            Exit { line, code: ended.status.code(), stdout: text(&ended.stdout), stderr: text(&ended.stderr) }
        }
        Err(_) => Exit { line, code: Some(5), stdout: String::new(), stderr: "interrupted".to_owned() },
    }
}

#[derive(Clone)]
pub struct Site {
    pub shape: Shape,
    pub folder: PathBuf,
    tls: ClientTls,
    /// With the operator's token.
    pub http: Http,
}

impl Site {
    /// For a folder in which `evenkeel init` has run.
    pub fn open(shape: Shape, folder: &Path) -> Self {
        let tls = ClientTls::load(&folder.join(CLUSTER).join("ca.crt"), None).unwrap();
        let http = Http::with(Some(&tls), Some(token(folder, "operator"))).with_timeout(RESPONSE_TIMEOUT);
        Self { shape, folder: folder.to_owned(), tls, http }
    }

    pub async fn cli(&self, line: &str) -> Exit {
        run_in(&self.folder, line).await
    }

    /// For all gateways, with the token of this name.
    pub fn options(&self, holder: &str) -> Options {
        let mut options =
            Options::new((0..self.shape.machines()).map(|machine| address(machine, GATEWAY_PORT)));
        options.tls = Some(self.tls.clone());
        options.token = Some(token(&self.folder, holder));
        options
    }

    /// An application's client, with its own connections.
    pub fn client(&self) -> Client {
        Client::new(self.options("app")).unwrap()
    }

    /// An application's client of one gateway.
    pub fn client_of(&self, machine: usize) -> Client {
        let gateways = vec![address(machine, GATEWAY_PORT)];
        let (call_timeout, attempt_timeout) = (RESPONSE_TIMEOUT, RESPONSE_TIMEOUT);
        Client::new(Options { gateways, call_timeout, attempt_timeout, ..self.options("app") }).unwrap()
    }

    /// An application's HTTP client, with its own connections.
    pub fn http_client(&self) -> Http {
        Http::with(Some(&self.tls), Some(token(&self.folder, "app")))
    }

    /// Declares that keys share a partition if they agree in the prefix and one more part.
    pub async fn colocate(&self, prefix: &str) {
        wait_until(prefix, async || self.cli(&format!("colocate add {prefix}")).await.output()).await;
    }

    /// The records of all pages.
    pub async fn list_all(&self, query: ListQuery) -> Result<Vec<Record>, String> {
        list_all(&self.client(), query).await
    }

    /// Reads from one gateway's API.
    pub async fn get<T: DeserializeOwned>(&self, machine: usize, path: &str) -> Result<T, String> {
        let response =
            self.http.get(&url(machine, API_PORT, path)).await.map_err(|failure| failure.message)?;
        if !response.status.is_success() {
            return Err(format!("{path} at machine {machine}: {}", response.text()));
        }
        Ok(serde_json::from_slice(&response.body).unwrap())
    }

    pub async fn health(&self, machine: usize) -> Result<Assessment, String> {
        self.get(machine, "/v1/health").await
    }

    /// An error unless this gateway finds the cluster healthy.
    pub async fn healthy_at(&self, machine: usize) -> Result<Assessment, String> {
        let health = self.health(machine).await?;
        if health.healthy {
            Ok(health)
        } else {
            Err(format!("machine {machine} finds {:?}", health.problems))
        }
    }

    pub async fn healthy_everywhere(&self) -> Result<(), String> {
        // A cancelled request would cost its gateway a TLS handshake at every poll.
        let verdicts = join_all((0..self.shape.machines()).map(|machine| self.healthy_at(machine))).await;
        verdicts.into_iter().try_for_each(|verdict| verdict.map(drop))
    }

    pub async fn topology(&self, machine: usize) -> Result<TopologyResponse, String> {
        self.client_of(machine).topology().await.map_err(|error| error.to_string())
    }
}

pub async fn list_all(client: &Client, mut query: ListQuery) -> Result<Vec<Record>, String> {
    let mut records = Vec::new();
    loop {
        let page = client.list(query.clone()).await.map_err(|error| error.to_string())?;
        records.extend(page.records);
        if page.next_page_token.is_empty() {
            assert!(records.is_sorted_by(|a, b| a.key < b.key), "a list has a key twice, or out of order");
            return Ok(records);
        }
        query.page_token = page.next_page_token;
    }
}

fn token(folder: &Path, holder: &str) -> Token {
    Token::new(&std::fs::read_to_string(folder.join(format!("{CLUSTER}/{holder}.token"))).unwrap()).unwrap()
}
