//! Azure's blob storage. The account's key signs URLs, and the headers of requests for lists.

use std::time::Duration;

use aws_lc_rs::hmac;
use axum::http::{HeaderName, header};
use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use darner_service::clock::system_time;
use serde_json::json;

use super::{BUCKET, CHANGED, CloudStorage, StorageRequest, StorageUser, is_between};

const ACCOUNT: &str = "teststorage";
/// In base64, as in Azure's console.
const KEY: &str = "Y2FuYXJ5LXNlY3JldC1vZi10aGUtYWNjb3VudA==";
const OTHER_KEY: &str = "YW5vdGhlciBzZWNyZXQ=";
/// What the metadata service gives to workloads.
const TOKEN: &str = "canary-token-of-the-workload";
/// Stands for a shared access signature of the whole container.
const CONTAINER_SIGNATURE: &str = "canary-signature";
/// How far the storage's clock is behind. Azure tells clients to expect up to 15 minutes.
const CLOCK_SKEW: Duration = Duration::from_secs(14 * 60);

#[derive(Debug)]
pub(super) struct Azure;

impl CloudStorage for Azure {
    fn scheme(&self) -> &'static str {
        "az"
    }

    /// In the form for emulators: the account is part of the path rather than of the host.
    fn root(&self) -> String {
        format!("/{ACCOUNT}/{BUCKET}")
    }

    fn issue(&self, request: &StorageRequest) -> Option<Response> {
        if request.path == "/metadata/identity/oauth2/token" {
            let token = json!({ "access_token": TOKEN, "expires_on": "4070908800" });
            return Some(token.to_string().into_response());
        }
        let body = String::from_utf8_lossy(&request.body);
        let time = |tag: &str| Some(body.split_once(tag)?.1.split_once('<')?.0);
        let (start, expiry) = (time("<Start>")?, time("<Expiry>")?);
        let key = format!(
            "<UserDelegationKey><SignedOid>o</SignedOid><SignedTid>t</SignedTid><SignedStart>{start}</SignedStart>\
             <SignedExpiry>{expiry}</SignedExpiry><SignedService>b</SignedService>\
             <SignedVersion>2023-11-03</SignedVersion><Value>{KEY}</Value></UserDelegationKey>"
        );
        let is_for_key = request.query_parameter("comp") == "userdelegationkey";
        (is_for_key && opens_container(request))
            .then(|| ([(header::CONTENT_TYPE, "application/xml")], key).into_response())
    }

    fn versioning(&self) -> (&'static str, &'static str) {
        ("versionid", "x-ms-version-id")
    }

    fn version_id(&self, number: usize) -> String {
        format!("2026-01-01T00:00:00.000000{number}Z")
    }

    fn is_signed(&self, request: &StorageRequest) -> bool {
        let parameter = |name| request.query_parameter(name);
        let may_read_blob = parameter("sr") == resource(request).0 && parameter("sp").contains('r');
        let now = system_time() - CLOCK_SKEW;
        let is_valid = may_read_blob
            && is_between(now, parameter("st"), parameter("se"))
            && (parameter("skoid").is_empty()
                || is_between(now, parameter("skt"), parameter("ske")))
            && parameter("sig") == sign(&signed_fields(request));
        is_valid || opens_container(request)
    }

    fn may_list(&self, request: &StorageRequest) -> bool {
        let expected = format!("SharedKey {ACCOUNT}:{}", sign(&signed_request(request)));
        let is_list = request.query_parameter("restype") == "container"
            && request.query_parameter("comp") == "list";
        is_list
            && (request.header(header::AUTHORIZATION) == Some(&expected)
                || opens_container(request))
    }

    fn page(&self, listed: &[(&str, usize)]) -> String {
        let listed = listed.iter().map(|(key, size)| {
            format!(
                "<Blob><Name>{key}</Name><Properties><Last-Modified>{}</Last-Modified><Etag>x</Etag>\
                 <Content-Length>{size}</Content-Length><Content-Type>application/octet-stream</Content-Type>\
                 </Properties></Blob>",
                CHANGED.0
            )
        });
        format!(
            "<?xml version=\"1.0\"?><EnumerationResults><Blobs>{}</Blobs><NextMarker/></EnumerationResults>",
            listed.collect::<String>()
        )
    }

    fn codes(&self) -> (&'static str, &'static str) {
        ("BlobNotFound", "AuthenticationFailed")
    }

    fn environment(&self, url: String, user: StorageUser) -> Vec<(&'static str, String)> {
        let endpoint = format!("{url}/{ACCOUNT}");
        let identity = (
            "IDENTITY_ENDPOINT",
            format!("{url}/metadata/identity/oauth2/token"),
        );
        let key = match user {
            StorageUser::Workload => {
                return vec![
                    identity,
                    ("AZURE_STORAGE_ACCOUNT", ACCOUNT.to_owned()),
                    ("AZURE_STORAGE_ENDPOINT", endpoint),
                ];
            }
            StorageUser::WithoutSigning => {
                let text = format!(
                    "AccountName={ACCOUNT};BlobEndpoint={endpoint};SharedAccessSignature=sr=c&sig={CONTAINER_SIGNATURE}"
                );
                return vec![identity, ("AZURE_STORAGE_CONNECTION_STRING", text)];
            }
            StorageUser::Reader => KEY,
            StorageUser::Stranger => OTHER_KEY,
        };
        vec![
            ("AZURE_STORAGE_USE_EMULATOR", "true".to_owned()),
            ("AZURITE_BLOB_STORAGE_URL", url),
            ("AZURE_STORAGE_ACCOUNT_NAME", ACCOUNT.to_owned()),
            ("AZURE_STORAGE_ACCOUNT_KEY", key.to_owned()),
        ]
    }

    fn secrets(&self) -> Vec<String> {
        vec![KEY.to_owned(), TOKEN.to_owned(), "sig=".to_owned()]
    }
}

