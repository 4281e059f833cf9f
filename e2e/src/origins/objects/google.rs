//! Google's storage with its XML API. A service account's key signs URLs; requests for lists have
//! its token.

use std::path::PathBuf;

use anyhow::Result;
use aws_lc_rs::signature::{RSA_PKCS1_2048_8192_SHA256, UnparsedPublicKey};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};
use rcgen::{KeyPair, PKCS_RSA_SHA256, SigningKey as _};
use serde_json::{Value, json};

use super::v4::Dialect;
use super::{BUCKET, CloudStorage, StorageRequest, StorageUser, list_version_2};
use crate::scene::Scene;

const ACCOUNT: &str = "reader@project.iam.gserviceaccount.example";
/// What the metadata service gives to workloads.
const TOKEN: &str = "canary-token-of-the-workload";
/// The signed host, even if clients use another address.
const HOST: &str = "storage.googleapis.com";
const DIALECT: Dialect = Dialect {
    prefix: "X-Goog",
    algorithm: "GOOG4-RSA-SHA256",
};

#[derive(Debug)]
pub(super) struct Google {
    key: KeyPair,
    reader: PathBuf,
    stranger: PathBuf,
}

impl Google {
    /// Creates the files of two accounts that differ only in their key.
    pub(super) fn new(scene: &Scene) -> Result<Self> {
        let file = |name: &str, key: &KeyPair| {
            let account = json!({
                "type": "service_account",
                "client_email": ACCOUNT,
                "private_key_id": "1",
                "private_key": key.serialize_pem(),
            });
            let path = scene.path(name);
            std::fs::write(&path, account.to_string()).map(|()| path)
        };
        let key = KeyPair::generate_for(&PKCS_RSA_SHA256)?;
        let other = KeyPair::generate_for(&PKCS_RSA_SHA256)?;
        Ok(Self {
            reader: file("reader.json", &key)?,
            stranger: file("stranger.json", &other)?,
            key,
        })
    }

    /// The IAM service's `signBlob`.
    fn sign_blob(&self, request: &StorageRequest) -> Option<String> {
        let body: Value = serde_json::from_slice(&request.body).ok()?;
        let payload = BASE64_STANDARD.decode(body["payload"].as_str()?).ok()?;
        let signature = BASE64_STANDARD.encode(self.key.sign(&payload).ok()?);
        let is_allowed = request.path.starts_with("/granted/") && self.may_list(request);
        is_allowed.then(|| json!({ "keyId": "1", "signedBlob": signature }).to_string())
    }

    fn has_signed(&self, text: &str, signature: &[u8]) -> bool {
        let public = self.key.public_key_raw();
        let public = UnparsedPublicKey::new(&RSA_PKCS1_2048_8192_SHA256, public);
        public.verify(text.as_bytes(), signature).is_ok()
    }

    /// Whether the token is a JWT that the account signed itself, as clients do instead of
    /// requesting one.
    fn is_self_signed(&self, token: &str) -> Option<bool> {
        let (text, signature) = token.rsplit_once('.')?;
        let (_, claims) = text.split_once('.')?;
        let decoded = |part| BASE64_URL_SAFE_NO_PAD.decode(part).ok();
        let claims: Value = serde_json::from_slice(&decoded(claims)?).ok()?;
        Some(claims["iss"] == ACCOUNT && self.has_signed(text, &decoded(signature)?))
    }
}

impl CloudStorage for Google {
    fn scheme(&self) -> &'static str {
        "gs"
    }

    fn root(&self) -> String {
        format!("/{BUCKET}")
    }

    fn issue(&self, request: &StorageRequest) -> Option<Response> {
        if request.path.ends_with(":signBlob") {
            return Some(
                self.sign_blob(request)
                    .ok_or(StatusCode::FORBIDDEN)
                    .into_response(),
            );
        }
        let token = json!({ "access_token": TOKEN, "expires_in": 3599, "token_type": "Bearer" });
        match request
            .path
            .strip_prefix("/computeMetadata/v1/instance/service-accounts/default/")?
        {
            "email" => Some(ACCOUNT.into_response()),
            _ => Some(token.to_string().into_response()),
        }
    }

    fn describe(&self, headers: &mut HeaderMap) {
        headers.insert(
            header::CACHE_CONTROL,
            HeaderValue::from_static("private, max-age=0"),
        );
    }

    fn versioning(&self) -> (&'static str, &'static str) {
        ("generation", "x-goog-generation")
    }

    fn version_id(&self, number: usize) -> String {
        format!("176722560000000{number}")
    }

    fn is_signed(&self, request: &StorageRequest) -> bool {
        let Some(found) = DIALECT.signature(request, HOST) else {
            return self.may_list(request);
        };
        let signature = decode_hex(&found.signature).unwrap_or_default();
        let is_storage_scope = found.scope.ends_with("/auto/storage/goog4_request");
        is_storage_scope && found.signer == ACCOUNT && self.has_signed(&found.text, &signature)
    }

    fn may_list(&self, request: &StorageRequest) -> bool {
        let authorization = request.header(header::AUTHORIZATION);
        let token = authorization.and_then(|authorization| authorization.strip_prefix("Bearer "));
        token == Some(TOKEN) || token.and_then(|token| self.is_self_signed(token)) == Some(true)
    }

    fn page(&self, listed: &[(&str, usize)]) -> String {
        list_version_2(listed)
    }

    fn codes(&self) -> (&'static str, &'static str) {
        ("NoSuchKey", "SignatureDoesNotMatch")
    }

    fn environment(&self, url: String, user: StorageUser) -> Vec<(&'static str, String)> {
        let keyless = |role: &str| {
            let host = url.trim_start_matches("http://");
            vec![
                ("GOOGLE_BASE_URL", url.clone()),
                ("GCE_METADATA_HOST", host.to_owned()),
                ("GCE_METADATA_IP", host.to_owned()),
                (
                    "CLOUDSDK_API_ENDPOINT_OVERRIDES_IAMCREDENTIALS",
                    format!("{url}/{role}/"),
                ),
            ]
        };
        let file = match user {
            StorageUser::Workload => return keyless("granted"),
            StorageUser::WithoutSigning => return keyless("denied"),
            StorageUser::Reader => &self.reader,
            StorageUser::Stranger => &self.stranger,
        };
        vec![
            ("GOOGLE_BASE_URL", url),
            ("GOOGLE_APPLICATION_CREDENTIALS", file.display().to_string()),
        ]
    }

    fn secrets(&self) -> Vec<String> {
        vec![
            TOKEN.to_owned(),
            "PRIVATE KEY".to_owned(),
            "X-Goog-Signature".to_owned(),
        ]
    }
}

fn decode_hex(hex: &str) -> Option<Vec<u8>> {
    let at = (0..hex.len()).step_by(2);
    at.map(|at| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok())
        .collect()
}
