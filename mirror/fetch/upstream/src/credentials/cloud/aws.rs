//! ECR issues a password for a signed call of `GetAuthorizationToken`.

mod endpoints;
pub(super) mod keys;

use std::path::Path;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use darner_service::clock::unix_time;
use darner_service::pem;
use darner_service::secret::Secret;
use darner_service_settings::cloud::{CloudVariables, EcrRegistry};
use http::Request;
use http::header::CONTENT_TYPE;
use object_store::aws::{AwsAuthorizer, AwsCredential};
use reqwest::Certificate;
use serde::Deserialize;
use url::Url;

use super::CloudLogin;
use super::request::{IdentityClients, ask, json};
use endpoints::AwsEndpoints;

const SERVICE: &str = "ECR's API";
const OPERATION: &str = "AmazonEC2ContainerRegistry_V20150921.GetAuthorizationToken";
const CANNOT_SIGN: &str = "the keys of AWS cannot sign a request";
const NO_PARAMETERS: &str = "{}";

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
    let endpoints = AwsEndpoints::new(variables, ecr)?;
    let keys = keys::find(clients, variables, &endpoints).await;
    let keys = keys.map_err(|why| format!("AWS has no keys for this pod or machine: {why}"))?;
    let signed = signed(&endpoints.ecr, &keys.into_credential()?, &ecr.region);
    let signed = signed.ok_or(CANNOT_SIGN)?;
    let request = clients.public.post(endpoints.ecr).headers(signed);
    let reply = ask(SERVICE, request.body(NO_PARAMETERS)).await?;
    let login = json::<EcrTokenReply>(SERVICE, &reply)?.login(unix_time());
    login.ok_or_else(|| format!("{SERVICE} sent no password"))
}

/// The certificate authorities in `AWS_CA_BUNDLE`; `None` for the system's.
pub(super) fn authorities(variables: &CloudVariables) -> Result<Option<Vec<Certificate>>, String> {
    let Some(path) = variables.get("AWS_CA_BUNDLE") else {
        return Ok(None);
    };
    let text = pem::read(Path::new(path)).map_err(|error| format!("AWS_CA_BUNDLE {error}"))?;
    match Certificate::from_pem_bundle(text.as_bytes()) {
        Ok(certificates) if !certificates.is_empty() => Ok(Some(certificates)),
        _ => Err("AWS_CA_BUNDLE has no certificates in PEM".to_owned()),
    }
}

/// The headers of the signed call.
fn signed(url: &Url, keys: &AwsCredential, region: &str) -> Option<http::HeaderMap> {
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
