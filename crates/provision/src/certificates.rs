//! Issues and renews the certificates of a folder's brokers, and replaces its CA.
//!
//! A new CA takes three rounds, and every machine must have one before the next begins: machines trust both CAs, they
//! get certificates from the new one, and they trust only that. Each step can be repeated after an interruption.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use clap::Args;
use evenkeel_admin::output::format::PrintArgs;
use serde_json::json;

use crate::broker::Reader;
use crate::bundle::{self, CA};
use crate::ca::{self, Ca, CertificateSpec};
use crate::error::Error;
use crate::files::{self, Access};
use crate::folder::Folder;
use crate::inventory::NewCa;

const NEXT_CA: &str = "next-ca";

#[derive(Args, Debug)]
pub struct RenewArgs {
    /// Directory of `evenkeel init`
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// Replace the CA too
    #[arg(long)]
    new_ca: bool,
    /// Without `evenkeel deploy`: begin the next round of --new-ca, once all machines have their bundles
    #[arg(long = "continue", conflicts_with = "new_ca")]
    next_round: bool,
    /// Validity of the certificates, such as 90d
    #[arg(long, default_value = "397d", value_name = "DURATION", value_parser = ca::parse_validity)]
    valid_for: Duration,
    #[command(flatten)]
    shown: PrintArgs,
}

pub fn renew(args: &RenewArgs, reader: Reader) -> Result<(), Error> {
    let mut folder = Folder::open(&args.directory, reader)?;
    folder.check_settings()?;
    folder.issue_own_tokens()?;
    let word = folder.word();
    let text = match (args.new_ca, args.next_round, folder.inventory.new_ca) {
        (_, true, None) => {
            return Err(Error::Invalid("the CA is not being replaced; begin with --new-ca".into()));
        }
        (_, true, Some(_)) => {
            format!("in these bundles, {}; install them on all machines", next_round(&mut folder)?)
        }
        (true, _, Some(_)) => {
            return Err(Error::Invalid(format!(
                "the CA is being replaced already; finish that with `evenkeel deploy {word}`"
            )));
        }
        (true, _, None) => {
            begin(&mut folder, args.valid_for)?;
            format!(
                "{} now has the old CA and a new one. Give it to all applications and separate gateways first: they need it \
                 once you run `evenkeel deploy {word}`. Whoever runs that needs the new secret {}",
                args.directory.join(CA).display(),
                args.directory.join(NEXT_CA).join("ca.key").display()
            )
        }
        (false, ..) => {
            issue_all(&folder, args.valid_for)?;
            folder.save()?;
            format!("the brokers have new certificates; apply them with `evenkeel deploy {word}`")
        }
    };
    let bundles: Vec<_> =
        folder.inventory.members().map(|(node, _)| folder.bundle_file(node).display().to_string()).collect();
    let data = json!({"bundles": bundles, "replacingCa": folder.inventory.new_ca.is_some()});
    Ok(args.shown.output.show(|| text, || data)?)
}

/// Issues a broker's certificate. It keeps the names of an earlier one.
pub(crate) fn issue(folder: &Folder, node: u64, valid_for: Duration) -> Result<(), Error> {
    folder.read("ca.key")?;
    let ca = Ca::open(&folder.path);
    let name = format!("broker-{node}");
    let mut hosts = ca.hosts(&name);
    for host in
        [folder.inventory.hosts[node as usize].trim_matches(['[', ']']), "localhost", "127.0.0.1", "::1"]
    {
        if !hosts.iter().any(|known| known == host) {
            hosts.push(host.to_owned());
        }
    }
    ca.issue(&CertificateSpec { name: &name, hosts: &hosts, roles: &["broker"], valid_for }, true).map(drop)
}

pub(crate) fn issue_all(folder: &Folder, valid_for: Duration) -> Result<(), Error> {
    folder.inventory.present().try_for_each(|(node, _)| issue(folder, node, valid_for))
}

/// The first round: creates the new CA, and adds it to those that machines trust.
fn begin(folder: &mut Folder, valid_for: Duration) -> Result<(), Error> {
    let directory = folder.path.join(NEXT_CA);
    if !directory.join(CA).exists() {
        files::remove(&directory)?;
        let now = humantime::format_rfc3339_millis(SystemTime::now());
        Ca::create(&directory, &format!("{:.39} {now}", folder.inventory.name))?;
    }
    let (old, new) = cas(folder)?;
    folder.write(CA, old + &new, Access::PUBLIC)?;
    folder.inventory.new_ca = Some(NewCa { has_issued: false, valid_for_s: valid_for.as_secs() });
    folder.save()
}

