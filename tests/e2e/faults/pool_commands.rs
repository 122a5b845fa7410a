//! `evenkeel lock` and `evenkeel pools`.

use std::collections::BTreeMap;
use std::path::Path;

use evenkeel_harness::{Cluster, Process, RELAXED_LEASE, Spec, evenkeel, wait_until};
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

/// Holds its shard's file locked through a child of its own, and logs to the directory `$0`. A second worker of
/// a shard finds the file locked. On SIGTERM it takes a moment, so that an early release would show.
const WORKER: &str = r#"
cd "$0"; exec 9> "$EVENKEEL_POOL-$EVENKEEL_SHARD.lock"
flock -n 9 || echo "$EVENKEEL_SHARD" >> overlaps
trap 'sleep 0.2; echo "$EVENKEEL_SHARD" >> terminated; exit' TERM
sleep 300 &
echo "$EVENKEEL_SHARD $EVENKEEL_FENCE $$ $!" >> "$EVENKEEL_POOL.started"
wait"#;

struct Scene {
    cluster: Cluster,
    folder: TempDir,
}

/// A start of [`WORKER`].
#[derive(Clone, Debug, PartialEq)]
struct Worker {
    fence: String,
    /// Of the shell, and of its child.
    pids: [u32; 2],
}

impl Worker {
    fn runs(&self) -> bool {
        // Nobody may reap an orphan in a container.
        let stat = |pid| std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        self.pids
            .iter()
            .any(|pid| stat(pid).rsplit_once(") ").is_some_and(|(_, rest)| !rest.starts_with('Z')))
    }

    async fn until_gone(&self) {
        wait_until("a worker to end", async || if self.runs() { Err(format!("{self:?}")) } else { Ok(()) })
            .await;
    }
}

impl Scene {
    async fn start() -> Self {
        let cluster = Cluster::start(Spec::new(1, 2).broker("raft.lease", RELAXED_LEASE)).await;
        cluster.wait_for_map("the map", |_| true).await;
        Self { cluster, folder: tempfile::tempdir().unwrap() }
    }

    fn words(&self, line: &str, command: &[&str]) -> Vec<String> {
        let gateway = format!("127.0.0.1:{}", self.cluster.ports.gateways[0][0]);
        let place = ["--gateway".to_owned(), gateway, "--api".to_owned(), self.cluster.api("")];
        place.into_iter().chain(line.split(' ').chain(command.iter().copied()).map(str::to_owned)).collect()
    }

    /// Runs a command that must exit with `code`. Returns its standard output, and then its standard error.
    async fn exits(&self, code: i32, line: &str, command: &[&str]) -> String {
        let output = evenkeel(self.words(line, command)).await;
        assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    }

    fn member(&self, name: &str, line: &str) -> Process {
        let command = [
            "--member",
            name,
            "--timeout",
            "4s",
            "--",
            "sh",
            "-c",
            WORKER,
            self.folder.path().to_str().unwrap(),
        ];
        Process::start(name, self.words(line, &command), &self.folder.path().join(name))
    }

    fn read(&self, file: impl AsRef<Path>) -> String {
        std::fs::read_to_string(self.folder.path().join(file)).unwrap_or_default()
    }

    /// Waits until the pool has seen this many starts. Returns the newest worker of each shard.
    async fn workers(&self, pool: &str, starts: usize) -> BTreeMap<u32, Worker> {
        let worker = |line: &str| {
            let words: Vec<&str> = line.split(' ').collect();
            let pids = [words[2], words[3]].map(|pid| pid.parse().unwrap());
            (words[0].parse().unwrap(), Worker { fence: words[1].to_owned(), pids })
        };
        wait_until(&format!("{starts} starts in {pool}"), async || {
            let log = self.read(format!("{pool}.started"));
            if log.lines().count() >= starts { Ok(log.lines().map(worker).collect()) } else { Err(log) }
        })
        .await
    }

