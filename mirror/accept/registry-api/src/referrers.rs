//! The list of artifacts that refer to a manifest, such as signatures, SBOMs and attestations.
//!
//! For registries without a referrers API, the list is the index that clients maintain under a tag.
//! If there is none, the response is an empty list and not 404: clients would conclude that the
//! registry has no referrers at all, and give up. The filter by artifact type is applied here if
//! upstream does not apply it.

pub(crate) mod held;

use axum::body::{Body, Bytes};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, header};
use darner_mirror_middleware::respond::Reply;
use darner_mirror_upstream::{
    ForwardedList, MAX_MANIFEST, NO_REFERRERS, RequestedObject, STALE_WARNING, fallback_tag,
    lacks_referrers,
};
use darner_proto::digest::Digest;
use serde_json::Value;

use crate::RegistryFront;
use crate::call::RegistryCall;
use crate::refusal::RegistryRefusal;
use crate::serve::CONTENT_DIGEST;

const INDEX: &str = "application/vnd.oci.image.index.v1+json";
const FILTERS_APPLIED: HeaderName = HeaderName::from_static("oci-filters-applied");
const FILTER: &str = "artifactType";
/// Any other query parameter is from a link to a later page.
const FIRST_PAGE_PARAMETERS: [&str; 2] = [FILTER, "n"];

impl RegistryFront {
    async fn referrers(
        &self,
        call: &RegistryCall<'_>,
        digest: &Digest,
    ) -> Result<Reply, RegistryRefusal> {
        let request = call.to_forwarded(call.request.object.clone());
        match self.ask_for_list(call, request).await? {
            ForwardedList::Response(forwarded) if forwarded.status().is_success() => {
                let (headers, next) = (
                    call.passed_headers(&forwarded),
                    call.next_parameters(&forwarded),
                );
                let list = call.read_list(forwarded, MAX_MANIFEST).await?;
                if is_index(&headers) || has_entries(&list) {
                    return call.list(list, headers, next?);
                }
            }
            ForwardedList::Response(forwarded) if !lacks_referrers(forwarded.status()) => {
                return self.pass(call, forwarded).await;
            }
            ForwardedList::Response(_) | ForwardedList::NotAtMirrors => {}
        }
        // The index under the tag has no pages, so it would end the list here.
        if !is_first_page(call) {
            return Err(call.unavailable("the registry did not send this page of the list"));
        }
        self.referrers_by_tag(call, digest).await
    }

    async fn referrers_by_tag(
        &self,
        call: &RegistryCall<'_>,
        digest: &Digest,
    ) -> Result<Reply, RegistryRefusal> {
        let request = call.to_forwarded(RequestedObject::Manifest(
            fallback_tag(digest).parse().map_err(|_| call.not_found())?,
        ));
        let (mut list, mut headers) = (Bytes::from_static(NO_REFERRERS), HeaderMap::new());
        match self.ask_for_list(call, request).await? {
            ForwardedList::Response(forwarded) => match forwarded.status() {
                status if status.is_success() && is_index(&forwarded.headers) => {
                    list = without_subject(call.read_list(forwarded, MAX_MANIFEST).await?, digest);
                }
                status if status.is_success() || status == StatusCode::NOT_FOUND => {}
                _ => return self.pass(call, forwarded).await,
            },
            ForwardedList::NotAtMirrors => {
                if let Some(cached) = self.held_referrers(call, digest).await {
                    return Ok(cached);
                }
                headers.insert(header::WARNING, HeaderValue::from_static(STALE_WARNING));
            }
        }
        call.list(list, headers, None)
    }
}

impl RegistryCall<'_> {
    /// One page, with upstream's `headers` and the parameters of its `next` page.
    pub(crate) fn list(
        &self,
        mut list: Bytes,
        mut headers: HeaderMap,
        mut next: Option<Vec<(String, String)>>,
    ) -> Result<Reply, RegistryRefusal> {
        let wanted = artifact_types(self);
        if !wanted.is_empty() && !is_filtered(&headers) {
            let invalid = || self.unavailable("the registry's list of referrers is not valid");
            list = filtered(&list, &wanted).ok_or_else(invalid)?;
            // They describe the whole list.
            headers.remove(CONTENT_DIGEST);
            headers.remove(header::ETAG);
            headers.insert(FILTERS_APPLIED, HeaderValue::from_static(FILTER));
            // A registry that ignores the filter leaves it out of its link.
            if let Some(next) = &mut next {
                next.retain(|(name, _)| name != FILTER);
                next.extend(wanted.into_iter().map(|wanted| (FILTER.to_owned(), wanted)));
            }
        }
        let link = next.and_then(|next| self.link_to(&next));
        headers.extend(link.map(|link| (header::LINK, link)));
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(INDEX));
        headers.insert(header::CONTENT_LENGTH, HeaderValue::from(list.len()));
        let body = if self.is_head() { Bytes::new() } else { list };
        let mut response = Response::new(Body::from(body));
        *response.headers_mut() = headers;
        Ok(Reply {
            response,
            source: None,
        })
    }
}

