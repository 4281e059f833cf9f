//! Paging of lists.

use serde::Deserialize;

use super::problem::Problem;

/// Default and maximum number of items on a page.
pub(crate) const PAGE: usize = 1000;

/// Maximum length of a text to filter by.
const MAX_TEXT: usize = 512;

/// Selects a page.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
pub struct Page {
    /// Maximum number of items.
    #[cfg_attr(test, param(minimum = 1, maximum = 1000))]
    pub limit: Option<usize>,
    /// `next` of the previous page.
    pub after: Option<String>,
}

impl Page {
    pub fn limit(&self) -> Result<usize, Problem> {
        match self.limit.unwrap_or(PAGE) {
            limit @ 1..=PAGE => Ok(limit),
            _ => Err(Problem::bad_request(format!("limit: is not 1 to {PAGE}"))),
        }
    }

    /// How many items to read: one more than the limit, to know whether another page follows.
    pub(crate) fn rows_to_read(&self) -> Result<i64, Problem> {
        let limit = self.limit()? + 1;
        Ok(i64::try_from(limit).unwrap_or(i64::MAX))
    }

    pub fn after(&self) -> &str {
        self.after.as_deref().unwrap_or_default()
    }
}

/// Checks the length of a text to filter by.
pub(crate) fn text<'a>(name: &str, given: Option<&'a String>) -> Result<Option<&'a str>, Problem> {
    match given {
        Some(text) if text.is_empty() || text.len() > MAX_TEXT => Err(Problem::bad_request(
            format!("{name}: is not 1 to {MAX_TEXT} bytes long"),
        )),
        given => Ok(given.map(String::as_str)),
    }
}
