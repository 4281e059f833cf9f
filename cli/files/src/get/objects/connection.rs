//! The HTTP client of the storage library. It records the status of each response, which the
//! library's errors contain only as text, and removes names from listings that the library rejects.

use std::cell::RefCell;
use std::pin::Pin;
use std::sync::Arc;

use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    ReqwestConnector,
};
use reqwest::StatusCode;
use reqwest::header::{CONTENT_LENGTH, CONTENT_TYPE};

use super::{rejected, s3};

/// Changes requests for which the library has no option.
type RequestEdit = dyn Fn(&mut HttpRequest) + Send + Sync;

tokio::task_local! {
    /// The responses to the running call. Calls that run at the same time share the library's
    /// client.
    static RESPONSES: RefCell<StorageResponses>;
}

/// What a storage has answered to one call of the library.
#[derive(Debug, Default)]
pub(super) struct StorageResponses {
    /// The host and status of the last response, if it was an error of the client.
    pub(super) refusal: Option<(String, StatusCode)>,
    /// The bucket's region, if a refusal has named it.
    pub(super) region: Option<String>,
    /// The listed names that the library rejects.
    pub(super) rejected: Vec<String>,
}

/// Runs a call of the library, and returns its outcome with the storage's responses.
pub(super) async fn with_responses<T>(call: impl Future<Output = T>) -> (T, StorageResponses) {
    let recorded = async { (call.await, RESPONSES.with(RefCell::take)) };
    RESPONSES.scope(RefCell::default(), recorded).await
}

fn record(change: impl FnOnce(&mut StorageResponses)) {
    let _ = RESPONSES.try_with(|responses| change(&mut responses.borrow_mut()));
}

/// Makes the library's HTTP clients.
#[derive(Clone, Default)]
pub(super) struct StorageConnector {
    edit: Option<Arc<RequestEdit>>,
}

impl std::fmt::Debug for StorageConnector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("StorageConnector")
    }
}

impl StorageConnector {
    /// A connector whose clients apply `edit` to each request.
    pub(super) fn editing(edit: impl Fn(&mut HttpRequest) + Send + Sync + 'static) -> Self {
        Self {
            edit: Some(Arc::new(edit)),
        }
    }
}

impl HttpConnector for StorageConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(RecordingHttpClient {
            client: ReqwestConnector::default().connect(options)?,
            connector: self.clone(),
        }))
    }
}

#[derive(Debug)]
struct RecordingHttpClient {
    client: HttpClient,
    connector: StorageConnector,
}

type StorageHttpResult = Result<HttpResponse, HttpError>;

impl RecordingHttpClient {
    async fn response(&self, mut request: HttpRequest) -> StorageHttpResult {
        if let Some(edit) = &self.connector.edit {
            edit(&mut request);
        }
        let host = request.uri().host().unwrap_or_default().to_owned();
        let response = self.client.execute(request).await;
        let status = response.as_ref().ok().map(|response| response.status());
        let refused = status.filter(StatusCode::is_client_error);
        record(|it| it.refusal = refused.map(|status| (host, status)));
        let response = response?;
        if s3::may_name_region(response.status()) {
            let (parts, body) = response.into_parts();
            let body = body.bytes().await?;
            record(|it| it.region = s3::named_region(&parts.headers, &body));
            return Ok(HttpResponse::from_parts(parts, body.into()));
        }
        let media_type = response.headers().get(CONTENT_TYPE);
        let media_type = media_type.and_then(|value| value.to_str().ok());
        if response.status().is_success() && media_type.is_some_and(|media| media.contains("xml")) {
            self.listing(response).await
        } else {
            Ok(response)
        }
    }

    async fn listing(&self, response: HttpResponse) -> StorageHttpResult {
        let (mut parts, body) = response.into_parts();
        let bytes = body.bytes().await?;
        let text = String::from_utf8_lossy(&bytes);
        // The library would take such a page for the last one.
        if text.contains("<IsTruncated>true<") && !text.contains("<NextContinuationToken>") {
            let why = "its list of objects is cut short, and names no next page; it must support ListObjectsV2";
            return Err(HttpError::new(
                HttpErrorKind::Decode,
                std::io::Error::other(why),
            ));
        }
        let separated = rejected::separate(&text);
        let (rest, rejected) =
            separated.map_err(|error| HttpError::new(HttpErrorKind::Decode, error))?;
        record(|it| it.rejected.extend(rejected));
        parts.headers.remove(CONTENT_LENGTH);
        Ok(HttpResponse::from_parts(parts, rest.into()))
    }
}

impl HttpService for RecordingHttpClient {
    fn call<'a, 'b>(
        &'a self,
        request: HttpRequest,
    ) -> Pin<Box<dyn Future<Output = StorageHttpResult> + Send + 'b>>
    where
        'a: 'b,
        Self: 'b,
    {
        Box::pin(self.response(request))
    }
}
