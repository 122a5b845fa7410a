//! `evenkeel bench backup`: how long a cut pauses writes, what following costs, and the memory of follower and restore.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use bytesize::ByteSize;
use clap::Args;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::note;
use evenkeel_client::Client;
use evenkeel_protocol::v1::TopologyResponse;
use rustix::process::{Pid, Signal, kill_process};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::process::{Child, Command};
use tokio::time::sleep;

use super::own_cluster::{LoadedCluster, balance_leaders, fill, on_own_cluster, ready_client};
use super::spread::Spread;
use crate::load::Load;
use crate::local_cluster::{LocalCluster, log_tail};

/// Before each cut. It also lets the leaders hold writes again.
const IDLE: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(6 * 3_600);

#[derive(Args, Debug)]
pub struct BackupBenchArgs {
    /// Numbers of records to measure memory with; the follower gets as many changes
    #[arg(long, value_delimiter = ',', default_value = "1000000,10000000", value_name = "N,…", value_parser = clap::value_parser!(u64).range(1..))]
    records: Vec<u64>,
    /// Cuts, and as many rebalances
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    cuts: u32,
    /// How often writes are measured without and with a follower, which cuts every 10 s
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    rounds: u32,
    /// Seconds of each of those measurements
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    seconds: u64,
    #[command(flatten)]
    on: LoadedCluster,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

/// The field names are published.
#[derive(Default, Serialize)]
struct Measured {
    /// For each occasion, the longest that any partition acknowledged no write.
    idle_gaps_ms: Vec<f64>,
    cut_gaps_ms: Vec<f64>,
    transfer_gaps_ms: Vec<f64>,
    writes_per_s: f64,
    followed_writes_per_s: f64,
    failed: u64,
    #[serde(skip)]
    last_failure: Option<String>,
    sizes: Vec<Size>,
}

#[derive(Default, Serialize)]
struct Size {
    records: u64,
    /// In the follower's segments.
    changes: u64,
    follower_peak_bytes: u64,
    restore_peak_bytes: u64,
    restore_seconds: f64,
}

pub async fn run(mut args: BackupBenchArgs) -> Result<(), Failure> {
    args.records.sort_unstable();
    args.records.dedup();
    let folder = tempfile::Builder::new().prefix("evenkeel-bench-").tempdir()?;
    let backups = async |cluster: &mut LocalCluster| measure_backups(&args, cluster, folder.path()).await;
    let mut measured =
        on_own_cluster(args.on.brokers, args.on.partitions, LocalCluster::start, backups).await?;
    for size in &mut measured.sizes {
        let restore = async |cluster: &mut LocalCluster| measure_restore(cluster, folder.path(), size).await;
        on_own_cluster(1, args.on.partitions, LocalCluster::start, restore).await?;
    }
    args.output.show(|| to_text(&measured), || json!(measured))?;
    match measured.last_failure {
        Some(failure) => Err(Failure::new(1, format!("client requests failed, such as: {failure}"))),
        None => Ok(()),
    }
}

async fn measure_backups(
    args: &BackupBenchArgs,
    cluster: &LocalCluster,
    folder: &Path,
) -> Result<Measured, Failure> {
    let client = ready_client(cluster, 1).await?;
    let load = Load::start(&client, &args.on.load_plan("bench-"))?;
    let mut measured = Measured::default();
    note(format_args!("{} cuts and rebalances under load", args.cuts));
    for _ in 0..args.cuts {
        measure_gaps(cluster, &client, &load, &mut measured).await?;
    }

    note("writes without and with a follower");
    let (time, rounds) = (Duration::from_secs(args.seconds), f64::from(args.rounds));
    for round in 0..args.rounds {
        measured.writes_per_s += load.rate_over(time).await / rounds;
        let follower = Subcommand::follow(cluster, &folder.join(format!("round-{round}"))).await?;
        measured.followed_writes_per_s += load.rate_over(time).await / rounds;
        follower.stop().await?;
    }
    let report = load.stop().await?;
    (measured.failed, measured.last_failure) = (report.failed, report.last_failure);

    let mut filled = 0;
    for &records in &args.records {
        note(format_args!("following {records} records, and as many changes"));
        fill(&client, filled..records, args.on.value_bytes).await?;
        filled = records;
        let follower = Subcommand::follow(cluster, &folder.join(records.to_string())).await?;
        fill(&client, 0..records, args.on.value_bytes).await?;
        let (lines, follower_peak_bytes) = follower.stop().await?;
        let segments = lines.iter().filter(|line| line["kind"] == "segment");
        let changes = segments.filter_map(|line| line["changes"].as_u64()).sum();
        measured.sizes.push(Size { records, changes, follower_peak_bytes, ..Size::default() });
    }
    Ok(measured)
}

async fn measure_gaps(
    cluster: &LocalCluster,
    client: &Client,
    load: &Load,
    into: &mut Measured,
) -> Result<(), Failure> {
    let gap_ms = || load.take_gaps().worst_ms();
    gap_ms();
    sleep(IDLE).await;
    into.idle_gaps_ms.push(gap_ms());
    client.cut().await?;
    // The held writes are acknowledged after the cut.
    sleep(IDLE / 5).await;
    into.cut_gaps_ms.push(gap_ms());

    cluster.api().drain(0).await?;
    let is_drained = |topology: &TopologyResponse| topology.partitions.iter().all(|of| of.leader != Some(0));
    cluster.wait_for(client, "broker 0 to be drained", |_| true, is_drained).await?;
    cluster.api().undrain(0).await?;
    gap_ms();
    balance_leaders(cluster, client).await?;
    into.transfer_gaps_ms.push(gap_ms());
    Ok(())
}

async fn measure_restore(cluster: &LocalCluster, folder: &Path, size: &mut Size) -> Result<(), Failure> {
    note(format_args!("restoring {} records", size.records));
    ready_client(cluster, 1).await?;
    let (began, directory) = (Instant::now(), folder.join(size.records.to_string()));
    size.restore_peak_bytes = Subcommand::start(cluster, &["restore"], &directory)?.ended().await?.1;
    size.restore_seconds = began.elapsed().as_secs_f64();
    Ok(())
}

/// This program in a process of its own, whose memory can be measured. Dropping it kills that.
struct Subcommand {
    child: Child,
    stdout: PathBuf,
    stderr: PathBuf,
    peak_bytes: u64,
}

impl Subcommand {
    fn start(cluster: &LocalCluster, words: &[&str], directory: &Path) -> Result<Self, Failure> {
        let (stdout, stderr) = (directory.with_extension("out"), directory.with_extension("err"));
        let mut command = Command::new(std::env::current_exe()?);
        command.args(words).arg(directory).args([
            "--output",
            "json",
            "--gateway",
            &cluster.gateway_address(),
        ]);
        // Those are for another cluster.
        for (name, _) in
            std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"EVENKEEL_"))
        {
            command.env_remove(name);
        }
        command
            .stdin(Stdio::null())
            .stdout(std::fs::File::create(&stdout)?)
            .stderr(std::fs::File::create(&stderr)?);
        Ok(Self { child: command.kill_on_drop(true).spawn()?, stdout, stderr, peak_bytes: 0 })
    }

    /// Returns once the full backup is written.
    async fn follow(cluster: &LocalCluster, directory: &Path) -> Result<Self, Failure> {
        std::fs::create_dir(directory)?;
        let mut follower =
            Self::start(cluster, &["backup", "--follow", "--every", "10s", "--directory"], directory)?;
        follower.wait(|follower| !follower.lines().is_empty()).await?;
        Ok(follower)
    }

    fn lines(&self) -> Vec<Value> {
        let text = std::fs::read_to_string(&self.stdout).unwrap_or_default();
        text.lines().filter_map(|line| line.parse().ok()).collect()
    }

    /// Until it has succeeded, or `is_done`.
    async fn wait(&mut self, is_done: impl Fn(&Self) -> bool) -> Result<(), Failure> {
        let began = Instant::now();
        while began.elapsed() < COMMAND_TIMEOUT {
            self.peak_bytes = self.child.id().and_then(peak_bytes).unwrap_or(self.peak_bytes);
            match self.child.try_wait()? {
                Some(status) if !status.success() => return Err(Failure::new(1, log_tail(&self.stderr))),
                None if !is_done(self) => sleep(POLL_INTERVAL).await,
                _ => return Ok(()),
            }
        }
        Err(Failure::timed_out(format!("after {COMMAND_TIMEOUT:?}: {}", log_tail(&self.stderr))))
    }

    /// A follower ends with one more segment.
    async fn stop(mut self) -> Result<(Vec<Value>, u64), Failure> {
        self.wait(|_| true).await?;
        if let Some(pid) = self.child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?)) {
            kill_process(pid, Signal::TERM).map_err(std::io::Error::from)?;
        }
        self.ended().await
    }

    /// Its lines of JSON, and the most resident memory that it had.
    async fn ended(mut self) -> Result<(Vec<Value>, u64), Failure> {
        self.wait(|_| false).await?;
        Ok((self.lines(), self.peak_bytes))
    }
}

