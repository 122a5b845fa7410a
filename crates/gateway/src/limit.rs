//! Every limit at which a gateway refuses something. A row here is all that an error, the gauges and health say
//! about a limit. A [budget](crate::admission::budget) counts its use.

/// The description of a limit.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Limit {
    /// The label of its gauges, which is a published name.
    pub(crate) name: &'static str,
    /// The error reason of its refusals.
    pub(crate) reason: &'static str,
    /// What it counts, in words that follow a number.
    pub(crate) unit: &'static str,
    pub(crate) remedy: &'static str,
}

/// Why something was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the gateway is at its limit of {capacity} {}; {}", .limit.unit, .limit.remedy)]
pub(crate) struct Full {
    pub(crate) limit: &'static Limit,
    pub(crate) capacity: usize,
}

macro_rules! limits {
    ($($constant:ident = $name:literal, $reason:literal, $unit:literal, $remedy:expr;)*) => {
        $(pub(crate) const $constant: &Limit = &Limit { name: $name, reason: $reason, unit: $unit, remedy: $remedy };)*
    };
}

const FEWER_CALLS: &str = "send fewer at once, add gateways, or raise routing.in_flight_max";
const FEWER_BYTES: &str = "send fewer or smaller requests at once, or add gateways";
const AWAIT_LEADER: &str = "retry when the partition has a leader, or raise routing.parked_bytes_max";
const FEWER_WATCHES: &str = "close some watches, add gateways, or raise limits.memory_bytes_max";
const AWAIT_OTHERS: &str = "retry when some have ended";

limits! {
    GRPC_CONNECTIONS = "grpc_connections", "TOO_MANY_CONNECTIONS", "gRPC connections",
        "close some, add gateways, or raise limits.connections_max";
    HTTP_CONNECTIONS = "http_connections", "TOO_MANY_CONNECTIONS", "HTTP connections",
        "close some, add gateways, or raise limits.connections_max and allow twice as many open files";
    CALLS = "calls", "TOO_MANY_IN_FLIGHT", "requests in flight", FEWER_CALLS;
    ARRIVING_CALLS = "arriving_calls", "TOO_MANY_IN_FLIGHT", "requests that are still arriving", FEWER_CALLS;
    WAITING_CALLS = "waiting_calls", "NO_LEADER", "requests that wait for a leader", "bring the partitions' brokers back";
    CALL_BYTES = "call_bytes", "BYTES_IN_FLIGHT_FULL", "bytes of writes in flight", FEWER_BYTES;
    STREAM_BYTES = "stream_bytes", "BYTES_IN_FLIGHT_FULL", "bytes of streamed writes in flight", FEWER_BYTES;
    REQUEST_BYTES = "request_bytes", "REQUEST_BYTES_FULL", "bytes of requests that are still arriving", FEWER_BYTES;
    RESPONSE_BYTES = "response_bytes", "ANSWER_BYTES_FULL", "bytes of unread responses, or at one connection's share of it",
        "read responses sooner, or ask for smaller pages";
    PARKED_BYTES = "parked_bytes", "PARKED_FULL", "bytes of writes that wait for a leader", AWAIT_LEADER;
    PARKED_STREAM_BYTES = "parked_stream_bytes", "PARKED_FULL", "bytes of streamed writes that wait for a leader", AWAIT_LEADER;
    WRITE_STREAMS = "write_streams", "TOO_MANY_WRITE_STREAMS", "write streams", "close some, or send more writes on each";
    CLIENT_STREAMS = "client_streams", "TOO_MANY_WRITE_STREAMS", "request streams that show progress",
        "close some clients, add gateways, or raise limits.connections_max";
    WATCHES = "watches", "TOO_MANY_WATCHERS", "watches", "close some, add gateways, or raise limits.watchers_max";
    WATCHED_PARTITIONS = "watched_partitions", "TOO_MANY_WATCHERS", "partitions, summed over all watches", FEWER_WATCHES;
    WATCH_FEEDS = "watch_feeds", "TOO_MANY_WATCHERS", "partitions, summed over all watched prefixes and keys", FEWER_WATCHES;
    HEALTH_WATCHES = "health_watches", "TOO_MANY", "health watches", "poll with Check instead";
    REFLECTION_STREAMS = "reflection_streams", "TOO_MANY", "reflection streams", AWAIT_OTHERS;
    TOPOLOGY_STREAMS = "topology_streams", "TOO_MANY", "topology streams", "close some, such as tabs of the console";
    OPERATOR_ACTIONS = "operator_actions", "TOO_MANY", "operator actions in flight", AWAIT_OTHERS;
    REBALANCE_STREAMS = "rebalance_streams", "TOO_MANY", "streams of a rebalance's events", "close some, or poll the run";
    VERIFICATIONS = "verifications", "TOO_MANY_VERIFICATIONS", "partitions that are being verified", AWAIT_OTHERS;
    POOLS = "pools", "TOO_MANY_POOLS", "pools and held pool locks", "delete one with `evenkeel pools delete`, or use key locks";
    POOL_MEMBERS = "pool_members", "TOO_MANY_MEMBERS", "members of pools", "stop some, or wait until they expire";
    POOL_SHARDS = "pool_shards", "TOO_MANY_SHARDS", "shards of pools", "ask for fewer, or delete a pool";
    POOL_REQUESTS = "pool_requests", "POOLS_BUSY", "waiting requests about pools", "close some, or add gateways";
}
