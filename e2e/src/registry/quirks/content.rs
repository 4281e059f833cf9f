//! The registry's content, and the normal answers.

use darner_mock::{MockRequest, MockResponse, RegistryContent};

use crate::data::image::{GeneratedLayer, ImageMaker, TestImage};

pub(super) const REPOSITORY: &str = "team/app";

/// Adds an image with layers of these lengths, which must differ.
pub(super) fn image(
    content: &RegistryContent,
    name: &str,
    lengths: &[usize],
    tag: &str,
) -> TestImage {
    let layers = lengths
        .iter()
        .map(|length| GeneratedLayer::file(name, *length));
    ImageMaker::new(content, REPOSITORY).push(tag, &layers.collect::<Vec<_>>())
}

/// The answer of a registry without quirks. It has no lists and no token service.
pub(super) fn plain(content: &RegistryContent, request: &MockRequest) -> MockResponse {
    let repository = format!("/v2/{REPOSITORY}/");
    let rest = request.path.strip_prefix(&repository).unwrap_or_default();
    let mut parts = rest.rsplit('/');
    match (parts.next(), parts.next()) {
        _ if request.path == "/v2/" => content.respond(request),
        // Redirects add further elements to the path.
        (Some(last), Some(kind @ ("manifests" | "blobs"))) => content.respond(&MockRequest {
            path: format!("{repository}{kind}/{last}"),
            ..request.clone()
        }),
        _ => MockResponse::refusal(404),
    }
}
