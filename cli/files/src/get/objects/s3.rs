//! A bucket of S3. If it is in another region than the settings say, requests follow it there.

mod keys;
mod profile;

use std::sync::Arc;
use std::time::Duration;

use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey};
use object_store::path::Path;
use object_store::signer::Signer as _;
use reqwest::header::HeaderMap;
use reqwest::{Method, StatusCode, Url};

use super::super::client::RefusingResponse;
use super::connection::StorageConnector;
use super::storage::{
    SIGNED_URL_LIFETIME, StorageVariables, is_plain, problem, retries, signing_options,
};
use super::{ObjectRequest, ObjectVersion};
use keys::RenewedAwsKeys;
use profile::AwsSettings;

const REGION_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct S3Bucket {
    builder: AmazonS3Builder,
    pub(super) client: AmazonS3,
    /// The region that the storage has named. It is followed once.
    named_region: Option<String>,
}

impl S3Bucket {
    pub(super) fn open(
        url: &Url,
        profile: Option<&str>,
        variables: &StorageVariables,
    ) -> object_store::Result<Self> {
        let read = |variable: &str, default: &str| {
            let path = variables.get(variable).map_or(default, String::as_str);
            let path = match path.strip_prefix("~/") {
                Some(path) => std::env::home_dir().unwrap_or_default().join(path),
                None => path.into(),
            };
            std::fs::read_to_string(path).unwrap_or_default()
        };
        let config = read("AWS_CONFIG_FILE", "~/.aws/config");
        let credentials = read("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials");
        let settings =
            AwsSettings::of(profile, variables, &config, &credentials).map_err(problem)?;
        let mut builder = AmazonS3Builder::new()
            .with_url(url.as_str())
            .with_retry(retries())
            .with_credentials(Arc::new(RenewedAwsKeys::new(settings.keys)))
            .with_http_connector(StorageConnector::default());
        for (name, value) in settings.options {
            // Ignore entries that the library does not know.
            if let Ok(key) = name.parse::<AmazonS3ConfigKey>() {
                builder = builder.with_config(key, value);
            }
        }
        let endpoint = builder.get_config_value(&AmazonS3ConfigKey::S3Endpoint);
        if is_plain(endpoint.or_else(|| builder.get_config_value(&AmazonS3ConfigKey::Endpoint))) {
            builder = builder.with_allow_http(true);
        }
        Ok(Self {
            client: builder.clone().build()?,
            builder,
            named_region: None,
        })
    }

    pub(super) async fn request(
        &self,
        key: &Path,
        version: Option<&ObjectVersion>,
    ) -> object_store::Result<ObjectRequest> {
        let options = signing_options(version);
        let signed = self
            .client
            .signed_url_opts(Method::GET, key, SIGNED_URL_LIFETIME, &options);
        signed.await.map(ObjectRequest::signed)
    }

    /// Takes the refusal of a `signed` URL. Returns whether a new signature would be for another
    /// region.
    pub(super) async fn follow_region(&mut self, signed: &Url, refusal: &RefusingResponse) -> bool {
        if self.named_region.is_none() && may_name_region(refusal.status) {
            let mut region = named_region(&refusal.headers, &refusal.start);
            if region.is_none() && refusal.status.is_redirection() {
                region = self.ask_region().await;
            }
            if !region.is_some_and(|region| self.move_to(region)) {
                return false;
            }
        }
        let scope = signed
            .query_pairs()
            .find(|(name, _)| name == "X-Amz-Credential");
        let both = self.named_region.as_ref().zip(scope);
        both.is_some_and(|(region, (_, scope))| !scope.contains(&format!("/{region}/")))
    }

    /// Every response to a `HEAD` of the bucket names its region.
    async fn ask_region(&self) -> Option<String> {
        let bucket = Path::default();
        let url = self
            .client
            .signed_url(Method::HEAD, &bucket, SIGNED_URL_LIFETIME)
            .await
            .ok()?;
        let client = reqwest::Client::builder()
            .timeout(REGION_TIMEOUT)
            .build()
            .ok()?;
        named_region(client.head(url).send().await.ok()?.headers(), &[])
    }

    /// Returns whether later requests go to this region, and earlier ones did not.
    pub(super) fn move_to(&mut self, region: String) -> bool {
        if self.named_region.is_some() {
            return false;
        }
        let Ok(client) = self.builder.clone().with_region(&region).build() else {
            return false;
        };
        (self.client, self.named_region) = (client, Some(region));
        true
    }
}

/// S3 answers 301 at the endpoint of another region, and 400 to a signature for another region.
pub(super) fn may_name_region(status: StatusCode) -> bool {
    matches!(
        status,
        StatusCode::MOVED_PERMANENTLY | StatusCode::BAD_REQUEST
    )
}

/// The bucket's region according to a response. It becomes part of a host's name.
pub(super) fn named_region(headers: &HeaderMap, body: &[u8]) -> Option<String> {
    let region = match headers.get("x-amz-bucket-region") {
        Some(region) => region.to_str().ok()?,
        None => {
            let (_, rest) = str::from_utf8(body).ok()?.split_once("<Region>")?;
            rest.split_once('<')?.0
        }
    };
    let is_label = region
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    (is_label && (1..64).contains(&region.len())).then(|| region.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_named_region_cannot_lead_to_another_domain() {
        let region = |body: &str| named_region(&HeaderMap::new(), body.as_bytes());
        let good = "<Error><Region>eu-west-1</Region></Error>";
        assert_eq!(region(good).as_deref(), Some("eu-west-1"));
        assert_eq!(region("<Region>other.example/</Region>"), None);
        darner_mutate::each_text("bucket-regions", &[good], |body| {
            assert!(region(body).is_none_or(|region| !region.contains(['.', '/', '@'])));
        });
    }
}
