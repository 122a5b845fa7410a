//! `evenkeel kubernetes secret`: fills the chart's Secret with a CA, certificates and tokens, and renews the
//! certificates.
//!
//! Helm cannot put a role into a certificate, and would make new keys for every `helm template`. What the
//! Secret has is kept, so removing a key replaces just that.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, SystemTime};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use clap::Args;
use evenkeel_admin::failure::{EXIT_AUTH, Failure};
use evenkeel_admin::output::note;
use evenkeel_admin::polling::poll_until;
use evenkeel_provision::ca::{Ca, CertificateSpec, parse_validity};
use evenkeel_provision::token_file;
use evenkeel_transport::{Certificate, CertificateChain};
use serde_json::{Value, json};

use super::api::{Kubernetes, Object, RETRY_FOR};
use super::state;
use crate::exit_codes::Exit;

/// Each token's name and roles.
const TOKENS: [(&str, &str); 4] =
    [("operator", "operate"), ("app", "write"), ("prometheus", "metrics"), ("restore_job", "write,operate")];
/// `kubectl apply --prune` deletes only objects with this annotation.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// A new certificate is backdated, so it is valid for slightly longer than was asked. This much more is no reason to
/// renew it.
const VALIDITY_SLACK: Duration = Duration::from_secs(3_600);

#[derive(Args, Debug)]
pub struct SecretArgs {
    /// Name of the Secret, which is created if it is missing
    name: String,
    /// Names and addresses of the brokers, comma-separated
    #[arg(long, required = true, value_name = "HOST", value_delimiter = ',')]
    broker_hosts: Vec<String>,
    /// Names and addresses of the gateways, comma-separated
    #[arg(long, required = true, value_name = "HOST", value_delimiter = ',')]
    gateway_hosts: Vec<String>,
    /// Validity of the certificates. One is replaced if it has less than half of this left, or more than this
    // The default is for charts that run nothing between upgrades.
    #[arg(long, default_value = "3650d", value_name = "DURATION", value_parser = parse_validity)]
    valid_for: Duration,
    /// The brokers' StatefulSet. If their cluster has data and the Secret no CA, fail instead of creating one
    #[arg(long, value_name = "NAME")]
    stateful_set: Option<String>,
    /// Create a missing CA although the cluster has data
    #[arg(long)]
    new_ca: bool,
    /// Create no Secret, CA or token
    #[arg(long)]
    renew_only: bool,
    /// Keep a copy in this Secret, which refills the first if that is emptied, and is deleted with it
    #[arg(long, value_name = "NAME")]
    copy: Option<String>,
}

/// A Secret's contents by key.
type Files = BTreeMap<String, Vec<u8>>;

pub async fn run(args: &SecretArgs, kubernetes: &Kubernetes) -> Result<(), Failure> {
    let update = async || update(args, kubernetes).await;
    let written = poll_until(Some(RETRY_FOR), update, |_: &String| None).await?;
    note(format_args!(
        "Secret {}: wrote {}",
        args.name,
        if written.is_empty() { "nothing" } else { &written }
    ));
    Ok(())
}

/// Returns the keys that it wrote.
async fn update(args: &SecretArgs, kubernetes: &Kubernetes) -> Result<String, Failure> {
    let object = Object::Secret(&args.name);
    let mut found = kubernetes.find(object).await?.unwrap_or_default();
    let copied = match &args.copy {
        Some(copy) if !found.is_null() && found["data"].is_null() => {
            unless_forbidden(kubernetes.find(Object::Secret(copy)).await)?
                .filter(|copy| is_copy_of(copy, &found))
        }
        _ => None,
    };
    if copied.as_ref().unwrap_or(&found)["data"]["ca.crt"].is_null() {
        check_new_ca_is_allowed(args, kubernetes).await?;
    }
    if found.is_null() {
        found = kubernetes.get_or_create(object, Value::Array(Vec::new())).await?;
    }
    let mut secret = found.clone();
    if let Some(copy) = copied {
        note(format_args!("warning: Secret {} was emptied, and gets the content of its copy", args.name));
        secret["data"] = copy["data"].clone();
    }
    let added = missing(&decoded(&secret["data"])?, args, SystemTime::now())?;
    for (key, content) in &added {
        secret["data"][key] = BASE64_STANDARD.encode(content).into();
    }
    // kubectl would prune an object with this annotation once the manifests lack it, as with `renderSecret=false`.
    if let Some(Value::Object(annotations)) = secret.pointer_mut("/metadata/annotations") {
        annotations.remove(LAST_APPLIED);
    }
    if secret != found {
        kubernetes.replace(object, &secret).await?;
    }
    if let Some(copy) = &args.copy {
        unless_forbidden(write_copy(kubernetes, Object::Secret(copy), &secret).await)?;
    }
    Ok(added.into_keys().collect::<Vec<_>>().join(", "))
}

