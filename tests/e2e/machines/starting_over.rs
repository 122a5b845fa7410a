//! Two of three machines lose power, the cluster starts over from the third, and the two return.

use evenkeel_harness::{RELAXED_LEASE, slot, wait_until};

use super::site::Site;
use crate::recovery::backup_pages::blocks;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, systemd, sshd and sudo"]
async fn one_disk_is_enough_and_the_old_majority_is_stopped() {
    let (_slot, mut site) = (slot().await, Site::new());
    site.boot("abcde").await;
    site.must("evenkeel init prod --host a.example.net,b.example.net,c.example.net --partitions 3").await;
    site.must(&format!(
        "echo 'raft.lease = \"{RELAXED_LEASE}\"' >> prod/settings.toml && evenkeel deploy prod"
    ))
    .await;
    site.must(&format!(
        "cp -r {}/var/backups/evenkeel backup && evenkeel put order paid",
        site.disk('c').display()
    ))
    .await;
    wait_until("every replica to have it", async || site.run("evenkeel verify").await).await;
    "ab".chars().for_each(|machine| site.power_off(machine));

    site.refuses("evenkeel deploy prod", "--data-directory").await;
    for (old, new) in [('a', 'd'), ('b', 'e')] {
        site.must(&format!("evenkeel init prod --replace {old}.example.net --with {new}.example.net")).await;
    }
    wait_until("health to name the way", async || {
        site.run("evenkeel health | grep -e --data-directory").await
    })
    .await;
    for line in ["evenkeel deploy prod --dry-run", "evenkeel deploy prod"] {
        site.refuses(line, "has no majority").await;
    }
    assert!(!site.disk('d').join("etc/evenkeel/broker.toml").exists());

    let [save, start_over, restore, ..] = &blocks("disaster-recovery.md", "Start over", "sh")[..] else {
        panic!("the page lacks a step")
    };
    site.on('c', &format!("set -e; cd /var/backups; {save}")).await.unwrap();
    site.must(&format!("cp {}/var/backups/disk.jsonl.zst .", site.disk('c').display())).await;
    let warning = format!("may return on {}, {},", site.host('a'), site.host('b'));
    assert_eq!(site.must(&format!("set -e; {start_over}")).await.matches(&warning).count(), 2);
    site.refuses("evenkeel get order", "awaits a restore").await;
    // A timer's backup of the empty cluster is refused, unless it comes before the mark. It is no test of the backups.
    let _ = site.on('d', "sudo systemctl start evenkeel-backup").await;
    let restored = site.must(&restore.replace(" /backup", " backup")).await;
    let plan = site.must("evenkeel deploy prod --dry-run").await;
    assert!(plan.contains(&format!("take a backup on {}", site.host('d'))), "{plan}");
    assert!(restored.starts_with("cluster prod-2, context prod"));
    assert!(site.must("evenkeel get order").await.contains("paid"));

    site.boot("ab").await;
    assert!(site.must("evenkeel deploy prod --dry-run").await.contains("uninstall broker prod/0"));
    assert_eq!(site.must("evenkeel deploy prod").await.matches("is stopped for good").count(), 2);
    for machine in "ab".chars() {
        site.on(
            machine,
            "sudo systemctl is-active evenkeel-broker || sudo systemctl is-enabled evenkeel-broker",
        )
        .await
        .unwrap_err();
        assert!(site.disk(machine).join("var/lib/evenkeel/broker/map.json").exists());
    }
    assert!(!site.must("evenkeel deploy prod --dry-run; cat prod/cluster.toml").await.contains("unstopped"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, systemd, sshd and sudo"]
async fn a_cluster_that_returns_before_the_deployment_is_kept() {
    let (_slot, mut site) = (slot().await, Site::new());
    site.boot("ab").await;
    site.must("evenkeel init prod --host a.example.net --partitions 1 && evenkeel deploy prod && evenkeel put order paid").await;
    site.power_off('a');
    site.must("evenkeel init prod --start-over --host b.example.net").await;
    site.boot("a").await;
    site.must("evenkeel health --wait-healthy --context prod --gateway a.example.net").await;
    site.refuses("evenkeel deploy prod", "serves all its partitions again").await;
    assert!(
        site.must("cp prod/before-*/* prod && evenkeel deploy prod && evenkeel get order")
            .await
            .contains("paid")
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, systemd, sshd and sudo"]
async fn old_and_new_never_run_together_on_the_same_machines() {
    let (_slot, mut site) = (slot().await, Site::new());
    site.boot("ab").await;
    site.must("evenkeel init prod --host a.example.net,b.example.net --partitions 2").await;
    site.must("evenkeel deploy prod && evenkeel put order paid").await;
    site.on('b', "sudo systemctl stop evenkeel-broker").await.unwrap();
    wait_until("the outage", async || site.run("evenkeel init prod --start-over").await).await;

    site.on('b', "sudo systemctl start evenkeel-broker").await.unwrap();
    site.must("evenkeel health --wait-healthy").await;
    site.refuses("evenkeel deploy prod --move-data-aside", "serves all its partitions again").await;
    assert!(site.must("evenkeel get order").await.contains("paid"));

    // The other broker runs until the deployment stops it.
    site.on('b', "sudo systemctl stop evenkeel-broker").await.unwrap();
    wait_until("the outage", async || site.run("evenkeel deploy prod --move-data-aside --dry-run").await)
        .await;
    let printed = site.must("evenkeel deploy prod --move-data-aside").await;
    assert!(printed.contains("] stop broker 0 of cluster \"prod\""), "{printed}");
    let advice =
        printed.lines().find(|line| line.starts_with(&site.host('a')) && line.contains("--survivors"));
    let save = advice.unwrap().split('`').nth(1).unwrap();
    site.on('a', &format!("cd /var/backups; {save}")).await.unwrap();
    site.must(&format!("evenkeel restore {}/var/backups/disk.jsonl.zst", site.disk('a').display())).await;
    assert!(site.must("evenkeel cluster status && evenkeel get order").await.contains("paid"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, systemd, sshd and sudo"]
async fn no_broker_starts_while_an_old_one_cannot_be_stopped() {
    let (_slot, mut site) = (slot().await, Site::new());
    site.boot("ab").await;
    site.must("evenkeel init prod --host a.example.net --partitions 1 && evenkeel deploy prod").await;
    // `uninstall` cannot tell whose broker this is.
    let spoil = "sudo systemctl stop evenkeel-broker && echo '[' | sudo tee -a /etc/evenkeel/broker.toml";
    site.on('a', spoil).await.unwrap();
    site.must("evenkeel init prod --start-over --host b.example.net").await;
    site.refuses("evenkeel deploy prod", "no new broker was started").await;
    assert!(!site.disk('b').join("etc/evenkeel/broker.toml").exists());
    site.must("evenkeel deploy prod --skip a.example.net").await;
}
