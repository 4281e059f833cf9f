//! Checks each response against its request, and falls back to the plainer request that container
//! runtimes send.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use darner_proto::name::Reference;
use darner_service::telemetry::with_causes;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, RANGE};
use http::{HeaderValue, StatusCode};
use tokio::time::timeout;

use crate::body::UpstreamBody;
use crate::content::ManifestHead;
use crate::endpoint::Endpoint;
use crate::error::{UpstreamFault, is_verdict};
use crate::request::{
    BlobDownload, EndpointChoice, RegistryRequest, RequestAccount, RequestedObject,
    UpstreamResponse,
};
use crate::tower_stack::{RegistryResult, RegistryService};
use crate::validate::CONTENT_DIGEST;
use crate::{timeouts, validate};

pub(super) async fn send(
    endpoint: Arc<Endpoint>,
    request: RegistryRequest,
    next: RegistryService,
) -> RegistryResult {
    match (request.object.clone(), request.download.clone()) {
        (RequestedObject::Manifest(reference), _) => {
            manifest(&endpoint, &reference, request, next).await
        }
        (RequestedObject::Blob(_), Some(download)) => blob(&download, request, next).await,
        (RequestedObject::Blob(_), None) if request.is_head => blob_size(request, next).await,
        _ => next.send(request).await,
    }
}

/// Falls back to `GET` if `HEAD` fails or lacks headers. The registry's refusal is final, while
/// some caches refuse `HEAD` for what they have not fetched yet.
async fn manifest(
    endpoint: &Endpoint,
    reference: &Reference,
    request: RegistryRequest,
    next: RegistryService,
) -> RegistryResult {
    if request.is_head {
        // A look-up takes the media type from the manifest itself.
        let suffices = |head: ManifestHead| {
            request.route == EndpointChoice::CachesFirst || !head.media_type.is_empty()
        };
        match next.send(request.clone()).await {
            Ok(response) if response.status.is_success() => {
                endpoint.note_warnings(&request, &response.headers).await?;
                if validate::head(reference, &response.headers).is_some_and(suffices) {
                    return Ok(response);
                }
            }
            Ok(response) if response.status == StatusCode::UNAUTHORIZED => return Ok(response),
            Ok(response)
                if is_verdict(response.status)
                    && !endpoint.is_cache
                    && response.storage.is_none() =>
            {
                return Ok(response);
            }
            Err(fault) if !fault.should_try_get() || request.admit(endpoint).is_err() => {
                return Err(fault);
            }
            Ok(_) | Err(_) => {}
        }
    }
    match read_manifest(endpoint, reference, &request, &next).await {
        // Manifests are small, so a truncated one is read again.
        Err(UpstreamFault::Broken(_) | UpstreamFault::Short { .. }) => {
            read_manifest(endpoint, reference, &request, &next).await
        }
        result => result,
    }
}

async fn read_manifest(
    endpoint: &Endpoint,
    reference: &Reference,
    request: &RegistryRequest,
    next: &RegistryService,
) -> RegistryResult {
    let mut response = next
        .send(RegistryRequest {
            is_head: false,
            ..request.clone()
        })
        .await?;
    if !response.status.is_success() {
        return Ok(response);
    }
    endpoint.note_warnings(request, &response.headers).await?;
    let body = std::mem::replace(&mut response.body, UpstreamBody::here(Bytes::new()));
    let manifest = validate::manifest(reference, &response.headers, body);
    let manifest = timeout(timeouts::MANIFEST, manifest).await;
    let manifest = manifest.map_err(|_| UpstreamFault::TimedOut(timeouts::MANIFEST))??;
    for (name, value) in [
        (CONTENT_LENGTH, manifest.bytes.len().to_string()),
        (CONTENT_TYPE, manifest.media_type.clone()),
        (CONTENT_DIGEST, manifest.digest.to_string()),
    ] {
        let value = HeaderValue::try_from(value)
            .map_err(|_| UpstreamFault::InvalidResponse("an invalid media type"))?;
        response.headers.insert(name, value);
    }
    if !request.is_head {
        response.body = UpstreamBody::here(manifest.bytes.clone());
    }
    response.manifest = Some(manifest);
    Ok(response)
}

/// Sends `HEAD`. For this node it then tries a `GET` of the first byte, and one of the whole blob,
/// whose refusal has a reason.
async fn blob_size(request: RegistryRequest, next: RegistryService) -> RegistryResult {
    let head = next.send(request.clone()).await;
    if head
        .as_ref()
        .is_ok_and(|head| validate::is_web_page(head.status, &head.headers))
    {
        return Err(UpstreamFault::InvalidResponse("a web page for a blob"));
    }
    if !matches!(request.account, RequestAccount::Node(_)) {
        return head;
    }
    match head.and_then(UpstreamResponse::successful) {
        Ok(head) if head.blob_size().is_some() => return Ok(head),
        Err(fault) if !fault.should_try_get() => return Err(fault),
        Ok(_) | Err(_) => {}
    }
    let whole = RegistryRequest {
        is_head: false,
        ..request
    };
    let mut first_byte = whole.clone();
    first_byte
        .headers
        .insert(RANGE, HeaderValue::from_static("bytes=0-0"));
    match next
        .send(first_byte)
        .await
        .and_then(UpstreamResponse::successful)
    {
        Ok(part) if part.blob_size().is_some() => return Ok(part),
        Err(fault) if fault.is_missing() || !fault.should_try_whole_blob(&(0..1)) => {
            return Err(fault);
        }
        Ok(_) | Err(_) => {}
    }
    let response = next.send(whole).await?;
    if response.status.is_success() && response.blob_size().is_none() {
        return Err(UpstreamFault::InvalidResponse("a blob without a size"));
    }
    Ok(response)
}

/// A whole blob is requested without `Range`, which every registry and cache accepts. So is one
/// whose range is refused.
async fn blob(
    download: &BlobDownload,
    whole: RegistryRequest,
    next: RegistryService,
) -> RegistryResult {
    let BlobDownload { range, size, .. } = download;
    let validated = |result: RegistryResult| {
        let response = result?.successful()?;
        validate::blob_range(response.status, &response.headers, range, *size)?;
        Ok::<_, UpstreamFault>(response)
    };
    if *range == (0..*size) {
        return validated(next.send(whole).await);
    }
    let mut part = whole.clone();
    part.headers.insert(RANGE, range_header(range, *size)?);
    match validated(next.send(part).await) {
        Err(fault) if fault.should_try_whole_blob(range) => {
            tracing::debug!(repository = %whole.repository, fault = %with_causes(&fault), "range request refused; requesting the whole blob");
            // If that fails too, the first error is the more useful one.
            validated(next.send(whole).await).map_err(|_| fault)
        }
        result => result,
    }
}

fn range_header(range: &Range<u64>, size: u64) -> Result<HeaderValue, UpstreamFault> {
    if range.start >= range.end || range.end > size {
        return Err(UpstreamFault::InvalidResponse(
            "nothing: the range asked for is not within the blob",
        ));
    }
    let text = format!("bytes={}-{}", range.start, range.end - 1);
    HeaderValue::try_from(text)
        .map_err(|_| UpstreamFault::InvalidResponse("nothing: the range fits in no header"))
}
