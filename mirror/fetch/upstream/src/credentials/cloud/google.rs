//! Artifact Registry takes an access token as a password. The metadata server issues it: for the
//! pod under Workload Identity Federation for GKE, else for the machine's service account.

use std::time::Duration;

use darner_service::secret::Secret;
use darner_service_settings::cloud::CloudVariables;
use serde::Deserialize;

use super::CloudLogin;
use super::request::{IdentityClients, ask, json};

const SERVICE: &str = "Google's metadata server";
const METADATA_HOST: &str = "169.254.169.254";
const TOKEN_PATH: &str = "/computeMetadata/v1/instance/service-accounts/default/token";
const USERNAME: &str = "oauth2accesstoken";

/// It has no `Debug`, so that the token cannot be logged.
#[derive(Deserialize)]
struct GoogleTokenReply {
    access_token: String,
    expires_in: u64,
}

pub(super) async fn login(
    clients: &IdentityClients,
    variables: &CloudVariables,
) -> Result<CloudLogin, String> {
    let host = variables.get("GCE_METADATA_HOST").unwrap_or(METADATA_HOST);
    let request = clients.direct.get(format!("http://{host}{TOKEN_PATH}"));
    let request = request.header("metadata-flavor", "Google");
    let reply: GoogleTokenReply = json(SERVICE, &ask(SERVICE, request).await?)?;
    Ok(CloudLogin {
        username: USERNAME.to_owned(),
        password: Secret::new(reply.access_token),
        life: Duration::from_secs(reply.expires_in),
    })
}
