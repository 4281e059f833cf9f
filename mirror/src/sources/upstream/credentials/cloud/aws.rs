//! ECR issues a password for a signed call of `GetAuthorizationToken`. The storage library finds the keys and signs: keys
//! in the environment, else the pod's role (IRSA, ECS, EKS Pod Identity), else the instance's.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use darner_service::clock::unix_time;
use darner_service::cloud::{CloudVariables, EcrRegistry};
use darner_service::secret::Secret;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Request};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, AwsAuthorizer, AwsCredential};
use object_store::client::{HttpClient, HttpConnector};
use object_store::{ClientConfigKey, ClientOptions, RetryConfig};
use serde::Deserialize;
use url::Url;

use super::{CloudLogin, IdentityClients, ask};

const OPERATION: &str = "AmazonEC2ContainerRegistry_V20150921.GetAuthorizationToken";
const NO_PARAMETERS: &str = "{}";
/// The library's messages end with the body of a response.
const MAX_MESSAGE: usize = 400;
/// The variables of the AWS SDKs that choose among the sources of keys.
const VARIABLES: [(&str, AmazonS3ConfigKey); 11] = [
    ("AWS_ACCESS_KEY_ID", AmazonS3ConfigKey::AccessKeyId),
    ("AWS_SECRET_ACCESS_KEY", AmazonS3ConfigKey::SecretAccessKey),
    ("AWS_SESSION_TOKEN", AmazonS3ConfigKey::Token),
    (
        "AWS_WEB_IDENTITY_TOKEN_FILE",
        AmazonS3ConfigKey::WebIdentityTokenFile,
    ),
    ("AWS_ROLE_ARN", AmazonS3ConfigKey::RoleArn),
    ("AWS_ROLE_SESSION_NAME", AmazonS3ConfigKey::RoleSessionName),
    ("AWS_ENDPOINT_URL_STS", AmazonS3ConfigKey::StsEndpoint),
    (
        "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
        AmazonS3ConfigKey::ContainerCredentialsRelativeUri,
    ),
    (
        "AWS_CONTAINER_CREDENTIALS_FULL_URI",
        AmazonS3ConfigKey::ContainerCredentialsFullUri,
    ),
    (
        "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
        AmazonS3ConfigKey::ContainerAuthorizationTokenFile,
    ),
    (
        "AWS_EC2_METADATA_SERVICE_ENDPOINT",
        AmazonS3ConfigKey::MetadataEndpoint,
    ),
];

/// It has no `Debug`, so that the password cannot be logged.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct EcrTokenReply {
    authorization_data: Vec<EcrAuthorization>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct EcrAuthorization {
    /// `user:password` in base64.
    authorization_token: String,
    /// Unix time in seconds.
    expires_at: f64,
}

pub(super) async fn login(
    clients: &IdentityClients,
    variables: &CloudVariables,
    ecr: &EcrRegistry,
) -> Result<CloudLogin, String> {
    let keys = keys(clients, variables, ecr).await.map_err(|error| {
        let message = error.to_string().replace(char::is_control, " ");
        let message = &message[..message.floor_char_boundary(MAX_MESSAGE)];
        format!("AWS has no keys for this pod or machine: {message}")
    })?;
    let url = variables.get("AWS_ENDPOINT_URL_ECR");
    let url = url.map_or_else(|| format!("https://{}", ecr.api_host), str::to_owned);
    let url = Url::parse(&url).map_err(|_| "AWS_ENDPOINT_URL_ECR is not a URL")?;
    let signed = signed(&url, &keys, &ecr.region).ok_or("the keys of AWS cannot sign a request")?;
    let request = clients.public.post(url).headers(signed).body(NO_PARAMETERS);
    let reply: EcrTokenReply = ask("ECR's API", request).await?;
    let login = reply.login(unix_time());
    login.ok_or_else(|| "ECR's API sent no password".to_owned())
}

async fn keys(
    clients: &IdentityClients,
    variables: &CloudVariables,
    ecr: &EcrRegistry,
) -> object_store::Result<Arc<AwsCredential>> {
    // A private network has an endpoint of STS in its own region only.
    let region = variables.get("AWS_REGION").unwrap_or(&ecr.region);
    let sts = format!("https://sts.{region}.{}", ecr.partition);
    let retry = RetryConfig {
        max_retries: 1,
        ..RetryConfig::default()
    };
    // The library finds keys only for a bucket's client. No bucket is contacted.
    let mut builder = AmazonS3Builder::new()
        .with_bucket_name("none")
        .with_config(AmazonS3ConfigKey::StsEndpoint, sts)
        .with_retry(retry)
        .with_http_connector(clients.clone());
    for (name, key) in VARIABLES {
        if let Some(value) = variables.get(name) {
            builder = builder.with_config(key, without_end_slash(key, value));
        }
    }
    builder.build()?.credentials().get_credential().await
}

/// The library appends a path to the address of the metadata service.
fn without_end_slash(key: AmazonS3ConfigKey, value: &str) -> &str {
    match key {
        AmazonS3ConfigKey::MetadataEndpoint => value.trim_end_matches('/'),
        _ => value,
    }
}

/// The headers of the signed call.
fn signed(url: &Url, keys: &AwsCredential, region: &str) -> Option<http::HeaderMap> {
    // The library panics on text that does not fit into a header.
    for text in keys.token.iter().chain([&keys.key_id]) {
        HeaderValue::from_str(text).ok()?;
    }
    let mut request = Request::post(url.as_str())
        .header(CONTENT_TYPE, "application/x-amz-json-1.1")
        .header("x-amz-target", OPERATION)
        .body(NO_PARAMETERS.to_owned().into())
        .ok()?;
    let signer = AwsAuthorizer::new(keys, "ecr", region);
    signer.try_authorize(&mut request, None).ok()?;
    Some(request.into_parts().0.headers)
}

impl EcrTokenReply {
    /// `now` is Unix time.
    pub(super) fn login(&self, now: Duration) -> Option<CloudLogin> {
        let authorization = self.authorization_data.first()?;
        let decoded = STANDARD.decode(&authorization.authorization_token).ok()?;
        let decoded = String::from_utf8(decoded).ok()?;
        let (username, password) = decoded.split_once(':')?;
        let expires = Duration::try_from_secs_f64(authorization.expires_at).ok()?;
        Some(CloudLogin {
            username: username.to_owned(),
            password: Secret::new(password),
            life: expires.saturating_sub(now),
        })
    }
}

impl HttpConnector for IdentityClients {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        // The library allows plain HTTP exactly for the services on the machine's own link.
        let allows_http = options.get_config_value(&ClientConfigKey::AllowHttp);
        Ok(HttpClient::new(match allows_http.as_deref() {
            Some("true") => self.direct.clone(),
            _ => self.public.clone(),
        }))
    }
}
