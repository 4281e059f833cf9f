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

use super::odd;

/// The responses of a storage.
#[derive(Debug, Clone, Default)]
pub(super) struct StorageResponseRecorder(Arc<Mutex<RecordedStorageResponses>>);

#[derive(Debug, Default)]
struct RecordedStorageResponses {
    /// The host and status of the last response.
    last: Option<(String, StatusCode)>,
    odd: Vec<String>,
}

impl StorageResponseRecorder {
    /// The last response, if it was an error of the client.
    pub(super) fn refusal(&self) -> Option<(String, StatusCode)> {
        let last = self.0.lock().last.clone();
        last.filter(|(_, status)| status.is_client_error())
    }

    /// Returns the rejected names that were listed since the last call.
    pub(super) fn take_odd(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock().odd)
    }
}

impl HttpConnector for StorageResponseRecorder {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(RecordingHttpClient {
            client: ReqwestConnector::default().connect(options)?,
            heard: self.clone(),
        }))
    }
}

#[derive(Debug)]
struct RecordingHttpClient {
    client: HttpClient,
    heard: StorageResponseRecorder,
}

type StorageHttpResult = Result<HttpResponse, HttpError>;

impl RecordingHttpClient {
    async fn answer(&self, request: HttpRequest) -> StorageHttpResult {
        let host = request.uri().host().unwrap_or_default().to_owned();
        let answer = self.client.execute(request).await;
        let status = answer.as_ref().ok().map(|answer| answer.status());
        self.heard.0.lock().last = status.map(|status| (host, status));
        let answer = answer?;
        let media_type = answer.headers().get(CONTENT_TYPE);
        let media_type = media_type.and_then(|value| value.to_str().ok());
        match answer.status().is_success() && media_type.is_some_and(|told| told.contains("xml")) {
            true => self.listing(answer).await,
            false => Ok(answer),
        }
    }

    async fn listing(&self, answer: HttpResponse) -> StorageHttpResult {
        let (mut parts, body) = answer.into_parts();
        let bytes = body.bytes().await?;
        let text = String::from_utf8_lossy(&bytes);
        let separated = odd::separate(&text);
        let (rest, odd) =
            separated.map_err(|error| HttpError::new(HttpErrorKind::Decode, error))?;
        self.heard.0.lock().odd.extend(odd);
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
        Box::pin(self.answer(request))
    }
}
