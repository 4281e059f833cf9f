//! Serves a repository's list of tags from upstream in the form of the specification.
//!
//! If upstream links to a next page, its pages are left as they are. Other registries ignore `n`
//! and `last`, or do not sort; if they send more than was requested, the page is cut here and gets
//! a link to the next one.

mod imported;

use std::borrow::Cow;
use std::fmt;

use axum::body::{Body, Bytes};
use axum::http::{HeaderValue, Response, header};
use darner_mirror_limits::tags::{MAX_LIST, MAX_TAGS};
use darner_mirror_middleware::respond::Reply;
use darner_mirror_upstream::ForwardedList;
use serde::de::{Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use crate::RegistryFront;
use crate::call::RegistryCall;
use crate::refusal::RegistryRefusal;

/// The parser's error for a list above [`MAX_TAGS`].
const TOO_MANY: &str = "too many tags";
/// Lists in memory at the same time. The longest takes up to 50 MB.
pub(crate) const MAX_CONCURRENT_LISTS: usize = 16;

#[derive(Debug, Default, PartialEq, Eq)]
struct TagPage {
    count: Option<usize>,
    last: Option<String>,
}

/// Borrows from upstream's response.
#[derive(Debug, Deserialize, Serialize)]
struct TagList<'a> {
    #[serde(borrow)]
    name: Cow<'a, str>,
    /// Some registries send `null` if there are none.
    #[serde(borrow)]
    tags: Option<Tags<'a>>,
}

/// Tags contain no characters that JSON escapes, so they can be borrowed.
#[derive(Debug, Serialize)]
struct Tags<'a>(Vec<&'a str>);

impl<'de: 'a, 'a> Deserialize<'de> for Tags<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(BoundedTagsVisitor)
    }
}

/// Reads [`Tags`] up to the limit.
struct BoundedTagsVisitor;

impl<'de> Visitor<'de> for BoundedTagsVisitor {
    type Value = Tags<'de>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "at most {MAX_TAGS} tags")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Tags<'de>, A::Error> {
        let mut tags = Vec::new();
        while let Some(tag) = list.next_element()? {
            if tags.len() == MAX_TAGS {
                return Err(A::Error::custom(TOO_MANY));
            }
            tags.push(tag);
        }
        Ok(Tags(tags))
    }
}

/// A list that is being sent, with its permit.
struct SentList<P> {
    list: Vec<u8>,
    _permit: P,
}

impl<P> AsRef<[u8]> for SentList<P> {
    fn as_ref(&self) -> &[u8] {
        &self.list
    }
}

impl RegistryFront {
    pub(crate) async fn tags(&self, call: &RegistryCall<'_>) -> Result<Reply, RegistryRefusal> {
        let place = self.lists.enter(call.deadline()).await;
        let place = place.ok_or_else(|| call.unavailable("too many lists are being served"))?;
        let request = call.to_forwarded(call.request.object.clone());
        let ForwardedList::Response(forwarded) = self.ask_for_list(call, request).await? else {
            return Err(call.unavailable(
                "the registry does not answer, and its mirrors do not have the list",
            ));
        };
        if !forwarded.status().is_success() {
            return self.pass(call, forwarded).await;
        }
        let link = call.next_parameters(&forwarded)?;
        let link = link.and_then(|parameters| call.link_to(&parameters));
        let list = call.read_list(forwarded, MAX_LIST).await?;
        let (tags, link) = call
            .page(&list, link)
            .map_err(|error| call.invalid_tags(&error))?;
        call.tags_reply(tags, link, place)
    }
}

impl TagPage {
    fn of(query: Option<&str>) -> Self {
        let mut page = Self::default();
        for (name, value) in url::form_urlencoded::parse(query.unwrap_or_default().as_bytes()) {
            match &*name {
                "n" => page.count = value.parse().ok(),
                "last" => page.last = Some(value.into_owned()),
                _ => {}
            }
        }
        page
    }

    /// The tags of this page, and whether more follow. `is_page` says that upstream has pages of
    /// its own.
    fn cut<'a>(&self, mut tags: Vec<&'a str>, is_page: bool) -> (Vec<&'a str>, bool) {
        // The specification allows lexical order and byte order.
        if !is_page && !tags.is_sorted_by(|one, next| lexical(one).le(lexical(next))) {
            tags.sort_unstable();
        }
        // If it is not in the list, upstream has already applied it; it need not be a tag.
        let last = self.last.as_deref();
        if let Some(place) = tags.iter().rposition(|tag| Some(*tag) == last) {
            tags.drain(..=place);
        }
        match self.count {
            Some(0) => (Vec::new(), false),
            Some(count) if count < tags.len() && !is_page => {
                tags.truncate(count);
                (tags, true)
            }
            _ => (tags, false),
        }
    }
}

fn lexical(tag: &str) -> impl Iterator<Item = u8> {
    tag.bytes().map(|letter| letter.to_ascii_lowercase())
}

