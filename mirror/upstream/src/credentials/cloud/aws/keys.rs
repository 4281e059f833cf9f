//! The keys of this process, from the first source that the environment names: keys in the environment itself, the pod's
//! role (IRSA), a container's credential service (ECS, EKS Pod Identity), else the instance's role. A source that fails
//! is an error, because the next one would be another identity.

use std::path::Path;

use darner_service::cloud::CloudVariables;
use darner_service::secret::Secret;
use http::header::{AUTHORIZATION, CONTENT_LENGTH};
use object_store::aws::AwsCredential;
use serde::Deserialize;

use super::super::request::{IdentityClients, ask, json, xml_text};
use super::endpoints::AwsEndpoints;

const ECS_SERVICE: &str = "http://169.254.170.2";
const METADATA: &str = "the instance metadata service";
const CONTAINER: &str = "the container's credential service";
const HOP_LIMIT: &str = "a pod without the host's network, such as a seed, reaches it only if the instance's hop limit \
    is at least 2; else give the pod a role with IRSA or EKS Pod Identity";

/// It has no `Debug`, so that the keys cannot be logged.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RoleKeysReply {
    access_key_id: String,
    secret_access_key: String,
    token: Option<String>,
}

pub(super) async fn find(
    clients: &IdentityClients,
    variables: &CloudVariables,
    endpoints: &AwsEndpoints,
) -> Result<AwsCredential, String> {
    let variable = |name| variables.get(name).map(str::to_owned);
    match (
        variable("AWS_ACCESS_KEY_ID"),
        variable("AWS_SECRET_ACCESS_KEY"),
    ) {
        (Some(key_id), Some(secret_key)) => {
            let token = variable("AWS_SESSION_TOKEN");
            return Ok(AwsCredential {
                key_id,
                secret_key,
                token,
            });
        }
        (None, None) => {}
        _ => {
            return Err(
                "set both AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or neither".to_owned(),
            );
        }
    }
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

/// The token in the file that `variable` names. The kubelet replaces the file before its token expires.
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
) -> Result<AwsCredential, String> {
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

pub(in super::super) fn of_sts_reply(reply: &[u8]) -> Option<AwsCredential> {
    let text = |name| xml_text(reply, name).map(str::to_owned);
    Some(AwsCredential {
        key_id: text("AccessKeyId")?,
        secret_key: text("SecretAccessKey")?,
        token: text("SessionToken"),
    })
}

async fn of_container(
    clients: &IdentityClients,
    variables: &CloudVariables,
    url: &str,
) -> Result<AwsCredential, String> {
    let token = token_in(variables, "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE")?;
    let token = token.as_ref().map(Secret::reveal);
    let mut request = clients.direct.get(url);
    if let Some(token) = token.or_else(|| variables.get("AWS_CONTAINER_AUTHORIZATION_TOKEN")) {
        request = request.header(AUTHORIZATION, token);
    }
    Ok(json::<RoleKeysReply>(CONTAINER, &ask(CONTAINER, request).await?)?.into())
}

/// By version 2 of the service.
async fn of_instance(clients: &IdentityClients, service: &str) -> Result<AwsCredential, String> {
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
    Ok(json::<RoleKeysReply>(METADATA, &keys)?.into())
}

impl From<RoleKeysReply> for AwsCredential {
    fn from(reply: RoleKeysReply) -> Self {
        Self {
            key_id: reply.access_key_id,
            secret_key: reply.secret_access_key,
            token: reply.token,
        }
    }
}
