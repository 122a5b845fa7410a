//! Runs the workloads of `benches/clients/run.py` through Evenkeel's Rust client, or through etcd's gRPC calls.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use clap::Args;
use evenkeel_client::v1::Consistency;
use evenkeel_client::{Client, ListQuery, Operation};
use futures::future::try_join_all;
use tonic::transport::Channel;

use crate::{etcd, evenkeel};

const OWN_KEYS: usize = 10;
const BATCH_KEYS: usize = 4;
const TTL: Duration = Duration::from_secs(60);
/// Nothing renews the lease of etcd's locks, so it outlasts any benchmark.
const LOCKS_TTL: Duration = Duration::from_secs(24 * 3600);
const NOISE_BYTES: usize = 16 << 20;

#[derive(Args, Debug)]
pub struct DriverArgs {
    #[arg(value_parser = ["etcd", "evenkeel"])]
    system: String,
    #[arg(required = true, value_delimiter = ',')]
    addresses: Vec<String>,
}

enum Store {
    Etcd { channel: Channel, locks_lease: i64 },
    Evenkeel(Client),
}

struct Call<'a> {
    workload: &'a str,
    caller: usize,
    number: usize,
    value: Bytes,
}

pub async fn run(DriverArgs { system, addresses }: DriverArgs) -> Result<()> {
    let store = if system == "etcd" {
        let channel = etcd::connect(&addresses[0], None)?;
        Store::Etcd { locks_lease: etcd::grant(&channel, LOCKS_TTL).await?, channel }
    } else {
        Store::Evenkeel(evenkeel::connect(&addresses, None).await?)
    };
    // Values are random parts of this, so they do not compress.
    let mut noise = vec![0; NOISE_BYTES];
    rand::fill(&mut noise[..]);
    let noise = Bytes::from(noise);
    // The client's tasks go on while this waits.
    while let Some(line) = tokio::task::spawn_blocking(|| std::io::stdin().lines().next()).await? {
        println!("{}", rate(&store, &line?, &noise).await?);
    }
    Ok(())
}

async fn rate(store: &Store, line: &str, noise: &Bytes) -> Result<f64> {
    let (workload, numbers) = line.split_once(' ').context("a line has no numbers")?;
    let numbers = numbers.split(' ').map(str::parse).collect::<Result<Vec<usize>, _>>()?;
    let [callers, value_bytes, millis, calls_min] = numbers[..] else { bail!("{line}: give four numbers") };
    let (began, length) = (Instant::now(), Duration::from_millis(millis as u64));
    let repeat = async |caller| {
        let mut number = 0;
        while number < calls_min || began.elapsed() < length {
            let start = rand::random_range(0..noise.len() - value_bytes);
            let call = Call { workload, caller, number, value: noise.slice(start..start + value_bytes) };
            match store {
                Store::Etcd { channel, locks_lease } => call.on_etcd(channel, *locks_lease).await?,
                Store::Evenkeel(client) => call.on_evenkeel(client).await?,
            }
            number += 1;
        }
        anyhow::Ok(number)
    };
    let calls: usize = try_join_all((0..callers).map(repeat)).await?.iter().sum();
    Ok(calls as f64 / began.elapsed().as_secs_f64())
}

impl Call<'_> {
    fn prefix(&self) -> Bytes {
        format!("own/{}/", self.caller).into()
    }

    fn key(&self) -> Bytes {
        match self.workload {
            "lock" => format!("locks/{}", self.caller).into(),
            "session" => format!("sessions/{}", self.caller).into(),
            _ => format!("own/{}/{}", self.caller, self.number % OWN_KEYS).into(),
        }
    }

    fn batch(&self) -> impl Iterator<Item = (Bytes, Bytes)> {
        (0..BATCH_KEYS).map(|index| (format!("groups/{}/{index}", self.caller).into(), self.value.clone()))
    }

    async fn on_evenkeel(self, client: &Client) -> Result<()> {
        let key = self.key();
        let get = async || client.get(key.clone(), Consistency::Linearizable).await?.context("it is missing");
        match self.workload {
            "put" => drop(client.put(key, self.value, None).await?),
            "get" => drop(get().await?),
            "swap" => {
                let revision = get().await?.revision.context("it has no revision")?;
                client.write([Operation::put(key, self.value, None).only_if(revision)]).await?;
            }
            "batch" => {
                client.write(self.batch().map(|(key, value)| Operation::put(key, value, None))).await?;
            }
            "list" => ensure!(count(client, self.prefix()).await? == OWN_KEYS, "records are missing"),
            "lock" => client.lock_key(key, TTL, TTL).await?.context("it is held")?.release().await?,
            "session" => {
                let session = client.session(TTL);
                session.put(key, self.value, None).await?;
                session.close().await?;
            }
            other => bail!("there is no workload {other}"),
        }
        Ok(())
    }

    async fn on_etcd(self, channel: &Channel, locks_lease: i64) -> Result<()> {
        let key = self.key();
        let get = async || etcd::revision(channel, key.clone()).await?.context("it is missing");
        match self.workload {
            "put" => etcd::put(channel, key, self.value, 0).await?,
            "get" => drop(get().await?),
            "swap" => {
                let unchanged = (key.clone(), get().await?);
                etcd::transact(channel, Some(unchanged), [(key, self.value)]).await?;
            }
            "batch" => etcd::transact(channel, None, self.batch()).await?,
            "list" => ensure!(etcd::count(channel, self.prefix()).await? == OWN_KEYS, "records are missing"),
            "lock" => etcd::lock_and_release(channel, key, locks_lease).await?,
            "session" => {
                let lease = etcd::grant(channel, TTL).await?;
                etcd::put(channel, key, self.value, lease).await?;
                etcd::revoke(channel, lease).await?;
            }
            other => bail!("there is no workload {other}"),
        }
        Ok(())
    }
}

async fn count(client: &Client, prefix: Bytes) -> Result<usize> {
    let mut query = ListQuery { prefix, ..Default::default() };
    let mut found = 0;
    loop {
        let page = client.list(query.clone()).await?;
        found += page.records.len();
        if page.next_page_token.is_empty() {
            return Ok(found);
        }
        query.page_token = page.next_page_token;
    }
}
