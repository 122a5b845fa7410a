//! Runs what the documents show at a prompt, on clusters of `evenkeel dev`, and checks that it answers as
//! they say.
//!
//! Numbers, addresses and identifiers differ from machine to machine, so any value matches. Every other word
//! must be there, in order. Of JSON, only the names of fields are compared: all of them or, if the page
//! leaves some out with `…`, those that it shows.
//!
//! A page tells one story. On a busy machine a leader may move by itself, and the cluster then no longer
//! matches the story. In that case the page is started again, on a new cluster.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::sync::SemaphorePermit;

use crate::dev_cluster::announcement;
use crate::harness::{
    PATIENCE, PATIENT_LEASE, PATIENT_STAGGER, Process, begin_again, require, shell, slot, wait_until,
};
use crate::readme::{page_text, parts};

/// How long a command that only reads may be repeated.
const LOOKING_MAX: Duration = Duration::from_secs(20);
const LOOK_INTERVAL: Duration = Duration::from_millis(25);

/// Commands that are not run, by their beginning, and why.
const LEFT_OUT: [(&str, &str); 5] = [
    ("evenkeel bench", "docs/performance.md measures for minutes; the README's is run"),
    ("evenkeel rebalance --pause-budget 5ms", "what a transfer takes is up to the machine"),
    ("curl -sN -H 'Accept: text/event-stream'", "has no end; tests/interfaces reads such a stream"),
    ("curl -sN localhost:8080/cluster/v2/rebalance/2/events", "of a run that has ended there are no more"),
    ("evenkeel gateway --cluster-brokers 0=10.0.0.1:26501", "tests/cluster/security.rs starts it"),
];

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
        for line in block.lines() {
            match (line.strip_prefix("$ "), all.last_mut()) {
                (Some(command), _) => {
                    all.push(Shown { page, command: command.to_owned(), output: Vec::new() });
                }
                (None, Some(shown)) => shown.output.push(line.to_owned()),
                (None, None) => panic!("{page}: {line:?} stands before any command"),
            }
        }
    }
    assert!(!all.is_empty(), "{page} shows no command");
    all
}

/// A cluster like the one in the documents: three brokers, twelve partitions.
struct Tour {
    folder: tempfile::TempDir,
    variables: Vec<(&'static str, String)>,
    /// Texts in the documents, and what replaces them here.
    here: Vec<(String, String)>,
    _dev: Process,
    _slot: SemaphorePermit<'static>,
}

impl Tour {
    async fn start() -> Self {
        let slot = slot().await;
        let folder = tempfile::tempdir().unwrap();
        let data = folder.path().join("data");
        // The machine may be busy, so leaders are left in peace, and the best replica stands for election
        // first.
        let patience = [("EVENKEEL_RAFT_LEASE", PATIENT_LEASE), ("EVENKEEL_RAFT_STAGGER", PATIENT_STAGGER)];
        let args = ["dev", "--ports", "auto", "--output", "json", "--data-dir"].map(OsString::from);
        let args = args.into_iter().chain([data.clone().into_os_string()]);
        let settings = patience.iter().map(|(name, value)| format!("{name}={value}").into());
        let launcher = [OsString::from("env")].into_iter().chain(settings).collect();
        let mut dev = Process::start_under(launcher, "dev", args, &folder.path().join("dev.log"));
        let told = announcement(&mut dev).await;
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        let [grpc, api, monitoring] = ["grpc", "api", "monitoring"].map(|name| text(&told["gateway"][name]));
        let mut here = vec![
            ("/tmp/evenkeel".to_owned(), data.to_str().unwrap().to_owned()),
            ("localhost:8080".to_owned(), host_of(&api)),
            ("localhost:9600".to_owned(), host_of(&monitoring)),
        ];
        for (node, broker) in told["brokers"].as_array().unwrap().iter().enumerate() {
            here.push((format!("localhost:961{node}"), host_of(&text(&broker["monitoring"]))));
        }
        let patience = patience.map(|(name, value)| (name, value.to_owned()));
        let addresses =
            [("EVENKEEL_GATEWAY", grpc), ("EVENKEEL_API", api), ("EVENKEEL_MONITORING", monitoring)];
        let variables = addresses.into_iter().chain(patience).collect();
        Self { folder, variables, here, _dev: dev, _slot: slot }
    }

    fn as_here(&self, text: &str) -> String {
        self.here.iter().fold(text.to_owned(), |text, (there, here)| text.replace(there, here))
    }

