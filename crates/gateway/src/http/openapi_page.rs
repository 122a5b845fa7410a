//! Renders an OpenAPI document as one self-contained HTML page: no script, no font, no network.

use std::fmt::Write;

use serde_json::Value;

const STYLE: &str = "\
:root{color-scheme:light dark;--line:color-mix(in srgb,currentColor 20%,transparent)}\
body{font:16px/1.5 system-ui,sans-serif;max-width:60rem;margin:2rem auto;padding:0 1rem;overflow-wrap:break-word}\
code{font:0.9em ui-monospace,monospace}h2{margin-top:2.5rem}\
details{border:1px solid var(--line);border-radius:6px;margin:.5rem 0;padding:.4rem .8rem}\
summary{cursor:pointer;overflow-wrap:anywhere}small{white-space:nowrap}\
summary b{display:inline-block;min-width:4.5rem}\
table{border-collapse:collapse;width:100%;table-layout:fixed}th:last-child{width:45%}th,td{text-align:left;vertical-align:top;border-top:1px solid var(--line);padding:.2rem .6rem .2rem 0}";

const METHODS: [&str; 5] = ["get", "put", "post", "patch", "delete"];

/// The whole page.
pub(super) fn render(document: &Value) -> String {
    let mut page = String::new();
    let (title, version) = (text(&document["info"]["title"]), text(&document["info"]["version"]));
    // Writing to a `String` cannot fail.
    let _ = write!(
        page,
        "<!doctype html><html lang=\"en\"><head><meta charset=\"utf-8\"><meta name=\"viewport\" \
         content=\"width=device-width\"><title>{title}</title><style>{STYLE}</style></head><body><h1>{title} \
         {version}</h1><p>{}</p><p><a href=\"openapi.json\">openapi.json</a></p>",
        text(&document["info"]["description"])
    );
    for tag in elements(&document["tags"]) {
        let _ = write!(page, "<h2>{}</h2><p>{}</p>", text(&tag["name"]), text(&tag["description"]));
        for (path, item) in members(&document["paths"]) {
            for method in METHODS {
                let operation = &item[method];
                if elements(&operation["tags"]).any(|name| *name == tag["name"]) {
                    show(&mut page, document, method, path, item, operation);
                }
            }
        }
    }
    page.push_str("<h2>Types</h2>");
    for (name, schema) in members(&document["components"]["schemas"]) {
        let _ =
            write!(page, "<h3 id=\"{0}\">{0}</h3><p>{1}</p>", escaped(name), text(&schema["description"]));
        show_type(&mut page, schema);
    }
    page.push_str("</body></html>");
    page
}

fn show(page: &mut String, document: &Value, method: &str, path: &str, item: &Value, operation: &Value) {
    let role = operation["x-evenkeel-role"].as_str();
    let role = role.map_or_else(|| "no role".to_owned(), |role| format!("role {}", escaped(role)));
    let _ = write!(
        page,
        "<details><summary><b>{}</b> <code>{}</code> {} <small>({role})</small></summary>",
        method.to_uppercase(),
        escaped(path),
        text(&operation["summary"])
    );
    if operation["description"].is_string() {
        let _ = write!(page, "<p>{}</p>", text(&operation["description"]));
    }
    let servers: Vec<String> =
        elements(&item["servers"]).map(|server| text(&server["description"])).collect();
    if !servers.is_empty() {
        let _ = write!(page, "<p>On the {}</p>", servers.join(" and the "));
    }
    let parameters: Vec<&Value> = elements(&item["parameters"])
        .chain(elements(&operation["parameters"]))
        .map(|parameter| resolved(document, parameter))
        .collect();
    if !parameters.is_empty() {
        page.push_str("<table><tr><th>Parameter</th><th>In</th><th>Type</th><th>Meaning</th></tr>");
        for parameter in parameters {
            let _ = write!(
                page,
                "<tr><td><code>{}</code></td><td>{}</td><td>{}</td><td>{}</td></tr>",
                text(&parameter["name"]),
                text(&parameter["in"]),
                type_of(&parameter["schema"]),
                text(&parameter["description"])
            );
        }
        page.push_str("</table>");
    }
    let body = &operation["requestBody"];
    if body.is_object() {
        let _ = write!(page, "<p>Body: {}<br>{}</p>", text(&body["description"]), content_of(body));
    }
    page.push_str("<table><tr><th>Status</th><th>Body</th><th>Response</th></tr>");
    for (status, response) in members(&operation["responses"]) {
        let response = resolved(document, response);
        let (content, meaning) = (content_of(response), text(&response["description"]));
        let _ = write!(page, "<tr><td>{}</td><td>{content}</td><td>{meaning}</td></tr>", escaped(status));
    }
    page.push_str("</table></details>");
}

