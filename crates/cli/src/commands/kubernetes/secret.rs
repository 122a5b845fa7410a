//! `evenkeel kubernetes secret`: fills the chart's Secret with a CA, certificates and tokens.
//!
//! Helm cannot put a role into a certificate, and would make new keys for every `helm template`. What the
//! Secret has is kept, so removing a key renews just that.

use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use clap::Args;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::note;
use serde_json::Value;

use super::api::{Kubernetes, Object, RETRY_FOR};
use crate::commands::ca::{Ca, CertificateSpec};
use crate::commands::polling::poll_until;
use crate::commands::token;

/// As long as the CA, because nothing runs between upgrades that could renew them.
const VALID_FOR: Duration = Duration::from_secs(10 * 365 * 86_400);
/// Each token's name and role.
const TOKENS: [(&str, &str); 3] = [("operator", "operate"), ("app", "write"), ("prometheus", "read")];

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
}

/// A Secret's contents by key.
type Files = BTreeMap<String, Vec<u8>>;

pub async fn run(args: &SecretArgs, kubernetes: &Kubernetes) -> Result<(), Failure> {
    let object = Object::Secret(&args.name);
    let update = async || {
        let mut secret = kubernetes.get_or_create(object, Value::Array(Vec::new())).await?;
        let added = missing(&decoded(&secret["data"])?, args)?;
        for (key, content) in &added {
            secret["data"][key] = BASE64_STANDARD.encode(content).into();
        }
        if !added.is_empty() {
            kubernetes.replace(object, &secret).await?;
        }
        Ok(added.into_keys().collect::<Vec<_>>().join(", "))
    };
    let written = poll_until(Some(RETRY_FOR), update, |_: &String| None).await?;
    note(format_args!(
        "Secret {}: wrote {}",
        args.name,
        if written.is_empty() { "nothing" } else { &written }
    ));
    Ok(())
}

fn decoded(data: &Value) -> Result<Files, Failure> {
    let decode = |(key, text): (&String, &Value)| match text.as_str().map(|text| BASE64_STANDARD.decode(text))
    {
        Some(Ok(content)) => Ok((key.clone(), content)),
        _ => Err(Failure::new(1, format!("{key} in the Secret is not base64; remove it"))),
    };
    data.as_object().into_iter().flatten().map(decode).collect()
}

/// The files to add or replace.
fn missing(present: &Files, args: &SecretArgs) -> Result<Files, Failure> {
    let mut files = missing_certificates(present, args)?;
    files.append(&mut missing_tokens(present)?);
    Ok(files)
}

fn missing_certificates(present: &Files, args: &SecretArgs) -> Result<Files, Failure> {
    let directory = tempfile::tempdir()?;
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
        Ca::create(directory.path(), &args.name)?
    };
    for (role, wanted) in [("broker", &args.broker_hosts), ("gateway", &args.gateway_hosts)] {
        let mut hosts = ca.hosts(role);
        let lacking: Vec<String> = wanted.iter().filter(|host| !hosts.contains(host)).cloned().collect();
        if lacking.is_empty() && present.contains_key(&format!("{role}.key")) {
            continue;
        }
        hosts.extend(lacking);
        ca.issue(&CertificateSpec { name: role, hosts: &hosts, roles: &[role], valid_for: VALID_FOR }, true)?;
        written.push(role);
    }
    let keys = written.into_iter().flat_map(|name| [format!("{name}.crt"), format!("{name}.key")]);
    keys.map(|key| Ok((key.clone(), std::fs::read(directory.path().join(key))?))).collect()
}

/// A new token revokes earlier ones of its name. Other lines of `tokens` stay.
fn missing_tokens(present: &Files) -> Result<Files, Failure> {
    let listed = present.get("tokens").map(|content| String::from_utf8_lossy(content));
    let mut lines: Vec<String> = listed.iter().flat_map(|text| text.lines()).map(str::to_owned).collect();
    let mut files = Files::new();
    for (name, role) in TOKENS {
        let key = format!("{name}.token");
        if listed.is_none() || !present.contains_key(&key) {
            let (token, line) = token::generate(name, role)?;
            lines.retain(|line| line.split_whitespace().next() != Some(name));
            lines.push(line);
            files.insert(key, token.into_bytes());
        }
    }
    if !files.is_empty() {
        files.insert("tokens".to_owned(), (lines.join("\n") + "\n").into_bytes());
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use evenkeel_transport::Tokens;

    use super::*;

    fn args(gateway_host: &str) -> SecretArgs {
        let broker_hosts = vec!["*.broker.store.svc".to_owned()];
        let gateway_hosts = vec![gateway_host.to_owned(), "127.0.0.1".to_owned(), "::1".to_owned()];
        SecretArgs { name: "security".to_owned(), broker_hosts, gateway_hosts }
    }

    #[test]
    fn only_what_is_missing_is_written() {
        let all = missing(&Files::new(), &args("localhost")).unwrap();
        assert_eq!(all.len(), 10, "{:?}", all.keys());
        let table: [(&str, &str, &[&str]); 6] = [
            ("", "localhost", &[]),
            ("ca.key", "localhost", &[]),
            ("", "store.example.net", &["gateway.crt", "gateway.key"]),
            ("broker.key", "localhost", &["broker.crt", "broker.key"]),
            ("app.token", "localhost", &["app.token", "tokens"]),
            (
                "ca.crt",
                "localhost",
                &["broker.crt", "broker.key", "ca.crt", "ca.key", "gateway.crt", "gateway.key"],
            ),
        ];
        for (removed, host, expected) in table {
            let mut present = all.clone();
            present.remove(removed);
            let written: Vec<String> = missing(&present, &args(host)).unwrap().into_keys().collect();
            assert_eq!(written, expected, "without {removed:?}, for {host}");
        }
    }

    #[test]
    fn a_new_token_revokes_only_its_predecessor() {
        let mut files = missing_tokens(&Files::new()).unwrap();
        let (own, line) = token::generate("billing", "write").unwrap();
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
