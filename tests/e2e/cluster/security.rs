//! Authentication: encrypted clusters, with mutual TLS inside, tokens and roles outside, and certificates
//! that change or expire while everything runs.

use evenkeel_client::{Client, ClientError, ClientTls, Options};
use evenkeel_harness::{ADMIN, Cluster, READER, RELAXED_LEASE, Secured, Spec, WRITER, evenkeel, wait_until};
use evenkeel_protocol::v1::records_client::RecordsClient;
use evenkeel_protocol::v1::{Consistency, GetRequest, PutRequest};
use evenkeel_transport::{
    AuthOptions, Certificate, CertificateChain, ClusterRole, Dialer, Security, TlsOptions, check,
};
use http::{Method, StatusCode};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};
use tonic_types::StatusExt;

/// A channel to a port, with whatever TLS the dialer uses.
fn channel(dialer: &Dialer, port: u16) -> Channel {
    let url = format!("{}://127.0.0.1:{port}", dialer.scheme());
    dialer.channel(&Endpoint::from_shared(url).unwrap())
}

fn with_token<M>(secured: &Secured, name: &str, message: M) -> Request<M> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("authorization", secured.token(name).header().clone());
    request
}

fn reason(status: &Status) -> (Code, String) {
    (status.code(), status.get_details_error_info().map(|info| info.reason).unwrap_or_default())
}

fn put(key: &'static str) -> PutRequest {
    PutRequest { key: key.into(), value: "v".into(), ..PutRequest::default() }
}

fn get(key: &'static str) -> GetRequest {
    GetRequest { key: key.into(), ..GetRequest::default() }
}

/// Runs a command against the cluster, and returns its exit code and what it printed.
async fn command(cluster: &Cluster, words: &[&str], credentials: &[&str]) -> (i32, String) {
    let [grpc, api, monitoring] = cluster.ports.gateways[0];
    let (gateway, api, monitoring) = (
        format!("localhost:{grpc}"),
        format!("https://localhost:{api}"),
        format!("https://localhost:{monitoring}"),
    );
    let place = ["--gateway", &gateway, "--api", &api, "--monitoring", &monitoring];
    let output = evenkeel(words.iter().chain(&place).chain(credentials).copied()).await;
    let reported = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    (output.status.code().unwrap(), reported.into_owned())
}

