//! Runs the commands in the documentation against `evenkeel dev` clusters and compares their output.
//!
//! Numbers, addresses and identifiers match any value. Every line shown must appear, in order. For JSON, only
//! field names are compared: all of them, or a subset if the page elides some with `…`.
//!
//! A page is one scenario, on a cluster of its own.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::time::{Duration, Instant};

use evenkeel_harness::{
    Overruns, Process, RELAXED_LEASE, RELAXED_PROBE_TIMEOUT, RELAXED_STAGGER, RebalanceApi, Slot,
    WAIT_TIMEOUT, announcement, http, manual_paths, page_paths, page_text, parts, require, reserve_ports,
    shell, shell_commands, slot, wait_until,
};
use evenkeel_protocol::partition_of;
use http::Method;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

/// How long a read-only command is polled until its output matches.
const POLL_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The partitions of `evenkeel dev`.
const PARTITIONS: u32 = 12;

/// A watch never ends, so it is not run here. `tests/e2e/interfaces` reads such a stream.
const ENDLESS_COMMAND: &str = "curl -sN -H 'Accept: text/event-stream'";

/// A command as a page shows it, and the output shown below it.
struct Shown {
    page: &'static str,
    command: String,
    output: Vec<String>,
}

/// Everything that a page shows at a prompt, in order.
fn shown_in(page: &'static str) -> Vec<Shown> {
    let text = page_text(page);
    let mut all: Vec<Shown> = Vec::new();
    for block in parts(&text).filter_map(|(is_code, part)| part.strip_prefix("console\n").filter(|_| is_code))
    {
        // Blocks inside lists are indented.
        for line in block.lines().map(str::trim_start) {
            match (line.strip_prefix("$ "), all.last_mut()) {
                (Some(command), _) => {
                    all.push(Shown { page, command: command.to_owned(), output: Vec::new() });
                }
                (None, Some(shown)) => shown.output.push(line.to_owned()),
                (None, None) => panic!("{page}: {line:?} precedes every command"),
            }
        }
    }
    all.retain(|shown| !shown.command.starts_with(ENDLESS_COMMAND));
    assert!(!all.is_empty(), "{page} shows no command");
    all
}

/// A cluster like the one in the documents: three brokers, twelve partitions.
struct DevCluster {
    folder: tempfile::TempDir,
    variables: Vec<(&'static str, String)>,
    /// Texts in the documents, and what replaces them here.
    here: Vec<(String, String)>,
    api: RebalanceApi,
    _dev: Process,
    _slot: Slot,
}

impl DevCluster {
    async fn start() -> Self {
        let slot = slot().await;
        let folder = tempfile::tempdir().unwrap();
        let data = folder.path().join("data");
        // The machine may be busy, so use long timeouts to keep elections and transfers predictable.
        let timeouts = [
            ("EVENKEEL_RAFT_LEASE", RELAXED_LEASE),
            ("EVENKEEL_RAFT_STAGGER", RELAXED_STAGGER),
            ("EVENKEEL_TRANSFER_PROBE_TIMEOUT", RELAXED_PROBE_TIMEOUT),
        ];
        let args = ["dev", "--ports", "auto", "--output", "json", "--data-dir"].map(OsString::from);
        let args = args.into_iter().chain([data.clone().into_os_string()]);
        let settings = timeouts.iter().map(|(name, value)| format!("{name}={value}").into());
        let launcher = [OsString::from("env")].into_iter().chain(settings).collect();
        let mut dev = Process::start_under(launcher, "dev", args, &folder.path().join("dev.log"));
        let announced = announcement(&mut dev).await;
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        let [grpc, api, monitoring] =
            ["grpc", "api", "monitoring"].map(|name| text(&announced["gateway"][name]));
        let mut here = vec![
            ("/tmp/evenkeel".to_owned(), data.to_str().unwrap().to_owned()),
            ("EVENKEEL_GATEWAY=127.0.0.1:26500".to_owned(), format!("EVENKEEL_GATEWAY={grpc}")),
            ("localhost:9095".to_owned(), format!("127.0.0.1:{}", reserve_ports::<1>()[0])),
            ("localhost:8080".to_owned(), host_of(&api)),
            ("localhost:9600".to_owned(), host_of(&monitoring)),
        ];
        for (node, broker) in announced["brokers"].as_array().unwrap().iter().enumerate() {
            here.push((format!("localhost:961{node}"), host_of(&text(&broker["monitoring"]))));
        }
        let timeouts = timeouts.map(|(name, value)| (name, value.to_owned()));
        let rebalance_api = RebalanceApi { base: format!("http://{}", host_of(&api)) };
        let addresses =
            [("EVENKEEL_GATEWAY", grpc), ("EVENKEEL_API", api), ("EVENKEEL_MONITORING", monitoring)];
        let variables = addresses.into_iter().chain(timeouts).collect();
        Self { folder, variables, here, api: rebalance_api, _dev: dev, _slot: slot }
    }