/// GitLab resolves the tag to the manifest itself, whose entries are not referrers.
fn without_subject(list: Bytes, subject: &Digest) -> Bytes {
    if subject.matches(&list) {
        Bytes::from_static(NO_REFERRERS)
    } else {
        list
    }
}

fn is_first_page(call: &RegistryCall<'_>) -> bool {
    parameters(call).all(|(name, _)| FIRST_PAGE_PARAMETERS.contains(&&*name))
}

fn is_index(headers: &HeaderMap) -> bool {
    let value = headers.get(header::CONTENT_TYPE);
    let value = value.and_then(|value| value.to_str().ok());
    let essence = value.and_then(|value| value.split(';').next());
    essence.is_some_and(|essence| essence.trim().eq_ignore_ascii_case(INDEX))
}

/// Whether a document is an index, whatever its media type says.
fn has_entries(document: &[u8]) -> bool {
    let document = serde_json::from_slice::<Value>(document);
    document.is_ok_and(|document| document.get("manifests").is_some_and(Value::is_array))
}

/// Whether upstream has filtered by artifact type. It may have applied other filters only.
fn is_filtered(headers: &HeaderMap) -> bool {
    let lines = headers.get_all(FILTERS_APPLIED).iter();
    let mut filters = lines.flat_map(|line| line.to_str().unwrap_or_default().split(','));
    filters.any(|filter| filter.trim() == FILTER)
}

fn parameters<'a>(call: &RegistryCall<'a>) -> url::form_urlencoded::Parse<'a> {
    let query = call.request.query.as_deref().unwrap_or_default();
    url::form_urlencoded::parse(query.as_bytes())
}

/// The types that the client wants; empty for all.
fn artifact_types(call: &RegistryCall<'_>) -> Vec<String> {
    let wanted = parameters(call).filter(|(name, value)| name == FILTER && !value.is_empty());
    // A media type has no spaces: this was a `+` that the client has not escaped.
    wanted.map(|(_, value)| value.replace(' ', "+")).collect()
}

/// Keeps only the entries of these types. `None` for anything but an index.
fn filtered(index: &[u8], wanted: &[String]) -> Option<Bytes> {
    let mut index = serde_json::from_slice::<Value>(index).ok()?;
    match index.as_object_mut()?.get_mut("manifests") {
        Some(Value::Array(entries)) => {
            entries.retain(|entry| wanted.iter().any(|wanted| entry[FILTER] == *wanted));
        }
        // Some registries write an empty list so.
        None | Some(Value::Null) => {}
        Some(_) => return None,
    }
    Some(index.to_string().into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn index_is_not_mistaken_for_its_own_referrers() {
        let index = Bytes::from_static(br#"{"manifests":[{"digest":"sha256:00"}]}"#);
        let (itself, other) = (Digest::sha256(&index), Digest::sha256(b"other"));
        assert_eq!(without_subject(index.clone(), &itself), NO_REFERRERS);
        assert_eq!(without_subject(index.clone(), &other), index);
    }

    #[test]
    fn entries_of_another_type_are_left_out_and_the_rest_stays() {
        let index = br#"{"schemaVersion":2,"manifests":[{"artifactType":"a/b","digest":"x","annotations":{"k":"v"}},{"artifactType":"c/d"},{"digest":"y"}],"annotations":{"n":"1"}}"#;
        let wanted = ["a/b".to_owned()];
        let left: Value = serde_json::from_slice(&filtered(index, &wanted).unwrap()).unwrap();
        assert_eq!(left["manifests"].as_array().unwrap().len(), 1);
        assert_eq!(left["manifests"][0]["annotations"]["k"], "v");
        assert_eq!(left["annotations"]["n"], "1");
        assert_eq!(filtered(b"<html>", &wanted), None);
        assert_eq!(filtered(br#"{"manifests":7}"#, &wanted), None);
    }

    proptest! {
        #[test]
        fn a_filtered_list_is_json(bytes in prop::collection::vec(any::<u8>(), 0..60)) {
            if let Some(list) = filtered(&bytes, &["a/b".to_owned()]) {
                let _: Value = serde_json::from_slice(&list).unwrap();
            }
        }
    }
}
