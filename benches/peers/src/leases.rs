//! What the death of a leader does to writes and to keys with a TTL.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use clap::Args;
use evenkeel_client::Client;
use evenkeel_client::v1::Consistency;
use futures::future::try_join_all;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use crate::{etcd, evenkeel};

const TTL: Duration = Duration::from_secs(10);
/// Enough that the killed broker leads some.
const KEYS: u32 = 32;
/// etcd holds a write that it has forwarded to a dead leader for seconds.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Args, Debug)]
pub struct LeasesArgs {
    #[arg(long, value_parser = ["etcd", "evenkeel"])]
    peer: String,
    /// A server that will survive
    #[arg(long)]
    endpoint: String,
    /// A shell command that kills a leader
    #[arg(long)]
    kill: String,
}

enum Store {
    Etcd(Channel),
    Evenkeel(Client),
}

pub async fn run(LeasesArgs { peer, endpoint, kill }: LeasesArgs) -> Result<String> {
    let store = &match peer.as_str() {
        "etcd" => Store::Etcd(etcd::connect(&endpoint, None)?),
        _ => Store::Evenkeel(evenkeel::connect(&[endpoint], None).await?),
    };
    let keys = |prefix: &'static str| (0..KEYS).map(move |number| Bytes::from(format!("{prefix}-{number}")));
    store.put("ready".into(), Some(TTL)).await?;

    let written = Instant::now();
    try_join_all(keys("brief").map(|key| store.put(key, Some(TTL)))).await?;
    sleep(TTL / 2).await;
    ensure!(std::process::Command::new("sh").args(["-c", &kill]).status()?.success(), "{kill} failed");
    let killed = Instant::now();
    try_join_all(keys("plain").map(|key| until(async move || store.put(key.clone(), None).await.is_ok())))
        .await?;
    let pause = killed.elapsed();
    for key in keys("brief") {
        until(async || store.has(key.clone()).await.is_ok_and(|has| !has)).await?;
    }
    let late = written.elapsed().as_secs_f64() - TTL.as_secs_f64();
    Ok(format!(
        "{peer}: after a kill, writes paused for {} ms, and the last key expired {late:.1} s late",
        pause.as_millis()
    ))
}

async fn until(holds: impl AsyncFn() -> bool) -> Result<()> {
    let attempts = async {
        while timeout(ATTEMPT_TIMEOUT, holds()).await != Ok(true) {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(6 * TTL, attempts).await.context("the cluster has not recovered")
}

impl Store {
    async fn put(&self, key: Bytes, ttl: Option<Duration>) -> Result<()> {
        match (self, ttl) {
            (Self::Etcd(channel), None) => etcd::put(channel, key, Bytes::new(), 0).await,
            (Self::Etcd(channel), Some(ttl)) => {
                etcd::put(channel, key, Bytes::new(), etcd::grant(channel, ttl).await?).await
            }
            (Self::Evenkeel(client), _) => {
                Ok(client.write([evenkeel_client::Operation::put(key, "", ttl)]).await.map(drop)?)
            }
        }
    }

    async fn has(&self, key: Bytes) -> Result<bool> {
        match self {
            Self::Etcd(channel) => Ok(etcd::revision(channel, key).await?.is_some()),
            Self::Evenkeel(client) => Ok(client.get(key, Consistency::Linearizable).await?.is_some()),
        }
    }
}
