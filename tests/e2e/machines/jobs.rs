//! Every job of `docs/operations/install.md`, by the page's own commands, through sshd and systemd and under load.

use std::process::Stdio;
use std::time::{Duration, SystemTime};

use evenkeel_admin::client::contexts::{Context, Contexts};
use evenkeel_harness::{Load, RELAXED_LEASE, page_text, parts, require, reserve_ports, slot, wait_until};
use serde_json::Value;

use super::site::Site;

const PAGE: &str = "docs/operations/install.md";
const DEPLOY: &str = "evenkeel deploy prod";

/// The commands in the row whose job has these words.
fn job(words: &str) -> Vec<String> {
    let page = page_text(PAGE);
    let mut rows = page.lines().filter_map(|line| line.strip_prefix("| ")?.split_once(" | "));
    let (_, commands) = rows.find(|(job, _)| job.contains(words)).unwrap();
    commands.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

async fn follow(site: &Site, words: &str) -> String {
    site.must(&job(words).join(" && ")).await
}

/// Returns the steps of its deployment.
async fn follow_with_interruptions(site: &Site, words: &str) -> String {
    let mut steps = Vec::new();
    for line in job(words) {
        match line.starts_with(DEPLOY) {
            true => steps.extend(site.interrupt_each_step(&line).await),
            false => drop(site.must(&line).await),
        }
    }
    steps.join("\n")
}

fn context(site: &Site) -> Context {
    Contexts::read(&site.path("evenkeel/contexts.toml")).unwrap().contexts["prod"].clone()
}

async fn pids(site: &Site, machines: &str) -> Vec<String> {
    let ask = |machine| site.on(machine, "sudo systemctl show --property=MainPID --value evenkeel-broker");
    futures::future::try_join_all(machines.chars().map(ask)).await.unwrap()
}

async fn accepts(site: &Site, machine: char, holder: &str) -> bool {
    let line = format!(
        "evenkeel get greeting --context prod --gateway {machine}.example.net --token-file prod/{holder}.token"
    );
    site.run(&line)
        .await
        .inspect_err(|refusal| assert!(refusal.contains("exit status: 4"), "{refusal}"))
        .is_ok()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, systemd, sshd, sudo, Prometheus and curl"]
async fn every_job_works_under_load() {
    require("prometheus", "prometheus");
    let _slot = slot().await;
    let mut site = Site::new();
    site.boot("abcde").await;
    let first = job("First write");
    let said = site.must(&format!("{} --partitions 3 2>&1", first[0])).await;
    assert!(said.contains("prod is now the current context"), "{said}");
    site.must(&format!("echo 'raft.lease = \"{RELAXED_LEASE}\"' >> prod/settings.toml")).await;
    site.interrupt_each_step(&first[1]).await;
    site.must(&first[2]).await;

    let app = Context { token_file: Some(site.path("prod/app.token")), ..context(&site) };
    let client = app.connection().client().await.unwrap();
    let load = Load::with_retries(&client, 1);
    Box::pin(bad_input_changes_nothing(&site)).await;
    site.must("sed -i 's/^every = .*/every = \"10s\"/' prod/cluster.toml").await;
    assert!(follow(&site, "Back up every minute").await.contains("evenkeel-backup-follow.service"));
    Box::pin(credentials_change_without_a_restart(&site)).await;
    Box::pin(the_actuator_rebalances(&site)).await;
    Box::pin(brokers_restart_in_turn(&site)).await;
    Box::pin(machines_come_and_go(&mut site)).await;
    Box::pin(prometheus_scrapes_the_members(&site)).await;
    load.progress(10).await;
    let ledger = load.stop().await;
    ledger.assert_no_failures();
    ledger.check(&client).await;
    Box::pin(a_backup_is_restored(&site)).await;
    Box::pin(uninstalling_keeps_the_data(&site)).await;
}

async fn bad_input_changes_nothing(site: &Site) {
    let snapshot =
        format!("cat prod/cluster.toml prod/history {}/etc/evenkeel/*.toml", site.disk('b').display());
    let before = (site.must(&snapshot).await, pids(site, "abc").await);
    let mut foreign = b"\x7fELF".to_vec();
    foreign.resize(18, 0);
    foreign.extend([if cfg!(target_arch = "aarch64") { 62 } else { 183 }, 0]);
    std::fs::write(site.path("foreign"), foreign).unwrap();
    site.refuses(&format!("{DEPLOY} --binary foreign"), "give a binary for it").await;
    site.refuses(
        &format!("{DEPLOY} --restart --ssh '{}'", site.ssh("guest")),
        "allow sudo without a password",
    )
    .await;
    site.refuses(
        &format!("echo 'raft.lese = 1' > prod/settings-1.toml; {DEPLOY}"),
        "did you mean raft.lease",
    )
    .await;
    site.refuses(
        &format!("echo 'data.directory = \"/var/x\"' > prod/settings-1.toml; {DEPLOY}"),
        "move that first",
    )
    .await;
    site.must("rm prod/settings-1.toml").await;
    site.refuses("evenkeel init other --host b.example.net && evenkeel deploy other", "belongs to broker 1")
        .await;
    site.refuses("evenkeel init prod --start-over", "serves all its partitions").await;
    assert_eq!(site.must(&format!("{DEPLOY} --restart --dry-run")).await.matches("for --restart").count(), 3);
    assert_eq!((site.must(&snapshot).await, pids(site, "abc").await), before);
}

async fn credentials_change_without_a_restart(site: &Site) {
    let before = pids(site, "abc").await;
    site.must("cp -r prod stale").await;
    follow(site, "Add a token").await;
    assert!(accepts(site, 'c', "shop").await);
    assert!(follow(site, "List the tokens").await.contains("shop"));
    site.refuses("evenkeel deploy stale", "is older than the installed one").await;
    assert!(follow(site, "Renew the certificates").await.contains("broker.crt"));
    follow_with_interruptions(site, "Replace the CA").await;
    for machine in "abc".chars() {
        let trusted = std::fs::read_to_string(site.disk(machine).join("etc/evenkeel/ca.crt")).unwrap();
        assert_eq!(trusted.matches("BEGIN").count(), 1);
        site.refuses(
            &format!("evenkeel tls inspect {machine}.example.net:26500 --ca stale/ca.crt"),
            "not trusted",
        )
        .await;
    }
    assert_eq!(pids(site, "abc").await, before);
}

async fn the_actuator_rebalances(site: &Site) {
    site.must("evenkeel drain 1 --wait --context prod && evenkeel undrain 1 --context prod").await;
    let response = follow(site, "through the actuator").await;
    let run = response.lines().find_map(|line| line.trim().strip_prefix("location: /cluster/v2/rebalance/"));
    let status = format!("evenkeel rebalance status {} --context prod --output json", run.expect(&response));
    let run = wait_until("the run to end", async || {
        let run: Value = site.run(&format!("{status} 2> /dev/null || true")).await?.parse().unwrap();
        if run["finishedAt"].is_null() { Err(run.to_string()) } else { Ok(run) }
    })
    .await;
    assert!(run["partitions"].as_array().unwrap().iter().any(|moved| moved["to"] == "1"), "{run}");
}

async fn brokers_restart_in_turn(site: &Site) {
    let before = pids(site, "abc").await;
    assert_eq!(follow_with_interruptions(site, "Rolling restart").await.matches("for --restart").count(), 3);
    assert!(pids(site, "abc").await.iter().zip(&before).all(|(now, before)| now != before));

    // No check foresees a drop-in that keeps the broker from starting.
    let before = pids(site, "ac").await;
    let drop_in = "/etc/systemd/system/evenkeel-broker.service.d";
    site.on('b', &format!("printf '[Service]\\nEnvironment=EVENKEEL_RAFT_LEASE=0s\\n' | sudo install -D -m 644 /dev/stdin {drop_in}/own.conf")).await.unwrap();
    site.refuses(
        &format!("echo 'transfer.lag_bytes_max = 3000000' > prod/settings-1.toml; {DEPLOY}"),
        "the broker has exited",
    )
    .await;
    site.on('b', &format!("sudo rm -r {drop_in}")).await.unwrap();
    site.on('b', "sudo sed -i s/3000000/4000000/ /etc/evenkeel/broker.toml").await.unwrap();
    let page = page_text(PAGE);
    std::fs::write(
        site.path("prod/settings-1.toml"),
        parts(&page).find_map(|(_, part)| part.strip_prefix("toml\n")).unwrap(),
    )
    .unwrap();
    follow(site, "Apply changed").await;
    let settings = site.on('b', "sudo cat /etc/evenkeel/broker.toml").await.unwrap();
    assert!(settings.contains("\"always\"") && settings.contains("4000000"), "{settings}");
    assert_eq!(pids(site, "ac").await, before);

    site.must("rm prod/settings-1.toml; mkdir old new; cp prod/evenkeel-* old/evenkeel; cp old/evenkeel new; echo >> new/evenkeel").await;
    for (words, binary) in [("Upgrade", "new/evenkeel"), ("Roll back", "old/evenkeel")] {
        site.must("rm -r stale; cp -r prod stale").await;
        assert_eq!(follow(site, words).await.matches("] restart").count(), 3);
        site.refuses("evenkeel token add stale late --role read && evenkeel deploy stale", "is older than")
            .await;
        for machine in "abc".chars() {
            site.must(&format!("cmp {binary} {}/local/bin/evenkeel", site.disk(machine).display())).await;
        }
    }
    // A release that has a cluster version of its own needs no hold to replace itself.
    site.must(
        "grep -q version_max prod/cluster.toml || sed -i '/^name/a version_max = \"0.9\"' prod/cluster.toml",
    )
    .await;
    follow(site, "Finalise").await;
    site.on('c', "sudo grep -c version_max /etc/evenkeel/broker.toml | grep -x 0").await.unwrap();
    site.must("evenkeel health --wait-healthy --balanced --context prod").await;
}

async fn machines_come_and_go(site: &mut Site) {
    follow(site, "Add a [machine]").await;
    site.power_off('a');
    site.refuses(&format!("{DEPLOY} --restart"), "cannot be reached").await;
    site.refuses(&job("Revoke a token").join(" && "), "the other machines have the revocation").await;
    assert!(!accepts(site, 'b', "shop").await);
    assert!(follow_with_interruptions(site, "Replace a machine").await.contains("decommission broker 0"));
    assert!(!accepts(site, 'e', "shop").await && accepts(site, 'e', "app").await);
    let removal = follow(site, "Remove a machine").await;
    assert!(removal.contains("completed") && !removal.contains("changeId"), "{removal}");
    assert_eq!(pids(site, "d").await, ["0\n"]);
    assert_eq!(context(site).gateway, ['b', 'c', 'e'].map(|machine| format!("{}:26500", site.host(machine))));

    site.boot("a").await;
    site.must(&format!("evenkeel init prod --add a.example.net && {DEPLOY}")).await;
    assert!(site.disk('a').join("var/lib/evenkeel/broker/replaced-1/identity.json").exists());

    site.power_off('c');
    std::fs::remove_dir_all(site.disk('c')).unwrap();
    site.boot("c").await;
    site.must(DEPLOY).await;
    assert!(!accepts(site, 'c', "shop").await && accepts(site, 'c', "app").await);
    site.must("evenkeel health --wait-healthy --context prod").await;
}

async fn prometheus_scrapes_the_members(site: &Site) {
    let [port] = reserve_ports();
    let line = format!("exec {} --web.listen-address 127.0.0.1:{port}", job("Monitor")[0]);
    let mut prometheus = site.shell(&line).stderr(Stdio::null()).spawn().unwrap();
    let query =
        format!("curl -s --noproxy '*' 'http://127.0.0.1:{port}/api/v1/query?query=sum(up)' | grep '\"4\"'");
    wait_until("four targets to be up", async || site.run(&query).await).await;
    prometheus.kill().await.unwrap();
}

async fn a_backup_is_restored(site: &Site) {
    site.on('c', "sudo systemctl is-active evenkeel-backup.timer && sudo systemctl start evenkeel-backup")
        .await
        .unwrap();
    site.must(&format!("evenkeel backup verify {}/var/backups/evenkeel", site.disk('c').display())).await;
    // The first machine was replaced, so this one runs the continuous backup.
    let chain = format!("{}/var/backups/evenkeel", site.disk('b').display());
    let until = humantime::format_rfc3339_millis(next_cut(site, &chain).await);
    site.must("evenkeel put greeting mistake --context prod").await;
    next_cut(site, &chain).await;
    site.must(&format!("cp -r {chain} backup")).await;
    for machine in "abce".chars() {
        site.on(
            machine,
            "sudo systemctl kill --signal=KILL evenkeel-broker; sudo systemctl stop evenkeel-broker",
        )
        .await
        .unwrap();
        site.on(machine, "sudo mv /var/lib/evenkeel/broker /var/lib/evenkeel/lost").await.unwrap();
    }
    site.refuses(DEPLOY, "--start-over").await;
    let restore: Vec<String> =
        job("Restore").iter().map(|line| line.replace(" /backup", " backup")).collect();
    site.must(&restore[0]).await;
    site.on('e', "sudo mv /var/lib/evenkeel/lost /var/lib/evenkeel/broker && sudo systemctl start --no-block evenkeel-broker").await.unwrap();
    site.refuses(&restore[1], "--move-data-aside").await;
    site.must(&format!("{} --move-data-aside && {} --until {until}", restore[1], restore[2])).await;
    assert!(site.disk('e').join("var/lib/evenkeel/broker/replaced-1/map.json").exists());
    assert!(site.must("evenkeel get greeting --context prod").await.contains("hello"));
    assert!(!site.must(&restore[3]).await.contains("untested"));
}

/// Waits for a cut that was asked for after this call, and returns its time.
async fn next_cut(site: &Site, chain: &str) -> SystemTime {
    let began = SystemTime::now();
    wait_until("the continuous backup's next cut", async || {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let report = site.run(&format!("evenkeel backup verify {chain} -o json 2> /dev/null")).await?;
        let report: Value = report.parse().unwrap();
        let chains = report["chains"].as_array().unwrap().iter();
        let mut cuts = chains.flat_map(|chain| chain["cuts"].as_array().unwrap());
        let time = |ms: &Value| SystemTime::UNIX_EPOCH + Duration::from_millis(ms.as_u64().unwrap_or(0));
        let cut = cuts.find(|cut| time(&cut["askedAtUnixMs"]) > began).ok_or_else(|| report.to_string())?;
        Ok(time(&cut["atUnixMs"]))
    })
    .await
}

async fn uninstalling_keeps_the_data(site: &Site) {
    let uninstall = &job("Uninstall")[0];
    site.on('b', uninstall).await.unwrap();
    assert_eq!(pids(site, "b").await, ["0\n"]);
    let exists = |path: &str| site.disk('b').join(path).exists();
    assert!(exists("var/lib/evenkeel/broker/map.json") && !exists("etc/evenkeel/broker.key"));
    assert!(
        !exists("etc/systemd/system/evenkeel-broker.service")
            && !exists("etc/systemd/system/evenkeel-backup-follow.service")
    );
    let listed = site.on('b', &format!("{uninstall} --delete-data")).await.unwrap();
    assert!(listed.contains("deleting /var/lib/evenkeel/broker/log\n"), "{listed}");
    assert!(!exists("var/lib/evenkeel/broker") && !exists("etc/evenkeel") && exists("var/backups/evenkeel"));
}
