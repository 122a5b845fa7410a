//! `evenkeel bench` without a subcommand: write throughput, latency and gaps on a running cluster.

use std::time::{Duration, Instant};

use clap::Args;
use evenkeel_admin::client::connection::Connection;
use evenkeel_admin::failure::Failure;
use evenkeel_admin::output::format::Output;
use evenkeel_admin::output::note;
use evenkeel_client::Client;
use serde_json::{Value, json};

use crate::bench::own_records::with_own_records;
use crate::bench::reads::{self, ReadPlan, Reads};
use crate::load::skew::parse_exponent;
use crate::load::{Gaps, Keys, Load, LoadPlan, LoadReport, millis};

#[derive(Args, Debug)]
pub struct WriteArgs {
    /// Concurrent writers, each with one write in flight; or readers
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=4096))]
    clients: u32,
    /// Size of each value
    #[arg(long, default_value_t = 256)]
    value_bytes: usize,
    /// Which keys to write
    #[arg(long, value_enum, default_value_t, conflicts_with = "reads")]
    keys: Keys,
    /// Send partition n a share of the requests in proportion to 1/n^EXPONENT (Zipf); the exponent is 1 unless
    /// given
    #[arg(long, value_name = "EXPONENT", num_args = 0..=1, default_missing_value = "1", value_parser = parse_exponent)]
    skew: Option<f64>,
    /// Write at this fixed rate instead of as fast as the cluster responds; a write's latency counts from
    /// when it was due
    #[arg(long, value_name = "WRITES_PER_S", conflicts_with_all = ["streamed", "reads"], value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// Seconds to measure, after one second of warm-up
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Send each write as a unary call; by default writers share a stream, as callers of one Rust client do
    #[arg(long, conflicts_with_all = ["streamed", "reads"])]
    calls: bool,
    /// Give each writer its own stream, with many writes in flight
    #[arg(long)]
    streamed: bool,
    /// Writes in flight per writer
    #[arg(long, requires = "streamed", default_value_t = 256, value_parser = clap::value_parser!(u16).range(1..=4096))]
    in_flight: u16,
    /// Measure reads instead
    #[arg(long, value_enum, value_name = "WHICH", conflicts_with = "streamed")]
    reads: Option<Reads>,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

/// What was measured.
struct Measured {
    elapsed: Duration,
    acknowledged: u64,
    gaps: Gaps,
    retried: u64,
    report: LoadReport,
}

pub async fn bench_writes(args: WriteArgs, connection: &Connection) -> Result<(), Failure> {
    let clients = args.clients as usize;
    if let Some(reads) = args.reads {
        let plan = ReadPlan { reads, clients, value_bytes: args.value_bytes, seconds: args.seconds };
        return reads::run(plan, args.skew, &connection.client_for(clients).await?, args.output).await;
    }
    // One stream is worth many calls.
    connection.check_gateway().await?;
    let mut options = connection.options_for(if args.streamed { 1 } else { clients })?;
    options.share_streams = !args.calls;
    let client = Client::connect_with(options).await?;
    let partitions = client.topology().await?.partitions_count;
    let measure = async |prefix: &str| measure(&args, &client, prefix, partitions).await;
    let measured = with_own_records(&client, partitions, measure).await?;
    args.output.show(|| to_text(&args, &measured), || to_json(&args, &measured))?;
    if let Some(failure) = &measured.report.last_failure {
        note(format_args!("the last failure: {failure}"));
    }
    Ok(())
}

async fn measure(
    args: &WriteArgs,
    client: &Client,
    prefix: &str,
    partitions: u32,
) -> Result<Measured, Failure> {
    let plan = LoadPlan {
        clients: args.clients as usize,
        value_bytes: args.value_bytes,
        partitions,
        key_prefix: prefix.into(),
        keys: args.keys,
        skew: args.skew,
        per_second: args.rate.map(f64::from),
        in_flight: args.streamed.then_some(args.in_flight.into()),
    };
    let load = Load::warmed_up(client, &plan).await?;
    load.begin_measuring();
    let (began, acknowledged) = (Instant::now(), load.acknowledged());
    tokio::time::sleep(Duration::from_secs(args.seconds)).await;
    let (elapsed, acknowledged) = (began.elapsed(), load.acknowledged() - acknowledged);
    let gaps = load.take_gaps();
    let report = load.stop().await?;
    Ok(Measured { elapsed, acknowledged, gaps, retried: client.retries(), report })
}

