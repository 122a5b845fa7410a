//! A client's options.

use std::time::Duration;

use evenkeel_transport::ClientTls;
use tonic::metadata::{Ascii, MetadataValue};

use crate::credentials::Token;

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
    /// How long a single call, such as a list or a renewal, waits for a response before it tries the next gateway. Later
    /// attempts wait longer, and so do lists and large requests. Gets and writes on a stream wait for as long as their
    /// gateway shows progress. Any call leaves a gateway sooner if that is silent while another one responds.
    pub attempt_timeout: Duration,
    /// A watch that cannot be resumed for this long ends with an error.
    pub watch_timeout: Duration,
    /// Limit on writes in flight; further ones wait. By default there is none, because the gateway judges load.
    pub concurrent_writes_max: usize,
    /// Whether gets and writes share a stream to the gateway, which costs less and lets the gateway pace them. Otherwise
    /// each is a single call, which a proxy can route to any gateway behind it.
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
            concurrent_writes_max: usize::MAX,
            share_streams: true,
        }
    }
}
