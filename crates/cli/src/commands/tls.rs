//! `evenkeel tls`: creates a cluster's CA, and issues and inspects certificates.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use clap::{Args, Subcommand, ValueEnum};
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::{EXIT_UNHEALTHY, Failure};
use evenkeel_admin::output::format::{Output, PrintArgs};
use evenkeel_admin::output::{note, say};
use evenkeel_input::{escape, shell_word};
use evenkeel_provision::ca::{Ca, CertificateSpec, parse_validity};
use evenkeel_provision::certificates::{RenewArgs, renew};
use evenkeel_provision::folder::{Folder, is_folder};
use evenkeel_transport::{Certificate, CertificateChain};
use ring::digest;
use serde_json::{Value, json};

use crate::exit_codes::Exit;
use crate::settings_reader::OwnRelease;

/// Names under which this machine connects to itself.
const LOCAL_HOSTS: &str = "localhost,127.0.0.1,::1";
const DAY: Duration = Duration::from_secs(86_400);

#[derive(Debug, Subcommand)]
pub enum TlsCommand {
    /// Create a CA, and certificates for brokers, gateways and an operator
    Init(InitArgs),
    /// Issue another certificate, or renew one with --replace
    Issue(IssueArgs),
    /// Renew the brokers' certificates in a directory of `evenkeel init`, or replace its CA
    Renew(RenewArgs),
    /// Show a certificate from a file or a server; exits 10 if it is not valid now, or not trusted by --ca
    Inspect(InspectArgs),
}

#[derive(Args, Debug)]
pub struct InitArgs {
    /// Directory for all files; ca.key in it signs certificates, so keep it off the servers
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// Names and addresses of a broker, comma-separated; once for each broker, in order of node id
    #[arg(long = "broker", value_name = "HOST,…", default_values = [LOCAL_HOSTS, LOCAL_HOSTS, LOCAL_HOSTS])]
    brokers: Vec<String>,
    /// Names and addresses of a gateway, comma-separated; once for each gateway
    #[arg(long = "gateway-host", value_name = "HOST,…", default_values = [LOCAL_HOSTS])]
    gateways: Vec<String>,
    /// Validity of the certificates, such as 90d; the CA is valid for ten years
    #[arg(long, default_value = "397d", value_name = "DURATION", value_parser = parse_validity)]
    valid_for: Duration,
    #[command(flatten)]
    shown: PrintArgs,
}

#[derive(Args, Debug)]
pub struct IssueArgs {
    /// Directory of the CA
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// Name of the holder; the files are NAME.crt and NAME.key
    name: String,
    /// Roles of the holder
    #[arg(long = "role", required = true, value_delimiter = ',', value_enum)]
    roles: Vec<CertificateRole>,
    /// Host names and addresses of the holder. Omit it for a client certificate, and with --replace to keep
    /// the existing ones
    #[arg(long = "host", value_delimiter = ',', value_name = "HOST")]
    hosts: Vec<String>,
    /// Validity, such as 90d
    #[arg(long, default_value = "397d", value_name = "DURATION", value_parser = parse_validity)]
    valid_for: Duration,
    /// Replace an existing certificate of this name; processes reload it automatically
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    shown: PrintArgs,
}

