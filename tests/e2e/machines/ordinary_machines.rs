//! `evenkeel deploy` on machines with the traits that real ones have, and with the folder in git. Each claim of the command is
//! checked by other means.

use evenkeel_harness::{RELAXED_LEASE, require, slot};
use serde_json::Value;

use super::site::Site;

const DEPLOY: &str = "evenkeel deploy prod";
const DRY_RUN: &str = "evenkeel deploy prod --dry-run";
const GIT: &str = "git -C prod -c user.name=Ann -c user.email=ann@example.net";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, systemd, sshd, sudo, iproute2, nftables and git"]
async fn deployed_is_true_on_ordinary_machines() {
    require("nft", "nftables");
    let _slot = slot().await;
    let mut site = Site::with_own_network();
    site.boot("abc").await;
    Box::pin(a_dry_run_finds_what_would_fail(&site)).await;
    Box::pin(another_cluster_of_this_name_is_spared(&site)).await;
    Box::pin(one_machine_grows_to_three(&site)).await;
    Box::pin(backups_have_worked(&site)).await;
    Box::pin(a_clone_needs_only_the_secrets(&site)).await;
    Box::pin(a_failed_backup_is_remembered(&mut site)).await;
    Box::pin(a_start_by_hand_is_noticed(&site)).await;
    Box::pin(a_cluster_without_gateways_is_corrected(&site)).await;
    Box::pin(an_edited_backup_unit_stays(&site)).await;
    site.power_off('b');
    site.power_off('c');
    site.refuses(&format!("{DEPLOY} --skip db1,c.test --for 1s"), "has no majority").await;
    Box::pin(only_a_revocation_passes_a_refusal(&site)).await;
}

async fn as_root(site: &Site, machine: char, line: &str) -> String {
    site.on(machine, &format!("sudo sh -ec {}", shlex::try_quote(line).unwrap())).await.unwrap()
}

async fn close_ports(site: &Site, machine: char) {
    let rules = "add table inet f; add chain inet f i { type filter hook input priority 0; }; \
                 add rule inet f i iif eth0 tcp dport { 8080, 8081, 9600, 26500, 26501 } drop";
    as_root(site, machine, &format!("nft '{rules}'")).await;
}

async fn a_dry_run_finds_what_would_fail(site: &Site) {
    as_root(site, 'a', "groupadd --system evenkeel || getent group evenkeel").await;
    as_root(site, 'a', "systemd-run /usr/sbin/sshd -D -f /dev/null -h /etc/ssh/test_key -p 8080").await;
    close_ports(site, 'a').await;
    site.must("evenkeel init prod --host a.test --partitions 2").await;
    let settings = format!("raft.lease = '{RELAXED_LEASE}'\ndata.directory = '/srv/evenkeel/data'\n");
    std::fs::write(site.path("prod/settings.toml"), settings).unwrap();
    site.must("echo 'data.free_bytes_min = 100000000' > prod/settings-0.toml").await;
    as_root(site, 'a', "mount -t tmpfs -o size=50m,mode=700 small /srv").await;
    as_root(site, 'a', "mkdir /var/backups; mount -t tmpfs -o size=8m small /var/backups; fallocate -l 7M /var/backups/other").await;
    let refusal = site.run(DRY_RUN).await.unwrap_err();
    assert!(refusal.contains("port 8080 is in use") && refusal.contains("`chmod o+x /srv`"), "{refusal}");
    assert!(refusal.contains("has 50 MiB free"), "{refusal}");
    assert!(refusal.contains("no space for backups, which leave 2 MiB"), "{refusal}");
    as_root(site, 'a', "umount /srv /var/backups; rmdir /var/backups").await;
    site.must("echo 'gateway.api_port = 8081' > prod/settings-0.toml").await;
    site.refuses(DEPLOY, "open port 8081 in the firewall of a.test").await;
    as_root(site, 'a', "test ! -e /etc/evenkeel; nft delete table inet f").await;
    site.must(&format!("{DRY_RUN} && {DEPLOY} && evenkeel put greeting hello && evenkeel cluster status"))
        .await;
    assert!(site.disk('a').join("srv/evenkeel/data/map.json").exists());
    site.on('a', "test -e /etc/evenkeel/broker.toml && test ! -r /etc/evenkeel/broker.toml").await.unwrap();
}

