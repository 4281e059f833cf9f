//! Lists with filters. These are the API's query parameters, sent with GET, so that the page's
//! address contains them.

use std::ops::Deref;

use axum::extract::FromRequestParts;
use axum::http::Uri;
use axum::http::request::Parts;
use darner_manager::api::extract::parse_query;
use darner_manager::operations::problem::Problem;
use maud::{Html, html};
use serde::de::DeserializeOwned;
use url::form_urlencoded;

mod sorting;

use sorting::ORDER;
pub(super) use sorting::SortKey;

use super::layout::ROWS;

/// A search in a list; empty fields are left out.
#[derive(Debug, Clone)]
pub(super) struct ListQuery<T> {
    /// The query for the API, for one page of the list.
    pub(super) query: T,
    /// The same without filters.
    of_all: T,
    address: ListAddress,
}

/// The path and the parameters of a list: all of a [`ListQuery`] that is the same for each type of
/// query.
#[derive(Debug, Clone)]
pub(super) struct ListAddress {
    at: String,
    parameters: Vec<(String, String)>,
    /// What the form shows. It differs from `parameters` only after a wrong filter.
    typed: Vec<(String, String)>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Filter {
    name: &'static str,
    label: &'static str,
    kind: FilterKind,
}

/// The kind of value in a filter.
#[derive(Debug, Clone, Copy)]
enum FilterKind {
    /// A text, with an example.
    Text(&'static str),
    OneOf(&'static [&'static str]),
}

impl Filter {
    pub(super) const CLUSTER: Self = Self::text("cluster", "Cluster", "");
    pub(super) const LABELS: Self = Self::text("label", "Labels", "zone=a,disk=fast");

    pub(super) const fn text(
        name: &'static str,
        label: &'static str,
        example: &'static str,
    ) -> Self {
        let kind = FilterKind::Text(example);
        Self { name, label, kind }
    }

    pub(super) const fn one_of(
        name: &'static str,
        label: &'static str,
        choices: &'static [&'static str],
    ) -> Self {
        let kind = FilterKind::OneOf(choices);
        Self { name, label, kind }
    }
}

impl<T: DeserializeOwned, S: Sync> FromRequestParts<S> for ListQuery<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        let address = ListAddress::of(&parts.uri);
        Ok(Self {
            query: parse_query(&address.of_api_page()?)?,
            of_all: parse_query(&Uri::from_static("/?limit=1"))?,
            address,
        })
    }
}

impl<T: Clone> ListQuery<T> {
    /// Keeps what was typed for [`ListAddress::filters`].
    pub(super) fn without_filters(mut self) -> Self {
        self.query = self.of_all.clone();
        self.address.parameters.clear();
        self
    }
}

impl<T> Deref for ListQuery<T> {
    type Target = ListAddress;

    fn deref(&self) -> &ListAddress {
        &self.address
    }
}

impl ListAddress {
    fn of(uri: &Uri) -> Self {
        let query = uri.query().unwrap_or_default();
        let parameters: Vec<_> = form_urlencoded::parse(query.as_bytes())
            .map(|(name, value)| (name.into_owned(), value.trim().to_owned()))
            .filter(|(name, value)| !value.is_empty() && name != "limit")
            .collect();
        Self {
            at: uri.path().to_owned(),
            typed: parameters.clone(),
            parameters,
        }
    }

    /// The address with the API's query for one page.
    fn of_api_page(&self) -> Result<Uri, Problem> {
        let mut with_limit = self.parameters.clone();
        // The console pages a sorted list itself.
        if self.is_sorted() {
            with_limit.retain(|(name, _)| is_filter(name));
        }
        with_limit.push(("limit".to_owned(), ROWS.to_string()));
        let uri = address(&self.at, &with_limit).parse();
        uri.map_err(|_| Problem::bad_request("the address is too long"))
    }

    /// The address of the first page of this search.
    pub(super) fn path(&self) -> String {
        let parameters = self.parameters.iter().filter(|(name, _)| name != "after");
        address(&self.at, parameters)
    }

    /// The filters in one row, filled in with the current search.
    pub(super) fn filters(&self, fields: &[Filter]) -> Html {
        html! {
            form.filters method="get" action=(self.at) role="search" {
                @for Filter { name, label, kind } in fields {
                    @let typed = value_of(&self.typed, name);
                    // The page's frame has an element with the id `state`.
                    @let id = if *name == "state" { "state-filter" } else { *name };
                    div {
                        label for=(id) { (label) }
                        @match kind {
                            FilterKind::Text(example) => { input id=(id) name=(name) maxlength="512" value=(typed) placeholder=(example); }
                            FilterKind::OneOf(choices) => {
                                select id=(id) name=(name) {
                                    option value="" { "any" }
                                    @for choice in *choices {
                                        option value=(choice) selected[*choice == typed] { (choice) }
                                    }
                                }
                            }
                        }
                    }
                }
                @if self.is_sorted() { input type="hidden" name=(ORDER) value=(self.parameters(ORDER)); }
                button.quiet { "Filter" }
                @if self.typed.iter().any(|(name, _)| is_filter(name)) { a href=(self.at) { "Show all" } }
            }
        }
    }

    /// Whether a filter is set, so that an empty list does not mean that there are no items.
    pub(super) fn is_filtered(&self) -> bool {
        self.parameters.iter().any(|(name, _)| is_filter(name))
    }

    fn parameters(&self, field: &str) -> &str {
        value_of(&self.parameters, field)
    }
}

fn value_of<'a>(parameters: &'a [(String, String)], field: &str) -> &'a str {
    let found = parameters.iter().find(|(name, _)| name == field);
    found.map_or("", |(_, value)| value)
}

fn is_filter(name: &str) -> bool {
    name != "after" && name != ORDER
}

fn address<'a>(at: &str, parameters: impl IntoIterator<Item = &'a (String, String)>) -> String {
    let mut query = form_urlencoded::Serializer::new(String::new());
    query.extend_pairs(parameters.into_iter().map(|(name, value)| (name, value)));
    match query.finish() {
        query if query.is_empty() => at.to_owned(),
        query => format!("{at}?{query}"),
    }
}

/// The address of a page with one parameter.
pub(super) fn link(at: &str, name: &str, value: &str) -> String {
    address(at, [&(name.to_owned(), value.to_owned())])
}
