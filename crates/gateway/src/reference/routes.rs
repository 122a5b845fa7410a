//! The routes in `docs/reference/http-api.md`: one table for each tag of the OpenAPI document.

use evenkeel_test_support::generated;
use serde_json::Value;

use super::in_code;
use crate::http::DOCUMENT;

const METHODS: [&str; 5] = ["get", "put", "post", "patch", "delete"];

#[test]
fn the_manual_lists_every_route() {
    let document: Value = serde_json::from_str(&DOCUMENT).unwrap();
    let tags = document["tags"].as_array().unwrap().iter().map(|tag| tag["name"].as_str().unwrap());
    let tables = tags.map(|tag| (tag.to_owned(), table(&document, tag)));
    generated::check("docs/reference/http-api.md", tables.collect());
}

fn table(document: &Value, tag: &str) -> String {
    let mut paths: Vec<_> = document["paths"].as_object().unwrap().iter().collect();
    // Whether a parsed object keeps its order depends on serde_json's features.
    paths.sort_by_key(|(path, _)| DOCUMENT.find(&format!("\"{path}\": {{")));
    let mut rows = Vec::new();
    for (path, item) in paths {
        for method in METHODS.into_iter().filter(|method| item[*method]["tags"][0] == tag) {
            let operation = &item[method];
            let route = format!("`{} {path}`", method.to_uppercase());
            let role = in_code(operation["x-evenkeel-role"].as_str());
            rows.push(vec![route, role, description(operation, &item["servers"])]);
        }
    }
    generated::table(&["Route", "Role", "Description"], rows)
}

fn description(operation: &Value, servers: &Value) -> String {
    let mut sentences = vec![format!("{}.", operation["summary"].as_str().unwrap())];
    sentences.extend(operation["description"].as_str().map(str::to_owned));
    let parameters = operation["parameters"].as_array().into_iter().flatten();
    let name = |parameter: &Value| match (parameter["in"].as_str()?, parameter["name"].as_str()?) {
        ("query", name) => Some(format!("?{name}")),
        ("header", name) => Some(name.to_owned()),
        _ => None,
    };
    let names = in_code(parameters.filter_map(name));
    if !names.is_empty() {
        sentences.push(format!("Parameters: {names}."));
    }
    let urls: Vec<&str> =
        servers.as_array().unwrap().iter().filter_map(|server| server["url"].as_str()).collect();
    match urls[..] {
        ["{gatewayMonitoring}"] if operation["tags"][0] != "Zeebe cluster" => {
            sentences.push("Gateways only.".into())
        }
        ["{brokerMonitoring}"] => sentences.push("Brokers only.".into()),
        _ => {}
    }
    sentences.join(" ")
}