/// Machine b has the files of another `prod`'s broker 1, and is added to this one by mistake.
async fn another_cluster_of_this_name_is_spared(site: &Site) {
    site.must("XDG_CONFIG_HOME=$PWD/eu evenkeel init eu/prod --host c.test,b.test").await;
    let unpack = "'sudo mkdir /etc/evenkeel && sudo tar -x -C /etc/evenkeel'";
    site.must(&format!("{} b.test {unpack} < eu/prod/broker-1.tar", site.ssh("admin"))).await;
    site.must("evenkeel init prod --add b.test && evenkeel init prod --remove b.test").await;
    let said = site.must(DEPLOY).await;
    assert!(said.contains("does not have broker prod/1") && !said.contains("uninstall` there"), "{said}");
    as_root(site, 'b', "test -s /etc/evenkeel/broker.key; rm -r /etc/evenkeel").await;
}

async fn one_machine_grows_to_three(site: &Site) {
    site.must("evenkeel init prod --add db1 && evenkeel init prod --add c.test").await;
    site.must("echo 'network.host = \"10.0.0.3\"' > prod/settings-3.toml").await;
    close_ports(site, 'c').await;
    let refusal = site.run(DRY_RUN).await.unwrap_err();
    assert!(
        refusal.contains("a.test, b.test cannot reach c.test:26501")
            && refusal.contains("leads to 127.0.1.1"),
        "{refusal}"
    );
    site.must("rm prod/settings-3.toml").await;
    as_root(site, 'c', "nft delete table inet f").await;
    site.must(DEPLOY).await;
    let health: Value =
        site.must("evenkeel health --wait-healthy -o json 2> /dev/null").await.parse().unwrap();
    assert_eq!(health["quorumMarginMin"], 1, "{health}");
}

async fn backups_have_worked(site: &Site) {
    site.refuses(&format!("sed -i s/daily/2020-01-01/ prod/cluster.toml; {DRY_RUN}"), "never comes").await;
    site.must("sed -i s/2020-01-01/daily/ prod/cluster.toml").await;
    as_root(site, 'b', "mount -t tmpfs -o ro,size=8m,mode=755 storage /var/backups/evenkeel").await;
    // It is no refusal of the whole deployment, even if the unit is of another release and has to be rewritten.
    as_root(site, 'b', "sed -i /Checksum/d /etc/systemd/system/evenkeel-backup.service").await;
    site.refuses(DRY_RUN, "b.test cannot take backups").await;
    as_root(site, 'b', "mount -o remount,rw /var/backups/evenkeel").await;
    // The same disk that was too full to share with a broker is enough as the backups' own.
    as_root(site, 'b', "cd /var/backups/evenkeel; mkdir lost+found; fallocate -l 7M lost+found/other").await;
    let drop_in = "/etc/systemd/system/evenkeel-backup.service.d";
    as_root(site, 'a', &format!("mkdir {drop_in}; printf '[Service]\\nExecStartPre=false\\n' > {drop_in}/own.conf; systemctl daemon-reload")).await;
    site.refuses(DEPLOY, "a.test: the backup has failed").await;
    as_root(site, 'a', &format!("rm -r {drop_in}")).await;
    site.must(DEPLOY).await;
    for machine in "abc".chars() {
        as_root(site, machine, "/usr/local/bin/evenkeel backup verify /var/backups/evenkeel").await;
    }
}

