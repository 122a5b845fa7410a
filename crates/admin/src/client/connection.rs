//! The global options that say where the cluster is and which credentials to use.

use std::convert::Infallible;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::parser::ValueSource;
use clap::{ArgMatches, Args};
use evenkeel_client::{Client, ClientTls, Options, Token};
use futures::future::select_ok;
use tokio::runtime::Handle;

use crate::GATEWAY_DEFAULT;
use crate::client::address::{host_of, with_default_port};
use crate::client::cluster_api::ClusterApi;
use crate::client::http::{Http, traceparent};
use crate::client::ports::{Check, Endpoint, Found, Locator, Port, Source, Sources};
use crate::failure::Failure;
use crate::output::suggestions::flag;

#[derive(Args, Clone, Debug)]
#[cfg_attr(any(test, feature = "testing"), derive(Default))]
#[command(next_help_heading = "Connection")]
pub struct Connection {
    /// Gateway's gRPC address, with port 26500 unless one is given; separate several with commas for load
    /// balancing and failover
    #[arg(
        long,
        global = true,
        env = "EVENKEEL_GATEWAY",
        default_value = GATEWAY_DEFAULT,
        value_delimiter = ',',
        value_name = "HOST[:PORT]",
        value_parser = |address: &str| Ok::<_, Infallible>(with_default_port(address))
    )]
    pub gateway: Vec<String>,
    /// Gateway's HTTP API; separate several with commas for failover [default: that of each gateway]
    #[arg(long, global = true, env = "EVENKEEL_API", value_name = "URL")]
    pub api: Option<String>,
    /// Gateway's monitoring port [default: that of the first gateway]
    #[arg(long, global = true, env = "EVENKEEL_MONITORING", value_name = "URL")]
    pub monitoring: Option<String>,
    /// Use TLS, and trust gateway certificates issued by this CA (PEM)
    #[arg(long, global = true, env = "EVENKEEL_CA", value_name = "FILE")]
    pub ca: Option<PathBuf>,
    /// Name that the gateway's certificate must have, if it is not the host connected to, as with a forwarded
    /// port
    #[arg(long, global = true, env = "EVENKEEL_CLI_TLS_SERVER_NAME", value_name = "NAME")]
    pub tls_server_name: Option<String>,
    /// Client certificate (PEM), with --cert-key
    #[arg(long, global = true, env = "EVENKEEL_CERT", value_name = "FILE")]
    pub cert: Option<PathBuf>,
    /// Private key of --cert (PEM)
    #[arg(
        id = "private_key",
        long = "cert-key",
        global = true,
        env = "EVENKEEL_CERT_KEY",
        value_name = "FILE"
    )]
    pub key: Option<PathBuf>,
    /// Named cluster that supplies the options that are not given; see `evenkeel context`
    #[arg(long, global = true, env = "EVENKEEL_CONTEXT", value_name = "NAME")]
    pub context: Option<String>,
    /// File with a bearer token, which may be replaced at any time; must not be world-readable
    #[arg(long, global = true, env = "EVENKEEL_TOKEN_FILE", value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    #[arg(skip)]
    pub sources: Sources,
    #[arg(skip)]
    pub found: Found,
}

impl Connection {
    /// Records which addresses were typed, and which come from variables.
    #[must_use]
    pub fn with_sources(self, matches: &ArgMatches) -> Self {
        let of = |id: &str| match matches.value_source(id) {
            Some(ValueSource::CommandLine) => Source::Flag,
            Some(ValueSource::EnvVariable) => Source::Variable,
            _ => Source::Default,
        };
        let sources = Sources { gateway: of("gateway"), api: of("api"), monitoring: of("monitoring") };
        Self { sources, ..self }
    }

    /// The names of these options' environment variables that are set.
    pub fn variables_set() -> Vec<String> {
        let options = Self::augment_args(clap::Command::new("evenkeel"));
        let variables = options.get_arguments().filter_map(|option| option.get_env()?.to_str());
        variables.filter(|name| std::env::var_os(name).is_some()).map(str::to_owned).collect()
    }

