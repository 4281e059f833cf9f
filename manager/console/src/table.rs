//! Tables. A column is declared once, with its head, its cell, and the value by which it sorts.

use maud::{Html, ToHtml, html};

use super::search::SortKey;
use super::text;

/// A table of `T`s with a caption. On phones each row is a card.
pub(super) struct ConsoleTable<'a, T> {
    caption: String,
    pub(super) heads: Vec<ColumnHead>,
    pub(super) columns: Vec<ConsoleColumn<'a, T>>,
}

type OfItem<'a, T, V> = Box<dyn Fn(&T) -> V + Send + Sync + 'a>;

pub(super) struct ColumnHead {
    pub(super) name: &'static str,
    /// Numbers are aligned to the right.
    pub(super) is_number: bool,
    pub(super) is_sortable: bool,
}

pub(super) struct ConsoleColumn<'a, T> {
    cell: OfItem<'a, T, Html>,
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
            heads: Vec::new(),
            columns: Vec::new(),
        }
    }

    fn with(mut self, name: &'static str, is_number: bool, cell: OfItem<'a, T, Html>) -> Self {
        self.heads.push(ColumnHead {
            name,
            is_number,
            is_sortable: false,
        });
        self.columns.push(ConsoleColumn {
            cell,
            sort_key: None,
        });
        self
    }

    pub(super) fn column<R: ToHtml>(
        self,
        name: &'static str,
        cell: impl Fn(&T) -> R + Send + Sync + 'a,
    ) -> Self {
        self.with(name, false, Box::new(move |item| cell(item).to_html()))
    }

    pub(super) fn number<R: ToHtml>(
        self,
        name: &'static str,
        cell: impl Fn(&T) -> R + Send + Sync + 'a,
    ) -> Self {
        self.with(name, true, Box::new(move |item| cell(item).to_html()))
    }

    /// Lets the last column sort the list.
    pub(super) fn sorted<K: Into<SortKey>>(self, key: impl Fn(&T) -> K + Send + Sync + 'a) -> Self {
        self.with_sort_key(Box::new(move |item| key(item).into()))
    }

    fn with_sort_key(mut self, key: OfItem<'a, T, SortKey>) -> Self {
        if let (Some(head), Some(column)) = (self.heads.last_mut(), self.columns.last_mut()) {
            (head.is_sortable, column.sort_key) = (true, Some(key));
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
    pub(super) fn draw(&self, items: &[T], empty: &Html) -> Html {
        self.draw_with_links(items, empty, &|_| None)
    }

    pub(super) fn draw_with_links(
        &self,
        items: &[T],
        empty: &Html,
        link: &dyn Fn(&ColumnHead) -> Option<SortLink>,
    ) -> Html {
        let cell = |row: usize, column: usize| (self.columns[column].cell)(&items[row]);
        draw(&self.caption, &self.heads, link, items.len(), &cell, empty)
    }
}

fn draw(
    caption: &str,
    heads: &[ColumnHead],
    link: &dyn Fn(&ColumnHead) -> Option<SortLink>,
    rows: usize,
    cell: &dyn Fn(usize, usize) -> Html,
    empty: &Html,
) -> Html {
    if rows == 0 {
        return html! { section.nothing aria-label=(caption) { h2 { (caption) } p { (empty) } } };
    }
    let class = |head: &ColumnHead| head.is_number.then_some("number");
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
                        @for head in heads {
                            @let (name, link) = (head.name, link(head));
                            th scope="col" class=[class(head)] aria-sort=[link.as_ref().and_then(order)] {
                                @if let Some(link) = link { a.sort href=(link.href) { (name) } } @else { (name) }
                            }
                        }
                    }
                }
                tbody {
                    @for row in 0..rows {
                        tr {
                            @for (at, head) in heads.iter().enumerate() {
                                @if at == 0 { th scope="row" { (cell(row, at)) } }
                                @else { td class=[class(head)] data-label=(head.name) { div { (cell(row, at)) } } }
                            }
                        }
                    }
                }
            }
        }
    }
}
