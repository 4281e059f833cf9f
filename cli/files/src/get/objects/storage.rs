//! The bucket that a command reads. It is opened once, so that credentials are kept while they are
//! valid.

use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::time::Duration;

use object_store::path::Path;
use object_store::signer::SignedUrlOptions;
use object_store::{ListResult, ObjectStore, RetryConfig};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::Url;
use tokio::sync::{Mutex, MutexGuard, OnceCell};

use super::super::GetError;
use super::super::client::RefusingResponse;
use super::super::listing::{self, ListingEntry};
use super::azure::AzureContainer;
use super::connection::{StorageResponses, with_responses};
use super::google::GoogleBucket;
use super::s3::S3Bucket;
use super::{ObjectRequest, ObjectVersion};

/// How long a signed URL is valid. A large file can take this long from a slow storage, and every
/// participating node reads with it.
pub(super) const SIGNED_URL_LIFETIME: Duration = Duration::from_secs(6 * 3600);
/// With the library's ten retries, a machine without credentials takes a minute to say so.
const MAX_RETRIES: usize = 4;
/// All but the slash and the characters that URLs never reserve.
const ENCODED_IN_KEYS: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'/')
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// The environment, without empty variables.
pub(super) type StorageVariables = BTreeMap<String, String>;

/// Signs and lists the objects of one bucket with the user's credentials.
pub(in crate::get) struct Objects {
    profile: Option<String>,
    variables: StorageVariables,
    bucket: OnceCell<Mutex<CloudBucket>>,
}

enum CloudBucket {
    S3(Box<S3Bucket>),
    Google(GoogleBucket),
    Azure(AzureContainer),
}

impl fmt::Debug for Objects {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Objects")
    }
}

impl Objects {
    pub(in crate::get) fn new(profile: Option<String>) -> Self {
        let variables = std::env::vars_os()
            .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        Self {
            profile,
            variables: variables.filter(|(_, value)| !value.is_empty()).collect(),
            bucket: OnceCell::new(),
        }
    }

    pub(in crate::get) async fn request(&self, url: &Url) -> Result<ObjectRequest, GetError> {
        let (key, mut bucket) = (key(url)?, self.bucket(url).await?);
        let version = ObjectVersion::of(url);
        let version = version.as_ref();
        let (request, responses) = with_responses(async {
            match &mut *bucket {
                CloudBucket::S3(bucket) => bucket.request(&key, version).await,
                CloudBucket::Google(bucket) => bucket.request(&key, version).await,
                CloudBucket::Azure(container) => container.request(&key, version).await,
            }
        })
        .await;
        request.map_err(|error| failed(&error, &responses))
    }

    /// Lists one directory.
    pub(in crate::get) async fn list(
        &self,
        directory: &Url,
    ) -> Result<Vec<ListingEntry>, GetError> {
        let prefix = key(directory)?;
        let (listed, responses) = loop {
            // The bucket is not locked during the request, so that several directories can be
            // listed at once.
            let client = self.bucket(directory).await?.client();
            let listing = client.list_with_delimiter(Some(&prefix));
            let (listed, mut responses) = with_responses(listing).await;
            if let Some(region) = responses.region.take().filter(|_| listed.is_err())
                && let CloudBucket::S3(bucket) = &mut *self.bucket(directory).await?
                && bucket.move_to(region)
            {
                continue;
            }
            break (listed, responses);
        };
        let listed = listed.map_err(|error| failed(&error, &responses))?;
        let rejected = responses.rejected.into_iter();
        let all = entries(directory, &prefix, &listed).into_iter();
        let rejected = rejected.map(|name| ListingEntry::InvalidName(below(&prefix, &name)));
        Ok(all.chain(rejected).collect())
    }

    /// Takes the refusal of a `signed` URL. Returns whether a new request would be for another
    /// region.
    pub(in crate::get) async fn follow_region(
        &self,
        signed: &Url,
        refusal: &RefusingResponse,
    ) -> bool {
        let Some(bucket) = self.bucket.get() else {
            return false;
        };
        match &mut *bucket.lock().await {
            CloudBucket::S3(bucket) => bucket.follow_region(signed, refusal).await,
            CloudBucket::Google(_) | CloudBucket::Azure(_) => false,
        }
    }

    async fn bucket(&self, url: &Url) -> Result<MutexGuard<'_, CloudBucket>, GetError> {
        let bucket = self
            .bucket
            .get_or_try_init(|| async { self.open(url).map(Mutex::new) });
        Ok(bucket.await?.lock().await)
    }

    fn open(&self, url: &Url) -> Result<CloudBucket, GetError> {
        let variables = &self.variables;
        let bucket = match url.scheme() {
            "s3" => S3Bucket::open(url, self.profile.as_deref(), variables)
                .map(|bucket| CloudBucket::S3(Box::new(bucket))),
            "gs" => GoogleBucket::open(url, variables).map(CloudBucket::Google),
            _ => AzureContainer::open(url, variables).map(CloudBucket::Azure),
        };
        bucket.map_err(|error| storage_error(&error))
    }
}

