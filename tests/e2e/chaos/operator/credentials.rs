//! Rotations of tokens, certificates and the CA, by changing the files on the machines.

use std::path::{Path, PathBuf};
use std::time::Duration;

use evenkeel_api::health::FindingKind;
use evenkeel_client::{Client, Options};
use evenkeel_protocol::v1::Consistency;
use evenkeel_transport::{Certificate, CertificateChain};
use futures::future::join_all;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{sleep, timeout};
use tonic::Code;

use super::Outcome;
use crate::chaos::installation::{GATEWAY_CONFIG, config_file};
use crate::chaos::network::End;
use crate::chaos::site::{CLUSTER, GATEWAY_PORT, Site, address};

/// The holder of the last token that every gateway has refused.
const REVOKED: &str = "revoked";
/// Longer than most faults.
const EFFECT_TIMEOUT: Duration = Duration::from_secs(15);
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Processes reload their files within three seconds.
const RELOAD_TIME: Duration = Duration::from_secs(4);

/// How many rounds of the CA's replacement have begun. Its holder may issue certificates.
pub type CaRounds = tokio::sync::Mutex<u32>;

/// Adds a token on all machines, and revokes it on one. From then on it works nowhere, whoever restarts.
pub async fn rotate_token(site: &Site, random: &mut StdRng) -> Outcome {
    let token_file = |holder: &str| site.folder.join(format!("{CLUSTER}/{holder}.token"));
    if token_file(REVOKED).exists() {
        let answers = answers(site, REVOKED).await;
        assert!(!answers.contains(&Some(true)), "a revoked token works again: {answers:?}");
    }
    let name = format!("rotated-{:08x}", random.random::<u32>());
    let line = site.cli(&format!("token {name} --role read --out {CLUSTER}/{name}.token")).await.output()?;
    let tokens = |machine| file(site, machine, "auth", "tokens_file");
    (0..site.shape.machines()).for_each(|machine| edit(&tokens(machine), |text| text + &line));
    let is_everywhere =
        async |is_accepted| answers(site, &name).await.iter().all(|answer| *answer == Some(is_accepted));
    within_time("accepting a token", async || is_everywhere(true).await).await?;

    let machine = random.random_range(0..site.shape.machines());
    edit(&tokens(machine), |text| text.replace(&format!("\n{name} "), &format!("\n# {name} ")));
    within_time("refusing a token", async || is_everywhere(false).await).await?;
    std::fs::rename(token_file(&name), token_file(REVOKED)).unwrap();
    Ok(())
}

/// Gives one machine a new key and certificate, which it must then present.
pub async fn renew_certificate(site: &Site, ca: &CaRounds, random: &mut StdRng) -> Outcome {
    let _issuing = ca.lock().await;
    let machine = random.random_range(0..site.shape.machines());
    issue(site, machine).await;
    await_certificate(site, machine).await
}

/// Makes the rounds of `tls renew --new-ca`, each once the one before has taken effect, or continues with them.
pub async fn replace_ca(site: &Site, ca: &CaRounds) -> Outcome {
    let (mut rounds, machines) = (ca.lock().await, 0..site.shape.machines());
    let next_round = async || site.cli(&format!("tls renew {CLUSTER} --continue")).await.output().unwrap();
    if *rounds == 0 {
        hand_out_cas(site, 2);
        *rounds = 1;
    }
    if *rounds == 1 {
        await_trust(site).await?;
        next_round().await;
        for machine in machines.clone() {
            issue(site, machine).await;
        }
        *rounds = 2;
    }
    if *rounds == 2 {
        for machine in machines {
            await_certificate(site, machine).await?;
        }
        next_round().await;
        hand_out_cas(site, 1);
        *rounds = 3;
    }
    if *rounds == 3 {
        await_trust(site).await?;
        println!("          the CA is replaced");
        *rounds = 4;
    }
    Ok(())
}

