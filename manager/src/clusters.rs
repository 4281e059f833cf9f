//! Clusters: groups of hosts that share schedulers, seeds and rules.
//!
//! Every host belongs to one cluster; `default`, which always exists, has those that match no
//! other. Administrators create others with rules on the hosts' descriptions; [`assignment`]
//! matches hosts against them. [`rules`] turns the settings for the nodes of a cluster into what
//! nodes receive, with [`passwords`] for the seeds, which read upstream. Clusters are rows in the
//! database. A change takes effect at once at this manager and within [`POLL_INTERVAL`] at others
//! over the same database. Every change publishes a new version of the configuration, so that every
//! host receives it.

use std::sync::Arc;
use std::time::Duration;

use darner_api::clusters::{ClusterSettings, NodeRules, StoredCluster};
use darner_api::name::Name;
use darner_proto::invalid::Invalid;
use darner_service::shutdown::ProcessShutdown;
use sqlx::Row as _;
use sqlx::any::AnyRow;

use crate::authority::seal::{Seal, SealError};
use crate::database::named::{AuditDetails, ChangeOutcome, NamedChange, NamedTable};
use crate::database::poll::poll_every;
use crate::database::statement::{json_column, statement};
use crate::database::{DatabaseError, ManagerDatabase};
use crate::members::Members;

pub mod assignment;
mod destinations;
pub mod passwords;
mod rules;
#[cfg(test)]
mod tests;

use assignment::{ClusterSet, CompiledCluster, DEFAULT};
use passwords::RegistryPasswords;

/// Interval between reads for other managers' changes.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of clusters, `default` included: every host is matched against each of them.
const MAX_CLUSTERS: i64 = 64 + 1;
/// The empty JSON document, for no settings and no passwords.
const EMPTY_DOCUMENT: &str = "{}";
const TABLE: NamedTable = NamedTable {
    name: "cluster",
    max_rows: MAX_CLUSTERS,
};

/// The clusters. Clones share them.
#[derive(Debug, Clone)]
pub struct Clusters {
    database: ManagerDatabase,
    members: Members,
    seal: Option<Arc<Seal>>,
}

#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    #[error("the database cannot be used")]
    Database(#[from] DatabaseError),
    #[error(transparent)]
    Invalid(#[from] Invalid),
    /// A password was given, but there is no key to encrypt it.
    #[error(
        "passwords of registries are only stored encrypted: set [manager] seal_key_file, or give the nodes that need one a credentials file of their own"
    )]
    NoSeal,
    #[error("the password cannot be encrypted")]
    Seal(#[source] SealError),
    #[error(
        "the password of {registry} in cluster {cluster} cannot be decrypted: set [manager] seal_key_file to the key it was encrypted with"
    )]
    Sealed {
        cluster: String,
        registry: String,
        #[source]
        source: SealError,
    },
}

impl Clusters {
    /// The clusters in `database`. They apply to `members` after the first [`Self::reload`].
    /// Passwords are encrypted with `seal`.
    pub fn new(database: ManagerDatabase, members: Members, seal: Option<Arc<Seal>>) -> Self {
        Self {
            database,
            members,
            seal,
        }
    }

    /// Lists at most `limit` clusters by name, starting behind `after`.
    ///
    /// # Errors
    /// The database cannot be read.
    pub async fn list(&self, after: &str, limit: i64) -> Result<Vec<StoredCluster>, DatabaseError> {
        TABLE.list(&self.database, after, limit, stored).await
    }

    /// Lists all clusters.
    ///
    /// # Errors
    /// The database cannot be read.
    pub async fn all(&self) -> Result<Vec<StoredCluster>, DatabaseError> {
        self.list("", MAX_CLUSTERS).await
    }

    /// Reads a cluster.
    ///
    /// # Errors
    /// The database cannot be read.
    pub async fn get(&self, name: &Name) -> Result<Option<StoredCluster>, DatabaseError> {
        TABLE.get(&self.database, name, stored).await
    }

    /// Creates a cluster.
    ///
    /// # Errors
    /// The settings are invalid or the database cannot be used; nothing is changed then.
    pub async fn create(
        &self,
        change: NamedChange<'_>,
        settings: &ClusterSettings,
        passwords: RegistryPasswords,
    ) -> Result<ChangeOutcome, ClusterError> {
        let (document, sealed) =
            self.encode(change.name, settings, &NodeRules::default(), &passwords)?;
        let moved = destinations::changes(&NodeRules::default(), &settings.rules);
        let sql = "INSERT INTO cluster (name, document, passwords, version, made_by)
            VALUES ($1, $2, $3, 1, $4)";
        let insert = statement!(sql, change.name.as_str(), &*document, sealed, change.actor);
        let audited = AuditDetails {
            detail: &document,
            notes: &moved,
        };
        let outcome = TABLE
            .create(&self.database, change, audited, insert)
            .await?;
        self.reload().await?;
        Ok(outcome)
    }

