//! Login with an identity provider: OpenID Connect's authorization code flow, with PKCE.
//!
//! A login must end in the browser that started it. A cookie of this site, the `state`, the `nonce`
//! and the code's verifier belong to one login. It is stored in the database, as the browser may
//! return to another manager, for a few minutes, and can be used once. [`provider`] requests the
//! identity token and the claims that it lacks, [`token`] verifies it, and
//! [`crate::users::external`] keeps the account. A user's role follows from its groups, and is
//! updated at every login.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use darner_api::name::Name;
use darner_api::users::UserRole;
use darner_service_settings::OidcSettings;
use sha2::{Digest as _, Sha256};

use crate::database::{DatabaseError, ManagerDatabase};
use crate::random;
use crate::time::now;
use crate::users::credentials::NewSession;
use crate::users::external::{self, ExternalUser, LoginOutcome, PendingLogin};

mod provider;
#[cfg(test)]
mod tests;
mod token;

pub use provider::ProviderError;
pub use token::TokenError;

use provider::Provider;
use token::{ExpectedClaims, IdTokenClaims};

/// The path that the provider redirects browsers to.
pub const CALLBACK: &str = "/oidc/callback";
/// Matches every user.
const ALL: &str = "*";

/// The login with an identity provider. Clones share it.
#[derive(Debug, Clone)]
pub struct OidcLogin {
    shared: Arc<OidcShared>,
}

#[derive(Debug)]
struct OidcShared {
    settings: OidcSettings,
    provider: Provider,
    database: ManagerDatabase,
}

#[derive(Debug)]
pub struct StartedLogin {
    /// The provider's URL to redirect the browser to.
    pub url: String,
    /// The value of the login cookie.
    pub browser: String,
}

/// The parameters of the browser's return.
#[derive(Debug)]
pub struct LoginCallback<'a> {
    /// The authorization code.
    pub code: &'a str,
    pub state: &'a str,
    /// The value of the login cookie.
    pub browser: &'a str,
}

#[derive(Debug, thiserror::Error)]
pub enum OidcError {
    /// The login was not started in this browser, or has expired or ended.
    #[error("this login was not started in this browser, or has expired: log in again")]
    Unknown,
    #[error(transparent)]
    Provider(#[from] ProviderError),
    #[error("the provider's token is not valid: {0}")]
    Token(#[from] TokenError),
    /// The token has no usable name.
    #[error(
        "the provider's claim {0} is missing or cannot be an account name: 1 to 64 letters, digits and ._@-"
    )]
    Name(String),
    /// None of the user's groups has access.
    #[error("{0} is in no group that has access")]
    NoRole(Name),
    /// Another account has the name.
    #[error("the name {0} belongs to another account: an administrator can remove that one")]
    Taken(Name),
    #[error("the database cannot be used")]
    Database(#[from] DatabaseError),
}

impl OidcLogin {
    /// Uses the provider in `settings`.
    ///
    /// # Errors
    /// The HTTP client cannot be created.
    pub fn new(settings: OidcSettings, database: ManagerDatabase) -> Result<Self, ProviderError> {
        let (issuer, client_id) = (settings.issuer.clone(), settings.client_id.clone());
        let provider = Provider::new(issuer, client_id, settings.client_secret.clone())?;
        Ok(Self {
            shared: Arc::new(OidcShared {
                settings,
                provider,
                database,
            }),
        })
    }