    /// These options as far as they were typed on the command line, each made by [`flag`].
    pub fn typed_flags(matches: &ArgMatches) -> String {
        let options = Self::augment_args(clap::Command::new("evenkeel"));
        let typed = options.get_arguments().filter_map(|option| {
            let id = option.get_id().as_str();
            let values =
                matches.get_raw(id).filter(|_| matches.value_source(id) == Some(ValueSource::CommandLine))?;
            let values: Vec<&[u8]> = values.map(|value| value.as_encoded_bytes()).collect();
            Some(flag(option.get_long()?, values.join(&b',')))
        });
        typed.collect()
    }

    /// The variables to set, or else to remove, so that a child process gets these options wherever it runs.
    pub fn variables(&self) -> Vec<(&'static str, Option<OsString>)> {
        let text = |text: &Option<String>| text.as_ref().map(OsString::from);
        let file = |path: &Option<PathBuf>| {
            path.as_ref().map(|path| std::path::absolute(path).unwrap_or_else(|_| path.clone()).into())
        };
        vec![
            ("EVENKEEL_GATEWAY", Some(self.gateway.join(",").into())),
            ("EVENKEEL_API", text(&self.api)),
            ("EVENKEEL_MONITORING", text(&self.monitoring)),
            ("EVENKEEL_CA", file(&self.ca)),
            ("EVENKEEL_CLI_TLS_SERVER_NAME", text(&self.tls_server_name)),
            ("EVENKEEL_CERT", file(&self.cert)),
            ("EVENKEEL_CERT_KEY", file(&self.key)),
            ("EVENKEEL_CONTEXT", None),
            ("EVENKEEL_TOKEN_FILE", file(&self.token_file)),
        ]
    }

    /// Connects a client.
    pub async fn client(&self) -> Result<Client, Failure> {
        self.client_for(1).await
    }

    /// Connects a client for many concurrent calls. Calls on one connection share frames and system calls, so
    /// it opens at most one connection per thread: on one thread, 256 callers achieved a tenth more writes
    /// with one connection than with eight.
    pub async fn client_for(&self, concurrency: usize) -> Result<Client, Failure> {
        let client = Client::connect_with(self.options_for(concurrency)?).await?;
        self.check_gateway().await?;
        Ok(client)
    }

    /// If the API's source outranks the gateway's, fails unless the gateway belongs to the API's cluster.
    pub async fn check_gateway(&self) -> Result<(), Failure> {
        if self.api.is_none() || self.sources.api <= self.sources.gateway {
            return Ok(());
        }
        let mut checks = Vec::new();
        for endpoint in self.endpoints(Port::Api) {
            let (locator, endpoint) = (self.locator()?, Endpoint { check: Check::SameCluster, ..endpoint });
            checks.push(Box::pin(async move { locator.url(&endpoint).await }));
        }
        select_ok(checks).await.map(drop)
    }

    /// The options for [`Self::client_for`]. Call [`Self::check_gateway`] before you use them.
    pub fn options_for(&self, concurrency: usize) -> Result<Options, Failure> {
        let threads = Handle::current().metrics().num_workers();
        let mut options = Options::new(self.gateway.clone());
        options.connections_per_gateway = concurrency.div_ceil(CALLS_PER_CONNECTION).min(threads);
        options.tls = self.tls()?;
        options.token = self.token()?;
        options.traceparent = traceparent().and_then(|given| given.to_string().parse().ok());
        Ok(options)
    }

    /// Where the first gateway's HTTP API is presumed to be. Requests go through [`Self::cluster_api`].
    pub fn api(&self) -> String {
        self.apis().into_iter().next().unwrap_or_default()
    }

    /// Where all gateways' HTTP APIs are presumed to be.
    pub fn apis(&self) -> Vec<String> {
        let mut apis: Vec<String> = self.endpoints(Port::Api).iter().map(Endpoint::presumed).collect();
        apis.dedup();
        apis
    }

    /// Where the first gateway's monitoring port is presumed to be. Requests go to [`Self::locate`]'s URL.
    pub fn monitoring(&self) -> String {
        self.endpoints(Port::Monitoring).first().map(Endpoint::presumed).unwrap_or_default()
    }

