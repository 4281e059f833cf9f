//! Amazon's S3. An access key signs URLs, and the headers of requests for lists.

use aws_lc_rs::hmac;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use serde_json::json;

use super::v4::Dialect;
use super::{
    BUCKET, CloudStorage, StorageRequest, StorageUser, error_response, hex, list_version_2,
};

const ACCESS_KEY: &str = "AKIATESTTESTTEST";
const SECRET: &str = "canary-secret-of-the-storage";
const REGION: &str = "eu-test-1";
const DIALECT: Dialect = Dialect {
    prefix: "X-Amz",
    algorithm: "AWS4-HMAC-SHA256",
};

#[derive(Debug)]
pub(super) struct S3;

impl CloudStorage for S3 {
    fn scheme(&self) -> &'static str {
        "s3"
    }

    fn root(&self) -> String {
        format!("/{BUCKET}")
    }

    fn issue(&self, request: &StorageRequest) -> Option<Response> {
        let keys = json!({ "AccessKeyId": ACCESS_KEY, "SecretAccessKey": SECRET, "Token": "session", "Expiration": "2099-01-01T00:00:00Z" });
        let is_pod = request.header(header::AUTHORIZATION) == Some("pod");
        (request.path == "/credentials" && is_pod).then(|| keys.to_string().into_response())
    }

    /// Clients can rely on the region's header only in responses about the bucket itself.
    fn misdirected(&self, request: &StorageRequest) -> Option<Response> {
        let scope = request.header(header::AUTHORIZATION);
        let scope = scope.unwrap_or(request.query_parameter("X-Amz-Credential"));
        let refusal = error_response(StatusCode::MOVED_PERMANENTLY, "PermanentRedirect");
        let is_of_bucket = request.path.trim_end_matches('/') == self.root();
        let region = is_of_bucket.then_some([("x-amz-bucket-region", REGION)]);
        (!scope.contains(REGION)).then(|| (region, refusal).into_response())
    }

    fn versioning(&self) -> (&'static str, &'static str) {
        ("versionId", "x-amz-version-id")
    }

    fn version_id(&self, number: usize) -> String {
        format!("3sL4kqtJ+rmSp.Xd_{number}")
    }

    fn is_signed(&self, request: &StorageRequest) -> bool {
        let host = request.header(header::HOST).unwrap_or_default();
        let Some(found) = DIALECT.signature(request, host) else {
            return false;
        };
        let mut key = format!("AWS4{SECRET}").into_bytes();
        for part in found.scope.split('/') {
            key = sign(&key, part);
        }
        found.signer == ACCESS_KEY && found.signature == hex(&sign(&key, &found.text))
    }

    /// Checks only the name of the key, since the signatures in headers are not tested here.
    fn may_list(&self, request: &StorageRequest) -> bool {
        let authorization = request.header(header::AUTHORIZATION);
        authorization.is_some_and(|authorization| authorization.contains(ACCESS_KEY))
    }

    fn page(&self, listed: &[(&str, usize)]) -> String {
        list_version_2(listed)
    }

    fn codes(&self) -> (&'static str, &'static str) {
        ("NoSuchKey", "SignatureDoesNotMatch")
    }

    fn environment(&self, url: String, user: StorageUser) -> Vec<(&'static str, String)> {
        let (key, secret) = match user {
            StorageUser::Reader | StorageUser::WithoutSigning => (ACCESS_KEY, SECRET),
            StorageUser::Workload => {
                return vec![
                    (
                        "AWS_CONTAINER_CREDENTIALS_FULL_URI",
                        format!("{url}/credentials"),
                    ),
                    ("AWS_CONTAINER_AUTHORIZATION_TOKEN", "pod".to_owned()),
                    ("AWS_METADATA_ENDPOINT", url.clone()),
                    ("AWS_ENDPOINT_URL", url),
                    ("AWS_REGION", "us-test-2".to_owned()),
                ];
            }
            StorageUser::Stranger => ("AKIAOTHEROTHER", "another"),
        };
        vec![
            ("AWS_ENDPOINT", url),
            ("AWS_REGION", REGION.to_owned()),
            ("AWS_ACCESS_KEY_ID", key.to_owned()),
            ("AWS_SECRET_ACCESS_KEY", secret.to_owned()),
        ]
    }

    fn secrets(&self) -> Vec<String> {
        vec![SECRET.to_owned(), "X-Amz-Signature".to_owned()]
    }
}

fn sign(key: &[u8], text: &str) -> Vec<u8> {
    let key = hmac::Key::new(hmac::HMAC_SHA256, key);
    hmac::sign(&key, text.as_bytes()).as_ref().to_vec()
}