/// The types of a request's or a response's body. JSON needs no mention.
fn content_of(message: &Value) -> String {
    let kinds = members(&message["content"]).map(|(kind, content)| {
        if kind.ends_with("json") { type_of(&content["schema"]) } else { escaped(kind) }
    });
    kinds.collect::<Vec<_>>().join(" or ")
}

/// A named type: a table of its fields, or what it consists of.
fn show_type(page: &mut String, schema: &Value) {
    if schema["properties"].is_object() {
        page.push_str("<table><tr><th>Field</th><th>Type</th><th>Meaning</th></tr>");
        for (name, field) in members(&schema["properties"]) {
            let is_required = elements(&schema["required"]).any(|required| required == name);
            let presence = if is_required { "" } else { " <small>(optional)</small>" };
            // An optional reference has its description on the alternative that is not null.
            let meaning: String =
                elements(&field["oneOf"]).chain([field]).map(|part| text(&part["description"])).collect();
            let (name, kind) = (escaped(name), type_of(field));
            let _ = write!(
                page,
                "<tr><td><code>{name}</code>{presence}</td><td>{kind}</td><td>{meaning}</td></tr>"
            );
        }
        page.push_str("</table>");
    } else if let Some((kind, words)) =
        [("allOf", "All of"), ("oneOf", "One of")].into_iter().find(|(kind, _)| schema[kind].is_array())
    {
        let _ = write!(page, "<p>{words} these:</p>");
        elements(&schema[kind]).for_each(|part| show_type(page, part));
    } else {
        let _ = write!(page, "<p>{}</p>", type_of(schema));
    }
}

/// A type in a few words, with links to the named types in it.
fn type_of(schema: &Value) -> String {
    if let Some(name) = schema["$ref"].as_str().and_then(|reference| reference.rsplit('/').next()) {
        return format!("<a href=\"#{0}\">{0}</a>", escaped(name));
    }
    let of_kind = |kind: &Value| match kind.as_str() {
        Some("array") => format!("array of {}", type_of(&schema["items"])),
        Some("object") if schema["additionalProperties"].is_object() => {
            format!("map to {}", type_of(&schema["additionalProperties"]))
        }
        other => escaped(other.unwrap_or("any")),
    };
    let alternatives: Vec<String> = if schema["enum"].is_array() {
        elements(&schema["enum"])
            .map(|value| format!("<code>{}</code>", escaped(&value.to_string())))
            .collect()
    } else if schema["oneOf"].is_array() {
        elements(&schema["oneOf"]).map(type_of).collect()
    } else if schema["type"].is_array() {
        elements(&schema["type"]).map(of_kind).collect()
    } else {
        vec![of_kind(&schema["type"])]
    };
    alternatives.join(" or ")
}

/// What a `$ref` within the document points to, or the value itself.
fn resolved<'a>(document: &'a Value, value: &'a Value) -> &'a Value {
    let target = value["$ref"].as_str().and_then(|reference| document.pointer(reference.strip_prefix('#')?));
    target.unwrap_or(value)
}

fn elements(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn members(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

fn text(value: &Value) -> String {
    escaped(value.as_str().unwrap_or_default())
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_escaped() {
        let page =
            render(&serde_json::json!({"info": {"title": "<script>\"&", "version": "1", "description": ""}}));
        assert!(page.contains("<title>&lt;script&gt;&quot;&amp;</title>"));
    }
}
