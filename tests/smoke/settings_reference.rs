//! Generates the tables of `docs/reference/configuration.md` from the settings' help texts, and fails if the page differs.

use std::collections::BTreeMap;

use evenkeel_settings::Settings;
use evenkeel_test_support::generated;

#[test]
fn the_manual_lists_every_setting() {
    let mut all = tables::<evenkeel_broker::Options>("broker");
    all.extend(tables::<evenkeel_gateway::Options>("gateway"));
    generated::check("docs/reference/configuration.md", all);
}

/// One table for each section, under a name such as `broker cluster`.
fn tables<T: Settings>(server: &str) -> BTreeMap<String, String> {
    let defaults = toml::Value::try_from(T::default()).unwrap();
    let mut sections: BTreeMap<&str, Vec<Vec<String>>> = BTreeMap::new();
    for (key, help) in T::DOCS {
        let default = key.split('.').fold(&defaults, |table, name| &table[name]);
        let row = vec![format!("`{key}`"), format!("`{default}`"), format!("{help}.")];
        sections.entry(key.split('.').next().unwrap()).or_default().push(row);
    }
    let header = ["Key", "Default", "Description"];
    sections
        .into_iter()
        .map(|(name, rows)| (format!("{server} {name}"), generated::table(&header, rows)))
        .collect()
}