/// Whether `copy` was made from this very Secret. A tool that empties the Secret by accident keeps its UID. One that
/// was deleted and created again has another, and is meant to start empty.
fn is_copy_of(copy: &Value, secret: &Value) -> bool {
    copy["metadata"]["ownerReferences"][0]["uid"] == secret["metadata"]["uid"] && !copy["data"].is_null()
}

async fn write_copy(kubernetes: &Kubernetes, object: Object<'_>, secret: &Value) -> Result<(), Failure> {
    let name = &secret["metadata"]["name"];
    let uid = &secret["metadata"]["uid"];
    let owners = json!([{"apiVersion": "v1", "kind": "Secret", "name": name, "uid": uid}]);
    let found = kubernetes.get_or_create(object, owners.clone()).await?;
    let mut copy = found.clone();
    (copy["metadata"]["ownerReferences"], copy["data"]) = (owners, secret["data"].clone());
    if copy == found { Ok(()) } else { kubernetes.replace(object, &copy).await }
}

/// Roles that were granted by hand for an earlier chart do not cover the copy.
fn unless_forbidden<T: Default>(result: Result<T, Failure>) -> Result<T, Failure> {
    match result {
        Err(failure) if failure.code == EXIT_AUTH => {
            note(format_args!("warning: the Secret has no copy: {failure}"));
            Ok(T::default())
        }
        other => other,
    }
}

/// Fails if a new CA would lock out the clients of an existing cluster, unless the operator has asked for one.
async fn check_new_ca_is_allowed(args: &SecretArgs, kubernetes: &Kubernetes) -> Result<(), Failure> {
    let is_refused = match &args.stateful_set {
        _ if args.renew_only => true,
        Some(set) if !args.new_ca => has_data(kubernetes, set).await?,
        _ => false,
    };
    if !is_refused {
        return Ok(());
    }
    Err(Failure::usage(format!(
        "Secret {}: has no ca.crt, and a new CA would lock out the cluster's clients. Restore the Secret from a copy, \
         and restart no pod until then. If there is none, set the chart's security.newCaInRevision; see `Recover a \
         lost Secret` in docs/operations/kubernetes.md",
        args.name
    )))
}

async fn has_data(kubernetes: &Kubernetes, name: &str) -> Result<bool, Failure> {
    let config = kubernetes.find(Object::ConfigMap(name)).await?.unwrap_or_default();
    let set = kubernetes.find(Object::StatefulSet(name)).await?.unwrap_or_default();
    let is_serving = set["status"]["readyReplicas"].as_u64().is_some_and(|ready| ready > 0);
    Ok(is_serving || state::has_formed(kubernetes, name, &config).await?)
}

fn decoded(data: &Value) -> Result<Files, Failure> {
    let decode = |(key, text): (&String, &Value)| match text.as_str().map(|text| BASE64_STANDARD.decode(text))
    {
        Some(Ok(content)) => Ok((key.clone(), content)),
        _ => Err(Failure::failed(format!("{key} in the Secret is not base64; remove it"))),
    };
    data.as_object().into_iter().flatten().map(decode).collect()
}

/// The files to add or replace.
fn missing(present: &Files, args: &SecretArgs, now: SystemTime) -> Result<Files, Failure> {
    let mut files = missing_certificates(present, args, now)?;
    if !args.renew_only {
        files.append(&mut missing_tokens(present)?);
    }
    Ok(files)
}

