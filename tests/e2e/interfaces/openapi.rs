//! The OpenAPI document is valid and true: what it describes is served, and what is served it describes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use evenkeel_harness::{Cluster, Spec, WAIT_TIMEOUT, http, send};
use http::Method;
use serde_json::Value;
use tokio::process::Command;

use super::python::{python, python_with, run};

const METHODS: [&str; 5] = ["get", "put", "post", "patch", "delete"];

async fn document(cluster: &Cluster) -> Value {
    let response = http(Method::GET, &cluster.api("/openapi.json")).await.unwrap();
    assert_eq!(response.header("content-type"), Some("application/json"));
    response.json()
}

/// The URL in this cluster of a port that the document names.
fn base(cluster: &Cluster, server: &Value) -> String {
    match server["description"].as_str() {
        Some("API port of the gateway") => cluster.api(""),
        Some("monitoring port of the gateway") => cluster.monitoring(""),
        Some("monitoring port of a broker") => format!("http://127.0.0.1:{}", cluster.ports.brokers[0].1),
        other => panic!("{other:?} is no port"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn routes_accept_exactly_the_documented_methods() {
    let cluster = Cluster::start(Spec::new(1, 1)).await;
    let document = document(&cluster).await;
    assert_eq!(document["info"]["version"], env!("CARGO_PKG_VERSION"));
    let mut checked = 0;
    for (path, item) in document["paths"].as_object().unwrap() {
        let documented: BTreeSet<String> =
            METHODS.iter().filter(|m| item[**m].is_object()).map(|m| m.to_uppercase()).collect();
        let path = path.replace(['{', '}'], "");
        for server in item["servers"].as_array().unwrap() {
            // No route has this method: the router names the methods that there are, and nothing happens.
            let url = format!("{}{path}", base(&cluster, server));
            let response = http(Method::TRACE, &url).await.unwrap();
            assert_eq!(response.status, 405, "{url} is not served: {}", response.text());
            let served: BTreeSet<String> = response
                .header("allow")
                .unwrap_or_default()
                .split(',')
                .map(|method| method.trim().to_owned())
                .filter(|method| !method.is_empty() && method != "HEAD")
                .collect();
            assert_eq!(served, documented, "{url}");
            checked += 1;
        }
    }
    assert!(checked > 20, "only {checked} routes were found");
    let page = http(Method::GET, &cluster.api("/openapi")).await.unwrap();
    assert_eq!(page.header("content-type"), Some("text/html; charset=utf-8"));
    assert!(page.text().contains("<code>/v2/records/{key}</code>"));
    // Lists its endpoints as Spring's actuator does.
    for port in [cluster.monitoring(""), format!("http://127.0.0.1:{}", cluster.ports.brokers[0].1)] {
        let listed = http(Method::GET, &format!("{port}/actuator")).await.unwrap().json();
        for (name, link) in listed["_links"].as_object().unwrap() {
            let path = link["href"].as_str().unwrap();
            assert!(document["paths"][path].is_object(), "{name}: {path}");
            assert_eq!(http(Method::TRACE, &format!("{port}{path}")).await.unwrap().status, 405, "{path}");
        }
    }
}

/// What a `$ref` within the document refers to, or the value itself.
fn resolved<'a>(document: &'a Value, value: &'a Value) -> &'a Value {
    value["$ref"].as_str().map_or(value, |target| document.pointer(target.trim_start_matches('#')).unwrap())
}

/// The members that a schema names, including those of the schemas that it is made of.
fn members<'a>(document: &'a Value, schema: &'a Value) -> BTreeMap<&'a str, &'a Value> {
    let schema = resolved(document, schema);
    let parts = schema["allOf"].as_array().into_iter().flatten().flat_map(|part| members(document, part));
    let own = schema["properties"].as_object().into_iter().flatten();
    parts.chain(own.map(|(name, member)| (name.as_str(), member))).collect()
}

/// Checks a response, and everything in it, against its schema. A member that may be missing has "Absent" in
/// its description.
fn assert_described(document: &Value, schema: &Value, response: &Value, at: &str) {
    if let Some(elements) = response.as_array() {
        let schema = &resolved(document, schema)["items"];
        elements.iter().for_each(|element| assert_described(document, schema, element, at));
    }
    let described = members(document, schema);
    let Some(sent) = response.as_object().filter(|_| !described.is_empty()) else { return };
    for (name, value) in sent {
        let member = described.get(name.as_str()).unwrap_or_else(|| panic!("{at}: {name} is not described"));
        assert_described(document, member, value, &format!("{at}: {name}"));
    }
    for (name, member) in described {
        let may_be_missing = member["description"].as_str().is_some_and(|text| text.contains("Absent"));
        assert!(may_be_missing || sent.contains_key(name), "{at}: {name} is missing in {response}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn responses_have_exactly_the_documented_members() {
    let cluster = Cluster::start_balanced(Spec::new(1, 1)).await;
    let document = document(&cluster).await;
    // A run to look at.
    let run = http(Method::POST, &cluster.api("/cluster/v2/rebalance")).await.unwrap();
    assert_eq!(run.status, 202, "{}", run.text());
    // And a change.
    let priority = serde_json::json!({"priorities": [{"partitionId": 1, "nodeId": 0, "priority": 7}]});
    assert_eq!(cluster.changes_api(0).apply(&priority).await.id, 1);
    // And a pool.
    let member = r#"{"memberId": "m", "name": "m", "shards": 2, "timeoutMs": 300000}"#;
    let joined =
        send(Method::POST, &cluster.api("/v1/pools/p/members"), &[], member.to_owned()).await.unwrap();
    assert_eq!(joined.status, 200, "{}", joined.text());
    // And a leader.
    let candidate = r#"{"key": "k", "value": "v", "ttlMs": 300000}"#;
    let elected =
        send(Method::POST, &cluster.api("/v2/elections/campaign"), &[], candidate.to_owned()).await.unwrap();
    assert_eq!(elected.status, 200, "{}", elected.text());
    let mut compared = 0;
    for (path, item) in document["paths"].as_object().unwrap() {
        let schema = &item["get"]["responses"]["200"]["content"]["application/json"]["schema"];
        let path = path.replace("{node}", "0").replace("{id}", "1");
        let path = path.replace("{pool}", "p").replace("{memberId}", "m");
        let path = path.replace("/elections/leader", "/elections/leader?key=k");
        for server in item["servers"].as_array().unwrap().iter().filter(|_| schema.is_object()) {
            let url = format!("{}{path}", base(&cluster, server));
            let response = http(Method::GET, &url).await.unwrap();
            assert_described(&document, schema, &response.json(), &url);
            compared += 1;
        }
    }
    assert!(compared > 20, "only {compared} responses were compared");
}

fn sources(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(sources(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push(path);
        }
    }
    found
}

/// The paths that a source file passes to routers, with its constants filled in.
fn routes(source: &str) -> Vec<String> {
    let constants: BTreeMap<&str, &str> = source
        .lines()
        .filter_map(|line| {
            let (name, value) = line.trim().split_once("const ")?.1.split_once(": &str = \"")?;
            Some((name, value.strip_suffix("\";")?))
        })
        .collect();
    let given = source.split(".route(").skip(1);
    given
        .filter_map(|call| {
            let first = call.trim_start().split(',').next()?.trim();
            match first.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) {
                Some(path) => Some(path.to_owned()),
                None => constants.get(first).map(|path| (*path).to_owned()),
            }
        })
        .map(|path| path.replace("{*", "{"))
        .collect()
}

/// The gateway's routers are built from its operations. Brokers register their routes directly.
#[tokio::test(flavor = "multi_thread")]
async fn every_route_in_the_sources_is_documented() {
    let cluster = Cluster::start(Spec::new(1, 1)).await;
    let document = document(&cluster).await;
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut found = BTreeSet::new();
    for folder in ["gateway/src", "broker/src"] {
        for file in sources(&root.join(folder)) {
            found.extend(routes(&std::fs::read_to_string(file).unwrap()));
        }
    }
    assert!(found.contains("/actuator/partitions") && found.contains("/metrics"), "{found:?}");
    let undocumented: Vec<&String> =
        found.iter().filter(|path| document["paths"][path.as_str()].is_null()).collect();
    assert!(
        undocumented.is_empty(),
        "add an operation for these in crates/gateway/src/http: {undocumented:?}"
    );
}

#[test]
fn routes_are_found_in_sources() {
    let source = "const A: &str = \"/a\";\nRouter::new().route(A, get(a)).route(\n\"/b/{*key}\",\nget(b))\nself.route(request)";
    assert_eq!(routes(source), ["/a", "/b/{key}"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python 3.15 with venv, and PyPI"]
async fn the_document_passes_an_openapi_validator() {
    let python = python();
    let cluster = Cluster::start(Spec::new(1, 1)).await;
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("openapi.json");
    let good = document(&cluster).await;
    let mut bad = good.clone();
    bad["paths"]["/openapi"]["get"]["responses"] = Value::Null;
    for (document, valid) in [(good, true), (bad, false)] {
        std::fs::write(&file, document.to_string()).unwrap();
        let run = Command::new(&python)
            .args(["-m", "openapi_spec_validator", "--schema", "3.1"])
            .arg(&file)
            .kill_on_drop(true)
            .output();
        let output = tokio::time::timeout(WAIT_TIMEOUT, run).await.unwrap().unwrap();
        assert_eq!(output.status.success(), valid, "{output:?}");
    }
}

const USE_GENERATED: &str = r#"
import io, sys
from generated import Client
from generated.api.records import read_record_v2, write_record_v2
from generated.types import File
client = Client(sys.argv[1], httpx_args={"trust_env": False})
assert write_record_v2.sync_detailed("k", client=client, body=File(io.BytesIO(b"\xff"))).status_code < 300
assert read_record_v2.sync_detailed("k", client=client).content == b"\xff"
"#;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python 3.15 with venv, and PyPI"]
async fn a_generated_client_writes_and_reads() {
    let (python, folder) = (python_with("requirements-generator.txt"), tempfile::tempdir().unwrap());
    let cluster = Cluster::start(Spec::new(1, 1)).await;
    std::fs::write(folder.path().join("api.json"), document(&cluster).await.to_string()).unwrap();
    let generate = "-m openapi_python_client generate --path api.json --meta none --output-path generated";
    for words in [generate.split(' ').collect(), vec!["-c", USE_GENERATED, &cluster.api("")]] {
        run(std::process::Command::new(&python).args(words).current_dir(&folder)).unwrap();
    }
}