/// The certificate that the server on a port presents.
async fn shown(port: u16) -> Vec<u8> {
    let shown = CertificateChain::from_server("127.0.0.1", port).await.unwrap();
    shown.certificates().next().unwrap().to_vec()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_secured_cluster_serves_only_authorized_callers() {
    let secured = Secured::new().await;
    let spec = Spec::new(3, 2).secured(&secured).broker("raft.lease", RELAXED_LEASE);
    let cluster = Cluster::start(spec).await;
    let client = cluster.client();
    client.put("k", "v", None).await.unwrap();
    assert_eq!(client.get("k", Consistency::Linearizable).await.unwrap().unwrap().value, "v");

    // gRPC: without credentials, with unknown ones, and with ones that may only read.
    let dialer = secured.tls(None).grpc();
    let mut records = RecordsClient::new(channel(&dialer, cluster.ports.gateways[0][0]));
    let denied = records.get(get("k")).await.unwrap_err();
    assert_eq!(reason(&denied), (Code::Unauthenticated, "NO_CREDENTIALS".into()), "{denied}");
    let mut unknown = Request::new(get("k"));
    unknown.metadata_mut().insert("authorization", "Bearer nonsense".parse().unwrap());
    let denied = records.get(unknown).await.unwrap_err();
    assert_eq!(reason(&denied), (Code::Unauthenticated, "UNKNOWN_TOKEN".into()), "{denied}");
    records.get(with_token(&secured, READER, get("k"))).await.unwrap();
    let denied = records.put(with_token(&secured, READER, put("refused"))).await.unwrap_err();
    assert_eq!(reason(&denied), (Code::PermissionDenied, "FORBIDDEN".into()), "{denied}");
    records.put(with_token(&secured, WRITER, put("written"))).await.unwrap();
    assert!(client.get("refused", Consistency::Linearizable).await.unwrap().is_none(), "nothing changed");
    let mut health = tonic_health(&dialer, cluster.ports.gateways[0][0]);
    health.ready().await.unwrap();

    // HTTP, on all ports.
    let (rebalance, topology) = (cluster.monitoring("/actuator/rebalance"), cluster.api("/v2/topology"));
    for url in [&topology, &cluster.monitoring("/metrics"), &cluster.api("/nowhere")] {
        let response = secured.http(Method::GET, url, None).await.unwrap();
        assert_eq!(response.status, StatusCode::UNAUTHORIZED, "{url}");
        assert_eq!(response.header("www-authenticate"), Some("Bearer realm=\"evenkeel\""));
        assert_eq!(response.header("content-type"), Some("application/problem+json"));
        assert_eq!(response.json()["reason"], "NO_CREDENTIALS");
        assert!(
            response.json()["detail"].as_str().unwrap().contains("Authorization: Bearer"),
            "{}",
            response.text()
        );
    }
    let response = secured.http(Method::GET, &topology, Some("Bearer nonsense")).await.unwrap();
    assert_eq!(response.status, StatusCode::UNAUTHORIZED);
    assert!(response.header("www-authenticate").unwrap().contains("invalid_token"));
    for path in ["/actuator/health", "/actuator/health/liveness", "/actuator/health/readiness"] {
        let response = secured.http(Method::GET, &cluster.monitoring(path), None).await.unwrap();
        assert_eq!(response.status, StatusCode::OK, "{path}");
    }
    assert_eq!(secured.http_as(READER, Method::GET, &topology).await.unwrap().status, StatusCode::OK);
    for (name, status) in
        [(READER, StatusCode::FORBIDDEN), (WRITER, StatusCode::FORBIDDEN), (ADMIN, StatusCode::OK)]
    {
        let response = secured.http_as(name, Method::POST, &rebalance).await.unwrap();
        assert_eq!(response.status, status, "{name}");
        assert_eq!(response.header("rebalance-status").is_some(), status == StatusCode::OK, "{name}");
    }
    assert_eq!(secured.http(Method::POST, &rebalance, None).await.unwrap().status, StatusCode::UNAUTHORIZED);
    let esc = cluster.api("/ESCManager/internal/ownership/rebalance");
    assert_eq!(secured.http_as(WRITER, Method::PUT, &esc).await.unwrap().status, StatusCode::FORBIDDEN);

    // The metrics that operators look at.
    for scrape in [cluster.scrape_broker(1).await.unwrap(), cluster.scrape_gateway(0).await.unwrap()] {
        let expiries = scrape.values("evenkeel_certificate_expiry_timestamp_seconds", &[]);
        assert_eq!(expiries.len(), 2, "its own and the authority's: {expiries:?}");
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs_f64();
        assert!(expiries.iter().all(|expiry| *expiry > now + 300.0 * 86_400.0), "{expiries:?}");
    }
    let scrape = cluster.scrape_gateway(0).await.unwrap();
    assert!(scrape.sum("evenkeel_requests_denied_total", &[("reason", "FORBIDDEN")]) >= 3.0);

    // A command's exit code says that the problem is credentials, and its output says what to do.
    let ca = secured.path("ca.crt");
    let reader = secured.path(&format!("{READER}.token"));
    let admin = secured.path(&format!("{ADMIN}.token"));
    let as_admin = ["--ca", &ca, "--token-file", &admin];
    let as_reader = ["--ca", &ca, "--token-file", &reader];
    assert_eq!(command(&cluster, &["get", "k"], &as_admin).await, (0, "v".into()));
    let (code, reported) = command(&cluster, &["get", "k"], &["--ca", &ca]).await;
    let says_what_counts =
        reported.contains("--token-file") && reported.contains("auth.client_certificates is off");
    assert!(code == 4 && says_what_counts, "{code}: {reported}");
    // A missing --ca is reported. For a monitoring system that is a wrong command line, and no outage.
    let plain = cluster.monitoring("/actuator/health").replace("https", "http");
    for (words, expected) in [(&["get", "k"][..], 4), (&["probe", "http", &plain], 4), (&["check"], 3)] {
        let (code, reported) = command(&cluster, words, &[]).await;
        let says_why = reported.contains("accepts only TLS") && reported.contains("--ca");
        assert!(code == expected && says_why, "{words:?} {code}: {reported}");
    }
    let (code, reported) = command(&cluster, &["put", "k", "w"], &as_reader).await;
    assert!(code == 4 && reported.contains("needs write"), "{code}: {reported}");
    let (code, reported) = command(&cluster, &["rebalance"], &as_reader).await;
    assert!(code == 4 && reported.contains("needs operate"), "{code}: {reported}");
    wait_until("a rebalance while no other is under way", async || {
        let (code, reported) = command(&cluster, &["rebalance"], &as_admin).await;
        if code == 0 { Ok(()) } else { Err(reported) }
    })
    .await;
    let (_, reported) = command(&cluster, &["doctor"], &as_admin).await;
    assert!(reported.contains("certificate of broker 2"), "{reported}");

    // No log contains a secret.
    for process in cluster.brokers.iter().chain(&cluster.gateways) {
        let log = process.log();
        for name in [ADMIN, READER, WRITER] {
            assert!(!log.contains(&secured.token_text(name)), "{}", process.name);
        }
        assert!(!log.contains("PRIVATE KEY") && !log.contains("nonsense"), "{}", process.name);
    }
}

/// The service that gRPC health probes ask.
fn tonic_health(dialer: &Dialer, port: u16) -> Health {
    Health(tonic::client::Grpc::new(channel(dialer, port)))
}

struct Health(tonic::client::Grpc<Channel>);

impl Health {
    /// Whether the gateway tells a caller without credentials that it serves.
    async fn ready(&mut self) -> Result<(), Status> {
        let path = http::uri::PathAndQuery::from_static("/grpc.health.v1.Health/Check");
        let codec = tonic_prost::ProstCodec::<(), ()>::default();
        self.0.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        self.0.unary(Request::new(()), path, codec).await.map(drop)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn brokers_accept_only_peers_of_their_ca() {
    let (secured, others) = (Secured::new().await, Secured::new().await);
    let cluster = Cluster::start(Spec::new(1, 1).secured(&secured)).await;
    let [grpc, ..] = cluster.ports.gateways[0];
    let (broker, _) = cluster.ports.brokers[0];

    // A client that trusts another CA, and one without encryption.
    let connect = |tls: Option<ClientTls>| async move {
        let options = Options { tls, ..Options::new([format!("127.0.0.1:{grpc}")]) };
        Client::connect_with(options).await
    };
    let error = connect(Some(others.tls(None))).await.unwrap_err();
    assert!(matches!(&error, ClientError::NotTrusted { .. }), "{error}");
    assert!(error.to_string().contains("not from a trusted CA"), "{error}");
    let ca = others.path("ca.crt");
    let (code, reported) = command(&cluster, &["get", "k"], &["--ca", &ca]).await;
    assert!(code == 4 && reported.contains("trusted CA"), "{code}: {reported}");
    let (code, reported) = command(&cluster, &["pause"], &["--ca", &ca]).await;
    assert!(code == 4 && reported.contains("trusted CA"), "{code}: {reported}");
    let output = evenkeel(["get", "k", "--gateway", "127.0.0.1:1", "--ca", &ca]).await;
    let reported = String::from_utf8(output.stderr).unwrap();
    assert!(output.status.code() == Some(3) && reported.contains("refused"), "{reported}");

    // If one gateway has a certificate from another CA, nothing fails that the other gateway does.
    let gateways = [foreign_gateway(&others).await, grpc].map(|port| format!("127.0.0.1:{port}"));
    let (tls, token) = (Some(secured.tls(None)), Some(secured.token(ADMIN)));
    let options = Options { tls, token, ..Options::new(gateways) };
    let client = Client::new(options.clone()).unwrap();
    for _ in 0..20 {
        client.put("k", "v", None).await.unwrap();
    }
    // A client that has not met the bad gateway yet.
    let pipeline = Client::new(options).unwrap().pipeline(1);
    pipeline.put("k", "v", None).await.unwrap();

    // At the broker's own port: no certificate, a caller of the right CA, and a broker of another one.
    secured.run(&["tls", "issue", &secured.path(""), "caller", "--role", "read,write,operate"]).await;
    let attempts = [
        ("no certificate", secured.tls(None)),
        ("a caller", secured.tls(Some("caller"))),
        (
            "another authority",
            ClientTls::load(
                secured.path("ca.crt").as_ref(),
                Some((others.path("broker-0.crt").as_ref(), others.path("broker-0.key").as_ref())),
            )
            .unwrap(),
        ),
    ];
    for (who, tls) in attempts {
        let mut service = broker_service(&tls, broker);
        let refused = service.get(broker_get()).await.unwrap_err();
        // Refused by the connection, not by a response.
        let codes = [Code::Unavailable, Code::Unknown, Code::Cancelled];
        assert!(codes.contains(&refused.code()), "{who}: {refused:?}");
    }
    // A gateway is let in, but may not replicate.
    let gateway = secured.tls(Some("gateway-0"));
    broker_service(&gateway, broker).get(broker_get()).await.unwrap();
    let denied = replicate(&gateway, broker).await.unwrap_err();
    assert_eq!(reason(&denied), (Code::PermissionDenied, "NOT_A_BROKER".into()), "{denied}");
    let mut joining =
        evenkeel_protocol::internal::v1::joining_client::JoiningClient::new(channel(&gateway.grpc(), broker));
    let denied = joining.join(evenkeel_protocol::internal::v1::JoinRequest::default()).await.unwrap_err();
    assert_eq!(reason(&denied), (Code::PermissionDenied, "NOT_A_BROKER".into()), "{denied}");
    let peer = replicate(&secured.tls(Some("broker-0")), broker).await;
    assert!(peer.as_ref().err().is_none_or(|status| status.code() != Code::PermissionDenied), "{peer:?}");
    let reported = cluster.brokers[0].log();
    assert!(reported.contains("connection refused"), "{reported}");
    let refused = cluster.scrape_broker(0).await.unwrap();
    assert!(refused.sum("evenkeel_tls_connections_refused_total", &[]) >= 3.0);
}

/// Starts a server that presents a gateway's certificate from this CA, and returns its port.
async fn foreign_gateway(others: &Secured) -> u16 {
    let tls = TlsOptions {
        certificate_file: others.path("gateway-0.crt"),
        key_file: others.path("gateway-0.key"),
        ca_file: others.path("ca.crt"),
    };
    let security =
        Security::load(check(&tls, &AuthOptions::default()).unwrap(), ClusterRole::Gateway).unwrap();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        loop {
            let (stream, source) = listener.accept().await.unwrap();
            // A client that trusts another CA goes away.
            let _ = security.grpc().accept(stream, source).await;
        }
    });
    port
}

fn broker_service(
    tls: &ClientTls,
    port: u16,
) -> evenkeel_protocol::internal::v1::broker_client::BrokerClient<Channel> {
    evenkeel_protocol::internal::v1::broker_client::BrokerClient::new(channel(&tls.grpc(), port))
}

fn broker_get() -> evenkeel_protocol::internal::v1::BrokerGetRequest {
    evenkeel_protocol::internal::v1::BrokerGetRequest {
        partition_id: 1,
        key: "k".into(),
        stale: true,
        value_bytes_max: 0,
    }
}

/// Opens the peer stream over which brokers replicate.
async fn replicate(tls: &ClientTls, port: u16) -> Result<(), Status> {
    let mut raft = evenkeel_protocol::internal::v1::raft_client::RaftClient::new(channel(&tls.grpc(), port));
    raft.exchange(tokio_stream::empty()).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_and_tokens_reload_without_a_restart() {
    let secured = Secured::new().await;
    let spec = Spec::new(3, 1).secured(&secured).gateway("auth.client_certificates", true);
    let mut cluster = Cluster::start(spec).await;
    let client = cluster.client();
    client.put("k", "1", None).await.unwrap();
    let [grpc, api, monitoring] = cluster.ports.gateways[0];
    let (broker, broker_monitoring) = cluster.ports.brokers[0];

    // A file that cannot be used changes nothing.
    let before = shown(grpc).await;
    std::fs::write(secured.path("gateway-0.crt"), "half a certificate").unwrap();
    wait_until("the gateway to tell that its certificate is not usable", async || {
        let log = cluster.gateways[0].log();
        if log.contains("its previous contents stay in use") { Ok(()) } else { Err(log) }
    })
    .await;
    assert_eq!(shown(grpc).await, before);
    // What the alert EvenkeelSecurityFileUnusable asks for.
    let scrape = cluster.scrape_gateway(0).await.unwrap();
    let failed = [("what", "certificate"), ("outcome", "failed")];
    assert!(scrape.sum("evenkeel_security_reloads_total", &failed) >= 1.0);

    for (name, role, ports) in [
        ("gateway-0", "gateway", vec![grpc, api, monitoring]),
        ("broker-0", "broker", vec![broker, broker_monitoring]),
    ] {
        let folder = secured.path("");
        let hosts = ["--host", "127.0.0.1,localhost", "--replace"];
        secured.run(&[&["tls", "issue", &folder, name, "--role", role][..], &hosts].concat()).await;
        let issued = CertificateChain::from_file(secured.path(&format!("{name}.crt")).as_ref()).unwrap();
        let issued = issued.certificates().next().unwrap().to_vec();
        assert_eq!(Certificate::parse(&issued).unwrap().name, name);
        for port in ports {
            wait_until(&format!("the new certificate of {name} on port {port}"), async || {
                if shown(port).await == issued { Ok(()) } else { Err("the old one".to_owned()) }
            })
            .await;
        }
    }
    // Old connections continue, and new ones use the new certificates.
    client.put("k", "2", None).await.unwrap();
    cluster.kill(1);
    cluster.restart(1);
    cluster.wait_until_caught_up(1).await;
    assert_eq!(cluster.client().get("k", Consistency::Linearizable).await.unwrap().unwrap().value, "2");

    // The token that replaces another one may have its name. Until the old one is removed, both are accepted.
    let dialer = secured.tls(None).grpc();
    let mut records = RecordsClient::new(channel(&dialer, grpc));
    let by_old = with_token(&secured, WRITER, put("w"));
    std::fs::remove_file(secured.path(&format!("{WRITER}.token"))).unwrap();
    secured.add_token(WRITER, "write").await;
    wait_until("the new token to be accepted", async || {
        let written = records.put(with_token(&secured, WRITER, put("w"))).await;
        written.map_err(|status| status.to_string())
    })
    .await;
    records.put(by_old).await.unwrap();

    // A removed token is refused on connections that have used it, even if no other token is left.
    records.put(with_token(&secured, WRITER, put("w"))).await.unwrap();
    for name in [ADMIN, READER, WRITER] {
        secured.remove_token(name);
    }
    wait_until("the removed token to be refused", async || {
        match records.put(with_token(&secured, WRITER, put("w"))).await {
            Err(status) if status.code() == Code::Unauthenticated => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;

    // A certificate says who calls, until it expires.
    let folder = secured.path("");
    // Repeats the set-up with a longer validity until the certificate is used before it expires.
    let mut lives = ["3s", "10s", "30s"].into_iter();
    let (mut brief, renewing) = loop {
        let life = lives.next().unwrap_or_else(|| panic!("no certificate was accepted in time"));
        let words = ["tls", "issue", &folder, "brief", "--role", "write", "--valid-for", life, "--replace"];
        secured.run(&words).await;
        let mut brief = RecordsClient::new(channel(&secured.tls(Some("brief")).grpc(), grpc));
        let tls = Some(secured.tls(Some("brief")));
        let renewing = Client::new(Options { tls, ..Options::new([format!("127.0.0.1:{grpc}")]) }).unwrap();
        let by_client = renewing.put("by-certificate", "1", None).await;
        match brief.put(put("by-certificate")).await {
            Ok(_) if by_client.is_ok() => break (brief, renewing),
            denied => println!("a certificate for {life}: {denied:?}, {by_client:?}"),
        }
    };
    wait_until("the certificate to expire", async || {
        let output = evenkeel(["tls", "inspect", &secured.path("brief.crt")]).await;
        if output.status.code() == Some(10) { Ok(()) } else { Err(format!("{:?}", output.status)) }
    })
    .await;
    let denied = brief.put(put("by-certificate")).await.unwrap_err();
    assert_eq!(reason(&denied), (Code::Unauthenticated, "CERTIFICATE_EXPIRED".into()), "{denied}");
    let (ca, certificate, key) =
        (secured.path("ca.crt"), secured.path("brief.crt"), secured.path("brief.key"));
    let credentials = ["--ca", &ca, "--cert", &certificate, "--cert-key", &key];
    for words in [&["get", "k"][..], &["pause"]] {
        // TLS counts in whole seconds, and within the last one it still accepts the certificate.
        wait_until("the handshake to be refused", async || {
            let (code, reported) = command(&cluster, words, &credentials).await;
            assert!(code == 4 && reported.contains("expired"), "{words:?} {code}: {reported}");
            if reported.contains("tls issue") { Ok(()) } else { Err(reported) }
        })
        .await;
    }

    // A client presents a new certificate as soon as it needs it.
    let refused = renewing.put("by-certificate", "2", None).await.unwrap_err();
    assert!(matches!(&refused, ClientError::NotTrusted { .. }), "{refused}");
    secured.run(&["tls", "issue", &folder, "brief", "--role", "write", "--replace"]).await;
    renewing.put("by-certificate", "3", None).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_handshakes_block_nobody() {
    const SILENT: usize = 300;
    let secured = Secured::new().await;
    let cluster = Cluster::start(Spec::new(1, 1).secured(&secured)).await;
    let port = cluster.ports.gateways[0][0];
    let connect = |_| tokio::net::TcpStream::connect(("127.0.0.1", port));
    // On a busy machine a write may take longer than these connections are given for their handshakes.
    wait_until("a write that waits for no silent connection", async || {
        let silent = futures::future::try_join_all((0..SILENT).map(connect)).await.unwrap();
        cluster.client().put("k", "v", None).await.map_err(|error| error.to_string())?;
        match silent[0].try_read(&mut [0]) {
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => Ok(()),
            ended => Err(format!("the first was dropped before: {ended:?}")),
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_inspect_reads_files_and_servers() {
    let secured = Secured::new().await;
    let cluster = Cluster::start(Spec::new(1, 1).secured(&secured)).await;
    let address = format!("localhost:{}", cluster.ports.gateways[0][1]);
    let ca = secured.path("ca.crt");
    for what in [address.as_str(), &secured.path("gateway-0.crt")] {
        let reported = secured.run(&["tls", "inspect", what, "--ca", &ca]).await;
        for part in
            ["CN=gateway-0", "localhost, 127.0.0.1", "roles        gateway", "days left", "trusted      by"]
        {
            assert!(reported.contains(part), "{part:?} is missing in: {reported}");
        }
        let json = secured.run(&["tls", "inspect", what, "--output", "json"]).await;
        let json: serde_json::Value = serde_json::from_str(&json).unwrap();
        assert_eq!(json["certificates"][0]["roles"][0], "gateway");
        assert_eq!(json["certificates"][0]["valid"], true);
    }
    let authority = secured.run(&["tls", "inspect", &ca, "--ca", &ca]).await;
    assert!(authority.contains("roles        CA"), "{authority}");
    let others = Secured::new().await;
    let output = evenkeel(["tls", "inspect", &address, "--ca", &others.path("ca.crt")]).await;
    assert_eq!(output.status.code(), Some(10));
    assert!(String::from_utf8_lossy(&output.stdout).contains("trusted      no"));
    let reported = String::from_utf8_lossy(&output.stderr);
    assert!(reported.contains("not trusted by --ca") && !reported.contains("tls issue"), "{reported}");
    let output = evenkeel(["tls", "inspect", "localhost:1"]).await;
    assert_eq!(output.status.code(), Some(3));
}

#[tokio::test(flavor = "multi_thread")]
async fn operator_actions_are_audited() {
    let secured = Secured::new().await;
    let spec = Spec::new(3, 2).gateways(2).secured(&secured);
    let cluster = Cluster::start(spec).await;
    let (ca, token) = (secured.path("ca.crt"), secured.path(&format!("{ADMIN}.token")));
    let as_admin = ["--ca", &ca, "--token-file", &token];
    for (words, code) in [
        (&["pause"][..], 0),
        (&["rebalance"], 3),
        (&["resume"], 0),
        (&["drain", "1"], 0),
        (&["undrain", "1"], 0),
    ] {
        let (ended, reported) = command(&cluster, words, &as_admin).await;
        assert_eq!(ended, code, "{words:?}: {reported}");
    }
    let unknown = cluster.api("/cluster/v2/brokers/9/drain");
    let unknown = secured.http_as(ADMIN, Method::PUT, &unknown).await.unwrap();
    assert_eq!(unknown.status, StatusCode::NOT_FOUND);
    let response =
        secured.http_as(ADMIN, Method::POST, &cluster.monitoring("/actuator/rebalance")).await.unwrap();
    let status = response.header("rebalance-status").unwrap().to_owned();
    let refused = secured.http_as(READER, Method::POST, &cluster.monitoring("/actuator/rebalance")).await;
    assert_eq!(refused.unwrap().status, StatusCode::FORBIDDEN);

    let text = |entry: &serde_json::Value, name: &str| entry[name].as_str().unwrap_or_default().to_owned();
    // A gateway may move away by itself what the drained broker led, before the drain's own run does.
    let is_operators = |entry: &&serde_json::Value| text(entry, "who") != "upkeep of drains";
    // Requests do not wait for long for their audit entry.
    let (reported, entries) = wait_until("the last rebalance to be on record", async || {
        let (code, reported) = command(&cluster, &["audit", "--output", "json"], &as_admin).await;
        assert_eq!(code, 0, "{reported}");
        let entries: Vec<serde_json::Value> = serde_json::from_str(&reported).unwrap();
        let is_last = |entry| text(entry, "outcome") == status;
        if entries.iter().find(is_operators).is_some_and(is_last) {
            Ok((reported, entries))
        } else {
            Err(reported)
        }
    })
    .await;
    // `drain` repeats its request for as long as another run is active.
    let found: Vec<[String; 3]> = entries
        .iter()
        .filter(is_operators)
        .rev()
        .map(|entry| ["action", "target", "outcome"].map(|name| text(entry, name)))
        .filter(|[action, _, outcome]| !(action == "drain" && outcome == "refused (409)"))
        .collect();
    let expected = [
        ["pause", "", "done"],
        ["rebalance", "", "refused (409)"],
        ["resume", "", "done"],
        ["drain", "broker 1", "done"],
        ["undrain", "broker 1", "done"],
        ["drain", "broker 9", "refused (404)"],
        ["rebalance", "", status.as_str()],
    ];
    assert_eq!(found, expected, "{reported}");
    let mut numbers: Vec<u64> = entries.iter().map(|entry| entry["number"].as_u64().unwrap()).collect();
    numbers.reverse();
    assert_eq!(numbers, (1..=numbers.len() as u64).collect::<Vec<_>>(), "no gaps");
    for entry in entries.iter().filter(is_operators) {
        assert!(text(entry, "who") == ADMIN && text(entry, "source").starts_with("127.0.0.1:"), "{entry}");
    }
    assert!(reported.contains("ownership is paused"), "why it was refused: {reported}");

    // The other gateway shows the same, but only to operators.
    let [_, api, _] = cluster.ports.gateways[1];
    let url = |query: &str| format!("https://127.0.0.1:{api}/cluster/v2/audit{query}");
    let other = secured.http_as(ADMIN, Method::GET, &url("")).await.unwrap().json();
    assert_eq!(other["entries"].as_array().unwrap(), &entries);
    let one = secured.http_as(ADMIN, Method::GET, &url("?limit=1")).await.unwrap().json();
    assert_eq!(one["entries"].as_array().unwrap()[..], entries[..1]);
    let wrong = secured.http_as(ADMIN, Method::GET, &url("?limit=0")).await.unwrap();
    assert_eq!(wrong.status, StatusCode::BAD_REQUEST);
    let reader = secured.http_as(READER, Method::GET, &url("")).await.unwrap();
    assert_eq!(reader.status, StatusCode::FORBIDDEN);
    let (code, table) = command(&cluster, &["audit", "--limit", "2"], &as_admin).await;
    assert!(code == 0 && table.contains("admin") && table.contains("refused (404)"), "{table}");
}
