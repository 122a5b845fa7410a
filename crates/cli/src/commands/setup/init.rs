//! `evenkeel init`: creates a cluster's CA, tokens and context, and a bundle for each machine.

use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use evenkeel_admin::client::address::with_default_port;
use evenkeel_admin::client::contexts::{self, Context, Contexts};
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::PrintArgs;
use evenkeel_input::{read_text, shell_word};
use evenkeel_settings::FILE_BYTES_MAX;
use evenkeel_transport::is_loopback;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::bundle::{self, CONFIG_DIRECTORY, DATA_DIRECTORY, PIN};
use crate::broker_settings::BrokerSettings;
use crate::commands::ca::{Ca, CertificateSpec, write_new};
use crate::commands::{context, tls, token};

const INVENTORY: &str = "cluster.toml";
const TOKENS: [(&str, &str); 3] = [("operator", "write,operate"), ("app", "write"), ("prometheus", "read")];

#[derive(Args, Debug)]
pub struct InitArgs {
    /// New directory for all files; its name is that of the cluster and of the context
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// Name or address of a machine; once for each, or comma-separated
    #[arg(long, required_unless_present = "add", value_delimiter = ',', value_parser = host)]
    host: Vec<String>,
    /// Write a bundle for one more machine, which joins the cluster of this directory
    #[arg(long, value_name = "HOST", conflicts_with_all = ["host", "partitions"], value_parser = host)]
    add: Option<String>,
    /// Number of partitions, which cannot change later
    #[arg(long, value_name = "N", default_value_t = BrokerSettings::default().cluster.partitions)]
    partitions: u32,
    /// Validity of the certificates, such as 90d
    #[arg(long, default_value = "397d", value_name = "DURATION", value_parser = tls::duration)]
    valid_for: Duration,
    #[command(flatten)]
    shown: PrintArgs,
}

/// What `--add` needs to know later.
#[derive(Serialize, Deserialize)]
struct Inventory {
    name: String,
    /// By node id.
    hosts: Vec<String>,
}

/// As it is written before a port.
fn host(text: &str) -> Result<String, String> {
    let text = text.trim().to_ascii_lowercase();
    let is_name = !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    match text.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(IpAddr::V6(ip)) => Ok(format!("[{ip}]")),
        _ if is_name => Ok(text),
        _ => Err("write a name or an address, without a user, a scheme or a port".into()),
    }
}

pub fn run(args: &InitArgs) -> Result<(), Failure> {
    let (directory, contexts_file) = (std::path::absolute(&args.directory)?, contexts::file()?);
    let mut contexts = Contexts::read(&contexts_file)?;
    let (inventory, first) = match &args.add {
        Some(host) => add(args, &directory, host)?,
        None => (found(args, &directory, &contexts)?, 0),
    };
    let Inventory { name, hosts } = &inventory;
    let ca = Some(directory.join(bundle::CA));
    let gateways = |from: usize| hosts[from..].iter().map(|host| with_default_port(host));
    match contexts.contexts.get_mut(name) {
        Some(known) if first > 0 => known.gateway.extend(gateways(first).filter(|_| known.ca == ca)),
        _ => {
            let token_file = Some(directory.join("operator.token"));
            contexts.contexts.insert(
                name.clone(),
                Context { gateway: gateways(0).collect(), ca, token_file, ..Context::default() },
            );
        }
    }
    if contexts.contexts.len() == 1 {
        contexts.current = Some(name.clone());
        context::warn_of_overrides();
    }
    contexts.write(&contexts_file)?;
    report(args, &inventory, first)
}

/// The directory appears whole, or not at all.
fn found(args: &InitArgs, directory: &Path, contexts: &Contexts) -> Result<Inventory, Failure> {
    let name = directory.file_name().unwrap_or_default().to_string_lossy().into_owned();
    if directory.read_dir().is_ok_and(|mut entries| entries.next().is_some()) {
        return Err(Failure::usage(format!(
            "{}: is not empty, and nothing is overwritten; name a new directory, or add a machine with --add",
            directory.display()
        )));
    }
    if contexts.contexts.get(&name).is_some_and(|known| known.ca != Some(directory.join(bundle::CA))) {
        return Err(Failure::usage(format!(
            "there is a context {name:?} already; choose another name, or run `evenkeel context remove {}`",
            shell_word(&name)
        )));
    }
    let unwritable = |error| {
        Failure::usage(format!("{}: {error}; name a directory that can be created", directory.display()))
    };
    let parent = directory.parent().unwrap_or(directory);
    std::fs::create_dir_all(parent).map_err(unwritable)?;
    let private = std::fs::Permissions::from_mode(0o700);
    let staged = tempfile::Builder::new().permissions(private).tempdir_in(parent).map_err(unwritable)?;
    Ca::create(staged.path(), &name)?;
    let mut lines = String::new();
    for (holder, roles) in TOKENS {
        let (token, line) = token::generate(holder, roles)?;
        write_new(&staged.path().join(format!("{holder}.token")), token, 0o600)?;
        lines += &format!("{line}\n");
    }
    write_new(&staged.path().join("tokens"), lines, 0o644)?;
    let inventory = Inventory { name, hosts: args.host.clone() };
    write_bundles(args, staged.path(), &inventory, 0)?;
    std::fs::rename(staged.path(), directory).map_err(unwritable)?;
    Ok(inventory)
}

