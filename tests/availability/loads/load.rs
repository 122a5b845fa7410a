//! Makes the calls of the availability matrix through the Rust client. The protocol is in `../README.md`.
#![allow(clippy::unwrap_used, reason = "a malformed request is a fault of the runner")]

use std::collections::HashMap;
use std::path::PathBuf;
use std::time::Duration;

use evenkeel_client::v1::Consistency;
use evenkeel_client::{ChangeCursor, Client, ClientError, ClientTls, Options, Token};

fn main() {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let _entered = runtime.enter();
    let mut clients = HashMap::new();
    for line in std::io::stdin().lines() {
        let words: Vec<String> = line.unwrap().split(' ').map(str::to_owned).collect();
        let [id, op, name, key, number] = <[String; 5]>::try_from(words).unwrap();
        let number: u64 = number.parse().unwrap();
        if op == "connect" {
            clients.insert(name, connect(&key, Duration::from_millis(number)));
            println!("{id} ok");
            continue;
        }
        let client = clients[&name].clone();
        runtime.spawn(async move {
            match Box::pin(perform(&client, &id, &op, key, number)).await {
                Ok(outcome) => println!("{id} {outcome}"),
                Err(error) => {
                    let outcome = if error.outcome_is_unknown() { "unknown" } else { "failed" };
                    println!("{id} {outcome} {}", error.to_string().replace('\n', " "));
                }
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
