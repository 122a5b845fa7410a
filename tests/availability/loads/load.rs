//! Makes the calls of the availability matrix through the Rust client. The protocol is in `../README.md`.
#![allow(clippy::unwrap_used, reason = "a malformed request is a fault of the runner")]

use std::collections::HashMap;
use std::path::PathBuf;
use std::time::Duration;

use evenkeel_client::v1::Consistency;
use evenkeel_client::{ChangeCursor, Client, ClientError, ClientTls, Options, Token};
use tokio::task::JoinSet;

fn main() {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let _entered = runtime.enter();
    let mut clients = HashMap::new();
    for line in std::io::stdin().lines() {
        let words: Vec<String> = line.unwrap().split(' ').map(str::to_owned).collect();
        let [id, op, name, key, number, count] = <[String; 6]>::try_from(words).unwrap();
        let number: u64 = number.parse().unwrap();
        if op == "connect" {
            clients.insert(name, connect(&key, Duration::from_millis(number)));
            println!("{id} ok");
            continue;
        }
        let client = clients[&name].clone();
        if op == "puts" {
            let count = count.parse().unwrap();
            runtime.spawn(async move { println!("{id} {}", puts(&client, &key, number, count).await) });
            continue;
        }
        runtime.spawn(async move {
            match Box::pin(perform(&client, &id, &op, key, number)).await {
                Ok(outcome) => println!("{id} {outcome}"),
                Err(error) => println!("{id} {}", describe(&error)),
            }
        });
    }
}

fn connect(gateways: &str, call_timeout: Duration) -> Client {
    let file = |variable| PathBuf::from(std::env::var_os(variable).unwrap());
    let options = Options {
        tls: Some(ClientTls::load(&file("EVENKEEL_CA"), None).unwrap()),
        token: Some(Token::from_file(file("EVENKEEL_TOKEN_FILE")).unwrap()),
        call_timeout,
        ..Options::new(gateways.split(','))
    };
    Client::new(options).unwrap()
}

fn describe(error: &ClientError) -> String {
    let outcome = if error.outcome_is_unknown() { "unknown" } else { "failed" };
    format!("{outcome} {}", error.to_string().replace('\n', " "))
}

async fn puts(client: &Client, prefix: &str, size: u64, count: usize) -> String {
    let value = vec![0; usize::try_from(size).unwrap()];
    let mut calls = JoinSet::new();
    for index in 0..count {
        let (client, key, value) = (client.clone(), format!("{prefix}{index}"), value.clone());
        calls.spawn(async move { client.put(key, value, None).await.err() });
    }
    let errors: Vec<ClientError> = calls.join_all().await.into_iter().flatten().collect();
    let unknown = errors.iter().filter(|error| error.outcome_is_unknown()).count();
    let example = errors.first().map(describe).unwrap_or_default();
    format!("ended {} {unknown} {} {example}", count - errors.len(), errors.len() - unknown)
}

async fn perform(
    client: &Client,
    id: &str,
    op: &str,
    key: String,
    number: u64,
) -> Result<&'static str, ClientError> {
    let duration = Duration::from_millis(number);
    match op {
        "get" => {
            client.get(key, Consistency::Linearizable).await?;
        }
        "put" => {
            client.put(key, vec![0; usize::try_from(number).unwrap()], None).await?;
        }
        "increment" => {
            client.increment(key, 1, None).await?;
        }
        "abandon" => {
            let Ok(written) = tokio::time::timeout(duration, client.put(key, "abandoned", None)).await else {
                return Ok("cancelled");
            };
            written?;
        }
        "lock" => {
            let lock = client.lock_key(key, duration, Duration::MAX).await?.unwrap();
            println!("{id} held");
            lock.lost().await;
            return Ok("lost");
        }
        "watch" => {
            let mut watch = client.watch_key(key, ChangeCursor::default()).await?;
            println!("{id} open");
            loop {
                watch.next_change().await?;
                println!("{id} change");
            }
        }
        _ => panic!("there is no operation {op}"),
    }
    Ok("ok")
}