#[derive(Args, Debug)]
pub struct InspectArgs {
    /// PEM file, or HOST:PORT of a server
    #[arg(value_name = "FILE|HOST:PORT")]
    what: String,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
enum CertificateRole {
    /// A broker of the cluster
    Broker,
    /// A gateway of the cluster
    Gateway,
    /// A client that may only scrape metrics
    Metrics,
    /// A client that may read
    Read,
    /// A client that may write records
    Write,
    /// A client that may rebalance, drain and pause
    Operate,
}

pub async fn run(command: TlsCommand, connection: &Connection) -> Result<(), Failure> {
    match command {
        TlsCommand::Init(args) => init(&args),
        TlsCommand::Issue(args) => issue(&args),
        TlsCommand::Renew(args) => renew(&args, &OwnRelease).map_err(Exit::into_failure),
        TlsCommand::Inspect(args) => inspect(&args, connection).await,
    }
}

fn hosts(text: &str) -> Vec<String> {
    text.split(',').map(|host| host.trim().to_owned()).collect()
}

fn init(args: &InitArgs) -> Result<(), Failure> {
    let ca = Ca::create(&args.directory, "Evenkeel cluster authority").map_err(Exit::into_failure)?;
    let brokers =
        args.brokers.iter().enumerate().map(|(node, hosts)| (format!("broker-{node}"), hosts, "broker"));
    let gateways = args
        .gateways
        .iter()
        .enumerate()
        .map(|(number, hosts)| (format!("gateway-{number}"), hosts, "gateway"));
    let mut made = vec![args.directory.join("ca.crt")];
    for (name, text, role) in brokers.chain(gateways) {
        let spec =
            CertificateSpec { name: &name, hosts: &hosts(text), roles: &[role], valid_for: args.valid_for };
        made.push(ca.issue(&spec, false).map_err(Exit::into_failure)?);
    }
    let spec =
        CertificateSpec { name: "operator", hosts: &[], roles: &["operate"], valid_for: args.valid_for };
    made.push(ca.issue(&spec, false).map_err(Exit::into_failure)?);
    args.shown.output.show(|| listed(&made), || json!({"files": made}))?;
    let directory = shell_word(args.directory.as_os_str().as_encoded_bytes());
    note(format_args!(
        "every certificate has its key beside it. Each machine needs ca.crt and its own two files, named in [tls].\n\
         Gateways accept operator.crt only if auth.client_certificates = true. Otherwise create a token: evenkeel token\n\
         Keep {directory}/ca.key off the servers: whoever has it can issue certificates.\n\
         Issue more: evenkeel tls issue {directory} NAME --role ROLE --host HOST\n\
         Renew before they expire: evenkeel tls issue {directory} NAME --role ROLE --replace"
    ));
    Ok(())
}

fn issue(args: &IssueArgs) -> Result<(), Failure> {
    let ca = Ca::open(&args.directory);
    let keeps_hosts = args.replace && args.hosts.is_empty();
    let hosts = if keeps_hosts { ca.hosts(&args.name) } else { args.hosts.clone() };
    let roles: Vec<&str> = args.roles.iter().map(Into::into).collect();
    if let (true, Some(role)) =
        (hosts.is_empty(), roles.iter().find(|role| ["broker", "gateway"].contains(role)))
    {
        return Err(Failure::usage(format!(
            "--role {role}: others connect to it, so its certificate needs its host names; give --host"
        )));
    }
    let spec = CertificateSpec { name: &args.name, hosts: &hosts, roles: &roles, valid_for: args.valid_for };
    let is_bundled = args.name.starts_with("broker-") && is_folder(&args.directory);
    let folder = is_bundled
        .then(|| Folder::open(&args.directory, &OwnRelease))
        .transpose()
        .map_err(Exit::into_failure)?;
    let made = [ca.issue(&spec, args.replace).map_err(Exit::into_failure)?];
    if let Some(mut folder) = folder {
        folder.save().map_err(Exit::into_failure)?;
        note(format_args!("apply it with `evenkeel deploy {}`", folder.word()));
    }
    args.shown.output.show(|| listed(&made), || json!({"files": made}))
}

/// One per line.
fn listed(files: &[PathBuf]) -> String {
    files.iter().map(|file| escape(&file.to_string_lossy()).into_owned()).collect::<Vec<_>>().join("\n")
}

async fn inspect(args: &InspectArgs, connection: &Connection) -> Result<(), Failure> {
    let shown = fetch_chain(&args.what, connection.tls_server_name.as_deref()).await?;
    let parsed: Vec<(Certificate, String)> = shown
        .certificates()
        .map(|der| Certificate::parse(der).map(|read| (read, fingerprint(der))))
        .collect::<Result<_, _>>()
        .map_err(|error| Failure::failed(format!("{}: {error}", args.what)))?;
    // A CA's own certificate is not a peer's, so it is not verified as one.
    let is_peer = shown.is_from_server() || parsed.first().is_none_or(|(own, _)| !own.is_ca);
    let trust = match &connection.ca {
        Some(ca) if is_peer => {
            let problem = shown.verification_error(ca).map_err(|error| Failure::usage(error.to_string()))?;
            Some(Trust { ca, problem })
        }
        _ => None,
    };
    let now = SystemTime::now();
    print_inspection(args.output, &parsed, trust.as_ref(), now)?;
    let problem = if parsed.first().is_some_and(|(own, _)| own.not_after < now || own.not_before > now) {
        if is_peer {
            "no peer would accept this certificate; issue a new one with `evenkeel tls issue`".to_owned()
        } else {
            // Brokers, gateways and Evenkeel's clients do not check a CA's validity period.
            "other programs may reject every certificate of this CA; rotate it, see docs/operations/security.md#rotate-certificates-and-tokens".to_owned()
        }
    } else if let Some(Trust { ca, problem: Some(problem) }) = trust {
        format!("not trusted by --ca {}: {problem}", ca.display())
    } else {
        return Ok(());
    };
    Err(Failure::new(EXIT_UNHEALTHY, format!("{}: {problem}", args.what)))
}

/// The result of verifying a certificate against `--ca`.
struct Trust<'a> {
    ca: &'a Path,
    problem: Option<String>,
}