fn opens_container(request: &StorageRequest) -> bool {
    request.header(header::AUTHORIZATION) == Some(&format!("Bearer {TOKEN}"))
        || request.query_parameter("sig") == CONTAINER_SIGNATURE
}

/// The signed fields of a query, in the order of the service's version of December 2020. All values
/// are decoded, including the name of the blob.
fn signed_fields(request: &StorageRequest) -> String {
    let name = format!("/blob{}", request.name());
    let key = match request.query_parameter("skoid") {
        "" => "si",
        _ => "skoid sktid skt ske sks skv saoid suoid scid",
    };
    let values = |names: &str| {
        let values = names.split(' ').map(|name| request.query_parameter(name));
        values.collect::<Vec<_>>().join("\n")
    };
    let rest = format!(
        "sip spr sv sr {} ses rscc rscd rsce rscl rsct",
        resource(request).1
    );
    [values("sp st se"), name, values(key), values(&rest)].join("\n")
}

/// The kind of resource that a request needs a signature for, and the parameter with the signed
/// time of its version.
fn resource(request: &StorageRequest) -> (&'static str, &'static str) {
    if request.query.contains_key("snapshot") {
        ("bs", "snapshot")
    } else if request.query.contains_key("versionid") {
        ("bv", "versionid")
    } else {
        ("b", "snapshot")
    }
}

/// The signed text of a request without a body.
fn signed_request(request: &StorageRequest) -> String {
    let mut lines = vec![request.method.to_string()];
    // The length is included only if there is a body.
    let headers = [
        header::CONTENT_ENCODING,
        header::CONTENT_LANGUAGE,
        HeaderName::from_static("x-no-length"),
        HeaderName::from_static("content-md5"),
        header::CONTENT_TYPE,
        header::DATE,
        header::IF_MODIFIED_SINCE,
        header::IF_MATCH,
        header::IF_NONE_MATCH,
        header::IF_UNMODIFIED_SINCE,
        header::RANGE,
    ];
    let headers = headers.map(|name| request.header(name).unwrap_or_default().to_owned());
    lines.extend(headers);
    let mut ms_headers: Vec<_> = request
        .headers
        .iter()
        .filter(|(name, _)| name.as_str().starts_with("x-ms-"))
        .map(|(name, value)| format!("{name}:{}", value.to_str().unwrap_or_default()))
        .collect();
    ms_headers.sort_unstable();
    lines.extend(ms_headers);
    lines.push(format!("/{ACCOUNT}{}", request.path));
    let query = request.query.iter();
    lines.extend(query.map(|(name, value)| format!("{}:{value}", name.to_lowercase())));
    lines.join("\n")
}

fn sign(text: &str) -> String {
    let key = BASE64_STANDARD.decode(KEY).unwrap_or_default();
    let key = hmac::Key::new(hmac::HMAC_SHA256, &key);
    BASE64_STANDARD.encode(hmac::sign(&key, text.as_bytes()))
}