async fn a_clone_needs_only_the_secrets(site: &Site) {
    site.must(&format!("{GIT} init -q && {GIT} add . && {GIT} commit -qm Deploy && git clone -q prod clone"))
        .await;
    site.refuses("evenkeel deploy clone", "operator.token: is missing").await;
    // The colleague has another build of the program, and must not bring it to the brokers.
    site.must("cp -p prod/broker-*.key prod/*.token clone; cp prod/evenkeel-* other; echo >> other").await;
    let plan: Value = site.must("./other deploy clone --dry-run -o json 2> /dev/null").await.parse().unwrap();
    // A busy machine may have moved a leader.
    assert!(plan["steps"].as_array().unwrap().iter().all(|step| step == "rebalance"), "{plan}");
    site.must("cp -a prod renewed && evenkeel tls issue renewed edge --role gateway --host g.test && evenkeel tls renew renewed --new-ca").await;
    site.refuses("evenkeel deploy renewed --dry-run", "renew the certificates of edge\n").await;
    // The checks against the cluster also work while no gateway knows the operator's token.
    site.must("evenkeel token revoke clone operator && sed -i 's/^partitions = 2/partitions = 4/' clone/cluster.toml").await;
    site.refuses("evenkeel deploy clone --dry-run", "only applies to a new cluster").await;
    site.refuses("rm clone/binaries.sha256; evenkeel deploy clone", "name one with --binary").await;
}

async fn a_failed_backup_is_remembered(site: &mut Site) {
    as_root(site, 'c', "systemctl start evenkeel-backup").await;
    as_root(site, 'a', "cd /var/backups; chmod u-w evenkeel; systemctl start evenkeel-backup || chmod u+w evenkeel; systemctl is-failed evenkeel-backup").await;
    site.power_off('a');
    site.boot("a").await;
    // This waits for the start that the boot has begun.
    as_root(site, 'a', "systemctl start evenkeel-broker").await;
    site.must("evenkeel health --wait-healthy").await;
    let plan = site.must(DRY_RUN).await;
    assert!(plan.contains("take a backup on a.test") && !plan.contains("take a backup on c.test"), "{plan}");
}

async fn a_start_by_hand_is_noticed(site: &Site) {
    as_root(site, 'c', "cd /etc/evenkeel; echo EVENKEEL_LOG=warn > broker.env; systemctl restart evenkeel-broker; rm broker.env /var/backups/evenkeel/*").await;
    let plan = site.must(DRY_RUN).await;
    assert!(
        plan.contains("restart c.test for its settings") && plan.contains("take a backup on c.test"),
        "{plan}"
    );
}

async fn a_cluster_without_gateways_is_corrected(site: &Site) {
    site.must("echo 'gateway.enable = false' >> prod/settings.toml").await;
    site.refuses(DEPLOY, "would leave the cluster without a gateway").await;
    // `install` knows only its own machine, and takes it.
    site.must(&format!("evenkeel init prod --refresh && {GIT} commit -qam Mistake")).await;
    for (node, machine) in [(0, 'a'), (2, 'b'), (3, 'c')] {
        let ssh = site.ssh("admin");
        site.must(&format!(
            "{ssh} {machine}.test sudo /usr/local/bin/evenkeel install - < prod/broker-{node}.tar"
        ))
        .await;
    }
    as_root(site, 'b', "sed -i 's/^backup /# &/' /etc/evenkeel/tokens").await;
    let plan = site.must(&format!("{GIT} revert --no-edit HEAD && {DEPLOY}")).await;
    assert!(plan.contains("write a new token to prod/backup.token"), "{plan}");
    for machine in "abc".chars() {
        assert!(
            site.must(&format!("evenkeel get greeting --gateway {machine}.test")).await.contains("hello")
        );
    }
}

async fn an_edited_backup_unit_stays(site: &Site) {
    let unit = "/etc/systemd/system/evenkeel-backup.service";
    as_root(site, 'c', &format!("sed -i 's/--keep 7/--keep 30/' {unit}; systemctl daemon-reload")).await;
    assert!(site.must(DEPLOY).await.contains("c.test keeps its own evenkeel-backup.service"));
    as_root(site, 'c', &format!("grep -e '--keep 30' {unit}")).await;
}

async fn only_a_revocation_passes_a_refusal(site: &Site) {
    site.must("evenkeel token revoke prod app && evenkeel init prod --backup off").await;
    site.refuses(DEPLOY, "the other machines have the revocation").await;
    as_root(site, 'a', "grep '^# app ' /etc/evenkeel/tokens; systemctl is-active evenkeel-backup.timer")
        .await;
}
