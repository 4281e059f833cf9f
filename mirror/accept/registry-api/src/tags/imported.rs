//! Adds the imported tags of a repository to the list that its registry gives the client.
//!
//! A request reads one page of the registry, whose links may be opaque and whose order may be any.
//! That page gets the imported tags up to its greatest one, and the last page gets the rest. The
//! link to the next page says how far they have come.
//!
//! If the registry fails or refuses the client, the imported tags are the whole list. Only a
//! challenge that the client has not answered yet is passed on, since clients send their login only
//! then.

use std::collections::BTreeSet;

use axum::body::{Bytes, to_bytes};
use axum::http::{HeaderValue, Method, Response, StatusCode, header};
use darner_mirror_middleware::respond::Reply;
use darner_proto::name::Tag;
use darner_proto::timeouts::SLOW_REGISTRY;
use tokio::time::Instant;
use url::form_urlencoded;

use super::{TagList, TagPage, Tags};
use crate::call::RegistryCall;
use crate::logins::SentLogin;
use crate::refusal::RegistryRefusal;
use crate::request::ContentRequest;
use crate::{RegistryFront, link};

/// The query parameter of this mirror's links, with the value `SKIP:AFTER`.
const CURSOR: &str = "imported";
const ONLY_IMPORTED: &str = r#"299 - "the registry gives no list; these are the imported tags""#;

type QueryParameters = Vec<(String, String)>;

#[derive(Debug)]
struct MergedPage {
    /// The client's parameters without the cursor.
    for_registry: QueryParameters,
    count: Option<usize>,
    /// Imported tags up to this one belong to earlier pages of the registry.
    after: String,
    /// How many tags of this page the client has, since they were more than `count`. `None` without
    /// a cursor.
    skip: Option<usize>,
}

impl RegistryFront {
    pub(crate) async fn tag_list(&self, call: &RegistryCall<'_>) -> Result<Reply, RegistryRefusal> {
        let imported = self.content.imported_tags(&call.request.repository);
        if imported.is_empty() {
            return self.registry_tag_list(call).await;
        }
        Box::pin(self.merged_tag_list(call, imported.iter().map(Tag::as_str).collect())).await
    }

    async fn merged_tag_list(
        &self,
        call: &RegistryCall<'_>,
        imported: BTreeSet<&str>,
    ) -> Result<Reply, RegistryRefusal> {
        let page = MergedPage::of(call.request.query.as_deref());
        let (head, body) = match self.registry_page(call, &page).await {
            Some(reply) if reply.response.status().is_success() => reply.response.into_parts(),
            Some(reply) if is_open_challenge(call.sent, &reply.response) => return Ok(reply),
            _ if page.skip.is_some() => {
                return Err(call.unavailable("the registry did not send this page of the list"));
            }
            _ => {
                return call.merged_reply(
                    page.alone(&imported),
                    Some(HeaderValue::from_static(ONLY_IMPORTED)),
                    Bytes::new(),
                );
            }
        };
        // The page is in memory already, and has been parsed before.
        let body = to_bytes(body, usize::MAX).await.unwrap_or_default();
        let list: TagList<'_> =
            serde_json::from_slice(&body).map_err(|error| call.invalid_tags(&error))?;
        let next = head
            .headers
            .get(header::LINK)
            .and_then(|it| link::next_parameters(it.to_str().ok()?).ok()?);
        let tags = list.tags.map(|Tags(tags)| tags).unwrap_or_default();
        call.merged_reply(
            page.merge(&imported, tags, next),
            head.headers.get(header::WARNING).cloned(),
            body.clone(),
        )
    }

    /// A closed network may drop all packets, so the wait is short.
    async fn registry_page(&self, call: &RegistryCall<'_>, page: &MergedPage) -> Option<Reply> {
        self.upstreams.get(&call.request.repository.registry)?;
        let request = ContentRequest {
            query: to_query(&page.for_registry),
            ..call.request.clone()
        };
        let deadline = call.deadline().min(Instant::now() + SLOW_REGISTRY);
        let call = RegistryCall {
            request: &request,
            method: &Method::GET,
            budget: &call.budget.with_deadline(deadline),
            pull: None,
            ..*call
        };
        self.registry_tag_list(&call).await.ok()
    }
}

impl RegistryCall<'_> {
    /// The registry's page holds a permit of the limit on lists, so it lives as long as the
    /// response.
    fn merged_reply(
        &self,
        (tags, next): (Vec<&str>, Option<QueryParameters>),
        warning: Option<HeaderValue>,
        registry_page: Bytes,
    ) -> Result<Reply, RegistryRefusal> {
        let link = next.and_then(|next| self.link_to(&next));
        let mut reply = self.tags_reply(tags, link, registry_page)?;
        reply
            .response
            .headers_mut()
            .extend(warning.map(|it| (header::WARNING, it)));
        Ok(reply)
    }
}

/// Whether the client would return with a login, or with a token in place of one that has expired.
fn is_open_challenge<B>(sent: &SentLogin, response: &Response<B>) -> bool {
    let mut challenges = response.headers().get_all(header::WWW_AUTHENTICATE).iter();
    let is_expired = |challenge: &HeaderValue| {
        challenge
            .to_str()
            .is_ok_and(|it| it.contains("invalid_token"))
    };
    response.status() == StatusCode::UNAUTHORIZED
        && match sent {
            SentLogin::Nothing => challenges.next().is_some(),
            SentLogin::ForRegistry => challenges.any(is_expired),
            SentLogin::ForMirror(_) | SentLogin::Invalid => false,
        }
}

