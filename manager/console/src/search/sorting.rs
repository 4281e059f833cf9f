//! Sorts a whole list by a column: `?order=size`, or `?order=-size` for the largest first. `after`
//! then counts rows.

use axum::http::Uri;
use darner_api::page::List;
use darner_manager::operations::problem::Problem;
use darner_manager::sort;
use maud::{Html, html};
use serde::de::DeserializeOwned;

use super::{ListAddress, ListQuery, address, is_filter};
use crate::layout::{ROWS, next_page_link};
use crate::table::{ColumnHead, ConsoleTable, SortLink};

pub(super) const ORDER: &str = "order";

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SortKey {
    Missing,
    Number(u64),
    /// Runs of digits and of other characters, so that `node-9` comes before `node-10`.
    Text(Vec<Result<u64, String>>),
}

impl From<u64> for SortKey {
    fn from(number: u64) -> Self {
        Self::Number(number)
    }
}

impl From<usize> for SortKey {
    fn from(number: usize) -> Self {
        Self::Number(number as u64)
    }
}

impl From<&str> for SortKey {
    fn from(text: &str) -> Self {
        let runs = text
            .as_bytes()
            .chunk_by(|one, next| one.is_ascii_digit() == next.is_ascii_digit());
        let runs = runs.map(String::from_utf8_lossy);
        Self::Text(
            runs.map(|run| run.parse().map_err(|_| run.to_lowercase()))
                .collect(),
        )
    }
}

impl From<String> for SortKey {
    fn from(text: String) -> Self {
        text.as_str().into()
    }
}

impl<T: Into<SortKey>> From<Option<T>> for SortKey {
    fn from(value: Option<T>) -> Self {
        value.map_or(Self::Missing, Into::into)
    }
}

fn order_name(column: &str) -> String {
    column.to_lowercase().replace(' ', "-")
}

impl ListAddress {
    pub(super) fn is_sorted(&self) -> bool {
        !self.parameters(ORDER).is_empty()
    }

    /// Whether the list descends; `None` unless it is sorted by this column.
    fn is_descending_by(&self, column: &str) -> Option<bool> {
        let order = self.parameters(ORDER);
        (order.trim_start_matches('-') == order_name(column)).then_some(order.starts_with('-'))
    }

    /// The address with the same filters, and this parameter.
    pub(crate) fn with(&self, name: &str, value: Option<String>) -> String {
        let filters = self
            .parameters
            .iter()
            .filter(|(it, _)| is_filter(it) && it != name);
        address(
            &self.at,
            filters.chain(&value.map(|value| (name.to_owned(), value))),
        )
    }

    /// Sorts a list if it has the requested column, and returns whether it has. A page may have
    /// several lists.
    fn sort<T>(&self, table: &ConsoleTable<'_, T>, all: &mut [T]) -> bool {
        for (head, column) in table.heads.iter().zip(&table.columns) {
            match (&column.sort_key, self.is_descending_by(head.name)) {
                (Some(key), Some(true)) => {
                    sort::by_cached_key(all, |it| std::cmp::Reverse(key(it)))
                }
                (Some(key), Some(false)) => sort::by_cached_key(all, key),
                _ => continue,
            }
            return true;
        }
        false
    }

    /// Draws all items, in the requested order.
    pub(crate) fn whole<T>(
        &self,
        table: &ConsoleTable<'_, T>,
        mut all: Vec<T>,
        empty: &Html,
    ) -> Html {
        self.sort(table, &mut all);
        table.draw_with_links(&all, empty, &|head| self.sort_link(head))
    }

    /// Sorts all items, and returns the requested page.
    pub(crate) fn page<T>(
        &self,
        table: &ConsoleTable<'_, T>,
        mut all: Vec<T>,
    ) -> Result<List<T>, Problem> {
        if !self.sort(table, &mut all) && self.is_sorted() {
            return Err(Problem::bad_request(
                "order: is not a column that this list sorts by",
            ));
        }
        let skipped: usize = match self.parameters("after") {
            "" => 0,
            after => after
                .parse()
                .map_err(|_| Problem::bad_request("after: is not a `next` value of this list"))?,
        };
        let rest = all.into_iter().skip(skipped).collect();
        Ok(List::of(rest, ROWS, |_| (skipped + ROWS).to_string()))
    }

    /// Draws a page of a list, whose heads sort it, and the link to the next page.
    pub(crate) fn draw<T>(
        &self,
        table: &ConsoleTable<'_, T>,
        page: &List<T>,
        empty: &Html,
    ) -> Html {
        html! {
            (table.draw_with_links(&page.items, empty, &|head| self.sort_link(head)))
            (next_page_link(&self.path(), page.next.as_deref()))
        }
    }

    /// Numbers begin with the largest.
    fn sort_link(&self, column: &ColumnHead) -> Option<SortLink> {
        let name = column.is_sortable.then_some(column.name)?;
        let is_descending = self.is_descending_by(name);
        let descends = is_descending.map_or(column.is_number, |is| !is);
        let sign = if descends { "-" } else { "" };
        let href = self.with(ORDER, Some(format!("{sign}{}", order_name(name))));
        Some(SortLink {
            href,
            is_descending,
        })
    }
}

impl<Q: DeserializeOwned + Clone> ListQuery<Q> {
    /// The requested page of a list of the API. Only a sorted list is read whole.
    pub(crate) async fn load<T, F>(
        &self,
        table: &ConsoleTable<'_, T>,
        read: impl Fn(Q) -> F,
    ) -> Result<List<T>, Problem>
    where
        F: Future<Output = Result<List<T>, Problem>>,
    {
        if self.is_sorted() {
            self.page(table, self.load_all(read).await?)
        } else {
            read(self.query.clone()).await
        }
    }

    /// All items that match the filters.
    pub(crate) async fn load_all<T, F>(&self, read: impl Fn(Q) -> F) -> Result<Vec<T>, Problem>
    where
        F: Future<Output = Result<List<T>, Problem>>,
    {
        let (mut all, mut after) = (Vec::new(), None);
        loop {
            let uri = self.with("after", after).parse::<Uri>().ok();
            let query = uri.and_then(|uri| axum::extract::Query::try_from_uri(&uri).ok());
            let query = query.ok_or_else(|| Problem::bad_request("the address is too long"))?;
            let List { items, next } = read(query.0).await?;
            all.extend(items);
            after = next;
            if after.is_none() {
                return Ok(all);
            }
        }
    }
}
