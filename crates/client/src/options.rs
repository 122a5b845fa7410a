//! A client's options.

use std::time::Duration;

use evenkeel_transport::ClientTls;
use tonic::metadata::{Ascii, MetadataValue};

use crate::credentials::Token;
use crate::lanes::LANES_MAX;

/// How a client behaves. Only the gateways have no default.
#[derive(Clone, Debug)]
pub struct Options {
    /// `host:port` of each gateway. The client puts them in a random order, and uses the first that serves.
    pub gateways: Vec<String>,
    /// The CAs to trust, and this client's certificate. Without this, connections are not encrypted.
    /// The files may be replaced at any time.
    pub tls: Option<ClientTls>,
    /// Sent with every call. One [from a file](Token::from_file) may be replaced at any time.
    pub token: Option<Token>,
    /// W3C `traceparent`, sent with every call: the trace that the calls are part of.
    pub traceparent: Option<MetadataValue<Ascii>>,
    /// HTTP/2 connections to each gateway. Calls are multiplexed over one, so another helps only if many
    /// calls keep more than one thread busy.
    pub connections_per_gateway: usize,
    /// Deadline of a call, including all its retries.
    pub call_timeout: Duration,
    /// How long to wait for a response before trying the next gateway. Later attempts of a call wait
    /// longer, and so do lists and writes of more than a mebibyte. A call leaves a gateway sooner if that also
    /// leaves a health check unanswered, while another one serves.
    pub attempt_timeout: Duration,
    /// A watch that cannot be resumed for this long ends with an error.
    pub watch_timeout: Duration,
    /// Limit on writes in flight; further ones wait.
    pub concurrent_writes_max: usize,
    /// Whether to send gets and small writes on one stream per gateway while more than a few of them are
    /// in flight. That raises their throughput. Otherwise each is a call of its own, which a proxy can route to any
    /// gateway behind it.
    pub share_streams: bool,
}

impl Options {
    /// Default options for these gateways.
    pub fn new<A: Into<String>>(gateways: impl IntoIterator<Item = A>) -> Self {
        Self {
            gateways: gateways.into_iter().map(Into::into).collect(),
            tls: None,
            token: None,
            traceparent: None,
            connections_per_gateway: 1,
            call_timeout: Duration::from_secs(15),
            attempt_timeout: Duration::from_secs(2),
            watch_timeout: Duration::from_secs(60),
            concurrent_writes_max: LANES_MAX,
            share_streams: true,
        }
    }
}
