//! The keys of this process, from the first source that the environment names: keys in the
//! environment itself, the pod's role (IRSA), a container's credential service (ECS, EKS Pod
//! Identity), else the instance's role. A source that fails is an error, because the next one would
//! be another identity.

use std::path::Path;
use std::time::{Duration, SystemTime};

use darner_service::secret::Secret;
use darner_service_settings::cloud::CloudVariables;
use http::HeaderValue;
use http::header::{AUTHORIZATION, CONTENT_LENGTH};
use object_store::aws::AwsCredential;
use serde::Deserialize;

use super::super::request::{IdentityClients, ask, json, xml_text};
use super::endpoints::AwsEndpoints;
use super::{CANNOT_SIGN, authorities};

const ECS_SERVICE: &str = "http://169.254.170.2";
const METADATA: &str = "the instance metadata service";
const CONTAINER: &str = "the container's credential service";
const HOP_LIMIT: &str = "a pod without the host's network, such as a seed, reaches it only if the instance's hop limit \
    is at least 2; else give the pod a role with IRSA or EKS Pod Identity";
/// For keys that state no expiry.
const UNSTATED_LIFETIME: Duration = Duration::from_secs(30 * 60);

/// In the JSON of AWS's credential services and of `credential_process`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
#[expect(missing_debug_implementations, reason = "the keys must not be logged")]
pub struct AwsKeys {
    access_key_id: String,
    secret_access_key: String,
    #[serde(alias = "Token")]
    session_token: Option<String>,
    expiration: Option<String>,
}

impl AwsKeys {
    /// The keys for a command. A mirror keeps its HTTP clients, and takes the region from its
    /// registry.
    pub async fn of_user(variables: &CloudVariables) -> Result<Self, String> {
        if let Some(keys) = in_environment(variables)? {
            return Ok(keys);
        }
        let clients = IdentityClients::new(authorities(variables)?)?;
        Box::pin(of_role(
            &clients,
            variables,
            &AwsEndpoints::of_user(variables)?,
        ))
        .await
    }

    /// When half of the keys' remaining time has passed. A signed URL expires with its keys.
    pub fn renewal(&self, now: SystemTime) -> SystemTime {
        let end = self
            .expiration
            .as_ref()
            .map(|end| end.replace("+00:00", "Z"));
        let end = end.and_then(|end| humantime::parse_rfc3339(&end).ok());
        let left = end.map_or(UNSTATED_LIFETIME, |end| {
            end.duration_since(now).unwrap_or_default()
        });
        now + left / 2
    }

    pub fn into_credential(self) -> Result<AwsCredential, String> {
        // The library panics on text that does not fit into a header.
        let is_unfit = |text: &str| HeaderValue::from_str(text).is_err();
        if is_unfit(&self.access_key_id) || self.session_token.as_deref().is_some_and(is_unfit) {
            return Err(CANNOT_SIGN.to_owned());
        }
        Ok(AwsCredential {
            key_id: self.access_key_id,
            secret_key: self.secret_access_key,
            token: self.session_token,
        })
    }
}

pub(super) async fn find(
    clients: &IdentityClients,
    variables: &CloudVariables,
    endpoints: &AwsEndpoints,
) -> Result<AwsKeys, String> {
    match in_environment(variables)? {
        Some(keys) => Ok(keys),
        None => of_role(clients, variables, endpoints).await,
    }
}

fn in_environment(variables: &CloudVariables) -> Result<Option<AwsKeys>, String> {
    let variable = |name| variables.get(name).map(str::to_owned);
    match (
        variable("AWS_ACCESS_KEY_ID"),
        variable("AWS_SECRET_ACCESS_KEY"),
    ) {
        (Some(access_key_id), Some(secret_access_key)) => Ok(Some(AwsKeys {
            access_key_id,
            secret_access_key,
            session_token: variable("AWS_SESSION_TOKEN"),
            expiration: None,
        })),
        (None, None) => Ok(None),
        _ => Err("set both AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or neither".to_owned()),
    }
}

async fn of_role(
    clients: &IdentityClients,
    variables: &CloudVariables,
    endpoints: &AwsEndpoints,
) -> Result<AwsKeys, String> {
    let variable = |name| variables.get(name).map(str::to_owned);
    if let Some(token) = token_in(variables, "AWS_WEB_IDENTITY_TOKEN_FILE")? {
        return of_pod(clients, variables, endpoints, &token).await;
    }
    let relative = variable("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI");
    let url = relative.map(|path| format!("{ECS_SERVICE}{path}"));
    if let Some(url) = url.or_else(|| variable("AWS_CONTAINER_CREDENTIALS_FULL_URI")) {
        return of_container(clients, variables, &url).await;
    }
    match &endpoints.metadata {
        Some(service) => of_instance(clients, service).await,
        None => Err(
            "the environment has neither keys nor a role, and AWS_EC2_METADATA_DISABLED is set"
                .to_owned(),
        ),
    }
}

