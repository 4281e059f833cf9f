//! The HTTP client of the storage library. It records the status of each response, which the library's errors contain
//! only as text, and removes names from listings that the library rejects.

use std::pin::Pin;
use std::sync::Arc;

use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    ReqwestConnector,
};
use parking_lot::Mutex;
use reqwest::StatusCode;
use reqwest::header::{CONTENT_LENGTH, CONTENT_TYPE};

use super::{rejected, s3};

/// Changes requests for which the library has no option.
type RequestEdit = dyn Fn(&mut HttpRequest) + Send + Sync;

/// The responses of a storage.
#[derive(Clone, Default)]
pub(super) struct StorageResponseRecorder {
    recorded: Arc<Mutex<RecordedStorageResponses>>,
    edit: Option<Arc<RequestEdit>>,
}

impl std::fmt::Debug for StorageResponseRecorder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.recorded.fmt(f)
    }
}

#[derive(Debug, Default)]
struct RecordedStorageResponses {
    /// The host and status of the last response.
    last: Option<(String, StatusCode)>,
    /// The bucket's region, if a refusal has named it.
    region: Option<String>,
    rejected: Vec<String>,
}

impl StorageResponseRecorder {
    /// A clone whose clients apply `edit` to each request.
    pub(super) fn editing(&self, edit: impl Fn(&mut HttpRequest) + Send + Sync + 'static) -> Self {
        Self {
            recorded: self.recorded.clone(),
            edit: Some(Arc::new(edit)),
        }
    }

    pub(super) fn forget_response(&self) {
        self.recorded.lock().last = None;
    }

    pub(super) fn take_region(&self) -> Option<String> {
        self.recorded.lock().region.take()
    }

    /// The last response, if it was an error of the client.
    pub(super) fn refusal(&self) -> Option<(String, StatusCode)> {
        let last = self.recorded.lock().last.clone();
        last.filter(|(_, status)| status.is_client_error())
    }

    /// Returns the rejected names that were listed since the last call.
    pub(super) fn take_rejected(&self) -> Vec<String> {
        std::mem::take(&mut self.recorded.lock().rejected)
    }
}

impl HttpConnector for StorageResponseRecorder {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(RecordingHttpClient {
            client: ReqwestConnector::default().connect(options)?,
            recorder: self.clone(),
        }))
    }
}

#[derive(Debug)]
struct RecordingHttpClient {
    client: HttpClient,
    recorder: StorageResponseRecorder,
}

type StorageHttpResult = Result<HttpResponse, HttpError>;

impl RecordingHttpClient {
    async fn response(&self, mut request: HttpRequest) -> StorageHttpResult {
        if let Some(edit) = &self.recorder.edit {
            edit(&mut request);
        }
        let host = request.uri().host().unwrap_or_default().to_owned();
        let response = self.client.execute(request).await;
        let status = response.as_ref().ok().map(|response| response.status());
        self.recorder.recorded.lock().last = status.map(|status| (host, status));
        let response = response?;
        if s3::may_name_region(response.status()) {
            let (parts, body) = response.into_parts();
            let body = body.bytes().await?;
            self.recorder.recorded.lock().region = s3::named_region(&parts.headers, &body);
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
        self.recorder.recorded.lock().rejected.extend(rejected);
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
