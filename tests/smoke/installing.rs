//! The install page's commands for bundles, with loopback addresses for machines and `--root` in place of ssh and systemd.

use std::path::PathBuf;

use evenkeel_admin::client::contexts::Contexts;
use evenkeel_harness::{
    Load, Process, RELAXED_LEASE, WAIT_TIMEOUT, reserve_ports, shell, shell_commands, slot, wait_until,
};
use http::Method;
use rustix::process::Signal;
use tempfile::TempDir;

const PAGE: &str = "docs/operations/install.md";

struct Site {
    folder: TempDir,
    network: [u8; 2],
    /// The broker's, monitoring, gRPC and API ports. A program that has a default one on all addresses has it on ours too.
    ports: [u16; 4],
    brokers: Vec<Process>,
}

impl Site {
    fn new() -> Self {
        Self {
            folder: tempfile::tempdir().unwrap(),
            network: [rand::random_range(1..255), rand::random()],
            ports: reserve_ports(),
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

    /// The flags that select one machine's gateway.
    fn through(&self, node: usize) -> String {
        let (host, [_, _, gateway, api]) = (self.host(node), self.ports);
        format!("--gateway {host}:{gateway} --api {host}:{api}")
    }

    /// Follows the page's first five commands, but with free ports.
    async fn install(&mut self) {
        let (page, [broker, monitoring, gateway, api]) = (shell_commands(PAGE), self.ports);
        self.run(&page[0]).await.unwrap();
        let ports = format!(
            "network = {{ port = {broker}, monitoring_port = {monitoring} }}\n\
             gateway = {{ port = {gateway}, api_port = {api} }}\n"
        );
        std::fs::write(self.path("prod/settings.toml"), ports).unwrap();
        self.run("evenkeel init prod --refresh").await.unwrap();
        self.follow(&page[1..5]).await;
    }

    async fn follow(&mut self, lines: &[String]) {
        for line in lines {
            let Some((_, install)) = line.split_once(" sudo /usr/local/bin/") else {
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
    let (mut site, page) = (Site::new(), shell_commands(PAGE));
    site.install().await;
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
        let actuator = format!("https://{}:{}/actuator", site.host(node), site.ports[1]);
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
    // The cluster remembers a revocation that its files have forgotten, and `install` writes it down again.
    let tokens = "machine-1/etc/evenkeel/tokens";
    site.run(&format!("sed -i 's/^prometheus /# &/' {tokens}")).await.unwrap();
    site.until("grep -E '[0-9a-f]{64}' machine-1/var/lib/evenkeel/broker/revoked-tokens.json").await;
    let install = "evenkeel install --root machine-1 prod/broker-1.tar";
    site.run(&format!("cp prod/tokens {tokens} && {install} && grep '^# prometheus ' {tokens}"))
        .await
        .unwrap();
    assert_eq!(site.until(&format!("evenkeel get greeting {}", site.through(3))).await.trim(), "hello");
    site.brokers[0].signal(Signal::TERM);
    assert!(site.brokers[0].ended().await.success());
    // The context does not learn of this.
    site.until("evenkeel cluster decommission 0").await;
    let (host, [_, monitoring, _, api]) = (site.host(1), site.ports);
    let doctor = format!("evenkeel doctor -o json --api {host}:{api} --monitoring {host}:{monitoring}");
    assert!(site.until(&doctor).await.contains("evenkeel init DIR --remove"));
    let ledger = load.stop().await;
    ledger.assert_no_failures();
    ledger.check(&client).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_first_machine_gets_a_continuous_backup() {
    let site = Site::new();
    let follows = async |node| site.run(&format!("grep -a -q followed prod/broker-{node}.tar")).await.is_ok();
    site.run("evenkeel init prod --host a.example.net,b.example.net --backup follow").await.unwrap();
    assert!(follows(0).await && !follows(1).await);
    let printed = site.run("evenkeel init prod --backup scheduled 2>&1").await.unwrap();
    assert!(
        printed.contains("evenkeel backup forget /var/backups/evenkeel") && !follows(0).await,
        "{printed}"
    );
    site.run("evenkeel init prod --backup off && ! grep -x '.backup.' prod/cluster.toml").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn emptied_machines_wait_for_the_one_with_data() {
    let _slot = slot().await;
    let mut site = Site::new();
    site.install().await;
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
    site.install().await;
    site.until("test -s machine-2/etc/evenkeel/cluster.pin && evenkeel put greeting hello").await;
    site.brokers[2].kill();
    let other = evenkeel_protocol::ClusterUuid::random();
    site.run(&format!("rm -r machine-2/var && echo {other} > machine-2/etc/evenkeel/cluster.pin"))
        .await
        .unwrap();
    site.brokers[2].restart();
    site.until(&format!("evenkeel health {} 2>&1 | grep {other}", site.through(2))).await;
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
        ("evenkeel init one --remove z", "is no machine of one"),
        ("evenkeel init one --replace x --with x", "cannot replace itself"),
        ("evenkeel token add one app --role read", "has a valid token"),
        ("evenkeel token revoke one nobody", "there is no token"),
        ("evenkeel tls renew one --continue", "begin with --new-ca"),
        ("evenkeel install --root 'a b' one/broker-1.tar", "belongs to broker 0"),
        ("head -c 3000 one/broker-1.tar | evenkeel install --root two -", "give a broker-N.tar"),
        (&format!("sed -i '/^name/s/one/uno/' one/cluster.toml && {install}"), "cannot be renamed"),
    ] {
        let refused = site.run(line).await.unwrap_err();
        assert!(refused.contains(expected), "{refused}");
    }
    assert!(!site.path("two").exists());
    assert_eq!(site.run("cat 'a b/etc/evenkeel/tokens'").await.unwrap(), "# none\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn bundles_follow_the_folder() {
    let site = Site::new();
    let install = "evenkeel install --root m - < one/broker-0.tar";
    for line in [
        "evenkeel init one --host x,y && cp one/broker-0.tar old.tar && cp -r one reverted",
        install,
        "evenkeel tls issue one broker-0 --role broker --replace && evenkeel token revoke one app",
        &format!(
            "{install} && cmp one/broker-0.crt m/etc/evenkeel/broker.crt && grep '^# app ' m/etc/evenkeel/tokens"
        ),
        "sed -i 's/^prometheus /# &/' one/tokens && evenkeel install --root n one/broker-1.tar",
        "grep '^# prometheus ' n/etc/evenkeel/tokens",
        "cp one/operator.token before && evenkeel token revoke one operator && ! cmp before one/operator.token",
        &format!("truncate -s 99 m/etc/evenkeel/ca.crt && {install} && cmp one/ca.crt m/etc/evenkeel/ca.crt"),
        "evenkeel tls issue one gateway --role gateway --host g && evenkeel tls renew one --new-ca",
        &format!("{install} && evenkeel tls renew one --continue && {install}"),
        "evenkeel tls renew one --continue 2>&1 | grep 'has issued the certificates of gateway'",
        "evenkeel tls issue one gateway --role gateway --replace && evenkeel tls renew one --continue",
        &format!("{install} && cmp one/ca.crt m/etc/evenkeel/ca.crt && test $(grep -c BEGIN one/ca.crt) = 1"),
        "evenkeel install --root m old.tar 2>&1 | grep 'is older than'",
        "cp one/history reverted && evenkeel install --root m reverted/broker-0.tar 2>&1 | grep 'undo that revert'",
    ] {
        site.run(line).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_folder_and_a_machine_of_0_4_are_adopted() {
    let site = Site::new();
    for line in [
        // What release 0.4.0 wrote.
        "evenkeel init one --host x,y --partitions 5 && evenkeel init one --add z && mkdir t && tar -xf one/broker-0.tar -C t",
        "sed -i '/pin_file/d; /^backup /d' t/broker.toml t/tokens one/tokens",
        "tar -cf old.tar -C t ca.crt broker.crt broker.key tokens broker.toml && cp old.tar one/broker-0.tar",
        "printf 'name = \"one\"\\nhosts = [\"x\", \"y\", \"z\"]\\n' > one/cluster.toml",
        "rm -r one/history one/settings.toml one/backup.token one/prometheus one/.git*",
        "evenkeel install --root m old.tar && rm m/etc/evenkeel/installed.json m/etc/evenkeel/cluster.pin",
        // What its operator did.
        "cd m/etc/evenkeel && printf '[raft]\\nlease = \"3s\"\\n' >> broker.toml && sed -i 's/^app /# &/' tokens",
        "evenkeel token own --role read --out own.token >> m/etc/evenkeel/tokens",
        "echo 'cluster.zone = \"east\"' > one/settings.toml && evenkeel token add one new --role read",
        "evenkeel install --root m - < one/broker-0.tar",
        "grep -Fx '*.key' one/.gitignore",
        "tar -xOf one/broker-2.tar broker.toml | grep '^join = '",
    ] {
        site.run(line).await.unwrap();
    }
    let files = site.run("cd m/etc/evenkeel && cat broker.toml tokens").await.unwrap();
    for kept in [
        "partitions = 5",
        "lease = \"3s\"",
        "zone = \"east\"",
        "pin_file",
        "\n# app ",
        "\nown read",
        "\nnew read",
    ] {
        assert!(files.contains(kept), "{kept} is not in {files}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_start_over_may_change_the_partitions() {
    let site = Site::new();
    for line in [
        "evenkeel init one --host a.example.net --partitions 5",
        "evenkeel init one --start-over --partitions 10 | grep 'with 10 partitions'",
        "tar -xOf one/broker-0.tar broker.toml | grep 'partitions = 10'",
        "evenkeel init one --start-over | grep 'return to cluster one before.* before-one-2 .*cluster one-2 .* before-one-3)'",
        // The way back leads to the folder as it was last, not as it was before an earlier start over.
        "cp one/before-one-2/* one && evenkeel init one --backup off && cp one/cluster.toml one/broker-0.key .",
        "evenkeel init one --start-over && cmp cluster.toml one/before-one-2/cluster.toml",
        "cmp broker-0.key one/before-one-2/broker-0.key",
    ] {
        site.run(line).await.unwrap();
    }
    let refusal = site.run("evenkeel init one --backup off --partitions 20").await.unwrap_err();
    assert!(refusal.contains("evenkeel cluster set-partitions 20"), "{refusal}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_over_keeps_each_machines_settings_and_names_its_own_cluster() {
    let site = Site::new();
    let script = r#"evenkeel init prod --host a.example.net,b.example.net,c.example.net
        echo 'data.directory = "/srv/all"' >> prod/settings.toml
        echo 'data.directory = "/srv/b"' > prod/settings-1.toml
        echo 'data.directory = "/srv/c"' > prod/settings-2.toml
        evenkeel init prod --start-over --host c.example.net,d.example.net,a.example.net > said 2>&1
        grep 'lacks b.example.net' said && grep 'data-directory /srv/all' said
        tar -xOf prod/broker-0.tar broker.toml | grep /srv/c
        cp prod/before-prod-2/* prod && evenkeel init prod --refresh
        tar -xOf prod/broker-0.tar broker.toml | grep /srv/all
        mkdir us && cp -r prod us
        evenkeel init us/prod --start-over | grep 'restore .* --gateway a.example.net.* --ca us/prod/ca.crt'"#;
    for line in script.lines() {
        site.run(line).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs git"]
async fn copies_in_git_are_reverted_and_merged() {
    let site = Site::new();
    let prelude = r#"git() { command git -c user.name=Ann -c user.email=ann@example.net "$@"; }
        commit() { git -C $1 add . && git -C $1 commit -qm Change; }
        clone() { git clone -q $1 $2 && cp -p ann/broker-0.key ann/*.token $2; }
        deploy() { evenkeel init $1 --refresh && evenkeel install --root m $1/broker-0.tar; }
        has() { grep -q "$1" m/etc/evenkeel/broker.toml m/etc/evenkeel/tokens; }"#;
    for line in [
        "git init -q ann && (cd ann && evenkeel init . --host a.example.net && test -f cluster.toml)",
        "cp ann/backup.token ann/backup.token.old && cp ann/ca.key ann/ca.key~",
        "deploy ann && commit ann && ! git -C ann grep -e 'PRIVATE KEY' -e $(cat ann/backup.token) -e $(cat ann/prometheus.token)",
        // A revert, in a copy that has never deployed. The copy that it overtakes is refused.
        "echo 'cluster.zone = \"east\"' >> ann/settings.toml && deploy ann && commit ann && has east",
        "clone ann bob && git -C bob revert --no-edit HEAD && deploy bob && commit bob && ! has east",
        "deploy ann 2>&1 | grep 'is older than' && ! has east",
        // Both change the last lines of `tokens` and `history`, and merge.
        "git -C ann pull -q --no-rebase ../bob && evenkeel token add ann old --role read && deploy ann && commit ann",
        "git -C bob pull -q --no-rebase ../ann && evenkeel token add bob new --role read && deploy bob && commit bob",
        "evenkeel token revoke ann old && commit ann && deploy ann 2>&1 | grep 'is older than'",
        "! git -C ann pull -q --no-rebase ../bob && test $(git -C ann diff --name-only --diff-filter=U) = tokens",
        "sed -i '/^[<=>]/d' ann/tokens && deploy ann 2>&1 | grep 'both with # and without'",
        "sed -i '/^old /d' ann/tokens && deploy ann && commit ann && has '^new ' && has '^# old ' && ! has '^old '",
        // A branch from before the last deployment, in the copy that has made it.
        "git -C ann checkout -qb idea HEAD~2 && deploy ann 2>&1 | grep 'is older than' && git -C ann checkout -qf -",
        // A mistake that was deployed and never committed.
        "echo 'cluster.zone = \"west\"' >> ann/settings.toml && deploy ann && git -C ann checkout . && deploy ann && ! has west",
        // A pipeline deploys each commit from a new clone, and pushes nothing.
        "echo 'cluster.zone = \"north\"' >> ann/settings.toml && commit ann && clone ann job-1 && deploy job-1",
        "sed -i s/north/south/ ann/settings.toml && commit ann && clone ann job-2 && deploy job-2 && has south",
        // Nothing is left from which the history could be made again.
        "rm -rf ann/.git ann/history ann/*.tar && evenkeel token add ann last --role read && deploy ann && has '^last '",
        "evenkeel tls renew ann && cp ann/broker-0.key job-2 && deploy job-2 2>&1 | grep 'is not the key of broker-0.crt'",
        // The remedy for a lost copy brings no revoked token back.
        "deploy bob 2>&1 | grep -oE '[0-9a-f]{16}-[0-9]+' > entry && cat entry >> bob/history && deploy bob && ! has south && ! has '^old '",
        // A new file that `commit -a` has left out.
        "echo 'cluster.zone = \"up\"' > bob/settings-0.toml && deploy bob && git -C bob commit -qam Zone",
        "clone bob job-3 && deploy job-3 2>&1 | grep 'settings-0.toml: is in use'",
        // Once git has it, the next change forgets that, and even a shallow clone accepts its deletion.
        "commit bob && deploy bob && git -C bob diff --exit-code cluster.toml",
        "echo '# A change' >> bob/settings.toml && deploy bob && rm bob/settings-0.toml && commit bob",
        "git clone -q --depth 1 file://$PWD/bob job-4 && cp -p bob/*.key bob/*.token job-4 && deploy job-4 && ! has zone",
    ] {
        site.run(&format!("{prelude}\n{line}")).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_final_is_inferred() {
    let site = Site::new();
    let (install, data) = ("evenkeel install --root m one/broker-0.tar", "m/var/lib/evenkeel/broker");
    for line in [
        &format!("evenkeel init one --host a.example.net && {install} && cp one/tokens one/operator.token ."),
        &format!(
            ": > one/tokens; {install} 2>&1 | grep 'lacks the token' && cmp operator.token one/operator.token"
        ),
        &format!(
            "sed 's|^backup .*|& read=app/|' tokens > one/tokens; {install} 2>&1 | grep 'too few rights'"
        ),
        &format!(
            "grep -v '^app ' tokens > one/tokens && {install} && ! grep 'app write' m/etc/evenkeel/tokens"
        ),
        "evenkeel token add one app --role read 2>&1 | grep 'may still be needed'",
        "sed -i 's/^keep = 7/keep = 90/' one/cluster.toml && evenkeel init one --backup off",
        "evenkeel init one --backup scheduled && grep -A 5 -Fx '[backup]' one/cluster.toml | grep 'keep = 90'",
        &format!("cp tokens one && {install} && grep '^app ' m/etc/evenkeel/tokens"),
        "mv one/app.token old.token && evenkeel token add one app --role write",
        "evenkeel token revoke one app 2> refusal; test $? = 2 && ! grep '^#' one/tokens",
        "$(grep -m 1 '^ *evenkeel token revoke' refusal) && grep \"^# app .*$(sha256sum < old.token | cut -c -64)\" one/tokens && grep '^app ' one/tokens",
        &format!("mkdir -p {data}/log {data}/backups {data}/replaced-1"),
        &format!("evenkeel uninstall --root m --delete-data 2>&1 | grep 'deleting .*{data}/log'"),
        &format!("test \"$(ls {data} | xargs)\" = 'backups replaced-1'"),
    ] {
        site.run(line).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replacement_has_the_zone_and_ports_of_its_predecessor() {
    let site = Site::new();
    for line in [
        "evenkeel init one --host a.example.net,b.example.net",
        r#"printf 'cluster.zone = "east"\n[network]\nhost = "a.example.net"\nport = 7001\nmonitoring_port = 7002' > one/settings-0.toml"#,
        "evenkeel init one --replace a.example.net --with c.example.net && tar -xf one/broker-2.tar broker.toml",
        r#"grep 'zone = "east"' broker.toml && grep '^host = "c.example.net"' broker.toml && grep a.example.net:7001 broker.toml"#,
        "touch one/settings-c.toml; evenkeel deploy one --ssh false 2>&1 | grep 'applies to no machine' > notes",
        "test $(wc -l < notes) = 1 && grep 'settings-c.toml.* 2 for c.example.net' notes",
        "stat -c %a one/settings-2.toml | grep -x 600",
        "grep c.example.net:7002 one/prometheus/prometheus.yml && grep c.example.net:7002 evenkeel/contexts.toml",
    ] {
        site.run(line).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn edits_are_installed_without_the_key_of_the_ca() {
    let site = Site::new();
    let install = "evenkeel install --root m one/broker-0.tar";
    for line in [
        &format!("evenkeel init one --host a.example.net && rm one/ca.key && {install}"),
        "echo 'cluster.zone = \"east\"' >> one/settings.toml",
        // A bad line beside a revocation on the machine.
        "sed -i 's/^app /# &/; s/^prometheus read/prometheus raed/' m/etc/evenkeel/tokens",
        install,
        "cd m/etc/evenkeel && grep east broker.toml && grep '^# app ' tokens && grep '^prometheus read' tokens",
    ] {
        site.run(line).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_copy_takes_a_setting_back_once_that_is_confirmed() {
    let site = Site::new();
    let install = "evenkeel install --root m one/broker-0.tar";
    let has_setting = "grep east m/etc/evenkeel/broker.toml";
    for line in [
        format!("evenkeel init one --host a.example.net && {install} && cp -a one old"),
        format!("echo 'cluster.zone = \"east\"' >> one/settings.toml && {install}"),
        format!("rm -r one && mv old one && ! {install} 2> refusal && {has_setting}"),
        format!("grep -oE '[0-9a-f]{{16}}-[0-9]+' refusal >> one/history && {install} && ! {has_setting}"),
    ] {
        site.run(&line).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_ca_whose_key_is_lost_is_taken_back() {
    let site = Site::new();
    let install = "evenkeel install --root m one/broker-0.tar";
    for line in [
        "evenkeel init one --host a.example.net && cp one/ca.crt one/cluster.toml .",
        "evenkeel tls renew one --new-ca | grep one/next-ca/ca.key && rm one/next-ca/ca.key",
        install,
        "evenkeel deploy one --dry-run --ssh false 2>&1 | grep 'next-ca/ca.key: is missing'",
        "evenkeel init own --host b.example.net && cat own/ca.crt >> m/etc/evenkeel/ca.crt",
        "cp ca.crt cluster.toml one",
        install,
        "cat ca.crt own/ca.crt | cmp - m/etc/evenkeel/ca.crt",
    ] {
        site.run(line).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reverted_host_leaves_the_context() {
    let site = Site::new();
    for line in [
        "evenkeel init one --host a.example.net && cp one/cluster.toml .",
        "evenkeel init one --add b.example.net && grep -F b.example.net evenkeel/contexts.toml",
        "cp cluster.toml one && evenkeel init one --refresh && ! grep -F b.example.net evenkeel/contexts.toml",
    ] {
        site.run(line).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn init_keeps_comments_and_refuses_a_schedule_of_cron() {
    let site = Site::new();
    site.run("evenkeel init one --host a.example.net").await.unwrap();
    site.run("sed -i 's/^hosts = .*/& # rack 1/; s/^keep = .*/# for the audit\\n&/' one/cluster.toml")
        .await
        .unwrap();
    let text = site.run("evenkeel init one --add b.example.net && cat one/cluster.toml").await.unwrap();
    assert!(text.contains(".2\"] # rack 1\n") && text.contains("# for the audit\nkeep = 7\n"), "{text}");
    site.run("sed -i 's/^schedule = .*/schedule = \"0 2 * * *\"/' one/cluster.toml").await.unwrap();
    let refusal = site.run("evenkeel init one --refresh").await.unwrap_err();
    assert!(refusal.contains("not a schedule of cron"), "{refusal}");
}