/// The token in the file that `variable` names. The kubelet replaces the file before its token
/// expires.
fn token_in(variables: &CloudVariables, variable: &str) -> Result<Option<Secret>, String> {
    let token = variables
        .get(variable)
        .map(|path| Secret::read(Path::new(path)));
    token
        .transpose()
        .map_err(|error| format!("{variable} {error}"))
}

async fn of_pod(
    clients: &IdentityClients,
    variables: &CloudVariables,
    endpoints: &AwsEndpoints,
    token: &Secret,
) -> Result<AwsKeys, String> {
    let role = variables.get("AWS_ROLE_ARN");
    let role = role.ok_or("AWS_ROLE_ARN is missing, though AWS_WEB_IDENTITY_TOKEN_FILE is set")?;
    let session = variables.get("AWS_ROLE_SESSION_NAME");
    let mut url = endpoints.sts.clone();
    url.query_pairs_mut().extend_pairs([
        ("Action", "AssumeRoleWithWebIdentity"),
        ("Version", "2011-06-15"),
        ("RoleArn", role),
        // A role's trust policy may name the session.
        ("RoleSessionName", session.unwrap_or("WebIdentitySession")),
        ("WebIdentityToken", token.reveal()),
    ]);
    let reply = ask("STS", clients.public.post(url).header(CONTENT_LENGTH, 0)).await?;
    of_sts_reply(&reply).ok_or_else(|| "STS sent no keys".to_owned())
}

pub(in super::super) fn of_sts_reply(reply: &[u8]) -> Option<AwsKeys> {
    let text = |name| xml_text(reply, name).map(str::to_owned);
    Some(AwsKeys {
        access_key_id: text("AccessKeyId")?,
        secret_access_key: text("SecretAccessKey")?,
        session_token: text("SessionToken"),
        expiration: text("Expiration"),
    })
}

async fn of_container(
    clients: &IdentityClients,
    variables: &CloudVariables,
    url: &str,
) -> Result<AwsKeys, String> {
    let token = token_in(variables, "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE")?;
    let token = token.as_ref().map(Secret::reveal);
    let mut request = clients.direct.get(url);
    if let Some(token) = token.or_else(|| variables.get("AWS_CONTAINER_AUTHORIZATION_TOKEN")) {
        request = request.header(AUTHORIZATION, token);
    }
    json(CONTAINER, &ask(CONTAINER, request).await?)
}

/// By version 2 of the service.
async fn of_instance(clients: &IdentityClients, service: &str) -> Result<AwsKeys, String> {
    let request = clients.direct.put(format!("{service}/latest/api/token"));
    let request = request.header("x-aws-ec2-metadata-token-ttl-seconds", 600);
    let session = ask(METADATA, request.header(CONTENT_LENGTH, 0)).await;
    // The hop limit applies to the response to this request alone.
    let session = session.map_err(|failure| match failure.status {
        Some(_) => failure.message,
        None => format!("{}; {HOP_LIMIT}", failure.message),
    })?;
    let get = |role: &str| {
        let url = format!("{service}/latest/meta-data/iam/security-credentials/{role}");
        let request = clients.direct.get(url);
        ask(
            METADATA,
            request.header("x-aws-ec2-metadata-token", &session[..]),
        )
    };
    let role = get("").await.map_err(|failure| match failure.status {
        Some(http::StatusCode::NOT_FOUND) => "the instance has no role".to_owned(),
        _ => failure.message,
    })?;
    let keys = get(String::from_utf8_lossy(&role).trim()).await?;
    json(METADATA, &keys)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_of_each_source_are_renewed_before_they_expire() {
        let process = br#"{"Version":1,"AccessKeyId":"A","SecretAccessKey":"B","Expiration":"1970-01-01T02:00:00+00:00"}"#;
        let sts = b"<AccessKeyId>A</AccessKeyId><SecretAccessKey>B</SecretAccessKey><Expiration>1970-01-01T02:00:00.000Z</Expiration>";
        let hour = |hours: u64| SystemTime::UNIX_EPOCH + Duration::from_secs(hours * 3600);
        for keys in [json("", process).unwrap(), of_sts_reply(sts).unwrap()] {
            let renewals = [0, 3].map(|now| keys.renewal(hour(now)));
            assert_eq!(renewals, [hour(1), hour(3)]);
        }
    }
}
