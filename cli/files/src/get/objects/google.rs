//! A bucket of Google's storage.
//!
//! A service account's key signs in this process. Without a key, Google's IAM service signs, if the
//! account may use it. Most workloads may not, and a person's login never can. These read with
//! their token.
//!
//! Credential files for federation or impersonation are refused. Google marks every object that is
//! not public as `private`, so only `no-store` keeps an object from being shared.

use object_store::client::HttpRequest;
use object_store::gcp::{GoogleCloudStorage, GoogleCloudStorageBuilder};
use object_store::path::Path;
use object_store::signer::Signer as _;
use reqwest::{Method, Url};

use super::connection::{StorageConnector, with_responses};
use super::storage::{
    SIGNED_URL_LIFETIME, StorageVariables, problem, retries, signing_options, unsigned_url,
};
use super::{ObjectRequest, ObjectVersion};

const STORAGE: &str = "https://storage.googleapis.com";
const IAM_HOST: &str = "iamcredentials.googleapis.com";
/// Where gcloud finds another address of that service, such as a private endpoint.
const IAM_VARIABLE: &str = "CLOUDSDK_API_ENDPOINT_OVERRIDES_IAMCREDENTIALS";
const REMEDY: &str = "use a service account that has roles/iam.serviceAccountTokenCreator (iam.serviceAccounts.signBlob) \
    on itself, or name its key in GOOGLE_APPLICATION_CREDENTIALS";

pub(super) struct GoogleBucket {
    pub(super) client: GoogleCloudStorage,
    url: String,
    /// Set once signing has failed.
    unsigned: Option<String>,
}

impl GoogleBucket {
    pub(super) fn open(url: &Url, variables: &StorageVariables) -> object_store::Result<Self> {
        let connector = match variables.get(IAM_VARIABLE).cloned() {
            Some(iam) => StorageConnector::editing(move |request| send_to_iam_at(&iam, request)),
            None => StorageConnector::default(),
        };
        let builder = GoogleCloudStorageBuilder::from_env().with_url(url.as_str());
        let client = builder
            .with_retry(retries())
            .with_http_connector(connector)
            .build();
        let storage = variables
            .get("GOOGLE_BASE_URL")
            .map_or(STORAGE, String::as_str);
        Ok(Self {
            client: client.map_err(|error| problem(format!("{error}; {REMEDY}")))?,
            url: format!("{storage}/{}", url.host_str().unwrap_or_default()),
            unsigned: None,
        })
    }

    pub(super) async fn request(
        &mut self,
        key: &Path,
        version: Option<&ObjectVersion>,
    ) -> object_store::Result<ObjectRequest> {
        let token = self.client.credentials().get_credential().await?;
        if self.unsigned.is_none() {
            let options = signing_options(version);
            let signing =
                self.client
                    .signed_url_opts(Method::GET, key, SIGNED_URL_LIFETIME, &options);
            let (signed, responses) = with_responses(signing).await;
            let why = match (signed, responses.refusal) {
                (Ok(url), _) => return Ok(ObjectRequest::signed(url)),
                (Err(_), Some((host, status))) => format!("the host {host} answers {status}"),
                (Err(error), None) => error.to_string(),
            };
            self.unsigned = Some(format!("{why}; {REMEDY}"));
        }
        Ok(ObjectRequest {
            url: unsigned_url(&self.url, key, version)?,
            bearer_token: Some(token.bearer.clone()),
            unsigned: self.unsigned.clone(),
        })
    }
}

fn send_to_iam_at(iam: &str, request: &mut HttpRequest) {
    if request.uri().host() == Some(IAM_HOST)
        && let Ok(uri) = format!("{}{}", iam.trim_end_matches('/'), request.uri().path()).parse()
    {
        *request.uri_mut() = uri;
    }
}