fn missing_certificates(present: &Files, args: &SecretArgs, now: SystemTime) -> Result<Files, Failure> {
    // It gets the CA's key.
    let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
    let directory = tempfile::Builder::new().permissions(private).tempdir()?;
    let mut written = Vec::new();
    let ca = if present.contains_key("ca.crt") {
        for key in ["ca.crt", "ca.key", "broker.crt", "gateway.crt"] {
            if let Some(content) = present.get(key) {
                std::fs::write(directory.path().join(key), content)?;
            }
        }
        Ca::open(directory.path())
    } else {
        written.push("ca");
        Ca::create(directory.path(), &args.name).map_err(Exit::into_failure)?
    };
    let certificate = |name: &str| first_certificate(&directory.path().join(format!("{name}.crt")));
    let issuer = certificate("ca").filter(|_| present.contains_key("ca.key")).map(|ca| ca.subject);
    for (role, wanted) in [("broker", &args.broker_hosts), ("gateway", &args.gateway_hosts)] {
        let mut hosts = ca.hosts(role);
        let lacking: Vec<String> = wanted.iter().filter(|host| !hosts.contains(host)).cloned().collect();
        if lacking.is_empty() && present.contains_key(&format!("{role}.key")) {
            let Some(due) = certificate(role).filter(|own| needs_renewal(own, args.valid_for, now)) else {
                continue;
            };
            if issuer.as_ref() != Some(&due.issuer) {
                note(format_args!(
                    "warning: the Secret lacks the key of the CA of {role}.crt; renew that yourself"
                ));
                continue;
            }
        }
        hosts.extend(lacking);
        ca.issue(
            &CertificateSpec { name: role, hosts: &hosts, roles: &[role], valid_for: args.valid_for },
            true,
        )
        .map_err(Exit::into_failure)?;
        written.push(role);
    }
    let keys = written.into_iter().flat_map(|name| [format!("{name}.crt"), format!("{name}.key")]);
    keys.map(|key| Ok((key.clone(), std::fs::read(directory.path().join(key))?))).collect()
}

fn first_certificate(file: &Path) -> Option<Certificate> {
    let chain = CertificateChain::from_file(file).ok()?;
    Certificate::parse(chain.certificates().next()?).ok()
}

/// Whether less than half of `valid_for` is left, or the certificate was issued for longer than that whole time.
fn needs_renewal(certificate: &Certificate, valid_for: Duration, now: SystemTime) -> bool {
    certificate.not_after < now + valid_for / 2
        || certificate.not_after > certificate.not_before + valid_for + VALIDITY_SLACK
}

