//! Errors of the manager's database.

use std::io;
use std::path::PathBuf;

use sqlx::migrate::MigrateError;

#[derive(Debug, thiserror::Error)]
pub enum DatabaseError {
    /// The file or its directory cannot be created or read.
    #[error("{path} cannot be created or read; check the directory's owner and free space")]
    File {
        /// The database's name for messages.
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// A later version of Darner wrote it; it is left unchanged.
    #[error(
        "{name} has schema version {found}, this version of darner knows up to {known}; it was left untouched: run a later version, or set [manager] database or postgres_url_file to another one"
    )]
    Newer {
        /// The database's name for messages.
        name: String,
        /// Its schema version.
        found: i64,
        /// The latest schema version that this program knows.
        known: i64,
    },
    /// It is not a database of Darner, or it is damaged, locked or unavailable.
    #[error("{name} cannot be opened")]
    Open {
        /// The database's name for messages.
        name: String,
        #[source]
        source: sqlx::Error,
    },
    #[error("the schema of {name} cannot be migrated")]
    Migrate {
        /// The database's name for messages.
        name: String,
        #[source]
        source: MigrateError,
    },
    #[error("{name} cannot be read or written")]
    Failed {
        /// The database's name for messages.
        name: String,
        #[source]
        source: sqlx::Error,
    },
    /// It does not answer within the timeout.
    #[error("{name} has not answered for half a minute")]
    Lost {
        /// The database's name for messages.
        name: String,
    },
    /// Earlier writes of this process have not ended within the timeout.
    #[error(
        "{name} is still busy with earlier writes, so nothing was written; try again, and check whether its disk is slow or another program locks it"
    )]
    Busy {
        /// The database's name for messages.
        name: String,
    },
    /// A row cannot be parsed, usually because a later version wrote it.
    #[error(
        "{name} holds what this version of darner cannot read ({what}): run the one that wrote it and undo the newer \
         settings there, or restore a backup"
    )]
    Content {
        /// The database's name for messages.
        name: String,
        /// What cannot be parsed.
        what: String,
    },
    #[error("{0}")]
    Backup(String),
}

impl DatabaseError {
    /// Whether a row with this key exists already.
    pub fn is_duplicate(&self) -> bool {
        let Self::Failed { source, .. } = self else {
            return false;
        };
        let reported = source.as_database_error();
        reported.is_some_and(sqlx::error::DatabaseError::is_unique_violation)
    }
}
