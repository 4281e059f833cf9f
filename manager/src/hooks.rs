//! Webhooks: when an image is pushed to a registry, it is loaded onto nodes before any client pulls
//! it.
//!
//! A webhook belongs to one registry, by the name that nodes use, and to some of its repositories.
//! Host names in a notification are not trusted, and pushes to other repositories create no job.
//! [`push`] parses notifications and [`secret`] authenticates them. For a secret that is sent as it
//! is, only a hash is stored; a signing secret is encrypted if there is a key (`[manager]
//! seal_key_file`). A repeated notification returns the same job.
//!
//! A notification may have 1 MiB, and is recognised as repeated among the last 1,000 jobs. One
//! without the secret gets 401, whether the webhook exists or not.

use std::sync::Arc;

use darner_api::name::Name;
use darner_api::triggers::{Hook, WebhookSettings};
use darner_proto::invalid::Invalid;
use darner_proto::name::{RegistryName, RepositoryName};
use darner_proto::pattern::is_like;
use http::HeaderMap;
use serde::Serialize;
use sha2::{Digest as _, Sha256};
use sqlx::Row as _;
use sqlx::any::AnyRow;

use crate::authority::seal::{Seal, SealError};
use crate::database::named::{ChangeOutcome, NamedChange, NamedTable};
use crate::database::statement::{JsonText, json_column, statement};
use crate::database::{DatabaseError, ManagerDatabase};
use crate::jobs::{IdempotencyKey, JobError, JobRequest, Jobs, MAX_IMAGES, Requester};
use crate::random;

pub mod push;
mod secret;
#[cfg(test)]
mod tests;

use push::Push;
use secret::StoredSecret;

const TABLE: NamedTable = NamedTable {
    name: "webhook",
    // More than there are registries.
    max_rows: 1000,
};
/// Maximum number of repositories of one webhook.
const MAX_REPOSITORIES: usize = 256;
/// Maximum size of a notification; GitHub's contain the description of the package.
pub const MAX_BODY: usize = 1 << 20;
/// Prefix of secrets, so that scanners for leaked secrets recognise them.
const PREFIX: &str = "darner_hook_";

/// The webhooks. Clones share them.
#[derive(Debug, Clone)]
pub struct Hooks {
    database: ManagerDatabase,
    jobs: Jobs,
    seal: Option<Arc<Seal>>,
}

/// The result of a notification.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(as = Received))]
pub struct NotificationResult {
    /// The jobs that it created, now or when it arrived before.
    pub jobs: Vec<String>,
    /// The number of pushes to other repositories.
    pub ignored: usize,
}

