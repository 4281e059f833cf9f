//! A page of a list.

use serde::{Deserialize, Serialize};

/// A page of a list.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
pub struct List<T> {
    /// The items on this page.
    pub items: Vec<T>,
    /// The value of `after` for the following page; null on the last.
    pub next: Option<String>,
}

impl<T> List<T> {
    /// Makes a page of `found`, which has one more item than `limit` if another page follows. `key`
    /// gives the value of `after`.
    pub fn of(mut found: Vec<T>, limit: usize, key: impl Fn(&T) -> String) -> Self {
        let more = found.len() > limit;
        found.truncate(limit);
        let next = found.last().filter(|_| more).map(key);
        Self { items: found, next }
    }
}