    /// The URL of this port of the first gateway, or the first that is named. Fails if it is another cluster's.
    pub async fn locate(&self, port: Port) -> Result<String, Failure> {
        let endpoint = self.endpoints(port).into_iter().next();
        let endpoint = endpoint.ok_or_else(|| Failure::usage("no gateway is named; give --gateway"))?;
        match endpoint.check {
            Check::Nothing => Ok(endpoint.presumed()),
            _ => self.locator()?.url(&endpoint).await,
        }
    }

    /// One for each named URL. If those are missing, or rank below the gateways, one for each gateway.
    fn endpoints(&self, port: Port) -> Vec<Endpoint> {
        let (list, source) = match port {
            Port::Api => (&self.api, self.sources.api),
            Port::Monitoring => (&self.monitoring, self.sources.monitoring),
        };
        let named: Vec<String> =
            list.iter().flat_map(|list| list.split(',')).map(|address| self.url(address.trim())).collect();
        let source = if named.is_empty() { Source::Default } else { source };
        let check = Check::of(port, source, self.sources.gateway);
        if !named.is_empty() && source >= self.sources.gateway {
            let at = |url| Endpoint { port, gateways: self.gateway.clone(), check, ..Endpoint::at(url) };
            return named.into_iter().map(at).collect();
        }
        let mut named = named.into_iter();
        let beside = |gateway: &String| Endpoint {
            port,
            named: named.next(),
            host: Some(self.url(host_of(gateway))),
            gateways: vec![gateway.clone()],
            check,
        };
        self.gateway.iter().map(beside).collect()
    }

    fn locator(&self) -> Result<Locator, Failure> {
        Ok(Locator { http: self.http()?, options: self.options_for(1)?, found: self.found.clone() })
    }

    /// An address, which may be a URL already.
    fn url(&self, address: &str) -> String {
        match self.ca {
            _ if address.contains("://") => address.to_owned(),
            Some(_) => format!("https://{address}"),
            None => format!("http://{address}"),
        }
    }

    /// For plain requests to the API and the monitoring port.
    pub fn http(&self) -> Result<Http, Failure> {
        Ok(Http::with(self.tls()?.as_ref(), self.token()?))
    }

    /// A client of the gateways' admin API.
    pub fn cluster_api(&self) -> Result<ClusterApi, Failure> {
        if self.sources.gateway == Source::Program {
            return Ok(ClusterApi::new(self.http()?, self.apis()));
        }
        Ok(ClusterApi::locating(self.locator()?, self.endpoints(Port::Api)))
    }

    /// Connects to an API alone, without credentials.
    #[cfg(any(test, feature = "testing"))]
    pub fn to_api(api: impl Into<String>) -> Self {
        Self { api: Some(api.into()), ..Self::default() }
    }

    fn tls(&self) -> Result<Option<ClientTls>, Failure> {
        let own = match (&self.cert, &self.key) {
            (Some(certificate), Some(key)) => Some((certificate.as_path(), key.as_path())),
            (None, None) => None,
            (Some(_), None) => return Err(Failure::usage("--cert is given without --cert-key; give both")),
            (None, Some(_)) => return Err(Failure::usage("--cert-key is given without --cert; give both")),
        };
        match &self.ca {
            Some(ca) => {
                let tls = ClientTls::load(ca, own).map_err(|error| Failure::usage(error.to_string()))?;
                let Some(name) = &self.tls_server_name else { return Ok(Some(tls)) };
                tls.with_server_name(name).map(Some).map_err(|error| Failure::usage(error.to_string()))
            }
            None if self.tls_server_name.is_some() => Err(Failure::usage(
                "--tls-server-name is given without --ca; name the CA that issued the gateway's certificate",
            )),
            None if own.is_some() => Err(Failure::usage(
                "--cert is given without --ca; name the CA that issued the gateway's certificate",
            )),
            None => Ok(None),
        }
    }

    fn token(&self) -> Result<Option<Token>, Failure> {
        self.token_file.as_deref().map(read_token).transpose()
    }
}

