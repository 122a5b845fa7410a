//! A broker or a gateway is asked to stop.

use std::ffi::OsString;
use std::os::fd::OwnedFd;
use std::path::Path;

use evenkeel_harness::{
    Cluster, ClusterPorts, ENDLESS_LEASE, Process, RELAXED_PROBE_TIMEOUT, Spec, http, leaders, reserve_ports,
    wait_until,
};
use evenkeel_protocol::internal::v1::StepDownRequest;
use evenkeel_protocol::internal::v1::step_down_response::Result as StepDown;
use http::Method;
use rustix::process::Signal;
use rustix::pty::{OpenptFlags, openpt, ptsname, unlockpt};

use crate::faults::rare_outcomes::VotesOnly;

/// A rebalance may give the preferred leader time to catch up. A leader that is asked to stop meanwhile has
/// no such time.
#[tokio::test(flavor = "multi_thread")]
async fn a_stopping_broker_abandons_a_slow_successor() {
    let spec = Spec::new(3, 1).fixed(&[&["2=3", "1=2", "0=1"]]).broker("raft.lease", ENDLESS_LEASE);
    let spec = spec.broker("raft.lease_reads", true).broker("transfer.probe_timeout", RELAXED_PROBE_TIMEOUT);
    let mut cluster = Cluster::start_balanced(spec).await;
    cluster.give(1, 1).await;
    // A leader does not wait for a broker that has never answered it.
    cluster.wait_until_caught_up(2).await;
    // From now on broker 2 answers but never catches up.
    cluster.kill(2);
    VotesOnly::play(&cluster, 2).await;
    let client = cluster.client();
    let writes = (0..200).map(|i| client.put(format!("k{i}"), "v", None));
    futures::future::try_join_all(writes).await.unwrap();
    let step_down = |to: u64, catch_up_ms: u64| {
        let mut leader = cluster.broker_service(1);
        let request = StepDownRequest {
            partition_id: 1,
            candidates: vec![to],
            catch_up_ms: Some(catch_up_ms),
            ..Default::default()
        };
        async move { leader.step_down(request).await.map(tonic::Response::into_inner) }
    };
    let is_reported = async |to: u64, expected: StepDown| {
        let response = step_down(to, 1).await.map_err(|status| status.to_string())?;
        if response.result() == expected { Ok(()) } else { Err(format!("{response:?}")) }
    };
    wait_until("broker 2 to be waited for", async || is_reported(2, StepDown::ReplicationTimedOut).await)
        .await;
    let mut slow = tokio::spawn(step_down(2, 60_000));
    wait_until("a transfer to be running", async || {
        // It is refused if it arrives while the request below is handled.
        if slow.is_finished() {
            slow = tokio::spawn(step_down(2, 60_000));
        }
        // To a broker that does not exist: all that matters is whether the transfer could begin.
        is_reported(99, StepDown::TransferInProgress).await
    })
    .await;

    cluster.brokers[1].signal(Signal::TERM);
    assert_eq!(cluster.brokers[1].ended().await.code(), Some(0));
    assert_eq!(leaders(&cluster.wait_until_failed_over(1).await)[&1], 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopping_gateway_turns_unready_and_keeps_serving() {
    let mut cluster = Cluster::start_balanced(Spec::new(1, 1).gateway("network.leave_delay", "5s")).await;
    cluster.gateways[0].signal(Signal::TERM);
    wait_until("the gateway not to be ready", async || {
        let response = http(Method::GET, &cluster.monitoring("/actuator/health/readiness")).await?;
        if response.status == 503 { Ok(()) } else { Err(response.text()) }
    })
    .await;
    // On a new connection.
    cluster.client().put("key", "value", None).await.unwrap();
    assert_eq!(cluster.gateways[0].ended().await.code(), Some(0));
}

/// As a hook does after certificates have been renewed.
#[tokio::test(flavor = "multi_thread")]
async fn a_reload_signal_does_not_stop_a_server() {
    let mut cluster = Cluster::start(Spec::new(1, 1)).await;
    for server in cluster.brokers.iter_mut().chain(&mut cluster.gateways) {
        server.signal(Signal::HUP);
        wait_until("the signal to be told", async || {
            assert!(server.is_running(), "{} has ended", server.name);
            if server.log().contains("SIGHUP: nothing to do") { Ok(()) } else { Err(server.log_tail()) }
        })
        .await;
    }
    cluster.client().put("key", "value", None).await.unwrap();
}

/// As on a full disk, or with a pipe that nobody reads any more.
#[tokio::test(flavor = "multi_thread")]
async fn unwritable_log_output_does_not_stop_a_broker() {
    let folder = tempfile::tempdir().unwrap();
    let mut broker = broker_that_logs_to("/dev/full", folder.path()).await;
    broker.signal(Signal::TERM);
    assert_eq!(broker.ended().await.code(), Some(0));
}

/// As with a broker that a script has started.
#[tokio::test(flavor = "multi_thread")]
async fn a_closed_terminal_stops_a_broker_gracefully() {
    let folder = tempfile::tempdir().unwrap();
    let (terminal, name) = open_terminal();
    let mut broker = broker_that_logs_to(&name, folder.path()).await;
    drop(terminal);
    // Its shell would send this.
    broker.signal(Signal::HUP);
    assert_eq!(broker.ended().await.code(), Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broker_starts_and_stops_while_nobody_reads_its_log() {
    use rustix::fs::{CWD, FileType, Mode, OFlags, mknodat, open};
    let folder = tempfile::tempdir().unwrap();
    let pipe = folder.path().join("pipe");
    mknodat(CWD, &pipe, FileType::Fifo, Mode::RWXU, 0).unwrap();
    let unread = open(&pipe, OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty()).unwrap();
    while rustix::io::write(&unread, &[0; 4096]).is_ok() {}
    let mut broker = broker_that_logs_to(pipe.to_str().unwrap(), folder.path()).await;
    broker.signal(Signal::TERM);
    assert_eq!(broker.ended().await.code(), Some(0));
}

/// A terminal, which is closed when it is dropped, and the file name by which programs open it.
pub fn open_terminal() -> (OwnedFd, String) {
    let terminal = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC).unwrap();
    unlockpt(&terminal).unwrap();
    let name = ptsname(&terminal, Vec::<u8>::new()).unwrap().into_string().unwrap();
    (terminal, name)
}

/// A launcher that starts the binary with its standard error in this file.
pub fn with_errors_in(file: &str) -> Vec<OsString> {
    let script = format!(r#"exec "$0" "$@" 2> {file}"#);
    ["sh", "-c", &script].map(Into::into).into()
}

/// A single broker, once it has started.
async fn broker_that_logs_to(file: &str, folder: &Path) -> Process {
    let ports = ClusterPorts { brokers: vec![reserve_ports().into()], gateways: vec![] };
    let (config, log) = (folder.join("broker.toml"), folder.join("log"));
    let settings = Spec::new(1, 1).broker_config(0, &ports, &folder.join("data"));
    std::fs::write(&config, settings.to_string()).unwrap();
    let args = ["broker".as_ref(), "--config".as_ref(), config.as_os_str()];
    let mut broker = Process::start_under(with_errors_in(file), "broker", args, &log);
    let started = format!("http://127.0.0.1:{}/actuator/health/startup", ports.brokers[0].1);
    wait_until("the broker to have started", async || {
        assert!(broker.is_running());
        let response = http(Method::GET, &started).await?;
        if response.status.is_success() { Ok(()) } else { Err(response.text()) }
    })
    .await;
    broker
}
