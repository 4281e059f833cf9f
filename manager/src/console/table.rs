//! Tables. A column is declared once, with its head, its cell, and the value by which it sorts.

use maud::{Markup, Render, html};

use super::search::SortKey;
use super::text;

/// A table of `T`s with a caption. On phones each row is a card.
pub(super) struct ConsoleTable<'a, T> {
    caption: String,
    pub(super) columns: Vec<ConsoleColumn<'a, T>>,
}

type OfItem<'a, T, V> = Box<dyn Fn(&T) -> V + Send + Sync + 'a>;

pub(super) struct ConsoleColumn<'a, T> {
    pub(super) name: &'static str,
    /// Numbers are aligned to the right.
    pub(super) is_number: bool,
    cell: OfItem<'a, T, Markup>,
    pub(super) sort_key: Option<OfItem<'a, T, SortKey>>,
}

/// The link in the head of a column that sorts a list by it.
#[derive(Debug, Clone)]
pub(super) struct SortLink {
    pub(super) href: String,
    /// The list's direction; `None` unless it is sorted by this column now.
    pub(super) is_descending: Option<bool>,
}

impl<'a, T: 'a> ConsoleTable<'a, T> {
    pub(super) fn new(caption: impl Into<String>) -> Self {
        Self {
            caption: caption.into(),
            columns: Vec::new(),
        }
    }

    fn with(mut self, name: &'static str, is_number: bool, cell: OfItem<'a, T, Markup>) -> Self {
        self.columns.push(ConsoleColumn {
            name,
            is_number,
            cell,
            sort_key: None,
        });
        self
    }

    pub(super) fn column<R: Render>(
        self,
        name: &'static str,
        cell: impl Fn(&T) -> R + Send + Sync + 'a,
    ) -> Self {
        self.with(name, false, Box::new(move |item| cell(item).render()))
    }

    pub(super) fn number<R: Render>(
        self,
        name: &'static str,
        cell: impl Fn(&T) -> R + Send + Sync + 'a,
    ) -> Self {
        self.with(name, true, Box::new(move |item| cell(item).render()))
    }

    /// Lets the last column sort the list.
    pub(super) fn sorted<K: Into<SortKey>>(
        mut self,
        key: impl Fn(&T) -> K + Send + Sync + 'a,
    ) -> Self {
        if let Some(column) = self.columns.last_mut() {
            column.sort_key = Some(Box::new(move |item| key(item).into()));
        }
        self
    }

    /// A sortable column of plain text.
    pub(super) fn text(self, name: &'static str, of: fn(&T) -> &str) -> Self {
        self.column(name, move |it| of(it).to_owned())
            .sorted(move |it| SortKey::from(of(it)))
    }

    /// A sortable column of counts.
    pub(super) fn count(self, name: &'static str, of: fn(&T) -> u64) -> Self {
        self.number(name, move |it| text::number(of(it))).sorted(of)
    }

    /// A sortable column of sizes, which may be missing.
    pub(super) fn bytes<B: Into<Option<u64>> + 'a>(
        self,
        name: &'static str,
        of: fn(&T) -> B,
    ) -> Self {
        let of = move |it: &T| -> Option<u64> { of(it).into() };
        self.number(name, move |it| text::or_dash(of(it).map(text::bytes)))
            .sorted(of)
    }

    /// A sortable column of Unix times in ms.
    pub(super) fn time(self, name: &'static str, of: fn(&T) -> u64) -> Self {
        self.number(name, move |it| text::time(of(it))).sorted(of)
    }

    /// Without items, the table says what `empty` says.
    pub(super) fn draw(&self, items: &[T], empty: &Markup) -> Markup {
        self.draw_with_links(items, empty, |_| None)
    }

    pub(super) fn draw_with_links(
        &self,
        items: &[T],
        empty: &Markup,
        link: impl Fn(&ConsoleColumn<'_, T>) -> Option<SortLink>,
    ) -> Markup {
        let heads = Vec::from_iter(
            self.columns
                .iter()
                .map(|it| (it.name, it.is_number.then_some("number"), link(it))),
        );
        let rows = items
            .iter()
            .map(|item| self.columns.iter().map(|it| (it.cell)(item)).collect());
        draw(&self.caption, &heads, &Vec::from_iter(rows), empty)
    }
}

/// A head is a name, a class and a link.
fn draw(
    caption: &str,
    heads: &[(&str, Option<&str>, Option<SortLink>)],
    rows: &[Vec<Markup>],
    empty: &Markup,
) -> Markup {
    if rows.is_empty() {
        return html! { section.nothing aria-label=(caption) { h2 { (caption) } p { (empty) } } };
    }
    let order = |link: &SortLink| {
        link.is_descending
            .map(|is| if is { "descending" } else { "ascending" })
    };
    html! {
        div.scroll role="region" aria-label=(caption) tabindex="0" {
            table {
                caption { (caption) }
                thead {
                    tr {
                        @for (name, class, link) in heads {
                            th scope="col" class=[class] aria-sort=[link.as_ref().and_then(order)] {
                                @if let Some(link) = link { a.sort href=(link.href) { (name) } } @else { (name) }
                            }
                        }
                    }
                }
                tbody {
                    @for row in rows {
                        tr {
                            @for (at, ((name, class, _), cell)) in heads.iter().zip(row).enumerate() {
                                @if at == 0 { th scope="row" { (cell) } }
                                @else { td class=[class] data-label=(name) { div { (cell) } } }
                            }
                        }
                    }
                }
            }
        }
    }
}