fn to_json(args: &WriteArgs, measured: &Measured) -> Value {
    let [p50, p99, p999, max] = measured.report.latencies.percentiles_ms();
    let gaps = measured.gaps.partitions_us.iter().map(|(id, us)| (id.to_string(), json!(millis(*us))));
    json!({
        "clients": args.clients,
        "in_flight": if args.streamed { args.in_flight } else { 1 },
        "calls": args.calls,
        "keys": <&str>::from(args.keys),
        "skew": args.skew,
        "value_bytes": args.value_bytes,
        "writes_per_s": writes_per_s(measured),
        "p50_ms": p50,
        "p99_ms": p99,
        "p999_ms": p999,
        "max_ms": max,
        "failed": measured.report.failed,
        "retried": measured.retried,
        "steady_gap_ms": millis(measured.gaps.overall_us),
        "gap_ms": gaps.collect::<serde_json::Map<_, _>>(),
    })
}

fn writes_per_s(measured: &Measured) -> u64 {
    (measured.acknowledged as f64 / measured.elapsed.as_secs_f64()).round() as u64
}

fn to_text(args: &WriteArgs, measured: &Measured) -> String {
    let [p50, p99, p999, max] = measured.report.latencies.percentiles_ms();
    [
        format!(
            "{} writes/s  ({} clients{}, {} bytes, {} keys{}, {} s)",
            writes_per_s(measured),
            args.clients,
            match (args.streamed, args.calls) {
                (true, _) => format!(" streaming, {} in flight each", args.in_flight),
                (false, true) => ", a call for each write".to_owned(),
                (false, false) => String::new(),
            },
            args.value_bytes,
            <&str>::from(args.keys),
            args.skew.map_or_else(String::new, |exponent| format!(", skew {exponent}")),
            args.seconds
        ),
        format!("latency      p50 {p50:.2} ms   p99 {p99:.2} ms   p99.9 {p999:.2} ms   max {max:.2} ms"),
        format!("failed       {}   (retries: {})", measured.report.failed, measured.retried),
        format!(
            "longest gap  {:.1} ms without any acknowledgement; worst partition {:.1} ms",
            millis(measured.gaps.overall_us),
            measured.gaps.worst_ms()
        ),
    ]
    .join("\n")
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering::Relaxed;

    use clap::FromArgMatches;
    use evenkeel_admin::testing::FakeGateway;
    use evenkeel_client::Options;

    use super::*;

    fn args(words: &[&str]) -> WriteArgs {
        let command = WriteArgs::augment_args(clap::Command::new("bench").no_binary_name(true));
        WriteArgs::from_arg_matches(&command.get_matches_from(words)).unwrap()
    }

    #[tokio::test]
    async fn long_stall_is_one_gap() {
        let gateway = FakeGateway::default();
        gateway.hang_for.store(u64::MAX, Relaxed);
        let mut options = Options::new([gateway.serve().await]);
        options.call_timeout = Duration::from_secs(1);
        let client = Client::connect_with(options).await.unwrap();
        let args = args(&["--clients", "1", "--seconds", "1"]);
        let measured = measure(&args, &client, "k-", 1).await.unwrap();
        // Both times are cut to whole microseconds.
        let gap = Duration::from_micros(measured.gaps.overall_us + 1);
        assert!(gap >= measured.elapsed, "{gap:?} of {:?}", measured.elapsed);
    }

    #[tokio::test]
    async fn records_are_deleted_through_a_restarted_gateway() {
        let bench = async |more: &[&str]| {
            let gateway = FakeGateway::default();
            let connection = Connection {
                gateway: vec![gateway.serve().await],
                ..Connection::to_api("http://127.0.0.1:1")
            };
            let words = [&["--seconds", "1", "--clients", "4"][..], more].concat();
            let restarted = gateway.clone();
            tokio::spawn(async move {
                while restarted.puts.load(Relaxed) == 0 {
                    tokio::task::yield_now().await;
                }
                // Like a gateway that has just started.
                restarted.undiscovered_for.store(u64::MAX, Relaxed);
            });
            bench_writes(args(&words), &connection).await.unwrap();
            assert!(gateway.undiscovered_for.load(Relaxed) > 0);
            assert_eq!(gateway.records.lock().len(), 0, "{words:?}");
        };
        tokio::join!(bench(&[]), bench(&["--streamed"]), bench(&["--reads", "lease"]));
    }

    #[tokio::test]
    async fn cleanup_does_not_wait_if_nothing_was_written() {
        let gateway = FakeGateway::default();
        gateway.undiscovered_for.store(10, Relaxed);
        let connection =
            Connection { gateway: vec![gateway.serve().await], ..Connection::to_api("http://127.0.0.1:1") };
        let failure = bench_writes(args(&[]), &connection).await.unwrap_err();
        assert!(failure.message.contains("no partitions"), "{failure}");
        assert!(gateway.undiscovered_for.load(Relaxed) > 0, "it was asked until it had found the cluster");
    }
}
