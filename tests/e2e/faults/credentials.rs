//! Processes whose files of tokens and CAs differ.

use std::path::PathBuf;

use evenkeel_api::health::{Assessment, FindingKind, State};
use evenkeel_api::restart_risk::RestartRisk;
use evenkeel_harness::{ADMIN, Cluster, READER, Secured, WRITER, relaxed, wait_until};
use http::Method;

/// Three brokers and two gateways, each with copies of the files.
struct Machines {
    cluster: Cluster,
    secured: Secured,
}

const GATEWAYS: [usize; 2] = [3, 4];

impl Machines {
    async fn start() -> Self {
        let secured = Secured::new().await;
        let cluster = Cluster::start(relaxed(3, 1).gateways(2).secured(&secured)).await;
        cluster.client().put("k", "v", None).await.unwrap();
        let mut this = Self { cluster, secured };
        for machine in 0..5 {
            let own = if machine < 3 { "broker-0" } else { "gateway-0" };
            for (key, name, source) in [
                ("tls.certificate_file", "own.crt", format!("{own}.crt")),
                ("tls.key_file", "own.key", format!("{own}.key")),
                ("tls.ca_file", "ca.crt", "ca.crt".to_owned()),
                ("auth.tokens_file", "tokens", "tokens".to_owned()),
            ] {
                let file = this.file(machine, name);
                std::fs::copy(this.secured.path(&source), &file).unwrap();
                this.process(machine).set(key, file.display());
            }
        }
        this.restart(&[0, 1, 2, 3, 4]);
        this.until_all_agree().await;
        this
    }

    fn file(&self, machine: usize, name: &str) -> PathBuf {
        self.secured.path(&format!("{machine}-{name}")).into()
    }

    fn process(&mut self, machine: usize) -> &mut evenkeel_harness::Process {
        self.cluster.brokers.iter_mut().chain(&mut self.cluster.gateways).nth(machine).unwrap()
    }

    fn restart(&mut self, machines: &[usize]) {
        machines.iter().for_each(|machine| self.process(*machine).kill());
        machines.iter().for_each(|machine| self.process(*machine).restart());
    }

    /// The status of a stale read at a gateway, or of a scrape of a broker.
    async fn status(&self, machine: usize, token: &str) -> Result<u16, String> {
        let url = match machine {
            0..3 => {
                format!("https://127.0.0.1:{}/actuator/partitions", self.cluster.ports.brokers[machine].1)
            }
            _ => format!(
                "https://127.0.0.1:{}/v2/records/k?consistency=stale",
                self.cluster.ports.gateways[machine - 3][1]
            ),
        };
        let status = self.secured.http_as(token, Method::GET, &url).await?.status.as_u16();
        // A replica that restarts without a quorum may not have applied the record.
        Ok(if status == 404 { 200 } else { status })
    }

    async fn until_status(&self, machine: usize, token: &str, expected: u16) {
        wait_until(&format!("{expected} for {token} at machine {machine}"), async || {
            let status = self.status(machine, token).await?;
            if status == expected { Ok(()) } else { Err(status.to_string()) }
        })
        .await;
    }

    /// Waits until a gateway refuses the revoked token, which must not work for one request before that.
    async fn assert_never_works(&self, gateway: usize, token: &str) {
        wait_until("a refusal", async || match self.status(gateway, token).await? {
            401 => Ok(()),
            status @ 500.. => Err(status.to_string()),
            status => panic!("the revoked token got {status}"),
        })
        .await;
    }

    async fn get<T: serde::de::DeserializeOwned>(&self, url: &str) -> Result<T, String> {
        let response = self.secured.http_as(ADMIN, Method::GET, url).await?;
        serde_json::from_slice(&response.body).map_err(|_| response.text())
    }

    /// Waits until the verdict has this state, and its findings about credentials satisfy `holds`.
    async fn until_verdict(&self, state: State, holds: impl Fn(&str) -> bool) {
        wait_until(&format!("a verdict of {state:?}"), async || {
            let found: Assessment = self.get(&self.cluster.api("/v1/health")).await?;
            let ours = found
                .findings()
                .filter(|found| found.kind == FindingKind::Tokens || found.kind == FindingKind::Trust);
            let text: String = ours.map(|found| found.what.as_str()).collect();
            if found.state == state && holds(&text) { Ok(()) } else { Err(format!("{found:?}")) }
        })
        .await;
    }

