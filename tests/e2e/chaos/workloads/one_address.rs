//! A client that knows only a load balancer, which gives each new connection to any machine that accepts it.

use std::time::Duration;

use evenkeel_client::Client;
use evenkeel_harness::wait_until;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::chaos::caller::Caller;
use crate::chaos::site::{GATEWAY_PORT, address};

const KEY: &str = "counters/one-address";
const PAUSE_MS: u64 = 200;
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

pub async fn run(caller: Caller) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut options = caller.site.options("app");
    options.gateways = vec![listener.local_addr().unwrap().to_string()];
    options.tls = options.tls.map(|tls| tls.with_server_name("localhost").unwrap());
    let client = Client::new(options).unwrap();
    tokio::select! {
        () = balance(listener, caller.site.shape.machines()) => {}
        () = Box::pin(count(&caller, &client)) => {}
    }
}

/// Progress is an increment that the client's mirror has shown.
async fn count(caller: &Caller, client: &Client) {
    let mirror =
        wait_until("a mirror", async || client.mirror(KEY).await.map_err(|error| error.to_string())).await;
    let (mut sent, mut acknowledged, mut mirrored) = (0, 0, None);
    while caller.goes_on_after(PAUSE_MS).await {
        sent += 1;
        if let Some(sum) = caller.answer(client.increment(KEY, 1, None).await) {
            assert!(
                acknowledged < sum && sum <= sent,
                "increment {sent} returned {sum} after {acknowledged}"
            );
            acknowledged = sum;
        }
        let version = mirror.records().first().map(|record| record.version);
        if std::mem::replace(&mut mirrored, version) < version {
            caller.progressed();
        }
    }
}

async fn balance(listener: TcpListener, machines: usize) {
    let mut connections = JoinSet::new();
    loop {
        connections.spawn(forward(listener.accept().await.unwrap().0, machines));
        while connections.try_join_next().is_some() {}
    }
}

async fn forward(mut near: TcpStream, machines: usize) -> std::io::Result<()> {
    for machine in (0..machines).cycle().skip(rand::random_range(0..machines)).take(machines) {
        if let Ok(Ok(mut far)) =
            timeout(CONNECT_TIMEOUT, TcpStream::connect(address(machine, GATEWAY_PORT))).await
        {
            near.set_nodelay(true)?;
            far.set_nodelay(true)?;
            return copy_bidirectional(&mut near, &mut far).await.map(drop);
        }
    }
    Ok(())
}