    async fn until_members(&self, pool: &str, members: usize) {
        wait_until(&format!("{members} members of {pool}"), async || {
            let output = evenkeel(self.words("pools describe -o json", &[pool])).await;
            let pool: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
            if pool["members"].as_array().map(Vec::len) == Some(members) {
                Ok(())
            } else {
                Err(format!("{output:?}"))
            }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_runs_one_command_at_a_time_and_fences_a_paused_holder() {
    let scene = Scene::start().await;
    let binary = env!("CARGO_BIN_EXE_evenkeel");
    assert_eq!(
        scene.exits(42, "lock job -- sh -c", &["echo $EVENKEEL_SHARD; exit 42"]).await.lines().next(),
        Some("0")
    );
    // The command finds the cluster, and has the fence.
    scene.exits(0, "lock job --", &[binary, "put", "result", "first"]).await;
    scene.exits(2, "lock job -- no-such-program", &[]).await;
    scene.exits(2, "put result x --fence job/0", &[]).await;

    let mut paused = scene.member("paused", "lock job");
    let first = scene.workers("job", 1).await[&0].clone();
    scene.exits(5, "lock job --for 500ms -- true", &[]).await;
    scene.exits(5, "lock job --try -- true", &[]).await;
    scene.until_members("job", 1).await;
    scene.exits(0, "put result second --fence", &[&first.fence]).await;
    paused.signal(Signal::STOP);
    scene.exits(0, "lock job -- true", &[]).await;
    assert!(!first.runs(), "the job of a suspended holder has outlived its lock");
    for write in ["put result late", "delete result", "delete --prefix res --yes"] {
        scene.exits(1, &format!("{write} --fence"), &[&first.fence]).await;
    }
    assert_eq!(scene.exits(0, "get result", &[]).await.trim(), "second");
    paused.signal(Signal::CONT);
    assert_eq!(paused.ended().await.code(), Some(5), "{}", paused.log());
    first.until_gone().await;

    let mut killed = scene.member("killed", "lock job");
    let second = scene.workers("job", 2).await[&0].clone();
    let mut next = scene.member("next", "lock job");
    scene.until_members("job", 2).await;
    killed.kill();
    second.until_gone().await;
    let third = scene.workers("job", 3).await[&0].clone();
    next.signal(Signal::TERM);
    next.ended().await;
    third.until_gone().await;
    assert_eq!(scene.read("overlaps"), "");
    scene.exits(0, "pools delete job", &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pools_run_keeps_one_process_for_each_shard() {
    let mut scene = Scene::start().await;
    let run = "pools run work --shards 4";
    let mut first = scene.member("first", run);
    let crashed = scene.workers("work", 4).await[&2].clone();
    let shell = rustix::process::Pid::from_raw(crashed.pids[0].try_into().unwrap()).unwrap();
    rustix::process::kill_process(shell, Signal::KILL).unwrap();
    assert_eq!(scene.workers("work", 5).await[&2].fence, crashed.fence);
    crashed.until_gone().await;
    assert!(first.log().contains("shard 2: the command ended (signal: 9"), "{}", first.log());

    let mut second = scene.member("second\u{1b}[2J", run);
    scene.until_members("work", 2).await;
    assert!(scene.exits(1, "pools run work --shards 5 -- true", &[]).await.contains('4'));
    scene.exits(3, "pools delete work", &[]).await;
    scene.exits(1, "pools describe other", &[]).await;
    assert!(scene.exits(0, "pools rebalance work --dry-run", &[]).await.contains("asked to release 2;"));
    assert!(scene.exits(0, "pools rebalance work", &[]).await.contains("released 2 of the 2"));
    assert_eq!(
        scene.read("terminated").lines().count(),
        2,
        "a shard was released before its worker had ended"
    );
    let described = scene.exits(0, "pools describe work", &[]).await;
    assert!(described.contains(r"second\u{1b}[2J") && described.contains("unowned 0"), "{described}");

    scene.workers("work", 7).await;
    first.kill();
    let workers = scene.workers("work", 9).await;

    // Without heartbeats the lease ends, and the member returns with the gateway.
    scene.cluster.gateways[0].kill();
    for worker in workers.values() {
        worker.until_gone().await;
    }
    scene.cluster.gateways[0].restart();
    let workers = scene.workers("work", 13).await;
    second.signal(Signal::TERM);
    assert_eq!(second.ended().await.code(), Some(0), "{}", second.log());
    for worker in workers.values() {
        worker.until_gone().await;
    }
    assert_eq!(scene.read("overlaps"), "");
    assert!(scene.exits(0, "pools list", &[]).await.contains("work"));
    scene.exits(0, "pools delete work", &[]).await;
    assert_eq!(scene.exits(0, "pools list -o json", &[]).await, "[]\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_daemon_gets_its_grace_and_ends_before_the_lock_passes_on() {
    let scene = Scene::start().await;
    let folder = scene.folder.path().to_str().unwrap();
    // `$PPID` is the guard.
    for (at, (ending, code)) in
        [("exit 3", 3), ("kill -9 $PPID; sleep 99", 137), ("kill -9 0", 137)].into_iter().enumerate()
    {
        let job = format!(
            r#"(setsid sh -c "$1" "$0" &); until [ -s "$0/job-{at}.started" ]; do sleep 0.1; done; {ending}"#
        );
        scene
            .exits(code, &format!("lock job-{at} --try --timeout 60s -- sh -c"), &[&job, folder, WORKER])
            .await;
        assert!(!scene.workers(&format!("job-{at}"), 1).await[&0].runs(), "{ending}");
        assert_eq!(scene.read("terminated").lines().count(), at + 1, "{ending}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_moves_a_shard_and_drains_and_evicts_members() {
    let scene = Scene::start().await;
    let _first = scene.member("first", "pools run work --shards 3");
    scene.workers("work", 3).await;
    let _second = scene.member("second", "pools run work --shards 3");
    scene.until_members("work", 2).await;
    scene.exits(1, "pools evict work third", &[]).await;
    scene.exits(0, "pools move work second --shard 1", &[]).await;
    assert_eq!(scene.read("terminated"), "1\n");
    assert!(scene.exits(0, "pools drain work first", &[]).await.contains("drained"));
    let of_second = scene.workers("work", 6).await;
    scene.exits(0, "pools undrain work first", &[]).await;
    scene.exits(0, "pools evict work second", &[]).await;
    scene.workers("work", 9).await;
    assert!(!of_second.values().any(Worker::runs));
    assert_eq!(scene.read("overlaps"), "");
}