/// Why a notification creates no job.
#[derive(Debug, thiserror::Error)]
pub enum HookError {
    /// The secret is wrong, or there is no such webhook; the sender is not told which.
    #[error("there is no such webhook, or its secret is wrong")]
    Unauthenticated,
    #[error(transparent)]
    Invalid(#[from] Invalid),
    #[error(transparent)]
    Job(#[from] JobError),
    #[error("the database cannot be used")]
    Database(#[from] DatabaseError),
    #[error(
        "the webhook's secret cannot be decrypted: it was encrypted with another key; create the webhook again"
    )]
    Seal(#[source] SealError),
}

/// Validates the settings.
///
/// # Errors
/// A setting is invalid.
pub fn check_webhook(settings: &WebhookSettings) -> Result<(), Invalid> {
    settings.registry.parse::<RegistryName>()?;
    if settings.repositories.is_empty() || settings.repositories.len() > MAX_REPOSITORIES {
        let why = format!("are not 1 to {MAX_REPOSITORIES}");
        return Err(Invalid::new("repositories", why));
    }
    for pattern in &settings.repositories {
        let name = pattern.strip_suffix("/*").unwrap_or(pattern);
        if pattern != "*" && name.parse::<RepositoryName>().is_err() {
            let why = format!("{pattern:?} is no repository, and neither team/* nor *");
            return Err(Invalid::new("repositories", why));
        }
    }
    let any = format!("{}/a:b", settings.registry);
    JobRequest::of(&settings.plan(vec![any])).map(drop)
}

/// A pattern may begin with the registry, as the names of images do.
fn is_for(settings: &WebhookSettings, repository: &str) -> bool {
    let full = format!("{}/{repository}", settings.registry.to_ascii_lowercase());
    let mut patterns = settings.repositories.iter();
    patterns.any(|pattern| is_like(pattern, repository) || is_like(pattern, &full))
}

fn pushed_image(settings: &WebhookSettings, push: &Push) -> String {
    format!(
        "{}/{}{}",
        settings.registry, push.repository, push.reference
    )
}

impl Hooks {
    /// The webhooks in `database`, which create their jobs with `jobs`.
    pub fn new(database: ManagerDatabase, jobs: Jobs, seal: Option<Arc<Seal>>) -> Self {
        Self {
            database,
            jobs,
            seal,
        }
    }

    /// Lists at most `limit` webhooks by name, starting behind `after`.
    ///
    /// # Errors
    /// The database cannot be read.
    pub async fn list(&self, after: &str, limit: i64) -> Result<Vec<Hook>, DatabaseError> {
        TABLE.list(&self.database, after, limit, hook).await
    }

    /// Reads a webhook.
    ///
    /// # Errors
    /// The database cannot be read.
    pub async fn get(&self, name: &Name) -> Result<Option<Hook>, DatabaseError> {
        TABLE.get(&self.database, name, hook).await
    }

    /// Creates a webhook and returns its secret, which cannot be read again.
    ///
    /// # Errors
    /// The database fails, and nothing is changed.
    pub async fn create(
        &self,
        change: NamedChange<'_>,
        settings: &WebhookSettings,
    ) -> Result<(ChangeOutcome, String), HookError> {
        let secret = format!("{PREFIX}{}", random::hexadecimal::<32>());
        let StoredSecret(stored_secret) = StoredSecret::of(settings.kind, &secret);
        let seal = self
            .seal
            .as_ref()
            .filter(|_| StoredSecret::is_secret(settings.kind));
        let (stored_secret, sealed) = match seal {
            Some(seal) => {
                let associated_data = associated_data(change.name);
                (
                    seal.seal(&associated_data, &stored_secret)
                        .map_err(HookError::Seal)?,
                    1,
                )
            }
            None => (stored_secret, 0),
        };
        let sql = "INSERT INTO webhook (name, wiring, secret, sealed, version, made_by)
            VALUES ($1, $2, $3, $4, 1, $5)";
        let (name, wiring) = (change.name.as_str(), JsonText(settings));
        let insert = statement!(
            sql,
            name,
            wiring,
            stored_secret,
            i64::from(sealed),
            change.actor
        );
        let detail = settings.to_string();
        let outcome = TABLE.create(&self.database, change, (&detail).into(), insert);
        Ok((outcome.await?, secret))
    }

    /// Changes a webhook. Its secret stays, so its kind must too.
    ///
    /// # Errors
    /// The database fails, and nothing is changed.
    pub async fn change(
        &self,
        change: NamedChange<'_>,
        settings: &WebhookSettings,
    ) -> Result<ChangeOutcome, DatabaseError> {
        let sql = "UPDATE webhook SET wiring = $1 WHERE name = $2";
        let update = statement!(sql, JsonText(settings), change.name.as_str());
        let detail = settings.to_string();
        TABLE
            .change(&self.database, change, (&detail).into(), update)
            .await
    }

    /// Removes a webhook and keeps its jobs.
    ///
    /// # Errors
    /// The database fails, and nothing is changed.
    pub async fn remove(&self, change: NamedChange<'_>) -> Result<ChangeOutcome, DatabaseError> {
        TABLE.remove(&self.database, change).await
    }

    /// Handles a notification.
    ///
    /// # Errors
    /// It is not authenticated or invalid, or its jobs cannot be created.
    pub async fn receive(
        &self,
        name: &str,
        headers: &HeaderMap,
        body: &[u8],
    ) -> Result<NotificationResult, HookError> {
        let name: Name = name.parse().map_err(|_| HookError::Unauthenticated)?;
        let (hook, stored_secret) = self
            .stored_secret(&name)
            .await?
            .ok_or(HookError::Unauthenticated)?;
        let settings = &hook.settings;
        if !stored_secret.authenticates(settings.kind, headers, body) {
            return Err(HookError::Unauthenticated);
        }
        let pushes = push::parse_pushes(settings.kind, body)?;
        let all = pushes.len();
        let wanted = pushes
            .iter()
            .filter(|push| is_for(settings, &push.repository));
        let images: Vec<_> = wanted.map(|push| pushed_image(settings, push)).collect();
        let received = hex::encode(Sha256::digest(body));
        let mut jobs = Vec::new();
        for (part, images) in (0..).zip(images.chunks(MAX_IMAGES)) {
            let wanted = JobRequest::of(&settings.plan(images.to_vec()))?;
            let request = IdempotencyKey::of("webhook", &format!("{name} {received}"), part);
            let by = Requester {
                actor: &format!("webhook/{name}"),
                request: Some(&request),
                interactive: false,
            };
            jobs.push(self.jobs.create(wanted, by).await?.job().id);
        }
        let ignored = all - images.len();
        tracing::info!(%name, ?jobs, ignored, "received a push notification from a registry");
        Ok(NotificationResult { jobs, ignored })
    }

    async fn stored_secret(&self, name: &Name) -> Result<Option<(Hook, StoredSecret)>, HookError> {
        let read = TABLE.get(&self.database, name, |row| {
            let stored_secret: Vec<u8> = row.try_get("secret")?;
            let sealed: i64 = row.try_get("sealed")?;
            Ok((hook(row)?, stored_secret, sealed == 1))
        });
        let Some((hook, stored_secret, sealed)) = read.await? else {
            return Ok(None);
        };
        let stored_secret = match (sealed, &self.seal) {
            (false, _) => stored_secret,
            (true, None) => return Err(HookError::Seal(SealError::Sealed)),
            (true, Some(seal)) => seal
                .open(&associated_data(name), &stored_secret)
                .map_err(HookError::Seal)?,
        };
        Ok(Some((hook, StoredSecret(stored_secret))))
    }
}

/// The associated data that an encrypted secret is bound to.
fn associated_data(name: &Name) -> String {
    format!("webhook {name}")
}

fn hook(row: &AnyRow) -> Result<Hook, sqlx::Error> {
    Ok(Hook {
        name: row.try_get("name")?,
        settings: json_column(row, "wiring", "webhook")?,
        by: row.try_get("made_by")?,
        version: row.try_get("version")?,
    })
}
