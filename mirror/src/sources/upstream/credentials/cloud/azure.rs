//! ACR exchanges an access token of Microsoft Entra ID for a refresh token, which it takes as a password. The access token
//! is that of the pod under Workload ID, else that of the machine's managed identity.
//!
//! The storage library has both sources, but only for the audience of Azure Storage.

use std::path::Path;
use std::time::Duration;

use darner_service::cloud::CloudVariables;
use darner_service::secret::Secret;
use darner_service::telemetry::with_causes;
use http::header::CONTENT_TYPE;
use reqwest::RequestBuilder;
use serde::Deserialize;
use url::form_urlencoded::Serializer;

use super::{CloudLogin, IdentityClients, ask, read};
use crate::sources::upstream::metrics::UpstreamRequestKind;
use crate::sources::upstream::transport::RegistryTransport;

/// A token for this audience opens registries and nothing else.
const AUDIENCE: &str = "https://containerregistry.azure.net";
const AUTHORITY: &str = "https://login.microsoftonline.com";
const METADATA_SERVICE: &str = "http://169.254.169.254";
const ASSERTION_TYPE: &str = "urn:ietf:params:oauth:client-assertion-type:jwt-bearer";
/// Tells the registry that the password is a refresh token.
const USERNAME: &str = "00000000-0000-0000-0000-000000000000";
/// The response names none; ACR's documentation says three hours.
const REFRESH_TOKEN_LIFE: Duration = Duration::from_secs(3 * 3600);

/// The replies have no `Debug`, so that their tokens cannot be logged.
#[derive(Deserialize)]
struct EntraTokenReply {
    access_token: String,
}

#[derive(Deserialize)]
struct AcrExchangeReply {
    refresh_token: String,
}

pub(super) async fn login(
    clients: &IdentityClients,
    variables: &CloudVariables,
    transport: &RegistryTransport,
    host: &str,
) -> Result<CloudLogin, String> {
    let EntraTokenReply { access_token } = match variables.get("AZURE_FEDERATED_TOKEN_FILE") {
        Some(file) => ask("Entra ID", of_workload(clients, variables, file)?).await?,
        None => ask("Azure's metadata service", of_machine(clients, variables)).await?,
    };
    let mut fields = vec![
        ("grant_type", "access_token"),
        ("service", host),
        ("access_token", access_token.as_str()),
    ];
    fields.extend(variables.get("AZURE_TENANT_ID").map(|id| ("tenant", id)));
    let mut url = transport.origin.ping();
    url.set_path("/oauth2/exchange");
    let request = with_form(clients.public.post(url), &fields).build();
    let request = request.map_err(|_| "the registry's url has no token exchange")?;
    // The registry's own client has its certificate authorities and its address guard.
    let response = transport.exchange(request, (UpstreamRequestKind::Token, None));
    let response = response.await;
    let response = response.map_err(|fault| format!("the registry {}", with_causes(&fault)))?;
    let reply: AcrExchangeReply = read("the registry's token exchange", response).await?;
    Ok(CloudLogin {
        username: USERNAME.to_owned(),
        password: Secret::new(reply.refresh_token),
        life: REFRESH_TOKEN_LIFE,
    })
}

/// The request for a token of the application that trusts this pod's service account.
fn of_workload(
    clients: &IdentityClients,
    variables: &CloudVariables,
    file: &str,
) -> Result<RequestBuilder, String> {
    let required = |name: &str| {
        let missing = || format!("{name} is missing, though AZURE_FEDERATED_TOKEN_FILE is set");
        variables.get(name).ok_or_else(missing)
    };
    let (tenant, client) = (required("AZURE_TENANT_ID")?, required("AZURE_CLIENT_ID")?);
    // The kubelet replaces the file before its token expires.
    let assertion = Secret::read(Path::new(file));
    let assertion = assertion.map_err(|error| format!("AZURE_FEDERATED_TOKEN_FILE {error}"))?;
    let authority = variables.get("AZURE_AUTHORITY_HOST").unwrap_or(AUTHORITY);
    let url = format!(
        "{}/{tenant}/oauth2/v2.0/token",
        authority.trim_end_matches('/')
    );
    let scope = format!("{AUDIENCE}/.default");
    let fields = [
        ("grant_type", "client_credentials"),
        ("client_id", client),
        ("scope", &scope),
        ("client_assertion_type", ASSERTION_TYPE),
        ("client_assertion", assertion.reveal()),
    ];
    Ok(with_form(clients.public.post(url), &fields))
}

/// The request for a token of the machine's identity. A machine with several needs `AZURE_CLIENT_ID`.
fn of_machine(clients: &IdentityClients, variables: &CloudVariables) -> RequestBuilder {
    let service = variables.get("AZURE_POD_IDENTITY_AUTHORITY_HOST");
    let service = service.unwrap_or(METADATA_SERVICE).trim_end_matches('/');
    let mut fields = vec![("api-version", "2018-02-01"), ("resource", AUDIENCE)];
    fields.extend(variables.get("AZURE_CLIENT_ID").map(|id| ("client_id", id)));
    let url = format!(
        "{service}/metadata/identity/oauth2/token?{}",
        encoded(&fields)
    );
    clients.direct.get(url).header("metadata", "true")
}

fn with_form(request: RequestBuilder, fields: &[(&str, &str)]) -> RequestBuilder {
    let request = request.header(CONTENT_TYPE, "application/x-www-form-urlencoded");
    request.body(encoded(fields))
}

fn encoded(fields: &[(&str, &str)]) -> String {
    Serializer::new(String::new()).extend_pairs(fields).finish()
}