impl RegistryCall<'_> {
    /// The requested page of upstream's list, and the link to the next one.
    fn page<'a>(
        &self,
        list: &'a [u8],
        link: Option<HeaderValue>,
    ) -> serde_json::Result<(Vec<&'a str>, Option<HeaderValue>)> {
        let list: TagList<'_> = serde_json::from_slice(list)?;
        let page = TagPage::of(self.request.query.as_deref());
        let tags = list.tags.map(|Tags(tags)| tags).unwrap_or_default();
        let (tags, more) = page.cut(tags, link.is_some());
        let link = if more {
            tags.last().and_then(|last| self.next_page(&page, last))
        } else {
            link.filter(|_| page.count != Some(0))
        };
        Ok((tags, link))
    }

    /// The response keeps `permit` until it is sent.
    fn tags_reply(
        &self,
        tags: Vec<&str>,
        link: Option<HeaderValue>,
        permit: impl Send + 'static,
    ) -> Result<Reply, RegistryRefusal> {
        let list = TagList {
            // Upstream may use a longer name.
            name: self.request.repository.name.as_str().into(),
            tags: Some(Tags(tags)),
        };
        let list = serde_json::to_vec(&list).map_err(|error| self.invalid_tags(&error))?;
        let mut response = Response::new(Body::empty());
        let headers = response.headers_mut();
        let json = HeaderValue::from_static("application/json");
        headers.insert(header::CONTENT_TYPE, json);
        headers.insert(header::CONTENT_LENGTH, HeaderValue::from(list.len()));
        headers.extend(link.map(|link| (header::LINK, link)));
        if !self.is_head() {
            let sent = SentList {
                list,
                _permit: permit,
            };
            *response.body_mut() = Body::from(Bytes::from_owner(sent));
        }
        Ok(response.into())
    }

    fn invalid_tags(&self, error: &serde_json::Error) -> RegistryRefusal {
        self.unavailable(&if error.to_string().starts_with(TOO_MANY) {
            format!("the registry's list has more than {MAX_TAGS} tags, the most that is passed on")
        } else {
            "the registry's list of tags is not valid".to_owned()
        })
    }

    fn next_page(&self, page: &TagPage, last: &str) -> Option<HeaderValue> {
        let count = page.count.map(|count| ("n".to_owned(), count.to_string()));
        let last = ("last".to_owned(), last.to_owned());
        self.link_to(&Vec::from_iter(count.into_iter().chain([last])))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn cut<'a>(query: &str, tags: &[&'a str], is_page: bool) -> (Vec<&'a str>, bool) {
        TagPage::of(Some(query)).cut(tags.to_vec(), is_page)
    }

    #[test]
    fn list_paginated_by_upstream_is_unchanged() {
        assert_eq!(cut("n=2", &["a", "b"], true), (vec!["a", "b"], false));
        assert_eq!(cut("n=2&last=b", &["c"], false), (vec!["c"], false));
        // Lexical order, which some registries use.
        assert_eq!(cut("last=a", &["B", "c"], false).0, ["B", "c"]);
        // Without an order, and with a `last` that is not a tag.
        assert_eq!(cut("n=2&last=z", &["c", "a"], true).0, ["c", "a"]);
        assert_eq!(cut("n=2&last=x%3D%3D", &["c", "a"], false).0, ["a", "c"]);
    }

    #[test]
    fn unpaginated_list_is_paginated_here() {
        assert_eq!(cut("n=1", &["b", "a"], false), (vec!["a"], true));
        assert_eq!(cut("n=0", &["a", "b"], true), (vec![], false));
        assert_eq!(cut("last=a", &["a", "b"], false), (vec!["b"], false));
    }

    #[test]
    fn a_list_is_taken_as_registries_write_it_up_to_a_bound() {
        let read = |list: &str| {
            let list: Option<TagList<'_>> = serde_json::from_str(list).ok();
            list.map(|list| list.tags.map_or(0, |tags| tags.0.len()))
        };
        assert_eq!(read(r#"{"name":"a\/b","tags":null}"#), Some(0));
        assert_eq!(read(r#"{"child":[],"name":"a","tags":["b","c"]}"#), Some(2));
        let of = |count: usize| {
            format!(
                r#"{{"name":"a","tags":["b"{}]}}"#,
                r#","b""#.repeat(count - 1)
            )
        };
        assert_eq!(read(&of(MAX_TAGS)), Some(MAX_TAGS));
        assert_eq!(read(&of(MAX_TAGS + 1)), None);
    }

    proptest! {
        #[test]
        fn pages_together_are_the_list(mut all in prop::collection::vec("[a-z]{1,3}", 0..40), count in 1usize..7) {
            let (mut seen, mut last) = (Vec::new(), None);
            loop {
                let page = TagPage { count: Some(count), last: last.take() };
                let (tags, more) = page.cut(all.iter().map(String::as_str).collect(), false);
                prop_assert!(tags.len() <= count);
                last = tags.last().map(|tag| (*tag).to_owned());
                seen.extend(tags.into_iter().map(str::to_owned));
                if !more {
                    break;
                }
            }
            all.sort();
            all.dedup();
            seen.dedup();
            prop_assert_eq!(seen, all);
        }

        #[test]
        fn upstreams_own_pages_come_whole(all in prop::collection::hash_set("[a-z]{1,3}", 0..40), count in 1usize..7) {
            let all: Vec<_> = all.iter().map(String::as_str).collect();
            let mut seen = Vec::new();
            for (number, part) in all.chunks(count).enumerate() {
                let page = TagPage { count: Some(count), last: Some(format!("{number}==")) };
                seen.extend(page.cut(part.to_vec(), true).0);
            }
            prop_assert_eq!(seen, all);
        }
    }
}