    fn localize(&self, text: &str) -> String {
        self.here.iter().fold(text.to_owned(), |text, (there, here)| text.replace(there, here))
    }

    /// Runs a command in a shell, beside the files that `dev` wrote. Returns whether it succeeded, and
    /// everything that it printed.
    async fn run(&self, command: &str) -> (bool, String) {
        let command = self.localize(command);
        // What a background command prints is not part of the output.
        let command = match command.strip_suffix('&') {
            Some(background) => format!("{background} > background.log 2>&1 &"),
            None => format!("{{ {command}; }} 2>&1"),
        };
        let mut shell = shell(&command);
        shell.current_dir(self.folder.path().join("data"));
        shell.envs(self.variables.iter().map(|(name, value)| (name, value)));
        let output = tokio::time::timeout(WAIT_TIMEOUT, shell.output()).await;
        let output =
            output.unwrap_or_else(|_| panic!("{command} still runs after {WAIT_TIMEOUT:?}")).unwrap();
        (output.status.success(), String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Runs a setup step between two commands of a page.
    async fn prepare(&self, command: &str) -> Result<(), String> {
        let (succeeded, printed) = self.run(command).await;
        if succeeded { Ok(()) } else { Err(format!("{command}: {printed}")) }
    }

    /// Leaves partitions led by brokers other than their preferred leaders, without any failure.
    async fn unbalance(&self) -> Result<(), String> {
        self.prepare("evenkeel drain 1 --wait && evenkeel undrain 1").await
    }

    /// Kills broker 1, which leads some partitions, and waits until others lead them.
    async fn lose_broker_1(&self) -> Result<(), String> {
        self.prepare("kill -9 $(cat broker-1.pid)").await?;
        self.until_failed_over().await;
        Ok(())
    }

    /// Waits until others lead what broker 1 led, and returns what `evenkeel status` prints then.
    async fn until_failed_over(&self) -> String {
        wait_until("others to lead what broker 1 led", async || {
            let (_, printed) = self.run("evenkeel status").await;
            let are_led = printed.contains("unreachable: broker 1") && !printed.contains("have no leader");
            if are_led { Ok(printed) } else { Err(printed) }
        })
        .await
    }

    /// Waits until no run is active and every replica has caught up, so that a command may move leaders.
    async fn until_settled(&self) {
        wait_until("the cluster to settle", async || {
            self.prepare("evenkeel probe restart 1 --wait --recovered").await?;
            let balance = self.api.balance().await;
            if balance["runningRebalance"].is_null() { Ok(()) } else { Err(balance.to_string()) }
        })
        .await;
    }

    /// Whether a transfer of the latest run overran its pause budget.
    async fn last_run_overran(&self, overruns: &mut Overruns) -> bool {
        let Some(last) = self.api.history().await.into_iter().next() else { return false };
        overruns.count(&self.api.run(last["rebalanceId"].as_u64().unwrap()).await)
    }

    /// Repeats a command that moves leaders for as long as its run overran, within the bound of [`Overruns`].
    async fn finish_overruns(&self, command: &str) {
        let (mut overruns, mut counted_runs) = (Overruns::default(), None);
        wait_until(&format!("`{command}` to move what overran"), async || {
            let runs = self.api.history().await.len();
            if counted_runs.replace(runs) != Some(runs) && !self.last_run_overran(&mut overruns).await {
                return Ok(());
            }
            // A command that finds nothing left to move starts no run.
            let (succeeded, printed) = self.run(command).await;
            if succeeded && self.api.history().await.len() == runs { Ok(()) } else { Err(printed) }
        })
        .await;
    }

    /// Runs a command that must succeed at once, unless it starts a run that overran.
    async fn prepare_despite_overruns(&self, command: &str) {
        let runs = self.api.history().await.len();
        if let Err(failure) = self.prepare(command).await {
            let has_started_run = self.api.history().await.len() > runs;
            assert!(has_started_run && self.last_run_overran(&mut Overruns::default()).await, "{failure}");
            self.finish_overruns(command).await;
        }
    }

    /// Leaves one record in each partition, so that a single ownership rebalance can even them out exactly.
    async fn fill_evenly(&self) -> Result<(), String> {
        self.prepare("evenkeel delete lights/kitchen").await?;
        for id in 1..=PARTITIONS {
            let mut keys = (0..).map(|number| format!("order-{number}"));
            let key = keys.find(|key| partition_of(key.as_bytes(), PARTITIONS).0 == id).unwrap();
            self.prepare(&format!("evenkeel put {key} paid")).await?;
        }
        Ok(())
    }

    /// Waits until the gateway has counted the records of [`DevCluster::fill_evenly`], and broker 1 owns this
    /// many.
    async fn until_broker_1_owns(&self, records: u64) {
        let url = format!("{}/ESCManager/internal/ownership", self.api.base);
        wait_until(&format!("broker 1 to own {records} records"), async || {
            let shown = http(Method::GET, &url).await?.json();
            let owned = [0, 1, 2].map(|node| shown["brokers"][node]["records"].as_u64());
            let is_counted = owned.into_iter().sum::<Option<u64>>() == Some(PARTITIONS.into());
            if is_counted && owned[1] == Some(records) { Ok(()) } else { Err(shown.to_string()) }
        })
        .await;
    }

    /// Runs a command of a page, and compares its output. Only read-only commands run more than once.
    async fn check(&self, shown: &Shown) -> Result<(), String> {
        let Shown { page, command, output } = shown;
        let expected: Vec<String> = output.iter().map(|line| self.localize(line)).collect();
        let attempt = async || {
            let (succeeded, printed) = self.run(command).await;
            let failure = expected.iter().any(|line| line.starts_with("error: "));
            let missing = missing(&expected, &printed);
            if succeeded != failure && missing.is_none() {
                return Ok(());
            }
            // What has happened to this cluster so far.
            let (_, before) = self.run("evenkeel rebalance history; evenkeel audit; evenkeel status").await;
            Err(format!(
                "{page}: $ {command}\nsucceeded: {succeeded}, missing: {missing:?}, printed:\n{printed}\n{before}"
            ))
        };
        let deadline = Instant::now() + POLL_TIMEOUT;
        loop {
            let tried = attempt().await;
            if tried.is_ok() || !is_read_only(command) || Instant::now() >= deadline {
                return tried;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Runs a scenario on its own cluster.
async fn run_scenario(scenario: impl AsyncFn(&DevCluster) -> Result<(), String>) {
    let cluster = DevCluster::start().await;
    scenario(&cluster).await.unwrap_or_else(|failure| panic!("{failure}"));
}

impl Drop for DevCluster {
    fn drop(&mut self) {
        // `dev` does not stop what the documents' commands started.
        for node in 0..3 {
            let file = self.folder.path().join(format!("data/broker-{node}.pid"));
            let pid = std::fs::read_to_string(file).ok().and_then(|text| text.trim().parse().ok());
            if let Some(pid) = pid.and_then(Pid::from_raw) {
                // It may have ended already.
                let _ = kill_process(pid, Signal::KILL);
            }
        }
    }
}

fn host_of(url: &str) -> String {
    url.trim_start_matches("http://").trim_end_matches('/').to_owned()
}

fn is_read_only(command: &str) -> bool {
    let prefixes = [
        "evenkeel audit",
        "evenkeel cluster status",
        "evenkeel doctor",
        "evenkeel get",
        "evenkeel health",
        "evenkeel list",
        "evenkeel pools list",
        "evenkeel rebalance --dry-run",
        "evenkeel rebalance status",
        "evenkeel status",
        "evenkeel top",
        "curl -s localhost",
        "curl -s '",
        "promtool query",
    ];
    command == "evenkeel verify" || prefixes.iter().any(|prefix| command.starts_with(prefix))
}

/// The first expected line that is missing from the output.
fn missing<'a>(expected: &'a [String], printed: &str) -> Option<&'a str> {
    let mut lines = printed.lines().map(as_on_a_terminal).map(|line| skeleton(&line));
    for line in expected.iter().filter(|line| !line.is_empty() && *line != "…") {
        let found = if line.contains("{\"") {
            let (wanted, there) = (fields(line), fields(printed));
            if line.contains('…') { wanted.is_subset(&there) } else { wanted == there }
        } else {
            let wanted = skeleton(line);
            // The frame of a table is as wide as its content, so it is not compared.
            wanted.is_empty() || lines.any(|line| line == wanted)
        };
        if !found {
            return Some(line);
        }
    }
    None
}

/// If nobody is watching, progress is printed as JSON that contains the line a terminal would show.
fn as_on_a_terminal(line: &str) -> String {
    let progress = serde_json::from_str::<Value>(line).ok().filter(|value| value["progress"].is_string());
    progress.and_then(|value| value["text"].as_str().map(str::to_owned)).unwrap_or_else(|| line.to_owned())
}

/// The line with `#` in place of every number, address, time and identifier, and with single spaces between
/// words.
fn skeleton(line: &str) -> String {
    if let Some(cells) = line.strip_prefix('│') {
        // Either of two brokers may have taken over, but the row has the same cells.
        let mut cells: Vec<String> = cells.split(['┆', '│']).map(skeleton).collect();
        cells.sort();
        return cells.join(" ").trim().to_owned();
    }
    let frame = |c: char| ('\u{2500}'..='\u{257f}').contains(&c);
    let of_word = |c: char| c.is_ascii_alphanumeric() || ".:-".contains(c);
    let (mut result, mut word) = (String::new(), String::new());
    for c in line.chars().chain([' ']) {
        if of_word(c) {
            word.push(c);
            continue;
        }
        let varies = word.contains(|c: char| c.is_ascii_digit())
            && word.chars().all(|c| c.is_ascii_hexdigit() || ".:-TZ".contains(c))
            || word.starts_with("dev-");
        result.push_str(if varies { "#" } else { &word });
        word.clear();
        result.push(if frame(c) { ' ' } else { c });
    }
    result.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// The names of the fields in JSON that may have been truncated.
fn fields(text: &str) -> BTreeSet<String> {
    let quoted: Vec<&str> = text.split('"').collect();
    let names = quoted.windows(2).skip(1).step_by(2).filter(|pair| pair[1].starts_with(':'));
    names.map(|pair| skeleton(pair[0])).collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl and Prometheus"]
async fn tutorial_output_matches() {
    require("curl", "curl");
    require("prometheus", "prometheus");
    run_scenario(async |cluster| {
        // The page begins with a balanced cluster. On a busy machine a broker may start late, and others then
        // win its first elections.
        let balance = "evenkeel status | grep '^balanced' || { evenkeel rebalance; false; }";
        wait_until("balanced leaders", async || cluster.prepare(balance).await).await;
        let (mut run, mut _prometheus) = (0, None);
        for shown in &shown_in("docs/tutorial.md") {
            match shown.command.as_str() {
                "evenkeel status" if shown.output.iter().any(|line| line.contains("start broker 1")) => {
                    cluster.until_failed_over().await;
                }
                command if command.starts_with("prometheus ") => {
                    let mut shell =
                        shell(&format!("exec {}", cluster.localize(command.trim_end_matches('&'))));
                    shell.current_dir(cluster.folder.path().join("data"));
                    _prometheus = Some(shell.kill_on_drop(true).spawn().unwrap());
                    continue;
                }
                // The comparison below ignores numbers, but these must rise and fall as the page's do.
                command if command.starts_with("promtool ") => {
                    let lags = |line: &str| Some(line.split_whitespace().nth(2)?.parse::<u64>().ok()? > 0);
                    wait_until(&format!("`{command}` to print what the page shows"), async || {
                        let (_, printed) = cluster.run(command).await;
                        if lags(&printed) == Some(lags(&shown.output[0]).unwrap()) {
                            Ok(())
                        } else {
                            Err(printed)
                        }
                    })
                    .await;
                }
                // The page's reader has seen the lag disappear.
                "evenkeel rebalance --watch" => {
                    cluster.prepare("evenkeel probe restart 1 --wait --recovered").await?;
                }
                _ => {}
            }
            cluster.check(shown).await?;
            run += 1;
        }
        assert!(run > 8, "only {run} commands were run");
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl"]
async fn readme_quick_start_works() {
    require("curl", "curl");
    let cluster = DevCluster::start().await;
    // What broker 1 leads by its own metrics, each time that the page looks at the status.
    let mut leaderships = Vec::new();
    for shown in &shown_in("README.md") {
        let command = shown.command.as_str();
        cluster.check(shown).await.unwrap_or_else(|failure| panic!("{failure}"));
        // The page sleeps instead, which a busy machine may outlast.
        if command.starts_with("kill ") {
            cluster.until_failed_over().await;
        } else if command.starts_with("curl ") {
            cluster.until_settled().await;
            cluster.finish_overruns("evenkeel rebalance").await;
        } else if command == "evenkeel status" {
            let roles =
                "curl -s localhost:9611/actuator/prometheus | grep -c '^atomix_role.*raft-partition.* 3$'";
            leaderships.push(cluster.run(roles).await.1.trim().parse::<u32>().unwrap());
        }
    }
    assert_eq!(leaderships, [0, PARTITIONS / 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn rebalancing_and_backup_output_matches() {
    run_scenario(async |cluster| {
        let pages = ["docs/operations/rebalancing.md", "docs/operations/backup.md"].map(shown_in);
        for shown in pages.iter().flatten() {
            match shown.command.as_str() {
                "evenkeel status" => cluster.lose_broker_1().await?,
                "evenkeel rebalance --dry-run" => {
                    cluster
                        .prepare("evenkeel broker --config broker-1.toml --pid-file broker-1.pid &")
                        .await?;
                    cluster.prepare("evenkeel probe restart 1 --wait --recovered").await?;
                    // The page shows the second run.
                    cluster.prepare("evenkeel rebalance").await?;
                    cluster.unbalance().await?;
                }
                _ => {}
            }
            cluster.check(shown).await?;
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scaling_output_matches() {
    run_scenario(async |cluster| {
        cluster.prepare("evenkeel dev add-broker --join-only").await?;
        for shown in &shown_in("docs/operations/scaling.md") {
            cluster.check(shown).await?;
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn configuration_troubleshooting_and_recovery_output_matches() {
    run_scenario(async |cluster| {
        let pages = [
            "docs/reference/configuration.md",
            "docs/operations/troubleshooting.md",
            "docs/operations/disaster-recovery.md",
        ]
        .map(shown_in);
        for shown in pages.iter().flatten() {
            if shown.command == "evenkeel rebalance" {
                cluster.lose_broker_1().await?;
            } else if shown.command.starts_with("evenkeel broker rebuild") {
                cluster.prepare("evenkeel broker --config broker-1.toml --pid-file broker-1.pid &").await?;
                cluster.prepare("evenkeel probe restart 0 --wait").await?;
                // Until the process has ended and has been waited for, the folder belongs to it.
                cluster
                    .prepare("p=$(cat broker-0.pid); kill -9 $p; while kill -0 $p 2>&-; do sleep 0.01; done")
                    .await?;
            }
            cluster.check(shown).await?;
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl"]
async fn http_api_output_matches() {
    require("curl", "curl");
    run_scenario(async |cluster| {
        cluster.prepare("evenkeel pause").await?;
        for shown in &shown_in("docs/reference/http-api.md") {
            match shown.command.as_str() {
                command if command.contains("/records/lights/kitchen --data-binary") => {
                    cluster.prepare("evenkeel resume").await?;
                }
                "curl -s localhost:8080/cluster/v2/rebalance/2" => {
                    cluster.unbalance().await?;
                    cluster.prepare("evenkeel rebalance").await?;
                }
                _ if shown.output[0].contains("previous_configs_count") => {
                    cluster.fill_evenly().await?;
                    cluster.unbalance().await?;
                    cluster.until_settled().await;
                    cluster.until_broker_1_owns(0).await;
                }
                command if shown.output[0].contains("No configs found for rebalance.") => {
                    cluster.finish_overruns(command).await;
                    cluster.until_settled().await;
                    cluster.until_broker_1_owns((PARTITIONS / 3).into()).await;
                }
                "curl -i -X POST localhost:9600/actuator/rebalance" => {
                    cluster.prepare("evenkeel resume").await?;
                    cluster.unbalance().await?;
                }
                _ => {}
            }
            cluster.check(shown).await?;
        }
        Ok(())
    })
    .await;
}

/// Commands in runbooks that are meant for the operator's machines, by their beginning.
const HOST_COMMANDS: [&str; 15] = [
    "systemctl ",
    "journalctl ",
    "iostat ",
    "du -sh /var/lib/",
    "kubectl ",
    "helm upgrade ",
    // tests/e2e/recovery/divergence.rs has a replica to rebuild.
    "evenkeel broker rebuild --config /etc/",
    // Would be remembered for whoever runs the tests.
    "evenkeel context ",
    // tests/e2e/cluster/security.rs has certificates to inspect.
    "evenkeel tls inspect /etc/",
    "evenkeel tls inspect a.example.net",
    "evenkeel tls inspect c.example.net",
    // These need the folder of an installed cluster.
    "evenkeel tls renew prod",
    "evenkeel deploy prod",
    // These need a machine's backups.
    "evenkeel backup forget /var/",
    "evenkeel restore /var/",
];

#[tokio::test(flavor = "multi_thread")]
async fn runbook_commands_succeed() {
    let cluster = DevCluster::start().await;
    cluster.prepare("evenkeel put old/record x").await.unwrap();
    let mut run = 0;
    for page in page_paths("docs/runbooks") {
        for command in shell_commands(&page) {
            if HOST_COMMANDS.iter().any(|begin| command.starts_with(begin)) {
                continue;
            }
            if is_read_only(&command) {
                wait_until(&format!("{page}: {command}"), async || cluster.prepare(&command).await).await;
            } else {
                // What the previous command started may still be running.
                cluster.until_settled().await;
                cluster.prepare_despite_overruns(&command).await;
            }
            run += 1;
        }
    }
    assert!(run > 15, "only {run} commands were run");
}

/// An installed broker has its gateway inside, whose sections have other names there.
#[tokio::test(flavor = "multi_thread")]
async fn settings_in_the_operations_pages_fit_a_broker() {
    let file = tempfile::NamedTempFile::new().unwrap();
    for page in ["rebalancing.md", "exporters-and-traces.md"] {
        let text = page_text(format!("docs/operations/{page}"));
        let block = parts(&text).find_map(|(is_code, part)| part.strip_prefix("toml\n").filter(|_| is_code));
        std::fs::write(&file, block.unwrap()).unwrap();
        let command = format!("evenkeel config print broker --config {}", file.path().display());
        let output = shell(&command).output().await.unwrap();
        assert!(output.status.success(), "{page}: {output:?}");
    }
}

/// The CLI refuses to send a token to another machine without TLS.
#[test]
fn commands_with_a_remote_token_use_tls() {
    for pages in [manual_paths(), page_paths("docs/runbooks")] {
        let mut seen = 0;
        for page in &pages {
            let text = page_text(page);
            let is_remote = |line: &&str| line.contains("--token-file ") && line.contains("example.net");
            for line in text.lines().filter(is_remote) {
                assert!(line.contains("--ca "), "{page}: no --ca in {line}");
                seen += 1;
            }
        }
        assert!(seen > 0, "none of {pages:?} shows how to connect with a token");
    }
}

#[test]
fn every_overload_reason_has_a_documented_limit() {
    let (api, limits) = (page_text("docs/reference/grpc-api.md"), page_text("docs/reference/limits.md"));
    let rows = api.lines().filter(|line| line.contains("| `RESOURCE_EXHAUSTED` |"));
    let reasons: Vec<&str> = rows.flat_map(|row| row.split('|').nth(1).unwrap().trim().split(", ")).collect();
    assert!(reasons.len() > 9, "{reasons:?}");
    for reason in reasons {
        assert!(limits.contains(reason), "{reason} is missing");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn security_page_creates_certificates_and_tokens() {
    let folder = tempfile::tempdir().unwrap();
    let mut made = 0;
    for command in shell_commands("docs/operations/security.md") {
        let makes = ["evenkeel tls init", "evenkeel tls issue", "evenkeel token"];
        if !makes.iter().any(|begin| command.starts_with(begin)) {
            continue;
        }
        let output = tokio::time::timeout(WAIT_TIMEOUT, shell(&command).current_dir(&folder).output()).await;
        let output = output.unwrap().unwrap();
        assert!(output.status.success(), "{command}: {output:?}");
        made += 1;
    }
    assert_eq!(made, 5);
    for file in ["ca/ca.crt", "ca/broker-0.crt", "ca/broker-0.key", "app.token", "ops.token", "tokens"] {
        assert!(folder.path().join(file).exists(), "{file}");
    }
}

#[test]
fn comparison_ignores_only_variable_values() {
    assert_eq!(skeleton("│ 1 ┆ LEADER (3)  ┆ 127.0.0.1:26510 │"), "# # LEADER (#)");
    assert_eq!(skeleton("plan f1b42f7de36374cd, p50 3.43 ms"), "plan #, p50 # ms");
    assert_eq!(skeleton("╭────┬───╮"), "");
    let expected = ["a 1".to_owned(), "…".to_owned(), r#"{"b":1,"c":{"d":2}}"#.to_owned()];
    assert_eq!(missing(&expected, "x\na 2\n{\"b\":5,\"c\":{\"d\":6}}"), None);
    assert_eq!(missing(&expected, "x\na 2\n{\"b\":5}"), Some(expected[2].as_str()));
    assert_eq!(missing(&expected, "{\"b\":5,\"c\":{\"d\":6},\"e\":0}\na 2"), Some(expected[2].as_str()));
    assert_eq!(missing(&[r#"{"b":1,…}"#.to_owned()], r#"{"a":0,"b":1}"#), None);
}