/// Also returns the new node id.
fn add(args: &InitArgs, directory: &Path, host: &str) -> Result<(Inventory, usize), Failure> {
    let mut inventory: Inventory = toml::from_str(&read(directory, INVENTORY)?).map_err(|error| {
        Failure::usage(format!("{}/{INVENTORY}: {}; correct it", directory.display(), error.message()))
    })?;
    let node = inventory.hosts.len();
    inventory.hosts.push(host.to_owned());
    write_bundles(args, directory, &inventory, node)?;
    Ok((inventory, node))
}

fn read(directory: &Path, name: &str) -> Result<String, Failure> {
    let path = directory.join(name);
    read_text(&path, FILE_BYTES_MAX).map_err(|error| {
        Failure::usage(format!("{}: {error}; name a directory that `evenkeel init` has made", path.display()))
    })
}

/// For the nodes from `first` on, which join the earlier ones.
fn write_bundles(
    args: &InitArgs,
    directory: &Path,
    inventory: &Inventory,
    first: usize,
) -> Result<(), Failure> {
    let hosts = &inventory.hosts;
    for (node, host) in hosts.iter().enumerate().skip(first) {
        if let Some(other) = hosts[..node].iter().position(|known| known == host) {
            return Err(Failure::usage(format!("{host} is broker {other} already; name each machine once")));
        }
        if is_loopback(host) != is_loopback(&hosts[0]) {
            return Err(Failure::usage(format!(
                "{} and {host} cannot reach each other, since one is a loopback address; name each machine as the others reach it",
                hosts[0]
            )));
        }
    }
    for (node, host) in hosts.iter().enumerate().skip(first) {
        let settings = settings(inventory, node, first, args.partitions);
        toml::from_str::<BrokerSettings>(&settings).map_err(std::io::Error::other)?.validate()?;
        let (name, hosts) =
            (format!("broker-{node}"), [host, "localhost", "127.0.0.1", "::1"].map(str::to_owned));
        Ca::open(directory).issue(
            &CertificateSpec { name: &name, hosts: &hosts, roles: &["broker"], valid_for: args.valid_for },
            false,
        )?;
        let text = |file: &'static str| match file {
            bundle::SETTINGS => Ok((file, settings.clone())),
            _ => read(directory, &file.replace("broker", &name)).map(|text| (file, text)),
        };
        let files = bundle::NAMES.into_iter().map(text).collect::<Result<Vec<_>, _>>()?;
        write_new(&directory.join(format!("{name}.tar")), bundle::pack(files)?, 0o600)?;
    }
    Ok(write_new(
        &directory.join(INVENTORY),
        toml::to_string(inventory).map_err(std::io::Error::other)?,
        0o644,
    )?)
}

/// One machine's `broker.toml`. Pure.
fn settings(Inventory { name, hosts }: &Inventory, node: usize, first: usize, partitions: u32) -> String {
    let BrokerSettings { cluster, network, .. } = BrokerSettings::default();
    let addresses = hosts.iter().map(|host| format!("{host}:{}", network.port));
    let members = if first > 0 {
        format!("join = {:?}", addresses.take(first).collect::<Vec<_>>())
    } else {
        let brokers: Vec<String> =
            addresses.enumerate().map(|(node, address)| format!("{node}={address}")).collect();
        let factor = hosts.len().min(cluster.replication_factor as usize);
        format!("brokers = {brokers:?}\npartitions = {partitions}\nreplication_factor = {factor}")
    };
    let (host, name) = (&hosts[node], toml::Value::from(name.as_str()));
    let everywhere = if host.starts_with('[') { "::" } else { "0.0.0.0" };
    let listener = if is_loopback(host) { host } else { everywhere };
    format!(
        r#"# `evenkeel broker --help` lists every key with its default.

[cluster]
id = {name}
node_id = {node}
pin_file = "{CONFIG_DIRECTORY}/{PIN}"
{members}

[network]
host = "{listener}"
advertised_address = "{host}"

[gateway]
enable = true

[tls]
certificate_file = "{CONFIG_DIRECTORY}/broker.crt"
key_file = "{CONFIG_DIRECTORY}/broker.key"
ca_file = "{CONFIG_DIRECTORY}/ca.crt"

[auth]
tokens_file = "{CONFIG_DIRECTORY}/tokens"

[data]
directory = "{DATA_DIRECTORY}"
"#
    )
}

fn report(args: &InitArgs, Inventory { name, hosts }: &Inventory, first: usize) -> Result<(), Failure> {
    let bundles = (first..hosts.len())
        .map(|node| (node, &hosts[node], args.directory.join(format!("broker-{node}.tar"))));
    let mut text = format!(
        "keep {} off the servers: it has the CA's key and the tokens. Next:",
        args.directory.display()
    );
    for (_, host, file) in bundles.clone() {
        let file = shell_word(file.as_os_str().as_encoded_bytes());
        text += &format!("\n  ssh {} sudo evenkeel install - < {file}", host.trim_matches(['[', ']']));
    }
    let last = if first > 0 { format!("cluster add {first}") } else { "health --wait-healthy".to_owned() };
    let bundles: Vec<_> = bundles
        .map(|(node, host, file)| json!({"nodeId": node, "host": host, "file": file.to_string_lossy()}))
        .collect();
    args.shown.output.show(
        || format!("{text}\n  evenkeel {last} --context {name}"),
        || json!({"context": name, "bundles": bundles}),
    )
}
