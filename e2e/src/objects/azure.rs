//! Azure's blob storage. The account's key signs URLs, and the headers of requests for lists.

use aws_lc_rs::hmac;
use axum::http::{HeaderName, header};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;

use super::{BUCKET, CHANGED, CloudStorage, StorageRequest, StorageUser, is_now};

const ACCOUNT: &str = "teststorage";
/// In base64, as in Azure's console.
const KEY: &str = "Y2FuYXJ5LXNlY3JldC1vZi10aGUtYWNjb3VudA==";
const OTHER_KEY: &str = "YW5vdGhlciBzZWNyZXQ=";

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

    fn is_signed(&self, request: &StorageRequest) -> bool {
        let parameter = |name| request.query_parameter(name);
        let may_read_blob = parameter("sr") == "b" && parameter("sp").contains('r');
        may_read_blob
            && is_now(parameter("st"), parameter("se"))
            && parameter("sig") == sign(&signed_fields(request))
    }

    fn may_list(&self, request: &StorageRequest) -> bool {
        let expected = format!("SharedKey {ACCOUNT}:{}", sign(&signed_request(request)));
        let is_list = request.query_parameter("restype") == "container"
            && request.query_parameter("comp") == "list";
        is_list && request.header(header::AUTHORIZATION) == Some(&expected)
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
        let key = match user {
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
        vec![KEY.to_owned(), "sig=".to_owned()]
    }
}

/// The signed fields of a query, in the order of the service's version of December 2020. All values
/// are decoded, including the name of the blob.
fn signed_fields(request: &StorageRequest) -> String {
    let name = format!("/blob{}", request.name());
    let fields = [
        request.query_parameter("sp"),
        request.query_parameter("st"),
        request.query_parameter("se"),
        &name,
        request.query_parameter("si"),
        request.query_parameter("sip"),
        request.query_parameter("spr"),
        request.query_parameter("sv"),
        request.query_parameter("sr"),
        request.query_parameter("snapshot"),
        request.query_parameter("ses"),
        request.query_parameter("rscc"),
        request.query_parameter("rscd"),
        request.query_parameter("rsce"),
        request.query_parameter("rscl"),
        request.query_parameter("rsct"),
    ];
    fields.join("\n")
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
