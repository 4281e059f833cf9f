//! ACR exchanges an access token of Microsoft Entra ID for a refresh token, which it takes as a
//! password. The access token is that of the pod under Workload ID, else that of the machine's
//! managed identity.
//!
//! The storage library has both sources, but only for the audience of Azure Storage.

use std::path::Path;
use std::time::Duration;

use darner_service::secret::Secret;
use darner_service::telemetry::with_causes;
use darner_service_settings::cloud::CloudVariables;
use http::StatusCode;
use http::header::CONTENT_TYPE;
use reqwest::RequestBuilder;
use serde::Deserialize;
use tokio::time::timeout;
use url::form_urlencoded::Serializer;

use super::CloudLogin;
use super::request::{IdentityClients, IdentityFailure, ask, json, read, retried, send};
use crate::error::UpstreamFault;
use crate::metrics::UpstreamRequestKind;
use crate::transport::RegistryTransport;

/// A token for this audience opens registries and nothing else.
const AUDIENCE: &str = "https://containerregistry.azure.net";
const AUTHORITY: &str = "https://login.microsoftonline.com";
const METADATA_SERVICE: &str = "http://169.254.169.254";
const ASSERTION_TYPE: &str = "urn:ietf:params:oauth:client-assertion-type:jwt-bearer";
/// Tells the registry that the password is a refresh token.
const USERNAME: &str = "00000000-0000-0000-0000-000000000000";
/// The response names none; ACR's documentation says three hours.
const REFRESH_TOKEN_LIFE: Duration = Duration::from_secs(3 * 3600);
/// Azure's credential provider for the kubelet waits as long.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(60);
const ENTRA: &str = "Entra ID";
const METADATA: &str = "Azure's metadata service";
const EXCHANGE: &str = "the registry's token exchange";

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
        Some(file) => json(
            ENTRA,
            &ask(ENTRA, of_workload(clients, variables, file)?).await?,
        )?,
        None => json(METADATA, &ask_metadata_service(clients, variables).await?)?,
    };
    let mut fields = vec![
        ("grant_type", "access_token"),
        ("service", host),
        ("access_token", access_token.as_str()),
    ];
    fields.extend(variables.get("AZURE_TENANT_ID").map(|id| ("tenant", id)));
    let mut url = transport.origin.ping();
    url.set_path("/oauth2/exchange");
    let request = || with_form(clients.public.post(url.clone()), &fields);
    let reply = retried(|| exchange(transport, request())).await?;
    let reply: AcrExchangeReply = json(EXCHANGE, &reply)?;
    Ok(CloudLogin {
        username: USERNAME.to_owned(),
        password: Secret::new(reply.refresh_token),
        life: REFRESH_TOKEN_LIFE,
    })
}

/// One attempt, with the registry's own client: that has its certificate authorities and its
/// address guard.
async fn exchange(
    transport: &RegistryTransport,
    request: RequestBuilder,
) -> Result<Vec<u8>, IdentityFailure> {
    let failure = |fault: UpstreamFault| IdentityFailure {
        message: format!("the registry {}", with_causes(&fault)),
        status: None,
        is_transient: fault.is_transient() || fault.is_limit(),
    };
    let request = request.build();
    let request =
        request.map_err(|_| failure(UpstreamFault::Setup("its url has no token exchange")))?;
    let attempt = async {
        let response = transport.exchange(request, (UpstreamRequestKind::Token, None));
        read(EXCHANGE, response.await.map_err(failure)?).await
    };
    let outcome = timeout(EXCHANGE_TIMEOUT, attempt).await;
    outcome.unwrap_or_else(|_| Err(failure(UpstreamFault::TimedOut(EXCHANGE_TIMEOUT))))
}

async fn ask_metadata_service(
    clients: &IdentityClients,
    variables: &CloudVariables,
) -> Result<Vec<u8>, String> {
    let request = of_machine(clients, variables);
    let attempt = || async {
        send(METADATA, &request).await.map_err(|mut failure| {
            // The service answers so while it is being updated.
            let updating = [Some(StatusCode::NOT_FOUND), Some(StatusCode::GONE)];
            failure.is_transient |= updating.contains(&failure.status);
            failure
        })
    };
    retried(attempt).await.map_err(|failure| {
        let remedy = match variables.get("AZURE_CLIENT_ID") {
            _ if failure.status != Some(StatusCode::BAD_REQUEST) => return failure.message,
            Some(_) => "check that AZURE_CLIENT_ID is the client ID of an identity of this machine",
            None => "this machine has no managed identity, or several: set AZURE_CLIENT_ID to the client ID of one, in AKS that of the kubelet's identity",
        };
        format!("{}; {remedy}", failure.message)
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

/// The request for a token of the machine's identity. A machine with several needs
/// `AZURE_CLIENT_ID`.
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
