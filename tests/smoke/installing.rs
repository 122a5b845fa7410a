//! The install page's own commands, with loopback addresses for machines and `--root` in place of ssh and systemd.

use std::path::PathBuf;

use evenkeel_admin::client::contexts::Contexts;
use evenkeel_harness::{Load, Process, RELAXED_LEASE, WAIT_TIMEOUT, shell, shell_commands, slot, wait_until};
use http::Method;
use rustix::process::Signal;
use tempfile::TempDir;

struct Site {
    folder: TempDir,
    network: [u8; 2],
    brokers: Vec<Process>,
}

impl Site {
    fn new() -> Self {
        Self {
            folder: tempfile::tempdir().unwrap(),
            network: [rand::random_range(1..255), rand::random()],
            brokers: Vec::new(),
        }
    }

    fn host(&self, node: usize) -> String {
        format!("127.{}.{}.{}", self.network[0], self.network[1], node + 1)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    async fn run(&self, line: &str) -> Result<String, String> {
        let line = ('a'..='d').enumerate().fold(line.to_owned(), |line, (node, name)| {
            line.replace(&format!("{name}.example.net"), &self.host(node))
        });
        let output =
            shell(&line).current_dir(&self.folder).env("XDG_CONFIG_HOME", self.folder.path()).output();
        let output = tokio::time::timeout(WAIT_TIMEOUT, output).await.unwrap().unwrap();
        if output.status.success() {
            Ok(String::from_utf8(output.stdout).unwrap())
        } else {
            Err(format!("{line}: {output:?}"))
        }
    }

    async fn until(&self, line: &str) -> String {
        wait_until(line, async || self.run(line).await).await
    }

    async fn follow(&mut self, lines: &[String]) {
        for line in lines {
            let Some((_, install)) = line.split_once(" sudo ") else {
                self.until(line).await;
                continue;
            };
            let root = format!("machine-{}", self.brokers.len());
            self.run(&format!("{install} --root {root}")).await.unwrap();
            let config = self.path(&format!("{root}/etc/evenkeel/broker.toml"));
            let words = [
                "broker",
                "--stop-with-stdin",
                "--raft-lease",
                RELAXED_LEASE,
                "--config",
                config.to_str().unwrap(),
            ];
            self.brokers.push(Process::start(&root, words, &self.path(&format!("{root}.log"))));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn five_commands_give_a_cluster_that_survives_each_process() {
    let _slot = slot().await;
    let (mut site, page) = (Site::new(), shell_commands("deploy/README.md"));
    site.follow(&page[..5]).await;
    assert_eq!(site.until("evenkeel get greeting").await.trim(), "hello");
    assert!(site.until("evenkeel health --wait-healthy").await.contains("cluster prod, context prod"));

    let connection =
        Contexts::read(&site.path("evenkeel/contexts.toml")).unwrap().contexts["prod"].connection();
    let (client, http) = (connection.client().await.unwrap(), connection.http().unwrap());
    let load = Load::with_retries(&client, 2);
    for node in 0..3 {
        site.brokers[node].kill();
        load.progress(100).await;
        site.brokers[node].restart();
        site.until(&format!("evenkeel probe restart {node} --wait --recovered")).await;
        let actuator = format!("https://{}:9600/actuator", site.host(node));
        site.until(&format!("evenkeel probe http {actuator}/health/gateway")).await;
        let posted = http.send(&Method::POST, &format!("{actuator}/rebalance"), None).await.unwrap();
        assert!(posted.status == 200 && posted.header("Rebalance-Status").is_some(), "{}", posted.text());
        let metrics = http.get(&format!("{actuator}/prometheus")).await.unwrap().text();
        let mut families: Vec<&str> =
            metrics.lines().filter_map(|line| line.strip_prefix("# TYPE ")).collect();
        families.sort_unstable();
        assert!(
            families.contains(&"atomix_role gauge")
                && families.contains(&"evenkeel_gateway_parked_requests gauge"),
            "{families:?}"
        );
        assert_eq!(families.windows(2).find(|pair| pair[0] == pair[1]), None);
    }
    site.follow(&page[5..8]).await;
    assert_eq!(site.until("evenkeel get greeting --gateway d.example.net").await.trim(), "hello");
    site.brokers[0].signal(Signal::TERM);
    assert!(site.brokers[0].ended().await.success());
    let ledger = load.stop().await;
    ledger.assert_no_failures();
    ledger.check(&client).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn emptied_machines_wait_for_the_one_with_data() {
    let _slot = slot().await;
    let mut site = Site::new();
    site.follow(&shell_commands("deploy/README.md")[..5]).await;
    for node in 0..3 {
        site.until(&format!("test -s machine-{node}/etc/evenkeel/cluster.pin")).await;
        let log = site.brokers[node].log();
        assert!(!log.contains("ERROR"), "a first start logs no error: {log}");
    }
    site.brokers.iter_mut().for_each(Process::kill);
    site.run("rm -r machine-0/var machine-1/var").await.unwrap();
    site.brokers[..2].iter_mut().for_each(Process::restart);
    site.until("evenkeel health 2>&1 | grep 'start the brokers that have data'").await;
    site.brokers[2].restart();
    site.until("evenkeel health 2>&1 | grep -e '--rely-on 2'").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pinned_machine_serves_no_other_cluster() {
    let _slot = slot().await;
    let mut site = Site::new();
    site.follow(&shell_commands("deploy/README.md")[..5]).await;
    site.until("test -s machine-2/etc/evenkeel/cluster.pin && evenkeel put greeting hello").await;
    site.brokers[2].kill();
    let other = evenkeel_protocol::ClusterUuid::random();
    site.run(&format!("rm -r machine-2/var && echo {other} > machine-2/etc/evenkeel/cluster.pin"))
        .await
        .unwrap();
    site.brokers[2].restart();
    site.until(&format!("evenkeel health --gateway c.example.net 2>&1 | grep {other}")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_overwritten() {
    let site = Site::new();
    let install = "evenkeel install --root 'a b' one/broker-0.tar";
    let revoke = "echo '# none' > 'a b/etc/evenkeel/tokens'";
    site.run(&format!("evenkeel init one --host x,y && {install} && {revoke} && {install}")).await.unwrap();
    for (line, expected) in [
        ("evenkeel init one --host z", "is not empty"),
        ("evenkeel init other/one --host z", "there is a context"),
        ("evenkeel init one --add y", "is broker 1 already"),
        ("evenkeel init two --host x --partitions 0", "cluster.partitions"),
        ("evenkeel init two --host x:1", "without a user"),
        ("evenkeel install --root 'a b' one/broker-1.tar", "belongs to broker 0"),
        ("head -c 3000 one/broker-1.tar | evenkeel install --root two -", "give a broker-N.tar"),
    ] {
        let refused = site.run(line).await.unwrap_err();
        assert!(refused.contains(expected), "{refused}");
    }
    assert!(!site.path("two").exists());
    assert_eq!(site.run("cat 'a b/etc/evenkeel/tokens'").await.unwrap(), "# none\n");
}
