//! One of a fleet of monitors that share 3,000 deployments, one shard each: `monitors NAME [PINNED]`.
//!
//! It declines to give up a deployment whose number is a multiple of `PINNED`. The variables `DEPLOYMENTS`
//! and `TIMEOUT_SECONDS` change their number, and how long the fleet waits for a silent monitor.

use std::error::Error;
use std::time::{Duration, SystemTime};

use evenkeel_client::{Client, Fence, FencedClient, JoinOptions, Options, Unload};
use rand::seq::IndexedRandom;

const POOL: &str = "deployments";

fn variable(name: &str, default: u32) -> Result<u32, String> {
    std::env::var(name).map_or(Ok(default), |text| text.parse().map_err(|error| format!("{name}: {error}")))
}

fn log(event: &str, grant: &FencedClient) {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
    println!("{now} {event} {} {}", grant.shard(), grant.token());
}

fn status_key(grant: &FencedClient) -> String {
    format!("deployments/{}/status", grant.shard())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut arguments = std::env::args().skip(1);
    let name = arguments.next().ok_or("usage: monitors NAME [PINNED]")?;
    let pinned: Option<u32> = arguments.next().map(|text| text.parse()).transpose()?;
    let gateways = std::env::var("EVENKEEL_GATEWAY").unwrap_or_else(|_| "127.0.0.1:26500".into());
    let client = Client::new(Options::new(gateways.split(',')))?;

    let load = async |grant: FencedClient| {
        log("load", &grant);
        // Reading the last status also shuts the previous owner out.
        if let Err(error) = grant.get(status_key(&grant)).await {
            eprintln!("{error}");
        }
    };
    let unload = move |grant: FencedClient, why| async move {
        let keeps = matches!(why, Unload::Asked) && pinned.is_some_and(|n| grant.shard().is_multiple_of(n));
        log(if keeps { "decline" } else { "unload" }, &grant);
        !keeps
    };
    let mut options = JoinOptions::new(POOL, variable("DEPLOYMENTS", 3_000)?, name.clone());
    options.timeout = Duration::from_secs(variable("TIMEOUT_SECONDS", 10)?.into());
    let member = client.join(options, load, unload).await?;

    let probe = async {
        loop {
            let next = member.owned().choose(&mut rand::rng()).copied();
            // A real monitor would ask the deployment here. The shard may move meanwhile.
            tokio::time::sleep(Duration::from_millis(200)).await;
            let Some(next) = next else { continue };
            let grant = client.fenced(Fence { pool: POOL.into(), shard: next.shard, token: next.token });
            match grant.put(status_key(&grant), format!("up, says {name}"), None).await {
                Ok(_) => {}
                Err(error) if error.is_fenced() => log("fenced", &grant),
                Err(error) => eprintln!("{error}"),
            }
        }
    };
    tokio::select! {
        () = probe => {}
        error = member.failed() => return Err(error.into()),
        _ = tokio::signal::ctrl_c() => {}
    }
    Ok(member.leave().await?)
}
