//! `deploy` refuses a rolling upgrade that cannot work, and the way that it names succeeds.

use evenkeel_harness::{RELAXED_LEASE, slot};

use super::site::Site;

const UPGRADE: &str = "evenkeel deploy prod --binary new/evenkeel";
const STOP: &str = "sudo systemctl stop evenkeel-broker";
/// `deploy` knows a machine's release by what its program prints, so a script can stand in for the file of an old one.
const POSE_AS_OLD: &str =
    "printf '#!/bin/sh\\necho evenkeel 0.4.0\\n' | sudo install -m 755 /dev/stdin /usr/local/bin/evenkeel";

/// The folder's files, and each machine's process, program and settings.
async fn state(site: &Site) -> Vec<String> {
    let mut found = vec![site.must("cat prod/cluster.toml prod/binaries.sha256").await];
    let show = "sudo systemctl show --property=MainPID evenkeel-broker && \
                sudo cat /usr/local/bin/evenkeel /etc/evenkeel/broker.toml";
    for machine in "abc".chars() {
        found.push(site.on(machine, show).await.unwrap());
    }
    found
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, systemd, sshd and sudo"]
async fn an_old_release_is_upgraded_only_with_all_brokers_stopped() {
    let (_slot, mut site) = (slot().await, Site::new());
    site.boot("abc").await;
    site.must("evenkeel init prod --host a.example.net,b.example.net,c.example.net --partitions 3").await;
    site.must(&format!(
        "echo 'raft.lease = \"{RELAXED_LEASE}\"' >> prod/settings.toml && evenkeel deploy prod"
    ))
    .await;
    site.must("evenkeel put order paid && mkdir new && cp prod/evenkeel-* new/evenkeel").await;
    for machine in "abc".chars() {
        site.on(machine, POSE_AS_OLD).await.unwrap();
    }

    let before = state(&site).await;
    site.refuses(UPGRADE, &format!("{} runs release 0.4.0", site.host('a'))).await;
    site.must("sed -i '/^name/a version_max = \"0.4\"' prod/cluster.toml").await;
    site.refuses(UPGRADE, "cluster.toml holds the cluster version at 0.4").await;
    site.must("sed -i /^version_max/d prod/cluster.toml").await;
    site.refuses(UPGRADE, STOP).await;
    assert_eq!(state(&site).await, before);

    for machine in "ab".chars() {
        site.on(machine, STOP).await.unwrap();
    }
    site.refuses(UPGRADE, &format!("{} runs release 0.4.0", site.host('c'))).await;
    site.on('c', STOP).await.unwrap();
    let deployed = site.must(UPGRADE).await;
    assert!(deployed.contains("start broker 2") && !deployed.contains("is held"), "{deployed}");
    assert!(site.must("evenkeel get order").await.contains("paid"));
}