    async fn until_found(&self, state: State, what: &str) {
        self.until_verdict(state, |text| text.contains(what)).await;
    }

    async fn until_all_agree(&self) {
        self.until_verdict(State::Healthy, str::is_empty).await;
    }

    /// As the gateway and the broker itself judge it.
    async fn until_safe(&self, node: usize, is_safe: bool) {
        let own = format!("https://127.0.0.1:{}/actuator/restart-risk", self.cluster.ports.brokers[node].1);
        for url in [self.cluster.api(&format!("/cluster/v2/brokers/{node}/restart-risk")), own] {
            wait_until(&url, async || {
                let risk: RestartRisk = self.get(&url).await?;
                let is_met = risk.safe == is_safe && (is_safe || risk.verdict.contains("not trusted"));
                if is_met { Ok(()) } else { Err(risk.verdict) }
            })
            .await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revocation_in_one_file_holds_everywhere_and_without_a_quorum() {
    let mut machines = Machines::start().await;
    let original = std::fs::read_to_string(machines.file(0, "tokens")).unwrap();
    let revoke = |file: PathBuf, name: &str| {
        std::fs::write(file, original.replace(&format!("\n{name} "), &format!("\n# {name} "))).unwrap();
    };
    machines.process(4).kill();
    revoke(machines.file(1, "tokens"), WRITER);
    for machine in 0..4 {
        machines.until_status(machine, WRITER, 401).await;
    }
    machines.until_found(State::Healthy, "writer is refused, but still listed on broker 0, broker 2").await;
    machines.process(4).restart();
    machines.assert_never_works(4, WRITER).await;

    // Only the disk of broker 0 remembers, and the gateways start first.
    let stored = machines.cluster.data_directory(0).join("revoked-tokens.json");
    wait_until("the stored revocation", async || std::fs::read(&stored).map_err(|error| error.to_string()))
        .await;
    (0..5).for_each(|machine| machines.process(machine).kill());
    std::fs::write(machines.file(1, "tokens"), &original).unwrap();
    GATEWAYS.into_iter().for_each(|gateway| machines.process(gateway).restart());
    machines.until_status(4, WRITER, 503).await;
    machines.process(0).restart();
    for gateway in GATEWAYS {
        machines.assert_never_works(gateway, WRITER).await;
        machines.until_status(gateway, READER, 200).await;
    }
    revoke(machines.file(3, "tokens"), READER);
    machines.until_status(4, READER, 401).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_that_a_machine_does_not_trust_blocks_restarts() {
    let (mut machines, next) = (Machines::start().await, Secured::new().await);
    let both = [&machines.secured, &next].map(|ca| std::fs::read(ca.path("ca.crt")).unwrap()).concat();
    for file in
        [machines.secured.path("ca.crt").into(), machines.file(0, "ca.crt"), machines.file(1, "ca.crt")]
    {
        std::fs::write::<PathBuf, _>(file, &both).unwrap();
    }
    machines.until_found(State::Healthy, "trusts other CAs than broker 2").await;
    machines.until_safe(0, true).await;

    for end in ["key", "crt"] {
        std::fs::copy(next.path(&format!("broker-0.{end}")), machines.file(0, &format!("own.{end}")))
            .unwrap();
    }
    machines.until_found(State::Degraded, "of broker 0 is not trusted by broker 2, gateway").await;
    for (node, is_safe) in [(0, false), (1, true), (2, false)] {
        machines.until_safe(node, is_safe).await;
    }

    for machine in [2, 3, 4] {
        std::fs::write(machines.file(machine, "ca.crt"), &both).unwrap();
    }
    machines.until_safe(0, true).await;
    machines.restart(&[0]);
    machines.secured.add_token("late", "read").await;
    std::fs::copy(machines.secured.path("tokens"), machines.file(4, "tokens")).unwrap();
    machines.until_found(State::Healthy, "token late is accepted by gateway").await;
    std::fs::copy(machines.file(3, "tokens"), machines.file(4, "tokens")).unwrap();
    machines.until_all_agree().await;
}
