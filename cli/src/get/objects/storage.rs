//! The library's clients for each kind of storage.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey};
use object_store::azure::{AzureConfigKey, MicrosoftAzure, MicrosoftAzureBuilder};
use object_store::gcp::{GoogleCloudStorage, GoogleCloudStorageBuilder};
use object_store::path::Path;
use object_store::signer::Signer;
use object_store::{ListResult, ObjectStore};
use reqwest::{Method, Url};

use super::super::GetError;
use super::super::listing::{self, ListingEntry};
use super::azure::Signing;
use super::connection::StorageResponseRecorder;

/// How long a signed URL is valid. A large file can take this long from a slow storage, and every participating node
/// reads with it.
const SIGNED_URL_LIFETIME: Duration = Duration::from_secs(6 * 3600);

/// A bucket.
pub(super) struct Storage {
    objects: Arc<dyn ObjectStore>,
    signer: Arc<dyn Signer>,
    recorder: StorageResponseRecorder,
}

impl Storage {
    /// The bucket of `url`, with the credentials of the environment.
    pub(super) fn of(url: &Url, profile: &str) -> Result<Self, GetError> {
        let recorder = StorageResponseRecorder::default();
        let bucket = match url.scheme() {
            "s3" => s3(url, profile, &recorder).map(|bucket| Self::from(bucket, recorder)),
            "gs" => google(url, &recorder).map(|bucket| Self::from(bucket, recorder)),
            _ => azure(url, &recorder).map(|bucket| Self::from(bucket, recorder)),
        };
        bucket.map_err(|error| storage_error(&error))
    }

    fn from<S: ObjectStore + Signer>(storage: S, recorder: StorageResponseRecorder) -> Self {
        let storage = Arc::new(storage);
        Self {
            objects: storage.clone(),
            signer: storage,
            recorder,
        }
    }

    pub(super) async fn signed(&self, url: &Url) -> Result<Url, GetError> {
        let signed = self
            .signer
            .signed_url(Method::GET, &key(url)?, SIGNED_URL_LIFETIME)
            .await;
        signed.map_err(|error| self.failed(&error))
    }

    /// Lists one directory.
    pub(super) async fn list(&self, directory: &Url) -> Result<Vec<ListingEntry>, GetError> {
        let prefix = key(directory)?;
        let listed = self.objects.list_with_delimiter(Some(&prefix)).await;
        let listed = listed.map_err(|error| self.failed(&error))?;
        let all = entries(directory, &prefix, &listed).into_iter();
        let rejected = self.recorder.take_rejected().into_iter();
        let rejected = rejected.map(|name| ListingEntry::InvalidName(below(&prefix, &name)));
        Ok(all.chain(rejected).collect())
    }

    /// Prefers the HTTP status, which says more than the library's message.
    fn failed(&self, error: &object_store::Error) -> GetError {
        match self.recorder.refusal() {
            Some((host, status)) => GetError::StorageRefuses { host, status },
            None => storage_error(error),
        }
    }
}

/// The entries of a listing, without the empty objects that consoles and other tools make to mark folders.
fn entries(directory: &Url, prefix: &Path, listed: &ListResult) -> Vec<ListingEntry> {
    let parents = listed.objects.iter().map(|object| object.location.as_ref());
    let parents = parents.flat_map(|key| key.match_indices('/').map(move |(at, _)| &key[..at]));
    let folders = listed.common_prefixes.iter().chain([prefix]);
    let folders: HashSet<&str> = folders.map(AsRef::as_ref).chain(parents).collect();
    let objects = listed.objects.iter();
    let objects =
        objects.filter(|object| object.size > 0 || !folders.contains(object.location.as_ref()));
    let objects = objects.map(|object| (&object.location, false));
    let directories = listed.common_prefixes.iter().filter(|path| *path != prefix);
    let all = directories.map(|path| (path, true)).chain(objects);
    all.filter_map(|(path, is_directory)| entry(directory, prefix, path, is_directory))
        .collect()
}

/// What is at `path`; `None` if it is not in the directory.
fn entry(directory: &Url, prefix: &Path, path: &Path, is_directory: bool) -> Option<ListingEntry> {
    let names: Vec<_> = path.prefix_match(prefix)?.collect();
    // An object with content whose key ends in a slash.
    if names.is_empty() {
        return Some(ListingEntry::InvalidName(String::new()));
    }
    if !names
        .iter()
        .all(|name| listing::is_name(name.as_ref().as_bytes()))
    {
        return Some(ListingEntry::InvalidName(below(prefix, path.as_ref())));
    }
    let mut url = directory.clone();
    if let Ok(mut segments) = url.path_segments_mut() {
        segments.clear().extend(path.parts());
        if is_directory {
            segments.push("");
        }
    }
    let relative_path = names.iter().map(AsRef::as_ref).collect();
    Some(match is_directory {
        true => ListingEntry::Directory(url, relative_path),
        false => ListingEntry::File(url, relative_path),
    })
}

/// A key relative to a directory.
fn below(directory: &Path, key: &str) -> String {
    let rest = key.strip_prefix(directory.as_ref()).unwrap_or(key);
    rest.strip_prefix('/').unwrap_or(rest).to_owned()
}

fn key(url: &Url) -> Result<Path, GetError> {
    Path::from_url_path(url.path()).map_err(|error| storage_error(&error.into()))
}

/// The library's message already includes its causes.
fn storage_error(error: &object_store::Error) -> GetError {
    GetError::Storage(error.to_string())
}