    /// Runs a command in a shell, beside the files that `dev` wrote. Returns whether it succeeded, and
    /// everything that it printed.
    async fn run(&self, command: &str) -> (bool, String) {
        let command = self.as_here(command);
        // What a background command prints is not part of the output.
        let command = match command.strip_suffix('&') {
            Some(background) => format!("{background} > background.log 2>&1 &"),
            None => format!("{{ {command}; }} 2>&1"),
        };
        let mut shell = shell(&command);
        shell.current_dir(self.folder.path().join("data"));
        shell.envs(self.variables.iter().map(|(name, value)| (name, value)));
        let output = tokio::time::timeout(PATIENCE, shell.output()).await;
        let output = output.unwrap_or_else(|_| panic!("{command} still runs after {PATIENCE:?}")).unwrap();
        (output.status.success(), String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Runs what the story needs between two commands of a page.
    async fn prepare(&self, command: &str) -> Result<(), String> {
        let (well, said) = self.run(command).await;
        if well { Ok(()) } else { Err(format!("{command}: {said}")) }
    }

    /// Leaves partitions led by brokers other than their primaries, without any failure.
    async fn unbalance(&self) -> Result<(), String> {
        self.prepare("evenkeel drain 1 --wait && evenkeel undrain 1").await
    }

    /// Kills broker 1, which leads some partitions, and waits until others lead them. If these are not the
    /// brokers that the page expects, its next command says so, and the page is started again.
    async fn lose_broker_1(&self) -> Result<(), String> {
        self.prepare("kill -9 $(cat broker-1.pid)").await?;
        wait_until("others to lead what broker 1 led", async || {
            let (_, said) = self.run("evenkeel status").await;
            let are_led = said.contains("not reachable: broker 1") && !said.contains("have no leader");
            if are_led { Ok(()) } else { Err(said) }
        })
        .await;
        Ok(())
    }

    /// Runs a command of a page, which must answer as the page says. A command that only reads may be
    /// repeated.
    async fn try_out(&self, shown: &Shown) -> Result<(), String> {
        let Shown { page, command, output } = shown;
        let expected: Vec<String> = output.iter().map(|line| self.as_here(line)).collect();
        let attempt = async || {
            let (well, said) = self.run(command).await;
            let failure = expected.iter().any(|line| line.starts_with("error: "));
            let missing = missing(&expected, &said);
            if well != failure && missing.is_none() {
                return Ok(());
            }
            // What has happened to this cluster so far.
            let (_, before) = self.run("evenkeel rebalance history; evenkeel audit; evenkeel status").await;
            Err(format!(
                "{page}: $ {command}\nsucceeded: {well}, missing: {missing:?}, said:\n{said}\n{before}"
            ))
        };
        // On a busy machine one ownership rebalance may leave something for the next: a partition whose new
        // leader has to catch up first stays where it is.
        let until_nothing_is_left =
            expected.iter().any(|line| line.contains("No configs found for rebalance."));
        let may_look_again = only_looks(command) || until_nothing_is_left;
        let deadline = Instant::now() + LOOKING_MAX;
        loop {
            let tried = attempt().await;
            if tried.is_ok() || !may_look_again || Instant::now() >= deadline {
                return tried;
            }
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
    }
}

/// Runs a page's story on its own cluster, and again on a new one if it did not go as shown.
async fn goes_as_shown(story: impl AsyncFn(&Tour) -> Result<(), String>) {
    begin_again(async || {
        let tour = Tour::start().await;
        story(&tour).await
    })
    .await;
}

impl Drop for Tour {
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

fn only_looks(command: &str) -> bool {
    let looks =
        ["evenkeel status", "evenkeel get", "evenkeel rebalance --dry-run", "curl -s localhost", "curl -s '"];
    looks.iter().any(|look| command.starts_with(look))
}

fn is_left_out(command: &str) -> bool {
    LEFT_OUT.iter().any(|(begin, _)| command.starts_with(begin)) && !command.contains("broker-1.pid")
}

/// The first expected line that is missing from the output.
fn missing<'a>(expected: &'a [String], said: &str) -> Option<&'a str> {
    let mut lines = said.lines().map(as_on_a_terminal).map(|line| skeleton(&line));
    for line in expected.iter().filter(|line| !line.is_empty() && *line != "…") {
        let found = if line.contains("{\"") {
            let (wanted, there) = (fields(line), fields(said));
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
    let (mut told, mut word) = (String::new(), String::new());
    for c in line.chars().chain([' ']) {
        if of_word(c) {
            word.push(c);
            continue;
        }
        let varies = word.contains(|c: char| c.is_ascii_digit())
            && word.chars().all(|c| c.is_ascii_hexdigit() || ".:-TZ".contains(c));
        told.push_str(if varies { "#" } else { &word });
        word.clear();
        told.push(if frame(c) { ' ' } else { c });
    }
    told.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// The names of the fields in JSON that may have been truncated.
fn fields(text: &str) -> BTreeSet<String> {
    let quoted: Vec<&str> = text.split('"').collect();
    let names = quoted.windows(2).skip(1).step_by(2).filter(|pair| pair[1].starts_with(':'));
    names.map(|pair| skeleton(pair[0])).collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl"]
async fn the_readmes_tour_goes_as_it_says() {
    require("curl", "curl");
    goes_as_shown(async |tour| {
        let mut run = 0;
        for shown in shown_in("README.md").iter().filter(|shown| !is_left_out(&shown.command)) {
            match shown.command.as_str() {
                // Of the two possible leaders of partition 5, the one that the page shows.
                command if command.starts_with("curl -s localhost:9610") => {
                    tour.prepare("evenkeel partitions transfer 5 --to 0").await?;
                }
                // The page's reader has seen the lag disappear.
                command if command.starts_with("curl -i -X POST") => {
                    tour.prepare("evenkeel probe restart 1 --wait --recovered").await?;
                }
                _ => {}
            }
            tour.try_out(shown).await?;
            run += 1;
        }
        assert!(run > 10, "only {run} commands were run");
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_the_page_on_operations_shows_goes_as_it_says() {
    goes_as_shown(async |tour| {
        for shown in shown_in("docs/operations.md").iter().filter(|shown| !is_left_out(&shown.command)) {
            match shown.command.as_str() {
                "evenkeel status" => tour.lose_broker_1().await?,
                "evenkeel rebalance --dry-run" => {
                    tour.prepare("evenkeel broker --config broker-1.toml --pid-file broker-1.pid &").await?;
                    tour.prepare("evenkeel probe restart 1 --wait --recovered").await?;
                    // The page shows the second run.
                    tour.prepare("evenkeel rebalance").await?;
                    tour.unbalance().await?;
                }
                _ => {}
            }
            tour.try_out(shown).await?;
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_the_pages_on_settings_and_on_trouble_show_goes_as_they_say() {
    goes_as_shown(async |tour| {
        let pages = ["docs/configuration.md", "docs/troubleshooting.md"].map(shown_in);
        for shown in pages.iter().flatten() {
            match shown.command.as_str() {
                "evenkeel rebalance" => tour.lose_broker_1().await?,
                command if command.starts_with("evenkeel broker rebuild") => {
                    tour.prepare("evenkeel broker --config broker-1.toml --pid-file broker-1.pid &").await?;
                    tour.prepare("evenkeel probe restart 0 --wait").await?;
                    // Until the process has ended and has been waited for, the folder belongs to it.
                    tour.prepare(
                        "p=$(cat broker-0.pid); kill -9 $p; while kill -0 $p 2>&-; do sleep 0.01; done",
                    )
                    .await?;
                }
                _ => {}
            }
            tour.try_out(shown).await?;
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl"]
async fn what_the_page_on_the_api_shows_goes_as_it_says() {
    require("curl", "curl");
    goes_as_shown(async |tour| {
        tour.prepare("evenkeel pause").await?;
        for shown in shown_in("docs/api.md").iter().filter(|shown| !is_left_out(&shown.command)) {
            match shown.command.as_str() {
                command if command.contains("/records/lights/kitchen --data-binary") => {
                    tour.prepare("evenkeel resume").await?;
                }
                "curl -s localhost:8080/cluster/v2/rebalance/2" => {
                    tour.unbalance().await?;
                    tour.prepare("evenkeel rebalance").await?;
                }
                _ if shown.output[0].contains("previous_configs_count") => {
                    tour.prepare("for i in 1 2 3 4 5 6 7 8 9; do evenkeel put order-$i paid; done").await?;
                    tour.unbalance().await?;
                }
                "curl -i -X POST localhost:9600/actuator/rebalance" => {
                    tour.prepare("evenkeel resume").await?;
                    tour.unbalance().await?;
                }
                _ => {}
            }
            tour.try_out(shown).await?;
        }
        Ok(())
    })
    .await;
}

/// Commands in runbooks that are meant for the operator's machines, by their beginning.
const OF_THE_MACHINE: [&str; 10] = [
    "systemctl ",
    "journalctl ",
    "iostat ",
    "du -sh /var/lib/",
    "kubectl ",
    "helm upgrade ",
    // tests/cluster/divergence.rs has a replica to rebuild.
    "evenkeel broker rebuild --config /etc/",
    // Would be remembered for whoever runs the tests.
    "evenkeel context ",
    // tests/cluster/security.rs has certificates to inspect.
    "evenkeel tls inspect /etc/",
    "evenkeel tls inspect broker-",
];

/// What a page says to run in a shell, without remarks.
fn told_in(page: &str) -> Vec<String> {
    let text = page_text(page).replace("\\\n", "");
    let blocks =
        parts(&text).filter(|(is_code, _)| *is_code).filter_map(|(_, part)| part.strip_prefix("sh\n"));
    let lines =
        blocks.flat_map(str::lines).map(|line| line.split(" #").next().unwrap_or(line).trim().to_owned());
    lines.filter(|line| !line.is_empty()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn what_the_runbooks_tell_to_do_can_be_done() {
    let tour = Tour::start().await;
    tour.prepare("evenkeel put old/record x").await.unwrap();
    let mut run = 0;
    for page in runbooks() {
        for command in told_in(&page) {
            if OF_THE_MACHINE.iter().any(|begin| command.starts_with(begin)) {
                continue;
            }
            // What the previous page started may still be under way.
            let what = format!("{page}: {command}");
            wait_until(&what, async || {
                let (well, said) = tour.run(&command).await;
                if well { Ok(()) } else { Err(said) }
            })
            .await;
            run += 1;
        }
    }
    assert!(run > 15, "only {run} commands were run");
}

/// The pages about alerts, in order.
fn runbooks() -> Vec<String> {
    pages_in("docs/runbooks")
}

fn pages_in(folder: &str) -> Vec<String> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(folder);
    let names =
        std::fs::read_dir(path).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mut pages: Vec<String> =
        names.filter(|name| name.ends_with(".md")).map(|name| format!("{folder}/{name}")).collect();
    pages.sort();
    pages
}

/// Otherwise they are refused before anything is sent.
#[test]
fn commands_that_send_a_token_to_another_machine_encrypt_it() {
    for folder in ["docs", "docs/runbooks"] {
        let mut seen = 0;
        for page in pages_in(folder) {
            let text = page_text(&page);
            let elsewhere = |line: &&str| line.contains("--token-file ") && line.contains("example.net");
            for line in text.lines().filter(elsewhere) {
                assert!(line.contains("--ca "), "{page}: no --ca in {line}");
                seen += 1;
            }
        }
        assert!(seen > 0, "{folder} does not say how to reach a cluster that asks for a token");
    }
}

#[test]
fn whatever_is_exhausted_has_its_row_in_the_page_on_trouble() {
    let (api, trouble) = (page_text("docs/api.md"), page_text("docs/troubleshooting.md"));
    let rows = api.lines().filter_map(|line| line.strip_prefix("| `RESOURCE_EXHAUSTED` | `"));
    let reasons: Vec<&str> = rows.flat_map(|row| row.split("` |").next().unwrap().split("`, `")).collect();
    assert!(reasons.len() > 9, "{reasons:?}");
    for reason in reasons {
        assert!(trouble.contains(&format!("\n| `{reason}` | ")), "{reason} is missing");
    }
}

/// From the page on security: what an operator sets up once, and renews.
#[tokio::test(flavor = "multi_thread")]
async fn certificates_and_tokens_are_made_as_the_page_on_security_says() {
    let folder = tempfile::tempdir().unwrap();
    let mut made = 0;
    for command in told_in("docs/security.md") {
        let makes = ["evenkeel tls init", "evenkeel tls issue", "evenkeel token"];
        if !makes.iter().any(|begin| command.starts_with(begin)) {
            continue;
        }
        let output = tokio::time::timeout(PATIENCE, shell(&command).current_dir(&folder).output()).await;
        let output = output.unwrap().unwrap();
        assert!(output.status.success(), "{command}: {output:?}");
        made += 1;
    }
    assert_eq!(made, 4);
    for file in ["ca/ca.crt", "ca/broker-0.crt", "ca/broker-0.key", "app.token", "ops.token", "tokens"] {
        assert!(folder.path().join(file).exists(), "{file}");
    }
}

#[test]
fn what_varies_is_any_other_and_every_other_word_must_be_there() {
    assert_eq!(skeleton("│ 1 ┆ LEADER (3)  ┆ 127.0.0.1:26510 │"), "# # LEADER (#)");
    assert_eq!(skeleton("plan f1b42f7de36374cd, p50 3.43 ms"), "plan #, p50 # ms");
    assert_eq!(skeleton("╭────┬───╮"), "");
    let expected = ["a 1".to_owned(), "…".to_owned(), r#"{"b":1,"c":{"d":2}}"#.to_owned()];
    assert_eq!(missing(&expected, "x\na 2\n{\"b\":5,\"c\":{\"d\":6}}"), None);
    assert_eq!(missing(&expected, "x\na 2\n{\"b\":5}"), Some(expected[2].as_str()));
    assert_eq!(missing(&expected, "{\"b\":5,\"c\":{\"d\":6},\"e\":0}\na 2"), Some(expected[2].as_str()));
    assert_eq!(missing(&[r#"{"b":1,…}"#.to_owned()], r#"{"a":0,"b":1}"#), None);
}