/// Prints certificates, each with its fingerprint, and whether the first is trusted.
fn print_inspection(
    output: Output,
    chain: &[(Certificate, String)],
    trust: Option<&Trust<'_>>,
    now: SystemTime,
) -> Result<(), Failure> {
    if !output.is_human_readable() {
        let certificates: Value =
            chain.iter().map(|(certificate, sha256)| to_json(certificate, sha256, now)).collect();
        let trust =
            trust.map(|Trust { problem, .. }| json!({"trusted": problem.is_none(), "problem": problem}));
        return output.print(json!({"certificates": certificates, "authority": trust}));
    }
    for (certificate, fingerprint) in chain {
        say(to_text(certificate, fingerprint, now))?;
    }
    match trust {
        Some(Trust { ca, problem: None }) => say(format!("trusted      by {}", ca.display())),
        Some(Trust { ca, problem: Some(problem) }) => {
            say(format!("trusted      no, by {}: {problem}", ca.display()))
        }
        None => Ok(()),
    }
}

async fn fetch_chain(what: &str, server_name: Option<&str>) -> Result<CertificateChain, Failure> {
    let path = PathBuf::from(what);
    let server = what.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse::<u16>().ok()?)));
    match server {
        Some((host, port)) if !path.exists() => {
            let host = host.trim_start_matches("https://").trim_matches(['[', ']']);
            CertificateChain::from_server_named(host, port, server_name.unwrap_or(host)).await.map_err(
                |error| {
                    let problem =
                        evenkeel_transport::tls_problem(&error).map_or(error.to_string(), |p| p.sentence);
                    Failure::unreachable(format!("{what}: {problem}; is that a port with TLS?"))
                },
            )
        }
        _ => CertificateChain::from_file(&path).map_err(|error| {
            Failure::usage(format!(
                "{what}: {}; name a PEM file with a certificate, or HOST:PORT",
                error.problem
            ))
        }),
    }
}

fn fingerprint(der: &[u8]) -> String {
    let digest = digest::digest(&digest::SHA256, der);
    digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().join(":")
}

/// `12 days left`, or what is wrong.
fn remaining(certificate: &Certificate, now: SystemTime) -> String {
    match certificate.not_after.duration_since(now) {
        _ if certificate.not_before > now => "not valid yet".into(),
        Err(_) => "EXPIRED".into(),
        Ok(left) if left >= DAY * 2 => format!("{} days left", left.as_secs() / DAY.as_secs()),
        Ok(left) => {
            let whole = Duration::from_secs(left.as_secs());
            format!("{} left", humantime::format_duration(whole))
        }
    }
}

/// The roles that the certificate grants.
fn roles(certificate: &Certificate) -> Vec<String> {
    let cluster = certificate.cluster_role().map(|role| role.name().to_owned());
    let caller = Some(certificate.roles()).filter(|roles| !roles.is_empty()).map(|roles| roles.to_string());
    cluster.into_iter().chain(caller).collect()
}

fn to_text(certificate: &Certificate, fingerprint: &str, now: SystemTime) -> String {
    let time = |at| humantime::format_rfc3339_seconds(at).to_string();
    let or_none = |list: Vec<String>| if list.is_empty() { "none".to_owned() } else { list.join(", ") };
    let roles = if certificate.is_ca { vec!["CA".to_owned()] } else { roles(certificate) };
    format!(
        "subject      {}\nissuer       {}\nnames        {}\nroles        {}\nvalid        {} to {} ({})\n\
         fingerprint  sha256 {fingerprint}\n",
        escape(&certificate.subject),
        escape(&certificate.issuer),
        escape(&or_none(certificate.hosts())),
        or_none(roles),
        time(certificate.not_before),
        time(certificate.not_after),
        remaining(certificate, now),
    )
}

fn to_json(certificate: &Certificate, fingerprint: &str, now: SystemTime) -> Value {
    let time = |at| humantime::format_rfc3339_seconds(at).to_string();
    json!({
        "subject": certificate.subject,
        "issuer": certificate.issuer,
        "names": certificate.hosts(),
        "roles": roles(certificate),
        "isAuthority": certificate.is_ca,
        "notBefore": time(certificate.not_before),
        "notAfter": time(certificate.not_after),
        "valid": certificate.not_before <= now && now <= certificate.not_after,
        "sha256": fingerprint,
    })
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};

    use super::*;

    #[tokio::test]
    async fn only_an_expired_peer_certificate_is_reissued() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("expired.crt");
        let key = KeyPair::generate().unwrap();
        for (is_ca, is_issued) in [(IsCa::NoCa, true), (IsCa::Ca(BasicConstraints::Constrained(0)), false)] {
            let mut params = CertificateParams::default();
            params.is_ca = is_ca;
            params.not_after = rcgen::date_time_ymd(2001, 1, 1);
            std::fs::write(&file, params.self_signed(&key).unwrap().pem()).unwrap();
            let args = InspectArgs { what: file.display().to_string(), output: Output::default() };
            let failure = inspect(&args, &Connection::to_api("http://127.0.0.1:1")).await.unwrap_err();
            assert_eq!(failure.code, EXIT_UNHEALTHY, "{failure}");
            assert_eq!(failure.message.contains("tls issue"), is_issued, "{failure}");
        }
    }
}