/// Takes credentials from the environment, else from `~/.aws/credentials`, else from the machine's role.
fn s3(
    url: &Url,
    profile: &str,
    recorder: &StorageResponseRecorder,
) -> object_store::Result<AmazonS3> {
    let mut builder = AmazonS3Builder::from_env().with_url(url.as_str());
    if builder
        .get_config_value(&AmazonS3ConfigKey::AccessKeyId)
        .is_none()
    {
        let home = std::env::home_dir().unwrap_or_default();
        let text = std::fs::read_to_string(home.join(".aws/credentials"));
        for (name, value) in in_profile(&text.unwrap_or_default(), profile) {
            // Ignore entries that the library does not know.
            if let Ok(key) = name.parse::<AmazonS3ConfigKey>() {
                builder = builder.with_config(key, value);
            }
        }
    }
    let endpoint = builder.get_config_value(&AmazonS3ConfigKey::S3Endpoint);
    if is_plain(endpoint.or_else(|| builder.get_config_value(&AmazonS3ConfigKey::Endpoint))) {
        builder = builder.with_allow_http(true);
    }
    builder.with_http_connector(recorder.clone()).build()
}

/// Whether the user chose an endpoint without TLS. The library signs URLs for it, but would refuse to list it.
fn is_plain(endpoint: Option<String>) -> bool {
    endpoint.is_some_and(|endpoint| endpoint.starts_with("http://"))
}

fn google(
    url: &Url,
    recorder: &StorageResponseRecorder,
) -> object_store::Result<GoogleCloudStorage> {
    let builder = GoogleCloudStorageBuilder::from_env().with_url(url.as_str());
    builder.with_http_connector(recorder.clone()).build()
}

fn azure(url: &Url, recorder: &StorageResponseRecorder) -> object_store::Result<MicrosoftAzure> {
    let mut builder = MicrosoftAzureBuilder::from_env().with_url(url.as_str());
    if is_plain(builder.get_config_value(&AzureConfigKey::Endpoint)) {
        builder = builder.with_allow_http(true);
    }
    let builder = builder.with_crypto_provider(Arc::new(Signing));
    builder.with_http_connector(recorder.clone()).build()
}

/// The `aws_` entries of a profile in an AWS credentials file.
fn in_profile<'a>(text: &'a str, profile: &str) -> Vec<(&'a str, &'a str)> {
    let header = format!("[{profile}]");
    let lines = text.lines().map(str::trim);
    let lines = lines.skip_while(|line| *line != header).skip(1);
    let lines = lines.take_while(|line| !line.starts_with('['));
    let pairs = lines.filter_map(|line| line.split_once('='));
    pairs
        .map(|(name, value)| (name.trim(), value.trim()))
        .filter(|(name, _)| name.starts_with("aws_"))
        .collect()
}

#[cfg(test)]
mod tests {
    use darner_mock::{MockResponse, MockServer};

    use super::*;

    #[test]
    fn keys_are_those_of_the_profile() {
        let text = "# mine\n[default]\naws_access_key_id = A\naws_secret_access_key=B=\n\n[other]\naws_access_key_id=C\nregion = x\n";
        let expected = [("aws_access_key_id", "A"), ("aws_secret_access_key", "B=")];
        assert_eq!(in_profile(text, "default"), expected);
        assert_eq!(in_profile(text, "other"), [("aws_access_key_id", "C")]);
        assert_eq!(in_profile(text, "none"), []);
        for (name, _) in expected {
            assert!(name.parse::<AmazonS3ConfigKey>().is_ok(), "{name}");
        }
    }

    /// Lists `s3://bucket/d/` at a storage whose response has these elements.
    async fn list(elements: String) -> Result<Vec<ListingEntry>, GetError> {
        let page = format!("<ListBucketResult>{elements}</ListBucketResult>");
        let server =
            MockServer::start(move |_| MockResponse::typed(200, "application/xml", page.clone()));
        let recorder = StorageResponseRecorder::default();
        let client = AmazonS3Builder::new()
            .with_bucket_name("bucket")
            .with_endpoint(server.url())
            .with_allow_http(true)
            .with_access_key_id("key")
            .with_secret_access_key("secret")
            .with_http_connector(recorder.clone());
        let storage = Storage::from(client.build().unwrap(), recorder);
        storage.list(&"s3://bucket/d/".parse().unwrap()).await
    }

    fn object(key: &str, size: u64) -> String {
        let date = "<LastModified>2026-01-01T00:00:00.000Z</LastModified>";
        format!("<Contents><Key>{key}</Key>{date}<Size>{size}</Size></Contents>")
    }

    #[tokio::test]
    async fn only_empty_objects_count_as_marks_of_folders() {
        for (size, expected) in [
            (0, &["a", "empty"][..]),
            (1, &["a", "invalid", "a", "empty"]),
        ] {
            let objects = [
                object("d/", size),
                object("d/a", size),
                object("d/empty", 0),
            ];
            let folder = "<CommonPrefixes><Prefix>d/a/</Prefix></CommonPrefixes>";
            let listed = list(objects.concat() + folder).await.unwrap();
            let names = listed.iter().map(|entry| match entry {
                ListingEntry::Directory(_, path) | ListingEntry::File(_, path) => {
                    path.to_str().unwrap()
                }
                ListingEntry::InvalidName(_) => "invalid",
            });
            assert_eq!(names.collect::<Vec<_>>(), expected);
        }
    }

    #[tokio::test]
    async fn a_listing_that_is_cut_short_is_an_error() {
        let marker = "<IsTruncated>true</IsTruncated><NextMarker>d/a</NextMarker>";
        let error = list(object("d/a", 1) + marker).await.unwrap_err();
        assert!(error.full_message().contains("cut short"), "{error}");
    }

    #[test]
    fn without_an_account_there_is_no_storage() {
        let url: Url = "az://container/key".parse().unwrap();
        assert!(Storage::of(&url, "none").is_err(), "no account is known");
    }
}