fn to_query(parameters: &QueryParameters) -> Option<String> {
    let query = form_urlencoded::Serializer::new(String::new())
        .extend_pairs(parameters)
        .finish();
    Some(query).filter(|it| !it.is_empty())
}

impl MergedPage {
    fn of(query: Option<&str>) -> Self {
        let TagPage { count, last } = TagPage::of(query);
        let parameters = form_urlencoded::parse(query.unwrap_or_default().as_bytes()).into_owned();
        let (cursors, for_registry): (Vec<_>, Vec<_>) =
            parameters.partition(|(name, _)| name == CURSOR);
        let cursor = cursors.first().and_then(|(_, value)| {
            let (skip, after) = value.split_once(':')?;
            Some((skip.parse::<usize>().ok()?, after.to_owned()))
        });
        let (skip, after) = cursor.unzip();
        Self {
            for_registry,
            count,
            after: after.or(last).unwrap_or_default(),
            skip,
        }
    }

    /// The tags to send and the parameters of the next page, from those of the registry.
    fn merge<'a>(
        &self,
        imported: &BTreeSet<&'a str>,
        mut tags: Vec<&'a str>,
        next: Option<QueryParameters>,
    ) -> (Vec<&'a str>, Option<QueryParameters>) {
        let after = self.after.as_str();
        let greatest = tags.iter().copied().max().unwrap_or_default().max(after);
        // A registry may start at the beginning if it does not know the tag in `last`.
        let is_last_imported = self
            .for_registry
            .iter()
            .any(|(name, value)| name == "last" && value == after)
            && imported.contains(after);
        let has_restarted = is_last_imported && self.skip.is_none();
        tags.retain(|tag| !imported.contains(tag));
        tags.extend(
            imported
                .iter()
                .filter(|tag| **tag > after && (next.is_none() || **tag <= greatest)),
        );
        tags.sort_unstable();
        let skip = if has_restarted {
            tags.partition_point(|tag| *tag <= after)
        } else {
            self.skip.unwrap_or(0).min(tags.len())
        };
        tags.drain(..skip);
        let with_cursor = |mut parameters: QueryParameters, skip: usize, after: &str| {
            parameters.push((CURSOR.to_owned(), format!("{skip}:{after}")));
            parameters
        };
        let next = match self.count {
            Some(0) => None,
            Some(count) if count < tags.len() => {
                Some(with_cursor(self.for_registry.clone(), skip + count, after))
            }
            _ => next.map(|next| with_cursor(next, 0, greatest)),
        };
        tags.truncate(self.count.unwrap_or(usize::MAX));
        (tags, next)
    }

    /// The same without a page of the registry.
    fn alone<'a>(&self, imported: &BTreeSet<&'a str>) -> (Vec<&'a str>, Option<QueryParameters>) {
        let (tags, more) = self.merge(imported, Vec::new(), None);
        let next = more.and(tags.last()).map(|last| {
            vec![
                ("n".to_owned(), tags.len().to_string()),
                ("last".to_owned(), (*last).to_owned()),
            ]
        });
        (tags, next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_client_may_go_on_after_an_imported_tag() {
        let imported = BTreeSet::from(["b", "d"]);
        for of_registry in [vec!["c"], vec!["a", "c"]] {
            assert_eq!(
                MergedPage::of(Some("last=b")).merge(&imported, of_registry, None),
                (vec!["c", "d"], None)
            );
        }
        assert_eq!(MergedPage::of(Some("n=0")).alone(&imported), (vec![], None));
    }

    #[test]
    fn mutated_cursors_give_a_page() {
        darner_mutate::each_text("cursors-of-tags", &["n=1&last=b&imported=1:b"], |query| {
            let page = MergedPage::of(Some(query));
            let (tags, _) = page.merge(&BTreeSet::from(["b", "d"]), vec!["c", "e"], None);
            assert!(tags.len() <= page.count.unwrap_or(4));
        });
    }

    proptest! {
        #[test]
        fn the_pages_have_each_tag_once(
            imported in prop::collection::btree_set("[a-d]{1,3}", 1..20),
            of_registry in prop::collection::btree_set("[a-d]{1,3}", 0..20).prop_map(Vec::from_iter).prop_shuffle(),
            (count, page_size) in (1usize..9, 1usize..9),
            is_sorted: bool,
        ) {
            let imported: BTreeSet<_> = imported.iter().map(String::as_str).collect();
            let mut of_registry: Vec<_> = of_registry.iter().map(String::as_str).collect();
            if is_sorted {
                of_registry.sort_unstable();
            }
            let pages: Vec<_> = of_registry.chunks(page_size).collect();
            let (mut seen, mut query) = (Vec::new(), Some(format!("n={count}")));
            while query.is_some() {
                let page = MergedPage::of(query.as_deref());
                let (tags, next) = if pages.is_empty() {
                    page.alone(&imported)
                } else {
                    // The registry's `last` is opaque.
                    let number = page.for_registry.get(1).map_or(0, |(_, last)| last.parse().unwrap());
                    let next = vec![page.for_registry[0].clone(), ("last".to_owned(), (number + 1).to_string())];
                    page.merge(&imported, pages[number].to_vec(), (number + 1 < pages.len()).then_some(next))
                };
                seen.extend(tags.iter().copied());
                prop_assert!(tags.len() <= count && seen.len() < 40);
                query = next.as_ref().and_then(to_query);
            }
            if !is_sorted {
                seen.sort_unstable();
            }
            let all: BTreeSet<&str> = imported.iter().chain(&of_registry).copied().collect();
            prop_assert_eq!(seen, Vec::from_iter(all));
        }
    }
}
