//! A response of the manager, which may be of an earlier or a later version.

use std::ops::Deref;

use darner_api::page::List;
use darner_api::schema::fit_response;
use reqwest::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::client::ClientError;

/// A response or a part of one, with the JSON that it was read from. It serializes as that JSON.
///
/// Read fields from the value, but enums with [`Self::text`] and [`Self::is`]: the value has a
/// placeholder for a variant that this version does not know.
#[derive(Serialize)]
#[serde(transparent)]
pub struct WithJson<T> {
    #[serde(skip)]
    pub(super) value: T,
    pub(super) json: Value,
}

impl<T: DeserializeOwned> WithJson<T> {
    /// Reads the body of a response to this method and path.
    pub fn parse(method: &Method, path: &str, json: Value) -> Result<Self, ClientError> {
        match serde_json::from_value(fit_response(method.as_str(), path, &json)) {
            Ok(value) => Ok(Self { value, json }),
            Err(error) => Err(ClientError::Usage(format!(
                "the manager's response cannot be read: {error}; use the same version of darner"
            ))),
        }
    }
}

impl<T: Serialize> WithJson<T> {
    pub fn of(value: T) -> Self {
        Self {
            json: json!(value),
            value,
        }
    }
}

impl<T> WithJson<T> {
    /// The text at a JSON pointer, as the manager sent it; empty if there is none.
    pub(super) fn text(&self, pointer: &str) -> String {
        let text = self.json.pointer(pointer).and_then(Value::as_str);
        text.unwrap_or_default().to_owned()
    }

    pub(super) fn is(&self, pointer: &str, variant: impl Serialize) -> bool {
        self.json.pointer(pointer) == Some(&json!(variant))
    }

    /// Pairs `values` with the elements of the array that they were read from.
    pub(super) fn parts<P: Clone>(&self, pointer: &str, values: &[P]) -> Vec<WithJson<P>> {
        pairs(values.to_vec(), self.json.pointer(pointer))
    }
}

impl<T> WithJson<List<T>> {
    pub(super) fn into_items(self) -> Vec<WithJson<T>> {
        pairs(self.value.items, self.json.get("items"))
    }
}

impl<T> Deref for WithJson<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

fn pairs<T>(values: Vec<T>, array: Option<&Value>) -> Vec<WithJson<T>> {
    let elements = array.and_then(Value::as_array).into_iter().flatten();
    std::iter::zip(values, elements.cloned())
        .map(|(value, json)| WithJson { value, json })
        .collect()
}

/// Replaces the field at a JSON pointer, and creates the objects on the way. Null removes the
/// field.
pub(super) fn set_field(document: &mut Value, pointer: &str, value: Value) {
    let Some((parent, key)) = pointer.rsplit_once('/') else {
        *document = value;
        return;
    };
    match (document.pointer_mut(parent), value) {
        (Some(Value::Object(fields)), Value::Null) => drop(fields.remove(key)),
        (Some(Value::Object(fields)), value) => drop(fields.insert(key.to_owned(), value)),
        (_, Value::Null) => {}
        (_, value) => set_field(document, parent, json!({ key: value })),
    }
}
