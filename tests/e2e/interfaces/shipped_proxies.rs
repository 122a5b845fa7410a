//! Runs `shipped_proxies.py`, which tests `deploy/nginx.conf` and `deploy/haproxy.cfg`. It opens thousands of
//! connections, so it belongs to the campaign.

use std::process::Command;

use evenkeel_harness::whole_machine;

use super::python::file;

async fn serves_an_installed_cluster(proxy: &str) {
    let mut program = Command::new("python3");
    program.arg("-B").arg(file("shipped_proxies.py")).args([env!("CARGO_BIN_EXE_evenkeel"), proxy]);
    let _machine = whole_machine().await;
    assert!(program.status().unwrap().success(), "{program:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python, nginx and a limit of 20,000 open files"]
async fn nginx_serves_an_installed_cluster() {
    serves_an_installed_cluster("nginx").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python, haproxy and a limit of 20,000 open files"]
async fn haproxy_serves_an_installed_cluster() {
    serves_an_installed_cluster("haproxy").await;
}
