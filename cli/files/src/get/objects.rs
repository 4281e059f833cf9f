//! Objects in the storage of clouds: `s3://bucket/key`, `gs://bucket/key`, `az://container/key`.
//!
//! The command signs a URL for each object with the credentials of its environment, and requests
//! that URL from the mirror like any other. So the storage authorises each user, and no credential
//! reaches a mirror: a signature is valid for one object and a limited time. Credentials that
//! cannot sign are sent to the storage alone.
//!
//! Storage with Google's protocol needs `GOOGLE_BASE_URL`, and a route that ignores `X-Goog-*`.
//! Storage with Azure's needs `AZURITE_BLOB_STORAGE_URL` (without the account) and
//! `AZURE_STORAGE_USE_EMULATOR=true`, and a route that ignores `sv`, `sp`, `st`, `se`, `sr`, `sig`
//! and `sk*`. `AZURE_USE_AZURE_CLI=true` uses the login of `az`.
//!
//! An Azure SAS token and a Google user account cannot sign. Neither can a keyless Google service
//! account that lacks `roles/iam.serviceAccountTokenCreator` on itself.
//!
//! A suffix names an older version: `?versionId=ID` for S3, `#GENERATION` for Google, and
//! `?versionid=TIME` or `?snapshot=TIME` for Azure.

mod azure;
mod connection;
mod google;
mod name;
mod rejected;
mod s3;
mod storage;

use reqwest::Url;

pub(super) use name::{ObjectVersion, parse};
pub(super) use storage::Objects;

/// The URL schemes of object storages.
pub(super) const SCHEMES: [&str; 3] = ["s3", "gs", "az"];

/// How an object is requested. It has no `Debug`, so that it cannot be printed.
pub(super) struct ObjectRequest {
    pub(super) url: Url,
    pub(super) bearer_token: Option<String>,
    /// Why the credentials cannot sign, and the remedy. The request then has the credentials
    /// themselves.
    pub(super) unsigned: Option<String>,
}
