//! The attributes that describe this process to a collector, with OpenTelemetry's standard variables applied.
//!
//! The SDK's own detector does not percent-decode values, and would replace our service name by a placeholder.

use std::collections::BTreeMap;

use percent_encoding::percent_decode_str;

use crate::traces::Service;

const SERVICE_NAME: &str = "OTEL_SERVICE_NAME";
const ATTRIBUTES: &str = "OTEL_RESOURCE_ATTRIBUTES";

/// `OTEL_SERVICE_NAME` overrides `OTEL_RESOURCE_ATTRIBUTES`, which overrides `service`. `variable` looks up
/// the environment.
pub(super) fn attributes(
    service: Service,
    variable: impl Fn(&str) -> Option<String>,
) -> BTreeMap<String, String> {
    let mut attributes = BTreeMap::from([
        ("service.name".to_owned(), service.name.to_owned()),
        ("service.version".to_owned(), service.version.to_owned()),
        ("service.instance.id".to_owned(), service.instance),
    ]);
    match parse(&variable(ATTRIBUTES).unwrap_or_default()) {
        Ok(given) => attributes.extend(given),
        // The specification discards the whole variable.
        Err(entry) => tracing::warn!(
            "{ATTRIBUTES} is ignored: {entry:?} is not KEY=VALUE in UTF-8; write a comma in a value as %2C"
        ),
    }
    if let Some(name) = variable(SERVICE_NAME).filter(|name| !name.trim().is_empty()) {
        attributes.insert("service.name".to_owned(), name.trim().to_owned());
    }
    attributes
}

/// Parses `KEY=VALUE,…`. The error is the first malformed entry.
fn parse(list: &str) -> Result<Vec<(String, String)>, &str> {
    let decode = |text: &str| Some(percent_decode_str(text.trim()).decode_utf8().ok()?.into_owned());
    let pair = |entry: &str| {
        let (key, value) = entry.split_once('=')?;
        Some((decode(key).filter(|key| !key.is_empty())?, decode(value)?))
    };
    list.split(',').filter(|entry| !entry.trim().is_empty()).map(|entry| pair(entry).ok_or(entry)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_override_the_defaults() {
        let table = [
            ("", "", "service.instance.id=0 service.name=ours service.version=1"),
            ("kv", "service.name=other", "service.instance.id=0 service.name=kv service.version=1"),
            ("", "service.name=other", "service.instance.id=0 service.name=other service.version=1"),
            (
                "",
                " a = x%2Cy=z , service.instance.id=p,",
                "a=x,y=z service.instance.id=p service.name=ours service.version=1",
            ),
            ("kv", "a=x,y", "service.instance.id=0 service.name=kv service.version=1"),
        ];
        for (name, list, expected) in table {
            let service = Service { name: "ours", version: "1", instance: "0".to_owned() };
            let variable = |asked: &str| Some(if asked == SERVICE_NAME { name } else { list }.to_owned());
            let pairs: Vec<_> =
                attributes(service, variable).iter().map(|(key, value)| format!("{key}={value}")).collect();
            assert_eq!(pairs.join(" "), expected);
        }
    }
}
