//! The HTTP API only gains routes, fields and values. A client of the last release therefore keeps working.

use std::collections::BTreeSet;

use serde_json::{Value, json};

/// What a client may rely on, and what it must supply, as one line for each.
#[derive(Default)]
struct Contract {
    offered: BTreeSet<String>,
    /// The required fields and parameters of requests, each with the object that it belongs to.
    demanded: BTreeSet<(String, String)>,
}

impl Contract {
    fn of(document: &Value) -> Self {
        let mut contract = Self::default();
        for (route, methods) in document["paths"].as_object().unwrap() {
            for (method, operation) in methods.as_object().unwrap() {
                let at = format!("{method} {route}");
                contract.offered.insert(format!("{at} is named {}", operation["operationId"]));
                contract.offered.insert(format!("{at} request"));
                for parameter in operation["parameters"].as_array().into_iter().flatten() {
                    let name = format!("parameter {}", parameter["name"]);
                    contract.add(document, &format!("{at} request {name}"), &parameter["schema"], &[]);
                    if parameter["required"] == true {
                        contract.demanded.insert((format!("{at} request"), name));
                    }
                }
                for (part, body) in [("request", &operation["requestBody"]), ("answer", &operation["responses"]["200"])]
                {
                    for (media, content) in body["content"].as_object().into_iter().flatten() {
                        contract.add(document, &format!("{at} {part} {media} "), &content["schema"], &[]);
                    }
                }
            }
        }
        contract.add(document, "failure answer ", &document["components"]["schemas"]["Failure"], &[]);
        contract
    }

    /// Adds `schema` at the place `at`. The names of schemas are no part of the contract. `open` ends recursive types.
    fn add(&mut self, document: &Value, at: &str, schema: &Value, open: &[&str]) {
        if let Some(reference) = schema["$ref"].as_str().filter(|reference| !open.contains(reference)) {
            self.add(document, at, document.pointer(&reference[1..]).unwrap(), &[open, &[reference]].concat());
        }
        self.offered.insert(at.to_owned());
        let list = |key: &str| match &schema[key] {
            Value::Null => Vec::new(),
            Value::Array(values) => values.clone(),
            value => vec![value.clone()],
        };
        self.offered.extend(list("type").iter().map(|kind| format!("{at} has the type {kind}")));
        self.offered.extend([list("const"), list("enum")].concat().iter().map(|value| format!("{at} can be {value}")));
        for field in list("required") {
            match at.contains(" request ") {
                true => self.demanded.insert((at.to_owned(), field.to_string())),
                false => self.offered.insert(format!("{at} always has {field}")),
            };
        }
        for (name, field) in schema["properties"].as_object().into_iter().flatten() {
            self.add(document, &format!("{at}.{name}"), field, open);
        }
        for element in [list("items"), list("additionalProperties")].concat().iter().filter(|one| one.is_object()) {
            self.add(document, &format!("{at}[]"), element, open);
        }
        for alternative in [list("oneOf"), list("anyOf")].concat() {
            self.add(document, at, &alternative, open);
        }
    }
}

fn broken_promises(released: &Value, current: &Value) -> Vec<String> {
    let (old, new) = (Contract::of(released), Contract::of(current));
    let lost = old.offered.difference(&new.offered).map(|line| format!("no longer true: {line}"));
    let demanded = new.demanded.difference(&old.demanded).filter(|(at, _)| old.offered.contains(at));
    lost.chain(demanded.map(|(at, field)| format!("{at} now requires {field}"))).collect()
}

fn released() -> Value {
    serde_json::from_str(include_str!("released/openapi.json")).unwrap()
}

#[test]
fn http_api_keeps_everything_that_the_last_release_documented() {
    assert_eq!(broken_promises(&released(), &landfall_api::openapi::description()), [""; 0]);
}

#[test]
fn removed_or_newly_required_items_break_the_api_but_additions_do_not() {
    let breaks = |pointer: &str, value: Value| {
        let mut changed = released();
        *changed.pointer_mut(pointer).unwrap() = value;
        !broken_promises(&released(), &changed).is_empty()
    };
    assert!(breaks("/paths/~1v1~1vms", json!({})));
    assert!(breaks("/components/schemas/VmStatus/properties", json!({})));
    assert!(breaks("/components/schemas/Action/oneOf/0/const", json!("renamed")));
    assert!(breaks("/components/schemas/VmEnable/required", json!(["to", "new_field"])));
    let mut fields = released()["components"]["schemas"]["VmStatus"]["properties"].clone();
    fields["new_field"] = json!({ "type": "string" });
    assert!(!breaks("/components/schemas/VmStatus/properties", fields));
}
