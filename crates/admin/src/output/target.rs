//! Names the cluster that a command is about to change, so that nobody takes production for the drill.

use std::sync::OnceLock;

use evenkeel_input::escape;
use serde_json::{Value, json};

use crate::output::note;

static ANNOUNCED: OnceLock<Value> = OnceLock::new();

/// Such as `cluster prod, context prod`. Without a name, it gives the addresses.
pub fn label(name: Option<&str>, addresses: &[String], context: Option<&str>) -> String {
    let name = name.map_or_else(|| format!("at {}", addresses.join(",")), str::to_owned);
    let context = context.map(|context| format!(", context {context}")).unwrap_or_default();
    escape(&format!("cluster {name}{context}")).into_owned()
}

/// Prints the [`label`] on standard error. The command's result then has the field `cluster`.
pub fn announce(name: Option<&str>, addresses: &[String], context: Option<&str>) {
    note(label(name, addresses, context));
    let _ = ANNOUNCED.set(json!(name));
}

pub(super) fn with_cluster(mut result: Value) -> Value {
    if let (Value::Object(fields), Some(name)) = (&mut result, ANNOUNCED.get()) {
        fields.entry("cluster").or_insert_with(|| name.clone());
    }
    result
}
