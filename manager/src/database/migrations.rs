//! The schema's migrations, compiled into the program.
//!
//! A released migration is never changed: sqlx compares the checksum of each applied one. A new
//! migration is a file in both directories of `manager/migrations` and a line here.
//!
//! An earlier version refuses a database with a migration that it does not know, so a rollback
//! needs a backup. A new table that earlier versions can ignore therefore goes into
//! `manager/migrations/additions`, which has a history of its own.

use sqlx::SqlSafeStr as _;
use sqlx::migrate::{Migration, MigrationType, Migrator};

/// The migrations of one directory below `manager/migrations`.
macro_rules! embedded {
    (additions $directory:literal) => {
        additions(embedded!($directory:
            1 "0001_pod_waits",
            2 "0002_unpacking",
            3 "0003_rules_without_passwords",
            4 "0004_traffic",
            5 "0005_privacy",
            6 "0006_interrupted_pulls",
        ))
    };
    ($directory:literal) => {
        embedded!($directory:
            1 "0001_membership",
            2 "0002_replicas",
            10 "0010_people",
            20 "0020_authority",
            30 "0030_jobs",
            31 "0031_job_requests",
            32 "0032_schedules",
            33 "0033_webhooks",
            34 "0034_oidc",
            40 "0040_removals",
            41 "0041_clusters",
            42 "0042_cluster_passwords",
            43 "0043_filters",
            44 "0044_default_cluster",
            45 "0045_pins",
            46 "0046_pulls",
            47 "0047_departures",
            48 "0048_imports",
            49 "0049_patches",
        )
    };
    ($directory:literal: $($version:literal $file:literal,)*) => {
        Migrator::with_migrations(vec![$(migration(
            $version,
            $file,
            include_str!(concat!("../../migrations/", $directory, "/", $file, ".sql")),
        )),*])
    };
}

pub(super) fn sqlite() -> Migrator {
    embedded!("sqlite")
}

pub(super) fn postgres() -> Migrator {
    embedded!("postgres")
}

pub(super) fn sqlite_additions() -> Migrator {
    embedded!(additions "additions/sqlite")
}

pub(super) fn postgres_additions() -> Migrator {
    embedded!(additions "additions/postgres")
}

fn additions(mut migrator: Migrator) -> Migrator {
    migrator.dangerous_set_table_name("_darner_additions");
    migrator.set_ignore_missing(true);
    migrator
}

fn migration(version: i64, file: &str, sql: &'static str) -> Migration {
    let (_, description) = file.split_once('_').unwrap_or_default();
    let description = description.replace('_', " ").into();
    Migration::new(
        version,
        description,
        MigrationType::Simple,
        sql.into_sql_str(),
        false,
    )
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn content(migration: &Migration) -> (i64, String, String) {
        let Migration {
            version,
            description,
            sql,
            ..
        } = migration;
        (*version, description.to_string(), sql.as_str().to_owned())
    }

    #[tokio::test]
    async fn every_file_is_embedded_as_sqlx_reads_it() {
        for (directory, embedded) in [
            ("sqlite", sqlite()),
            ("postgres", postgres()),
            ("additions/sqlite", sqlite_additions()),
            ("additions/postgres", postgres_additions()),
        ] {
            let path = Path::new(env!("CARGO_MANIFEST_DIR"))
                .join("migrations")
                .join(directory);
            let files = Migrator::new(path).await.unwrap();
            let embedded: Vec<_> = embedded.iter().map(content).collect();
            let files: Vec<_> = files.iter().map(content).collect();
            assert_eq!(embedded, files, "{directory}");
        }
    }
}
