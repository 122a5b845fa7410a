//! The help text of every setting.

use evenkeel_settings::Settings;

use super::Options;

impl Settings for Options {
    const DOCS: &'static [(&'static str, &'static str)] = &[
        (
            "cluster.brokers",
            "Some brokers as NODE_ID=HOST:PORT, with their gRPC ports. The others are discovered",
        ),
        ("cluster.uuid", "Serve only the cluster with this UUID, which `evenkeel status` shows; empty: any"),
        ("network.host", "Address that all three listeners bind to"),
        (
            "network.host_names",
            "Other names under which the HTTP ports are reached, such as a proxy's: NAME or NAME:PORT, as browsers show them",
        ),
        ("network.port", "Port for gRPC"),
        ("network.api_port", "Port for the HTTP API"),
        ("network.monitoring_port", "Port for metrics, health and POST /actuator/rebalance"),
        (
            "network.insecure",
            "Let other machines in without TLS or authentication; only in a network where everybody is trusted",
        ),
        (
            "network.leave_delay",
            "How long to go on serving once asked to stop, while reporting not ready, so that load balancers can send clients elsewhere",
        ),
        (
            "tls.certificate_file",
            "PEM file with this process's certificate; with it and the next two, all ports use TLS",
        ),
        ("tls.key_file", "PEM file with its private key; must not be world-readable"),
        (
            "tls.ca_file",
            "PEM file with the cluster's CA, which must have issued the certificates of brokers and callers",
        ),
        (
            "auth.tokens_file",
            "File with one line per bearer token, NAME ROLES sha256:HASH, as evenkeel token prints it",
        ),
        ("auth.client_certificates", "Identify callers by certificates issued by the CA in tls.ca_file"),
        (
            "auth.certificate_roles",
            "NAME=ROLES for certificates that name no role; ROLES are metrics, read, write or operate, separated by commas",
        ),
        ("routing.park_timeout", "How long a request may wait for a leader or a response before it fails"),
        ("routing.relay", "Reach a broker through another one while the direct connection fails"),
        ("routing.parked_bytes_max", "Bytes of writes that may wait at once; more are refused as overload"),
        (
            "routing.in_flight_max",
            "Calls (other than watches) in flight at once; more are refused as overload",
        ),
        (
            "routing.await_restore",
            "A new cluster serves no record until it is restored, or `evenkeel restore --abandon`; no effect on a cluster that has begun",
        ),
        ("limits.key_bytes_max", "Longest key, in bytes"),
        ("limits.value_bytes_max", "Longest value, in bytes"),
        ("limits.batch_bytes_max", "Keys and values of one batch together, in bytes"),
        ("limits.watchers_max", "Watches open at once; more are refused as overload"),
        (
            "limits.slow_watcher_timeout",
            "How long a watcher may leave changes unread before its watch is ended",
        ),
        ("limits.connections_max", "Connections open at once, for gRPC and for the HTTP API each"),
        (
            "limits.memory_bytes_max",
            "Memory that this process may use, from which it sizes its queues; 0: what the system allows",
        ),
        (
            "limits.threads",
            "Threads that serve records, and as many for the control plane; 0: one for each processor, or half as many with an embedded gateway",
        ),
        (
            "rebalance.automatic",
            "When to rebalance without being asked: off, always (under any load), when-idle, or scheduled (if idle then)",
        ),
        ("rebalance.schedule", "Cron expression for scheduled, in UTC: minute, hour, day, month, weekday"),
        (
            "rebalance.policy",
            "Who should lead: primary, even-count, records or load. It defines balanced, and applies to each rebalance that names no policy",
        ),
        (
            "rebalance.load_tolerance_percent",
            "With the policy load: leaders move only to lower a broker's load by more than this",
        ),
        (
            "rebalance.idle_bytes_per_s",
            "The cluster counts as idle while all leaders together replicate less than this per second",
        ),
        ("rebalance.idle_window", "How long the cluster must have been idle before leadership is moved"),
        (
            "rebalance.interval",
            "With always and when-idle: how often to check whether leadership should be moved",
        ),
        (
            "rebalance.cool_down",
            "How long automatic rebalancing leaves a partition alone after it has moved it",
        ),
        (
            "rebalance.replication_lag_bytes_max",
            "A rebalance moves leadership only to a replica that lags by at most this many bytes",
        ),
        (
            "rebalance.replication_timeout",
            "How long the target of a rebalance's transfer may take to catch up",
        ),
        ("rebalance.transfer_attempts_max", "How many times a rebalance attempts each leader transfer"),
        (
            "rebalance.leader_wait_timeout",
            "How long a rebalance waits for a leaderless partition to elect a leader",
        ),
        (
            "traces.endpoint",
            "http://HOST:PORT of an OpenTelemetry collector's OTLP port for gRPC, or empty for no traces; \
             programs built without the feature traces refuse an endpoint",
        ),
        (
            "traces.sample_ratio",
            "Share of requests to trace, 0 to 1, among those without a traceparent; for the others, the caller decides",
        ),
    ];
}
