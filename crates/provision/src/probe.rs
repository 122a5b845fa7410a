//! A machine's part in the trial of the network: it listens where its broker will, and connects where its broker will.
//!
//! `deploy` sends two lines of JSON, and gets one in response to each. The first has the [`Listeners`], and the second the
//! addresses to connect to. The ports stay open until standard input ends, so all machines listen while any connects.

use std::io::{self, BufRead, ErrorKind, Read, Write};
use std::net::{IpAddr, TcpListener, TcpStream, ToSocketAddrs};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::broker::Listeners;
use crate::files::TEXT_BYTES_MAX;

/// Begins each response, since a login script may print other lines.
pub const RESPONSE_PREFIX: &str = "evenkeel-probe ";
/// How long the ports stay open without a word from `deploy`. A broker cannot start meanwhile.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Enough for a lost packet to be sent again.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(2500);
/// For all connections, with their name lookups. The resolver waits 5 s for a dead name server.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(8);

/// The result of one attempt to connect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// Something listens at this address.
    Connected(IpAddr),
    /// The name has no address.
    Unresolved,
    /// Nothing listens at this address, or a firewall rejects the connection.
    Refused(String),
    /// No response, or another error.
    Failed(String),
}

fn connect(address: &str) -> Outcome {
    let mut outcome = Outcome::Unresolved;
    for found in address.to_socket_addrs().into_iter().flatten() {
        outcome = match TcpStream::connect_timeout(&found, CONNECT_TIMEOUT) {
            Ok(_) => return Outcome::Connected(found.ip()),
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => Outcome::Refused(found.to_string()),
            Err(error) => Outcome::Failed(error.kind().to_string()),
        };
    }
    outcome
}

/// Connects to each `HOST:PORT` at the same time.
pub fn connect_all(addresses: &[String]) -> Vec<Outcome> {
    let deadline = Instant::now() + TOTAL_TIMEOUT;
    let (sender, results) = mpsc::sync_channel(addresses.len());
    for (index, address) in addresses.iter().cloned().enumerate() {
        let sender = sender.clone();
        std::thread::spawn(move || sender.send((index, connect(&address))));
    }
    drop(sender);
    let mut outcomes = vec![Outcome::Failed(ErrorKind::TimedOut.to_string()); addresses.len()];
    while let Ok((index, outcome)) = results.recv_timeout(deadline.saturating_duration_since(Instant::now()))
    {
        outcomes[index] = outcome;
    }
    outcomes
}

/// Responds to `deploy` on standard input and output. The first response has the ports that were opened; the running
/// broker holds the others.
pub fn serve() -> io::Result<()> {
    let (sender, lines) = mpsc::sync_channel(1);
    std::thread::spawn(move || {
        io::stdin()
            .lock()
            .take(TEXT_BYTES_MAX)
            .lines()
            .map_while(Result::ok)
            .try_for_each(|line| sender.send(line))
    });
    let request = || lines.recv_timeout(IDLE_TIMEOUT).map_err(io::Error::other);
    let respond = |json: String| writeln!(io::stdout(), "\n{RESPONSE_PREFIX}{json}");

    let Listeners { host, ports } = serde_json::from_str(&request()?)?;
    let listen = |(_, port)| Some((port, TcpListener::bind((host.as_str(), port)).ok()?));
    // The kernel completes connections to these without an `accept`.
    let (opened, _listeners): (Vec<u16>, Vec<TcpListener>) =
        ports.open().into_iter().filter_map(listen).unzip();
    respond(serde_json::to_string(&opened)?)?;
    let addresses: Vec<String> = serde_json::from_str(&request()?)?;
    respond(serde_json::to_string(&connect_all(&addresses))?)?;
    // Waits for the end of the input.
    let _ = request();
    Ok(())
}