fn read_token(path: &Path) -> Result<Token, Failure> {
    Token::from_file(path)
        .map_err(|error| Failure::usage(format!("--token-file {}: {}", path.display(), error.problem)))
}

/// Fewer concurrent calls need no second connection.
const CALLS_PER_CONNECTION: usize = 32;

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        connection: Connection,
    }

    fn connection(words: &[&str]) -> Connection {
        Cli::parse_from(std::iter::once("evenkeel").chain(words.iter().copied())).connection
    }

    #[test]
    fn http_ports_default_to_the_gateway_host() {
        let table: [(&[&str], &str, &str); 7] = [
            (&[], "http://127.0.0.1:8080", "http://127.0.0.1:9600"),
            (&["--api", "a:1", "--monitoring", "b:2", "--ca", "ca.crt"], "https://a:1", "https://b:2"),
            (&["--gateway", "::1"], "http://[::1]:8080", "http://[::1]:9600"),
            (&["--gateway", "https://a:1"], "https://a:8080", "https://a:9600"),
            (&["--gateway", "a:1,b:2", "--ca", "ca.crt"], "https://a:8080", "https://a:9600"),
            (&["--gateway", "[::1]:26500"], "http://[::1]:8080", "http://[::1]:9600"),
            (&["--gateway", "a:1", "--monitoring", "http://c:3"], "http://a:8080", "http://c:3"),
        ];
        for (words, api, monitoring) in table {
            let connection = connection(words);
            assert_eq!((connection.api().as_str(), connection.monitoring().as_str()), (api, monitoring));
        }
    }

    #[test]
    fn typed_flags_are_repeated_with_quotes() {
        let words = ["evenkeel", "--context", "my prod", "--gateway", "a,b:2", "--cert-key=-k"];
        let matches = <Cli as clap::CommandFactory>::command().get_matches_from(words);
        assert_eq!(Connection::typed_flags(&matches), " --gateway a,b:2 --cert-key=-k --context 'my prod'");
        assert_eq!(connection(&words[1..]).gateway, ["a:26500", "b:2"]);
    }

    #[test]
    fn a_child_gets_every_option() {
        let variables = connection(&["--gateway", "a,b:2", "--ca", "ca.crt"]).variables();
        let options = <Cli as clap::CommandFactory>::command();
        let all: Vec<_> = options.get_arguments().filter_map(|option| option.get_env()?.to_str()).collect();
        assert_eq!(variables.iter().map(|(name, _)| *name).collect::<Vec<_>>(), all);
        assert_eq!(variables[0].1, Some("a:26500,b:2".into()));
        assert!(Path::new(variables[3].1.as_ref().unwrap()).is_absolute());
    }

    #[test]
    fn every_gateway_contributes_its_api() {
        let apis = |words: &[&str]| connection(words).apis();
        assert_eq!(apis(&["--gateway", "a:1,b:2"]), ["http://a:8080", "http://b:8080"]);
        assert_eq!(apis(&["--gateway", "a:1,a:2"]), ["http://a:8080"]);
        assert_eq!(apis(&["--gateway", "a:1,b:2", "--api", "http://c:3"]), ["http://c:3"]);
        assert_eq!(apis(&["--api", "c:3,https://d:4"]), ["http://c:3", "https://d:4"]);
    }

    #[test]
    fn unusable_credentials_are_rejected() {
        let table: [(&[&str], &str); 5] = [
            (&["--tls-server-name", "a"], "--tls-server-name is given without --ca"),
            (&["--cert", "c"], "--cert is given without --cert-key"),
            (&["--cert-key", "k"], "--cert-key is given without --cert"),
            (&["--cert", "c", "--cert-key", "k"], "--cert is given without --ca"),
            (&["--ca", "/nowhere/ca.crt"], "--ca = \"/nowhere/ca.crt\": No such file"),
        ];
        for (words, expected) in table {
            let failure = connection(words).http().unwrap_err();
            assert_eq!(failure.code, 2);
            assert!(failure.message.starts_with(expected), "{failure}");
        }
    }
}