fn hand_out_cas(site: &Site, count: usize) {
    let cas = std::fs::read_to_string(site.folder.join(CLUSTER).join("ca.crt")).unwrap();
    assert_eq!(cas.matches("BEGIN CERTIFICATE").count(), count);
    (0..site.shape.machines())
        .for_each(|machine| edit(&file(site, machine, "tls", "ca_file"), |_| cas.clone()));
}

/// Until all processes run, and agree on whom they trust.
async fn await_trust(site: &Site) -> Outcome {
    sleep(RELOAD_TIME).await;
    within_time("trusting the same CAs", async || {
        let verdicts = join_all((0..site.shape.machines()).map(|machine| site.healthy_at(machine))).await;
        verdicts.iter().all(|verdict| {
            verdict
                .as_ref()
                .is_ok_and(|health| health.warnings.iter().all(|found| found.kind != FindingKind::Trust))
        })
    })
    .await
}

fn own(chain: &CertificateChain) -> Vec<u8> {
    chain.certificates().next().unwrap().to_vec()
}

async fn issue(site: &Site, machine: usize) {
    let (certificate, key) =
        (file(site, machine, "tls", "certificate_file"), file(site, machine, "tls", "key_file"));
    let hosts =
        Certificate::parse(&own(&CertificateChain::from_file(&certificate).unwrap())).unwrap().hosts();
    let role = if machine < site.shape.brokers() { "broker" } else { "gateway" };
    let name = format!("renewed-{machine}");
    site.cli(&format!("tls issue {CLUSTER} {name} --role {role} --host {}", hosts.join(",")))
        .await
        .output()
        .unwrap();
    for (end, installed) in [("key", &key), ("crt", &certificate)] {
        std::fs::rename(site.folder.join(format!("{CLUSTER}/{name}.{end}")), installed).unwrap();
    }
}

async fn await_certificate(site: &Site, machine: usize) -> Outcome {
    let (issued, host) = (
        own(&CertificateChain::from_file(&file(site, machine, "tls", "certificate_file")).unwrap()),
        End::Machine(machine).address().to_string(),
    );
    within_time("presenting a certificate", async || {
        CertificateChain::from_server(&host, GATEWAY_PORT).await.is_ok_and(|shown| own(&shown) == issued)
    })
    .await
}

/// Whether each gateway accepts the holder's token; `None` if it does not say.
async fn answers(site: &Site, holder: &str) -> Vec<Option<bool>> {
    let answer = async |machine| {
        let gateways = vec![address(machine, GATEWAY_PORT)];
        let (call_timeout, attempt_timeout) = (CALL_TIMEOUT, CALL_TIMEOUT);
        let client = Client::new(Options { gateways, call_timeout, attempt_timeout, ..site.options(holder) });
        match client.unwrap().get("rotated", Consistency::Stale).await {
            Ok(_) => Some(true),
            Err(error) => (error.code() == Some(Code::Unauthenticated)).then_some(false),
        }
    };
    join_all((0..site.shape.machines()).map(answer)).await
}

async fn within_time(what: &str, has_happened: impl AsyncFn() -> bool) -> Outcome {
    let waiting = async {
        while !has_happened().await {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(EFFECT_TIMEOUT, Box::pin(waiting))
        .await
        .map_err(|_| format!("{what} took more than {EFFECT_TIMEOUT:?}"))
}

/// The file that a machine's settings name.
fn file(site: &Site, machine: usize, section: &str, key: &str) -> PathBuf {
    let config =
        if machine < site.shape.brokers() { config_file(machine) } else { GATEWAY_CONFIG.to_owned() };
    let settings: toml::Table = std::fs::read_to_string(site.folder.join(config)).unwrap().parse().unwrap();
    settings[section][key].as_str().unwrap().into()
}

/// By a rename, because the process may start at any moment.
fn edit(file: &Path, change: impl FnOnce(String) -> String) {
    let beside = file.with_extension("new");
    std::fs::write(&beside, change(std::fs::read_to_string(file).unwrap())).unwrap();
    std::fs::rename(beside, file).unwrap();
}
