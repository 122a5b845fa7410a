//! Tokens that are limited to prefixes.

use evenkeel_client::v1::Consistency;
use evenkeel_client::{Client, Expect, JoinOptions, ListQuery, Operation, Options, WatchQuery};
use evenkeel_harness::{Cluster, Secured, WAIT_TIMEOUT, relaxed, shell};
use http::Method;

#[tokio::test(flavor = "multi_thread")]
async fn a_token_reaches_only_its_prefixes_on_every_path() {
    let secured = Secured::new().await;
    secured.add_token("shop", "write --prefix shop. --prefix orders/ --read-prefix config.").await;
    let cluster = Cluster::start(relaxed(1, 1).secured(&secured)).await;
    let mut options = Options::new([format!("127.0.0.1:{}", cluster.ports.gateways[0][0])]);
    (options.tls, options.token) = (Some(secured.tls(None)), Some(secured.token("shop")));
    options.call_timeout = WAIT_TIMEOUT;
    let client = Client::new(options).unwrap();
    let watch =
        |prefix: &'static str| client.watch(WatchQuery { prefix: prefix.into(), ..WatchQuery::default() });
    for (key, may_read, may_write) in
        [("shop.a", true, true), ("config.a", true, false), ("shop", false, false)]
    {
        let mut holder = JoinOptions::new(key, 1, "admin");
        holder.timeout = WAIT_TIMEOUT;
        cluster.client().lock_with(holder).await.unwrap().release().await.unwrap();
        let reads = [
            client.get(key, Consistency::Stale).await.err(),
            client.get_with_ttl(key, Consistency::Linearizable).await.err(),
            client.list(ListQuery { prefix: key.into(), ..ListQuery::default() }).await.err(),
            watch(key).await.err(),
            client.write([Operation::check(key, Expect::Absent)]).await.err(),
            async { client.watch_pool(key).await?.next().await }.await.err(),
        ];
        let writes = [
            client.put(key, "1", None).await.err(),
            client.pipeline(1).put(key, "1", None).await.err(),
            client.write([Operation::delete("shop.b"), Operation::increment(key, 1, None)]).await.err(),
            client.touch(key).await.err(),
            client.delete(key, None).await.err(),
            client.lock(key).await.err(),
        ];
        for (errors, is_allowed) in [(reads, may_read), (writes, may_write)] {
            let reasons = errors.map(|error| error.map(|error| error.refusal().unwrap().reason.clone()));
            assert_eq!(
                reasons.each_ref().map(Option::as_deref),
                [(!is_allowed).then_some("FORBIDDEN"); 6],
                "{key}"
            );
        }
        for (method, path, is_allowed) in [
            (Method::PUT, "/v2/records/", may_write),
            (Method::GET, "/v2/records/", may_read),
            (Method::GET, "/v2/records?prefix=", may_read),
            (Method::GET, "/v2/records?end=z&start=", false),
            (Method::GET, "/v2/elections/leader?key=", may_read),
            (Method::GET, "/v1/pools/", may_read),
            (Method::DELETE, "/v2/records/", may_write),
        ] {
            let response =
                secured.http_as("shop", method, &cluster.api(&format!("{path}{key}"))).await.unwrap();
            let expected: &[u16] = if is_allowed { &[200, 201, 204, 404] } else { &[403] };
            assert!(expected.contains(&response.status.as_u16()), "{path}{key}: {response:?}");
        }
    }
    for path in ["/v1/pools", "/v2/records", "/v2/colocations"] {
        assert_eq!(
            secured.http_as("shop", Method::GET, &cluster.api(path)).await.unwrap().status,
            403,
            "{path}"
        );
    }
    assert_eq!(
        client.keyspace().await.unwrap_err().refusal().unwrap().reason,
        "FORBIDDEN",
        "a backup begins with it"
    );

    let (gateway, token) =
        (format!("127.0.0.1:{}", cluster.ports.gateways[0][0]), secured.path("shop.token"));
    let by_shop = async |line: &str| {
        let mut command = shell(&format!("evenkeel {line} 2>&1"));
        command.env("EVENKEEL_GATEWAY", &gateway).env("EVENKEEL_API", cluster.api(""));
        command.env("EVENKEEL_CA", secured.path("ca.crt")).env("EVENKEEL_TOKEN_FILE", &token);
        let output = command.output().await.unwrap();
        (output.status.code().unwrap(), String::from_utf8(output.stdout).unwrap())
    };
    cluster.client().put("config.a", "1", None).await.unwrap();
    for (line, code, said, unsaid) in [
        ("lock orders:nightly --timeout 2m -- evenkeel put orders/1 fenced", 0, "", "error"),
        ("pools describe orders:nightly", 0, "orders:nightly", "error"),
        ("lock orders/nightly -- true", 2, ": in place of /", "limited"),
        ("lock nightly -- true", 4, ": stands for /", "again"),
        ("put orders:1 v", 4, "limited", "pool"),
        ("status", 0, ", at 127.0.0.1", "name at"),
        ("delete --prefix config. --yes", 4, "limited", "again"),
    ] {
        let (ended, text) = by_shop(line).await;
        assert!(ended == code && text.contains(said) && !text.contains(unsaid), "{line}: {ended} {text}");
    }

    let mut open = watch("shop.").await.unwrap();
    secured.remove_token("shop");
    tokio::time::timeout(WAIT_TIMEOUT, async { while open.next().await.is_ok() {} }).await.unwrap();
}
