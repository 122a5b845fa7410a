//! One address for several gateways, as a load balancer has.

use tokio::net::{TcpListener, TcpStream};

/// Leads each connection to the next of these gateways, and all further ones to the last. `None` accepts a
/// connection on which nothing comes back, as after a network outage.
pub async fn leading<const N: usize>(gateways: [Option<String>; N]) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let own = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        let mut deaf = Vec::new();
        for nth in 0..usize::MAX {
            let (mut client, _) = listener.accept().await.unwrap();
            let Some(address) = &gateways[nth.min(N - 1)] else {
                deaf.push(client);
                continue;
            };
            let mut gateway = TcpStream::connect(address).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut gateway).await });
        }
    });
    own
}
