//! One node in what `landfall node list` prints.

use serde_json::Value;

/// The entry of `node` in a list of nodes; null if it has none.
pub fn entry(list: &Value, node: &str) -> Value {
    let found = list.as_array().into_iter().flatten().find(|entry| entry["node"] == node);
    found.cloned().unwrap_or(Value::Null)
}