/// A new token revokes earlier ones of its name. Other lines of `tokens` stay, but Prometheus's is narrowed to metrics.
fn missing_tokens(present: &Files) -> Result<Files, Failure> {
    let listed = present.get("tokens").map(|content| String::from_utf8_lossy(content));
    let narrowed = listed.as_deref().and_then(token_file::narrow_prometheus);
    let is_narrowed = narrowed.is_some();
    let listed = narrowed.or(listed.map(String::from));
    let mut lines: Vec<String> = listed.iter().flat_map(|text| text.lines()).map(str::to_owned).collect();
    let mut files = Files::new();
    for (name, role) in TOKENS {
        let key = format!("{name}.token");
        if listed.is_none() || !present.contains_key(&key) {
            let (token, line) = token_file::generate(name, role).map_err(Exit::into_failure)?;
            // Servers refuse a token whose line is commented out, even those with an old file.
            for earlier in lines.iter_mut().filter(|line| line.split_whitespace().next() == Some(name)) {
                earlier.insert_str(0, "# ");
            }
            lines.push(line);
            files.insert(key, token.into_bytes());
        }
    }
    if is_narrowed || !files.is_empty() {
        files.insert("tokens".to_owned(), (lines.join("\n") + "\n").into_bytes());
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use axum::{Json, Router};
    use clap::Parser;
    use evenkeel_admin::testing::serve_http;
    use evenkeel_transport::Tokens;

    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);
    const CERTIFICATES: [&str; 4] = ["broker.crt", "broker.key", "gateway.crt", "gateway.key"];

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        args: SecretArgs,
    }

    fn args(flags: &str) -> SecretArgs {
        let words =
            "secret security --broker-hosts *.broker.store.svc --gateway-hosts localhost,127.0.0.1,::1";
        Cli::parse_from(words.split(' ').chain(flags.split_whitespace())).args
    }

    fn written(present: &Files, flags: &str, after_days: u32) -> Vec<String> {
        missing(present, &args(flags), SystemTime::now() + DAY * after_days).unwrap().into_keys().collect()
    }

    fn filled(flags: &str) -> Files {
        missing(&Files::new(), &args(flags), SystemTime::now()).unwrap()
    }

    #[test]
    fn only_what_is_missing_is_written() {
        let all = filled("");
        assert_eq!(all.len(), 11, "{:?}", all.keys());
        let table: [(&str, &str, &[&str]); 7] = [
            ("", "", &[]),
            ("ca.key", "", &[]),
            ("", "--gateway-hosts store.example.net", &["gateway.crt", "gateway.key"]),
            ("broker.key", "", &["broker.crt", "broker.key"]),
            ("app.token", "", &["app.token", "tokens"]),
            ("app.token", "--renew-only", &[]),
            ("ca.crt", "", &["broker.crt", "broker.key", "ca.crt", "ca.key", "gateway.crt", "gateway.key"]),
        ];
        for (removed, flags, expected) in table {
            let mut present = all.clone();
            present.remove(removed);
            assert_eq!(written(&present, flags, 0), expected, "without {removed:?}, with {flags:?}");
        }
    }

    #[test]
    fn certificates_are_renewed_at_half_time_and_shortened() {
        let (short, renew) = (filled("--valid-for 730d"), "--valid-for 730d --renew-only");
        assert_eq!(written(&short, renew, 364), [""; 0]);
        assert_eq!(written(&short, renew, 366), CERTIFICATES);
        assert_eq!(written(&short, renew, 1_000), CERTIFICATES);
        let mut long = filled("");
        assert_eq!(written(&long, renew, 0), CERTIFICATES);
        long.remove("ca.key");
        assert_eq!(written(&long, renew, 0), [""; 0]);
    }

    #[tokio::test]
    async fn a_cluster_with_data_gets_a_new_ca_only_on_request() {
        let (state, config) =
            ("/api/v1/namespaces/store/configmaps/b-state", "/api/v1/namespaces/store/configmaps/b");
        let set = "/apis/apps/v1/namespaces/store/statefulsets/b";
        let table = [
            (set, json!({"status": {"replicas": 3}}), "", true),
            (set, json!({"status": {"replicas": 3}}), "--renew-only", false),
            (set, json!({"status": {"readyReplicas": 1}}), "", false),
            (config, json!({"data": {"join": "b0:1"}}), "", false),
            (state, json!({"data": {state::JOIN: "b0:1"}}), "", false),
            (state, json!({"data": {state::JOIN: "b0:1"}}), "--new-ca", true),
        ];
        for (path, object, flags, is_created) in table {
            let case = format!("{object} with {flags:?}");
            let (sender, replaced) = std::sync::mpsc::channel();
            let replace = move |Json(secret): Json<Value>| {
                sender.send(secret.clone()).unwrap();
                std::future::ready(Json(secret))
            };
            let empty =
                || async { Json(json!({"metadata": {"annotations": {LAST_APPLIED: "{}", "a": "b"}}})) };
            let routes = Router::new()
                .route(path, get(move || std::future::ready(Json(object.clone()))))
                .route("/api/v1/namespaces/store/secrets/security", get(empty).put(replace));
            let kubernetes = Kubernetes::at(serve_http(routes).await);
            let result = update(&args(&format!("--stateful-set b {flags}")), &kubernetes).await;
            let secret = replaced.try_recv().unwrap_or_default();
            assert_eq!([result.is_ok(), secret["data"]["ca.key"].is_string()], [is_created; 2], "{case}");
            assert!(!is_created || secret["metadata"]["annotations"] == json!({"a": "b"}), "{case}");
        }
    }

    #[test]
    fn an_upgrade_narrows_the_token_of_prometheus_and_keeps_it() {
        let new = missing_tokens(&Files::new()).unwrap();
        let text = std::str::from_utf8(&new["tokens"]).unwrap();
        let tokens: Tokens = text.parse().unwrap();
        assert_eq!(tokens.find(&new["prometheus.token"]).unwrap().roles.to_string(), "metrics");
        let mut old = new.clone();
        old.insert("tokens".into(), text.replace(" #only=metrics", "").into_bytes());
        assert_eq!(missing_tokens(&old).unwrap(), Files::from([("tokens".into(), new["tokens"].clone())]));
    }

    #[test]
    fn a_new_token_revokes_only_its_predecessor() {
        let mut files = missing_tokens(&Files::new()).unwrap();
        let (own, line) = token_file::generate("billing", "write").unwrap();
        files.get_mut("tokens").unwrap().extend(line.bytes());
        let old = files.remove("app.token").unwrap();
        files.append(&mut missing_tokens(&files).unwrap());
        let tokens: Tokens = std::str::from_utf8(&files["tokens"]).unwrap().parse().unwrap();
        assert!(tokens.find(&old).is_none());
        for token in [own.as_bytes(), &files["app.token"], &files["operator.token"]] {
            assert!(tokens.find(token).is_some());
        }
    }
}
