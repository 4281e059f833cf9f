//! Reads the response of a manager of any version.
//!
//! The commands read through `ApiJson`. The compiler checks each field, and the JSON of an earlier or later manager
//! stays intact.

use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Serialize, Serializer};
use serde_json::{Value, json};

mod fields;

/// A response, or a part of one, that this version of the manager would write from a `T`.
///
/// Each field of `T` that the commands read has a method of the same name, so a misspelt field does not compile. The
/// JSON is not parsed into a `T`, which would lose what only a later manager knows: its fields must reach `-o json`
/// and survive an edit, and tables show its enum values. A field that an earlier manager lacks reads as null.
#[derive(Debug)]
pub struct ApiJson<T> {
    document: Arc<Value>,
    /// The JSON pointer to this part of the document.
    pointer: String,
    shape: PhantomData<fn() -> T>,
}

impl<T> ApiJson<T> {
    pub fn new(document: Value) -> Self {
        Self {
            document: Arc::new(document),
            pointer: String::new(),
            shape: PhantomData,
        }
    }

    pub fn of(value: &T) -> Self
    where
        T: Serialize,
    {
        Self::new(json!(value))
    }

    /// The JSON as the manager sent it.
    pub fn raw(&self) -> &Value {
        self.document.pointer(&self.pointer).unwrap_or(&Value::Null)
    }

    pub fn is_null(&self) -> bool {
        self.raw().is_null()
    }

    /// The value; `None` if it is null, or if this version does not know it.
    pub fn get(&self) -> Option<T>
    where
        T: DeserializeOwned,
    {
        T::deserialize(self.raw()).ok()
    }

    pub fn is(&self, expected: T) -> bool
    where
        T: DeserializeOwned + PartialEq,
    {
        self.get() == Some(expected)
    }

    /// The value for people: a string has no quotes, and null is empty.
    pub fn text(&self) -> String {
        match self.raw() {
            Value::String(text) => text.clone(),
            Value::Null => String::new(),
            other => other.to_string(),
        }
    }

    /// Adds the defaults of `T` for the fields that an earlier manager lacks.
    pub fn with_defaults(&self) -> Self
    where
        T: Serialize + DeserializeOwned,
    {
        let mut document = self.raw().clone();
        add_missing(&mut document, json!(self.get()));
        Self::new(document)
    }

    /// Replaces the field that `select` returns, and keeps all others. Null removes the field.
    pub fn set<F>(&mut self, select: impl FnOnce(&Self) -> ApiJson<F>, value: ApiJson<F>) {
        let pointer = select(self).pointer;
        replace(Arc::make_mut(&mut self.document), &pointer, value.raw());
    }

    fn child<F>(&self, key: impl fmt::Display) -> ApiJson<F> {
        ApiJson {
            document: Arc::clone(&self.document),
            pointer: format!("{}/{key}", self.pointer),
            shape: PhantomData,
        }
    }

    /// A field with `#[serde(flatten)]`, which shares its parent's object.
    fn flattened<F>(&self) -> ApiJson<F> {
        ApiJson {
            document: Arc::clone(&self.document),
            pointer: self.pointer.clone(),
            shape: PhantomData,
        }
    }
}

fn add_missing(document: &mut Value, complete: Value) {
    match (document, complete) {
        (Value::Object(fields), Value::Object(complete)) => {
            for (key, value) in complete {
                add_missing(fields.entry(key).or_insert(Value::Null), value);
            }
        }
        (Value::Array(elements), Value::Array(complete)) => {
            for (element, value) in elements.iter_mut().zip(complete) {
                add_missing(element, value);
            }
        }
        (missing @ Value::Null, value) => *missing = value,
        _ => {}
    }
}

/// Creates the objects on the way to `pointer` that are missing.
fn replace(document: &mut Value, pointer: &str, value: &Value) {
    let Some((parent, key)) = pointer.rsplit_once('/') else {
        return document.clone_from(value);
    };
    if let Some(Value::Object(fields)) = document.pointer_mut(parent) {
        fields.remove(key);
        fields.extend((!value.is_null()).then(|| (key.to_owned(), value.clone())));
    } else if !value.is_null() {
        replace(document, parent, &json!({ key: value }));
    }
}

impl<T> ApiJson<Vec<T>> {
    /// The element at `index`; null beyond the end.
    pub fn at(&self, index: usize) -> ApiJson<T> {
        self.child(index)
    }

    pub fn elements(&self) -> Vec<ApiJson<T>> {
        let count = self.raw().as_array().map_or(0, Vec::len);
        (0..count).map(|index| self.at(index)).collect()
    }

    pub fn texts(&self) -> Vec<String> {
        self.elements().iter().map(ApiJson::text).collect()
    }
}

impl<T> From<Vec<ApiJson<T>>> for ApiJson<Vec<T>> {
    fn from(elements: Vec<ApiJson<T>>) -> Self {
        Self::new(json!(elements))
    }
}

impl<T> Clone for ApiJson<T> {
    fn clone(&self) -> Self {
        self.flattened()
    }
}

/// Null.
impl<T> Default for ApiJson<T> {
    fn default() -> Self {
        Self::new(Value::Null)
    }
}

impl<T> Serialize for ApiJson<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.raw().serialize(serializer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clusters::NodeRules;

    #[test]
    fn an_edit_keeps_the_fields_of_a_later_manager() {
        let mut rules =
            ApiJson::<NodeRules>::new(json!({ "later": 1, "limits": { "later": 2, "upload": 3 } }));
        rules.set(|it| it.limits().upload(), ApiJson::default());
        rules.set(|it| it.limits().download(), ApiJson::of(&4));
        assert_eq!(
            *rules.raw(),
            json!({ "later": 1, "limits": { "later": 2, "download": 4 } })
        );
    }

    #[test]
    fn an_edit_creates_missing_objects() {
        let mut rules = ApiJson::<NodeRules>::default();
        rules.set(|it| it.limits().upload(), ApiJson::of(&1));
        assert_eq!(*rules.raw(), json!({ "limits": { "upload": 1 } }));
    }
}