impl CloudBucket {
    fn client(&self) -> Box<dyn ObjectStore> {
        match self {
            Self::S3(bucket) => Box::new(bucket.client.clone()),
            Self::Google(bucket) => Box::new(bucket.client.clone()),
            Self::Azure(container) => Box::new(container.client.clone()),
        }
    }
}

/// Prefers the HTTP status, which says more than the library's message.
fn failed(error: &object_store::Error, responses: &StorageResponses) -> GetError {
    match responses.refusal.clone() {
        Some((host, status)) => GetError::StorageRefuses { host, status },
        None => storage_error(error),
    }
}

impl ObjectRequest {
    pub(super) fn signed(url: Url) -> Self {
        Self {
            url,
            bearer_token: None,
            unsigned: None,
        }
    }
}

pub(super) fn retries() -> RetryConfig {
    RetryConfig {
        max_retries: MAX_RETRIES,
        ..RetryConfig::default()
    }
}

/// An error with this message, in the library's type.
pub(super) fn problem(message: impl Into<String>) -> object_store::Error {
    let source = message.into().into();
    object_store::Error::Generic {
        store: "storage",
        source,
    }
}

/// The URL of an object below that of its bucket.
pub(super) fn unsigned_url(
    bucket: &str,
    key: &Path,
    version: Option<&ObjectVersion>,
) -> object_store::Result<Url> {
    let path = utf8_percent_encode(key.as_ref(), ENCODED_IN_KEYS);
    let url = Url::parse(&format!("{bucket}/{path}"));
    let mut url = url.map_err(|_| problem(format!("{bucket} is not a URL")))?;
    add_version(&mut url, version);
    Ok(url)
}

pub(super) fn add_version(url: &mut Url, version: Option<&ObjectVersion>) {
    if let Some(ObjectVersion { kind, id }) = version {
        url.query_pairs_mut().append_pair(kind.parameter, id);
    }
}

/// Makes the version a signed part of a URL.
pub(super) fn signing_options(version: Option<&ObjectVersion>) -> SignedUrlOptions {
    SignedUrlOptions::new().with_query(version.map(|version| (version.kind.parameter, &version.id)))
}

/// The entries of a listing, without the empty objects that consoles and other tools make to mark
/// folders.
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
    Some(if is_directory {
        ListingEntry::Directory(url, relative_path)
    } else {
        ListingEntry::File(url, relative_path)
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
    GetError::Storage(match error {
        object_store::Error::Generic { source, .. } => source.to_string(),
        error => error.to_string(),
    })
}

/// Whether the user chose an endpoint without TLS. The library signs URLs for it, but would refuse
/// to list it.
pub(super) fn is_plain(endpoint: Option<String>) -> bool {
    endpoint.is_some_and(|endpoint| endpoint.starts_with("http://"))
}

#[cfg(test)]
mod tests {
    use darner_mock::{MockResponse, MockServer};

    use super::*;

    /// Lists `s3://bucket/d/` at a storage whose response has these elements.
    async fn list(elements: String) -> Result<Vec<ListingEntry>, GetError> {
        let page = format!("<ListBucketResult>{elements}</ListBucketResult>");
        let server =
            MockServer::start(move |_| MockResponse::typed(200, "application/xml", page.clone()));
        let variables = [
            ("AWS_ENDPOINT", &*server.url()),
            ("AWS_ACCESS_KEY_ID", "key"),
            ("AWS_SECRET_ACCESS_KEY", "secret"),
        ]
        .map(|(name, value)| (name.to_owned(), value.to_owned()));
        let storage = Objects {
            variables: variables.into(),
            ..Objects::new(None)
        };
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
    fn an_account_in_the_name_must_be_that_of_the_credentials() {
        let variables = [(
            "AZURE_STORAGE_CONNECTION_STRING",
            "AccountName=one;AccountKey=a2V5",
        )];
        let storage = Objects {
            variables: variables
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .into(),
            ..Objects::new(None)
        };
        let opens = |account| {
            let url = format!("az://container@{account}.blob.core.windows.net/key");
            storage.open(&url.parse().unwrap()).is_ok()
        };
        assert!(opens("one") && !opens("other"));
    }

    #[test]
    fn without_an_account_there_is_no_storage() {
        let url: Url = "az://container/key".parse().unwrap();
        assert!(
            Objects::new(None).open(&url).is_err(),
            "no account is known"
        );
    }
}