fn peak_bytes(pid: u32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let kibibytes =
        status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?.trim().strip_suffix(" kB")?;
    Some(kibibytes.parse::<u64>().ok()? << 10)
}

fn to_text(measured: &Measured) -> String {
    let Measured { writes_per_s: plain, followed_writes_per_s: followed, failed, .. } = measured;
    let gaps = [
        ("otherwise", &measured.idle_gaps_ms),
        ("in a cut", &measured.cut_gaps_ms),
        ("in a rebalance", &measured.transfer_gaps_ms),
    ];
    let mut lines = vec![format!("failed requests: {failed}")];
    lines.extend(gaps.into_iter().filter_map(|(when, gaps)| {
        let Spread { p50, max, .. } = Spread::of(gaps)?;
        Some(format!("longest write gap {when}:  p50 {p50:.1} ms   max {max:.1} ms"))
    }));
    lines.push(format!(
        "writes/s:  {plain:.0}   with a follower {followed:.0}   ratio {:.2}",
        followed / plain
    ));
    lines.extend(measured.sizes.iter().map(|size| {
        format!(
            "{} records, {} changes:  peak memory of the follower {}, of the restore {}, which took {:.1} s",
            size.records,
            size.changes,
            ByteSize(size.follower_peak_bytes),
            ByteSize(size.restore_peak_bytes),
            size.restore_seconds
        )
    }));
    lines.join("\n")
}
