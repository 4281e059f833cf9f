//! A container of Azure's blob storage. The account's key signs, or a delegation key that Azure
//! issues for an identity.

mod signing;

use std::sync::Arc;
use std::time::Duration;

use object_store::azure::{AzureConfigKey, AzureCredential, MicrosoftAzure, MicrosoftAzureBuilder};
use object_store::path::Path;
use object_store::signer::Signer as _;
use reqwest::{Method, Url};

use super::connection::StorageConnector;
use super::storage::{
    SIGNED_URL_LIFETIME, StorageVariables, is_plain, problem, retries, unsigned_url,
};
use super::{ObjectRequest, ObjectVersion};

/// For a longer signature the library requests a delegation key for each object.
const DELEGATED_LIFETIME: Duration = Duration::from_secs(2 * 3600);
/// Each setting's variable for the command `az`, and its field in a connection string.
const SETTINGS: [(AzureConfigKey, &str, &str); 4] = [
    (
        AzureConfigKey::AccountName,
        "AZURE_STORAGE_ACCOUNT",
        "AccountName",
    ),
    (AzureConfigKey::AccessKey, "AZURE_STORAGE_KEY", "AccountKey"),
    (
        AzureConfigKey::SasKey,
        "AZURE_STORAGE_SAS_TOKEN",
        "SharedAccessSignature",
    ),
    (
        AzureConfigKey::Endpoint,
        "AZURE_STORAGE_SERVICE_ENDPOINT",
        "BlobEndpoint",
    ),
];
const SAS_REMEDY: &str = "a shared access signature may open more than this object; set AZURE_STORAGE_KEY, use an \
    identity, or give the object's https:// URL with the signature";

pub(super) struct AzureContainer {
    pub(super) client: MicrosoftAzure,
    url: String,
    signing: Arc<signing::Signing>,
}

impl AzureContainer {
    pub(super) fn open(url: &Url, variables: &StorageVariables) -> object_store::Result<Self> {
        let variable = |name: &str| variables.get(name).map(String::as_str);
        let field = |name: &str| {
            let mut fields = variable("AZURE_STORAGE_CONNECTION_STRING")?.split(';');
            fields.find_map(|field| field.trim().strip_prefix(name)?.strip_prefix('='))
        };
        let mut builder = MicrosoftAzureBuilder::from_env().with_url(url.as_str());
        for (key, variable_name, field_name) in SETTINGS {
            if builder.get_config_value(&key).is_none()
                && let Some(value) = field(field_name).or_else(|| variable(variable_name))
            {
                builder = builder.with_config(key, value);
            }
        }
        let account = builder
            .get_config_value(&AzureConfigKey::AccountName)
            .unwrap_or_default();
        let host = url.host_str().unwrap_or_default();
        let at = |suffix: &str| format!("https://{account}.blob.{suffix}");
        let endpoint = builder.get_config_value(&AzureConfigKey::Endpoint);
        let endpoint = endpoint.or_else(|| field("EndpointSuffix").map(at));
        if let Some(endpoint) = &endpoint {
            builder = builder.with_endpoint(endpoint.clone());
        }
        if is_plain(endpoint.clone()) {
            builder = builder.with_allow_http(true);
        }
        // The name may be `az://container@account.blob.core.windows.net/key`.
        let (container, default_service) = match url.username() {
            "" => (host, at("core.windows.net")),
            container if account.is_empty() || host.starts_with(&format!("{account}.")) => (
                container,
                format!("https://{}", host.replacen(".dfs.", ".blob.", 1)),
            ),
            _ => {
                return Err(problem(format!(
                    "they are for the account {account}, not for {host}"
                )));
            }
        };
        let emulator = variable("AZURITE_BLOB_STORAGE_URL").map(|url| format!("{url}/{account}"));
        let service = endpoint.or(emulator).unwrap_or(default_service);
        let signing = Arc::new(signing::Signing::default());
        let builder = builder
            .with_retry(retries())
            .with_crypto_provider(signing.clone())
            .with_http_connector(StorageConnector::editing(signing::start_key_early));
        Ok(Self {
            client: builder.build()?,
            url: format!("{}/{container}", service.trim_end_matches('/')),
            signing,
        })
    }

    pub(super) async fn request(
        &mut self,
        key: &Path,
        version: Option<&ObjectVersion>,
    ) -> object_store::Result<ObjectRequest> {
        let lifetime = match &*self.client.credentials().get_credential().await? {
            AzureCredential::AccessKey(_) => SIGNED_URL_LIFETIME,
            AzureCredential::BearerToken(_) => DELEGATED_LIFETIME,
            AzureCredential::SASToken(pairs) => {
                let mut url = unsigned_url(&self.url, key, version)?;
                url.query_pairs_mut().extend_pairs(pairs);
                return Ok(ObjectRequest {
                    url,
                    bearer_token: None,
                    unsigned: Some(SAS_REMEDY.to_owned()),
                });
            }
        };
        self.signing.set_version(version);
        let mut url = self.client.signed_url(Method::GET, key, lifetime).await?;
        signing::correct_url(&mut url, version);
        Ok(ObjectRequest::signed(url))
    }
}
