//! Tests of the generated OpenAPI document and its page.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{DOCUMENT, PAGE};

/// The document of release 0.8.0, without its descriptions and summaries.
const RELEASED: &str = include_str!("../../../../tests/fixtures/0.8.0/openapi.json");

fn operations(document: &Value) -> impl Iterator<Item = (&String, &'static str, &Value)> {
    let all = document["paths"].as_object().unwrap().iter().flat_map(|(path, item)| {
        ["get", "put", "post", "patch", "delete"].map(|method| (path, method, &item[method]))
    });
    all.filter(|(_, _, operation)| operation.is_object())
}

/// What a document states, one fact to a line, such as `paths /metrics get operationId = "metrics"`.
fn facts(text: &str) -> BTreeSet<String> {
    let document: Value = serde_json::from_str(text).unwrap();
    let mut facts = BTreeSet::new();
    collect(&document, &document, "", &mut facts);
    facts
}

/// Equivalent notations give the same facts: references are followed, combined schemas are merged, and lists
/// have no order. Panics on a reference that does not resolve.
fn collect(document: &Value, value: &Value, at: &str, facts: &mut BTreeSet<String>) {
    facts.insert(at.to_owned());
    let members = match value {
        Value::Object(members) => members,
        Value::Array(elements) => return elements.iter().for_each(|one| collect(document, one, at, facts)),
        scalar => return facts.extend([format!("{at} = {scalar}")]),
    };
    let at = match (members.get("in").and_then(Value::as_str), members.get("name")) {
        // A path parameter may be declared on the path or on its operations.
        (Some("path"), Some(name)) => format!(" paths {} {name}", at.split(' ').nth(2).unwrap()),
        (Some(place), Some(name)) => format!("{at} {place} {name}"),
        _ => at.to_owned(),
    };
    for (key, member) in members {
        match (key.as_str(), member) {
            ("description" | "summary", Value::String(_)) => {}
            ("$ref", Value::String(target)) => {
                facts.insert(format!("{at} is {target}"));
                let target = document.pointer(&target[1..]).unwrap_or_else(|| panic!("{at}: no {target}"));
                collect(document, target, &at, facts);
            }
            ("allOf" | "oneOf" | "parameters", _) => collect(document, member, &at, facts),
            ("const", _) => collect(document, member, &format!("{at} enum"), facts),
            ("enum", Value::Array(values)) => {
                facts.insert(format!("{at} enum"));
                facts.extend(values.iter().map(|value| match value {
                    Value::Null => format!("{at} type = \"null\""),
                    _ => format!("{at} enum = {value}"),
                }));
            }
            _ => collect(document, member, &format!("{at} {key}"), facts),
        }
    }
}

#[test]
fn the_document_states_everything_that_release_0_8_0_did() {
    let (released, generated) = (facts(RELEASED), facts(&DOCUMENT));
    assert!(released.len() > 5_000, "only {} facts were found", released.len());
    // `/v2/records` has replaced `/v1/records`, whose entity tags could match another record.
    let may_change = |fact: &str| fact.starts_with(" info version") || fact.starts_with(" paths /v1/records");
    // No program can miss what is never sent. Only servers and backups of releases that no longer run caused these.
    let is_never_sent = |fact: &str| {
        [" responses 501", "enum = \"BACKUP_LOSSY\"", "enum = \"OLD_RELEASE\""]
            .iter()
            .any(|gone| fact.contains(gone))
    };
    // The role `read` includes `metrics`.
    let needs_less = |fact: &str| generated.contains(&fact.replace("role = \"read\"", "role = \"metrics\""));
    let needs_nothing = |fact: &str| {
        let of_roles = [" x-evenkeel-role", " responses 401", " responses 403"];
        fact.starts_with(" paths /openapi") && of_roles.iter().any(|part| fact.contains(part))
    };
    let lost: Vec<_> = released
        .difference(&generated)
        .filter(|fact| !may_change(fact) && !is_never_sent(fact) && !needs_less(fact) && !needs_nothing(fact))
        .collect();
    assert!(lost.is_empty(), "{lost:#?}");
}

#[test]
fn the_role_metrics_opens_nothing_else() {
    let document: Value = serde_json::from_str(&DOCUMENT).unwrap();
    let opened = operations(&document).filter(|(.., operation)| operation["x-evenkeel-role"] == "metrics");
    let paths: BTreeSet<&str> = opened.map(|(path, ..)| path.as_str()).collect();
    assert_eq!(Vec::from_iter(paths), ["/actuator/prometheus", "/metrics"]);
}

#[test]
fn no_server_is_at_another_address() {
    let facts = facts(&DOCUMENT);
    let addresses: BTreeSet<&str> = facts
        .iter()
        .filter(|fact| fact.contains(" servers "))
        .filter_map(|fact| Some(fact.split_once(" = ")?.1))
        .collect();
    assert_eq!(Vec::from_iter(addresses), ["\"/\"", "\"{brokerMonitoring}\"", "\"{gatewayMonitoring}\""]);
}

#[test]
fn every_operation_has_a_unique_id_and_a_success_response() {
    let document: Value = serde_json::from_str(&DOCUMENT).unwrap();
    let mut ids = BTreeSet::new();
    for (path, method, operation) in operations(&document) {
        assert!(operation["operationId"].as_str().is_some_and(|id| ids.insert(id)), "{method} {path}");
        let mut statuses = operation["responses"].as_object().unwrap().keys();
        assert!(statuses.any(|status| status.starts_with('2')), "{method} {path}");
    }
}

#[test]
fn the_page_shows_roles_and_every_field() {
    let document: Value = serde_json::from_str(&DOCUMENT).unwrap();
    for (path, method, operation) in operations(&document) {
        let (_, rest) =
            PAGE.split_once(&format!("<b>{}</b> <code>{path}</code>", method.to_uppercase())).unwrap();
        let role =
            operation["x-evenkeel-role"].as_str().map_or("no role".to_owned(), |role| format!("role {role}"));
        assert!(rest.split_once("</summary>").unwrap().0.contains(&role), "{method} {path}: {role}");
    }
    for (name, schema) in document["components"]["schemas"].as_object().unwrap() {
        let (_, rest) = PAGE.split_once(&format!("<h3 id=\"{name}\">")).unwrap();
        let shown = rest.split("<h3").next().unwrap();
        let parts = ["allOf", "oneOf"].iter().filter_map(|kind| schema[kind].as_array()).flatten();
        for (field, _) in parts.chain([schema]).filter_map(|part| part["properties"].as_object()).flatten() {
            assert!(shown.contains(&format!("<code>{field}</code>")), "{name}.{field}");
        }
    }
    for link in PAGE.split("href=\"#").skip(1) {
        let name = link.split('"').next().unwrap();
        assert!(PAGE.contains(&format!("id=\"{name}\"")), "{name}");
    }
}

#[test]
fn the_page_shows_every_operation_and_fetches_nothing() {
    let document: Value = serde_json::from_str(&DOCUMENT).unwrap();
    for (path, method, _) in operations(&document) {
        let shown = format!("<b>{}</b> <code>{path}</code>", method.to_uppercase());
        assert!(PAGE.contains(&shown), "{shown}");
    }
    assert_eq!(PAGE.matches("<details>").count(), operations(&document).count(), "each is there once");
    for loaded in ["<script", "<link", "src=", "@import", "url("] {
        assert!(!PAGE.contains(loaded), "{loaded}");
    }
}
