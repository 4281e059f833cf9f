//! Fits the response of a manager of any version to this version's OpenAPI document, so that it
//! deserializes. Pure.
//!
//! Attributes of serde cannot do that: the manager reads requests and stored jobs into the same
//! types, and must refuse what it does not know.
//!
//! | in the response | becomes |
//! |---|---|
//! | an unknown field | nothing |
//! | an unknown value of an enum | a missing field |
//! | a missing field that is required | zero, false, empty, or the enum's first value |

use std::sync::LazyLock;

use serde_json::{Map, Value, json};

/// A test generates it from the types and the manager's routes.
pub static OPENAPI: &str = include_str!("../../../docs/reference/openapi.json");

static DOCUMENT: LazyLock<Value> =
    LazyLock::new(|| serde_json::from_str(OPENAPI).unwrap_or_default());

/// Fits the body of a successful response. `path` may have the prefix of a reverse proxy.
pub fn fit_response(method: &str, path: &str, body: &Value) -> Value {
    let schema = fields(&DOCUMENT["paths"])
        .filter(|(route, _)| is_route_of(route, path))
        .flat_map(|(_, route)| fields(&route[method.to_lowercase()]["responses"]))
        .find_map(|(_, response)| response["content"]["application/json"].get("schema"));
    schema.map_or_else(|| body.clone(), |schema| fit(body, schema))
}

fn is_route_of(route: &str, path: &str) -> bool {
    let mut segments = path.rsplit('/');
    route.trim_start_matches('/').rsplit('/').all(|expected| {
        segments
            .next()
            .is_some_and(|it| it == expected || expected.starts_with('{'))
    })
}

/// A value of the wrong type stays, so that serde reports it.
fn fit(value: &Value, schema: &Value) -> Value {
    let schema = resolve(schema);
    if let Some(parts) = schema["allOf"].as_array() {
        let mut whole = Map::new();
        for part in parts {
            match fit(value, part) {
                Value::Object(part) => whole.extend(part),
                other => return other,
            }
        }
        return whole.into();
    }
    if let Some(variants) = schema["oneOf"].as_array() {
        let known = variants.iter().find(|it| is_known(value, it));
        return fit(value, known.unwrap_or(&schema["oneOf"][0]));
    }
    match (value, schema["type"].as_str()) {
        (Value::Object(_) | Value::Null, _) if schema["properties"].is_object() => {
            fit_object(value, schema)
        }
        (Value::Array(items), _) => items.iter().map(|it| fit(it, &schema["items"])).collect(),
        _ if schema["enum"].is_array() && !is_known(value, schema) => schema["enum"][0].clone(),
        (_, Some("null")) => Value::Null,
        (Value::Null, Some("object")) => json!({}),
        (Value::Null, Some("array")) => json!([]),
        (Value::Null, Some("string")) => json!(""),
        (Value::Null, Some("boolean")) => json!(false),
        (Value::Null, Some("integer" | "number")) => json!(0),
        _ => value.clone(),
    }
}

fn fit_object(object: &Value, schema: &Value) -> Value {
    let is_required = |name: &str| {
        schema["required"]
            .as_array()
            .is_some_and(|names| names.iter().any(|it| it == name))
    };
    fields(&schema["properties"])
        .filter(|(name, _)| !object[name].is_null() || is_required(name))
        .map(|(name, field)| (name, fit(&object[name], field)))
        .collect()
}

/// Whether the enum of `schema` has the value. For the variant of a tagged enum, whether the value
/// has its tag.
fn is_known(value: &Value, schema: &Value) -> bool {
    let allows = |schema: &Value, value| {
        schema["enum"]
            .as_array()
            .is_none_or(|it| it.contains(value))
    };
    let schema = resolve(schema);
    allows(schema, value)
        && fields(&schema["properties"]).all(|(name, tag)| allows(tag, &value[name]))
}

fn resolve(schema: &Value) -> &Value {
    let target = schema["$ref"].as_str().and_then(|it| it.strip_prefix('#'));
    target.and_then(|it| DOCUMENT.pointer(it)).unwrap_or(schema)
}

fn fields(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::jobs::{ItemState, ShownJob, UnpackStage};

    fn job(body: &Value) -> serde_json::Result<ShownJob> {
        serde_json::from_value(fit_response("GET", "/proxy/api/v1/jobs/1", body))
    }

    #[test]
    fn known_values_survive_beside_unknown_and_missing_ones() {
        let body = json!({
            "pod": { "namespace": "n", "later": 1 },
            "digests": [null, "d"],
            "items": [
                { "state": "novel", "unpack": "novel", "bytes": 1 },
                { "state": "done", "unpack": "kubelet" },
            ],
        });
        let job = job(&body).unwrap().job;
        assert_eq!(job.pod.namespace.as_deref(), Some("n"));
        assert_eq!(job.digests, [None, Some("d".to_owned())]);
        let items = job
            .items
            .iter()
            .map(|it| (it.state == ItemState::Done, it.unpack, it.held.bytes));
        assert_eq!(
            Vec::from_iter(items),
            [(false, None, 1), (true, Some(UnpackStage::Kubelet), 0)]
        );
    }

    #[test]
    fn a_value_of_the_wrong_type_is_an_error() {
        for body in [json!("text"), json!({ "id": 1 }), json!({ "items": [1] })] {
            assert!(job(&body).is_err(), "{body}");
        }
    }
}