    /// Changes a cluster.
    ///
    /// # Errors
    /// The settings are invalid or the database cannot be used; nothing is changed then.
    pub async fn change(
        &self,
        change: NamedChange<'_>,
        settings: &ClusterSettings,
        passwords: RegistryPasswords,
    ) -> Result<ChangeOutcome, ClusterError> {
        let Some(before) = self.get(change.name).await? else {
            return Ok(ChangeOutcome::NotFound);
        };
        let stored = self.decrypt_passwords(&before)?;
        let changed = passwords
            .registries()
            .map(|it| format!("a password was set for {it}"));
        let mut notes = Vec::from_iter(changed.map(|it| ("cluster.password", it)));
        let passwords = passwords.or_stored(&settings.rules, (&before.settings.rules, &stored));
        let (document, sealed) =
            self.encode(change.name, settings, &before.settings.rules, &passwords)?;
        // Expect the version that the kept passwords were read from.
        let change = NamedChange {
            expected: change.expected.or(Some(before.version)),
            ..change
        };
        notes.extend(destinations::changes(
            &before.settings.rules,
            &settings.rules,
        ));
        let outcome = self.write(change, &document, &sealed, &notes).await?;
        self.reload().await?;
        Ok(outcome)
    }

    /// Removes a cluster; its hosts join the next one that they match. `default` cannot be removed,
    /// only reset.
    ///
    /// # Errors
    /// The database fails, and nothing is changed.
    pub async fn remove(&self, change: NamedChange<'_>) -> Result<ChangeOutcome, ClusterError> {
        let removed = match change.name.as_str() {
            DEFAULT => {
                let before = self.get(change.name).await?.map(|it| it.settings.rules);
                let moved =
                    destinations::changes(&before.unwrap_or_default(), &NodeRules::default());
                self.write(change, EMPTY_DOCUMENT, EMPTY_DOCUMENT, &moved)
                    .await?
            }
            _ => TABLE.remove(&self.database, change).await?,
        };
        self.reload().await?;
        Ok(removed)
    }

    /// Polls for other managers' changes until the process drains.
    pub async fn run(self, shutdown: ProcessShutdown) {
        if !self.database.is_shared() {
            return;
        }
        let error_message = "clusters cannot be read; the known ones stay in use";
        poll_every(
            &self.database,
            POLL_INTERVAL,
            &shutdown,
            error_message,
            || self.reload(),
        )
        .await;
    }

    /// Reads the clusters and applies them to the members.
    ///
    /// # Errors
    /// The database cannot be read or a password cannot be decrypted; nothing is changed then.
    pub async fn reload(&self) -> Result<(), ClusterError> {
        let mut clusters = Vec::new();
        for stored in self.all().await? {
            match CompiledCluster::new(
                &stored.name,
                &stored.settings,
                &self.decrypt_passwords(&stored)?,
            ) {
                Ok(cluster) => clusters.push(cluster),
                Err(error) => {
                    tracing::warn!(name = stored.name, %error, "a stored cluster is invalid and is ignored")
                }
            }
        }
        self.members.set_clusters(ClusterSet::new(clusters));
        Ok(())
    }

    async fn write(
        &self,
        change: NamedChange<'_>,
        document: &str,
        sealed: &str,
        moved: &[(&'static str, String)],
    ) -> Result<ChangeOutcome, DatabaseError> {
        let sql = "UPDATE cluster SET document = $1, passwords = $2 WHERE name = $3";
        let update = statement!(sql, document, sealed, change.name.as_str());
        let audited = AuditDetails {
            detail: document,
            notes: moved,
        };
        TABLE.change(&self.database, change, audited, update).await
    }

    fn decrypt_passwords(&self, stored: &StoredCluster) -> Result<RegistryPasswords, ClusterError> {
        RegistryPasswords::open(&stored.name, &stored.passwords, self.seal.as_ref())
    }

    /// Validates a cluster; returns its document and its encrypted passwords for the database.
    fn encode(
        &self,
        name: &Name,
        settings: &ClusterSettings,
        before: &NodeRules,
        passwords: &RegistryPasswords,
    ) -> Result<(String, String), ClusterError> {
        let settings = &ClusterSettings {
            rules: rules::normalised(&settings.rules, before)?,
            ..settings.clone()
        };
        CompiledCluster::new(name.as_str(), settings, passwords)?;
        let sealed = passwords.seal(name.as_str(), self.seal.as_ref())?;
        Ok((json(settings)?, sealed))
    }
}

/// Adds a line for each change of where credentials go. The line of the change itself has the whole
/// document, in which
fn stored(row: &AnyRow) -> Result<StoredCluster, sqlx::Error> {
    Ok(StoredCluster {
        name: row.try_get("name")?,
        settings: json_column(row, "document", "cluster")?,
        by: row.try_get("made_by")?,
        version: row.try_get("version")?,
        passwords: row.try_get("passwords")?,
    })
}

fn json(settings: &ClusterSettings) -> Result<String, Invalid> {
    serde_json::to_string(settings).map_err(|error| invalid_cluster(&error))
}

fn invalid_cluster(error: &serde_json::Error) -> Invalid {
    Invalid::new("cluster", error.to_string())
}