/// The old CAs and the new one, in PEM.
fn cas(folder: &Folder) -> Result<(String, String), Error> {
    let new = folder.read(&format!("{NEXT_CA}/{CA}"))?;
    let is_old = |(found, _): &(String, String)| bundle::fingerprints(&new).all(|next| next != *found);
    let old = bundle::certificates(&folder.read(CA)?).filter(is_old).map(|(_, text)| text).collect();
    Ok((old, new))
}

/// Begins the second or the third round, saves the folder, and says what has changed. Every machine must have the round
/// before, or its peers would no longer trust it.
pub(crate) fn next_round(folder: &mut Folder) -> Result<&'static str, Error> {
    assert!(folder.inventory.new_ca.is_some(), "a round follows `begin`");
    check_new_key(folder)?;
    let (old, new) = cas(folder)?;
    if let Some(round @ NewCa { has_issued: false, .. }) = folder.inventory.new_ca {
        // The first CA in the file issues.
        folder.write("ca.key", folder.read(&format!("{NEXT_CA}/ca.key"))?, Access::PRIVATE)?;
        folder.write(CA, new + &old, Access::PUBLIC)?;
        issue_all(folder, Duration::from_secs(round.valid_for_s))?;
        folder.inventory.former_cas.extend(bundle::fingerprints(&old));
        folder.inventory.new_ca = Some(NewCa { has_issued: true, ..round });
        return folder.save().map(|()| "the certificates are from the new CA");
    }
    check_all_reissued(folder)?;
    folder.write(CA, new, Access::PUBLIC)?;
    folder.inventory.new_ca = None;
    folder.save()?;
    files::remove(&folder.path.join(NEXT_CA)).map(|()| "only the new CA is trusted")
}

/// Fails if a round is still to come that needs the new CA's key, and this copy of the folder lacks it.
pub(crate) fn check_new_key(folder: &Folder) -> Result<(), Error> {
    let Some(NewCa { has_issued: false, .. }) = folder.inventory.new_ca else { return Ok(()) };
    cas(folder)?;
    let directory = folder.path.join(NEXT_CA);
    let key = files::read_if_present(&directory.join("ca.key"))?;
    if key.is_some_and(|key| !ca::is_foreign_key(&key, &directory.join(CA))) {
        return Ok(());
    }
    Err(Error::Invalid(format!(
        "{}: is missing or is not the new CA's key; get it from whoever ran `tls renew --new-ca`. If it is lost, revert that \
         change of the folder, and deploy",
        directory.join("ca.key").display()
    )))
}

/// Why a deployment will stop before the last round of a new CA, if it will.
pub(crate) fn expected_stop(folder: &Folder) -> Option<String> {
    folder.inventory.new_ca?;
    let holders = holders_of_old_ca(folder).ok().filter(|holders| !holders.is_empty())?;
    Some(format!(
        "the deployment stops before it drops the old CA, and then asks you to renew the certificates of {}",
        holders.join(", ")
    ))
}

/// The names of the valid certificates that are not from the new CA, except the brokers', which the second round renews.
fn holders_of_old_ca(folder: &Folder) -> Result<Vec<String>, Error> {
    let new = ca::first_certificate(&folder.path.join(NEXT_CA).join(CA)).map(|ca| ca.subject);
    let is_broker =
        |name: &str| (0..folder.inventory.hosts.len()).any(|node| name == format!("broker-{node}"));
    let paths = folder.path.read_dir()?.filter_map(|entry| Some(entry.ok()?.path()));
    Ok(paths
        .filter(|path| path.extension().is_some_and(|extension| extension == "crt"))
        .filter_map(|path| ca::first_certificate(&path))
        .filter(|found| {
            !found.is_ca && found.not_after > SystemTime::now() && Some(&found.issuer) != new.as_ref()
        })
        .map(|found| found.name)
        .filter(|name| !is_broker(name))
        .collect())
}

/// Fails while the folder has a valid certificate of the old CA. The last round would lock its holder out.
fn check_all_reissued(folder: &Folder) -> Result<(), Error> {
    let not_reissued = holders_of_old_ca(folder)?;
    if not_reissued.is_empty() {
        return Ok(());
    }
    Err(Error::Invalid(format!(
        "the old CA stays trusted, since it has issued the certificates of {}; delete their files, or renew each with \
         `evenkeel tls issue {} NAME --role ROLE --replace` and hand it out. Then run this again",
        not_reissued.join(", "),
        folder.word()
    )))
}