    /// Starts a login that returns to the page `to`.
    ///
    /// # Errors
    /// The provider or the database is unavailable.
    pub async fn begin(&self, to: &str) -> Result<StartedLogin, OidcError> {
        let OidcShared {
            settings,
            provider,
            database,
        } = &*self.shared;
        let mut url = provider.authorization_endpoint().await?;
        let browser = random::hexadecimal::<32>();
        let state = random::hexadecimal::<32>();
        let pending = PendingLogin {
            nonce: random::hexadecimal::<32>(),
            verifier: random::hexadecimal::<32>(),
            to: to.to_owned(),
        };
        let challenge = Sha256::digest(pending.verifier.as_bytes());
        url.query_pairs_mut()
            .append_pair("response_type", "code")
            .append_pair("client_id", &settings.client_id)
            .append_pair("redirect_uri", &self.callback())
            .append_pair("scope", &settings.scopes.join(" "))
            .append_pair("state", &state)
            .append_pair("nonce", &pending.nonce)
            .append_pair("code_challenge", &URL_SAFE_NO_PAD.encode(challenge))
            .append_pair("code_challenge_method", "S256");
        external::begin(database, &state, &browser, &pending).await?;
        Ok(StartedLogin {
            url: url.into(),
            browser,
        })
    }

    /// Completes a login; returns the session and the page to open.
    ///
    /// # Errors
    /// Why the login fails.
    pub async fn end(&self, params: &LoginCallback<'_>) -> Result<(NewSession, String), OidcError> {
        let OidcShared {
            provider, database, ..
        } = &*self.shared;
        let pending = external::end(database, params.state, params.browser).await?;
        let pending = pending.ok_or(OidcError::Unknown)?;
        let redirect = self.callback();
        let tokens = provider
            .redeem(params.code, &pending.verifier, &redirect)
            .await?;
        let nonce = &pending.nonce;
        let mut claims = self.verified_claims(&tokens.id_token, nonce).await?;
        // Some providers, such as Authelia and GitLab, tell groups and names only there.
        let settings = &self.shared.settings;
        let wanted = [&settings.name_claim, &settings.groups_claim];
        if !wanted.into_iter().all(|claim| claims.has(claim))
            && let Some(more) = provider.user_info(&tokens).await?
        {
            claims.complete(more)?;
        }
        let external_user = self.external_user(&claims)?;
        let Some(role) = external_user.role else {
            external::revoke_access(database, &external_user).await?;
            return Err(OidcError::NoRole(external_user.name));
        };
        match external::log_in(database, &external_user, role).await? {
            LoginOutcome::LoggedIn(session) => {
                tracing::info!(user = %external_user.name, role = role.as_str(), "logged in with OpenID Connect");
                Ok((session, pending.to))
            }
            LoginOutcome::NameTaken => Err(OidcError::Taken(external_user.name)),
        }
    }

    async fn verified_claims(&self, token: &str, nonce: &str) -> Result<IdTokenClaims, OidcError> {
        let OidcShared {
            settings, provider, ..
        } = &*self.shared;
        let expected = ExpectedClaims {
            issuer: &settings.issuer,
            client_id: &settings.client_id,
            nonce,
            now: now() / 1000,
        };
        let keys = provider.keys().await?;
        match token::verified(token, &keys, &expected) {
            // The provider may have a new signing key.
            Err(TokenError::UnknownKey) => {
                let keys = provider.newer_keys().await?;
                Ok(token::verified(token, &keys, &expected)?)
            }
            verified => Ok(verified?),
        }
    }

    fn external_user(&self, claims: &IdTokenClaims) -> Result<ExternalUser, OidcError> {
        let settings = &self.shared.settings;
        let claim = &settings.name_claim;
        let name = claims.text(claim).and_then(|name| name.parse().ok());
        let name = name.ok_or_else(|| OidcError::Name(claim.clone()))?;
        let groups = claims.names(&settings.groups_claim);
        let is_in = |lists: &[String]| {
            let mut lists = lists.iter();
            lists.any(|group| group == ALL || groups.contains(group))
        };
        let role = [
            (UserRole::Admin, &settings.admin_groups),
            (UserRole::Operator, &settings.operator_groups),
            (UserRole::Viewer, &settings.viewer_groups),
        ];
        let role = role.into_iter().find(|(_, groups)| is_in(groups));
        Ok(ExternalUser {
            subject: format!("{} {}", settings.issuer, claims.subject()),
            name,
            role: role.map(|(role, _)| role),
        })
    }

    fn callback(&self) -> String {
        format!("{}{CALLBACK}", self.shared.settings.public_url)
    }
}
