//! Backs up a SQLite database while a manager uses it.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use sqlx::any::AnyConnectOptions;
use sqlx::sqlite::SqliteConnectOptions;
use sqlx::{ConnectOptions as _, Connection as _};
use tokio::fs;

use super::{DatabaseError, DatabaseLocation};

/// Copies the database to the file `to`, which must not exist and will be readable by its owner
/// only. The copy has everything committed so far, and blocks no writer. Returns its size in bytes.
///
/// # Errors
/// There is no database, it cannot be read, or the copy cannot be written, which leaves no file.
/// PostgreSQL has its own tools for backups.
pub async fn backup(from: &DatabaseLocation, to: &Path) -> Result<u64, DatabaseError> {
    let DatabaseLocation::File(path) = from else {
        return Err(DatabaseError::Backup(
            "the manager's database is in PostgreSQL: copy it with pg_dump".to_owned(),
        ));
    };
    if !fs::try_exists(path).await.unwrap_or(false) {
        return Err(DatabaseError::Backup(format!(
            "there is no database at {}: set [manager] database or data_dir to where it is",
            path.display()
        )));
    }
    sqlx::any::install_default_drivers();
    let copied = async {
        reserve(to).await?;
        let copied = copy(path, to).await;
        if copied.is_err() {
            let _ = fs::remove_file(to).await;
        }
        copied.map_err(|error| format!("cannot create the copy: {error}"))
    };
    let failed = |why: String| DatabaseError::Backup(format!("{}: {why}", to.display()));
    copied.await.map_err(failed)?;
    let metadata = fs::metadata(to).await;
    metadata
        .map(|file| file.len())
        .map_err(|error| failed(error.to_string()))
}

/// Creates the file before SQLite does, which would make it world-readable. SQLite treats an empty
/// file as a new database.
async fn reserve(to: &Path) -> Result<(), String> {
    let mut options = fs::OpenOptions::new();
    options.write(true).create_new(true).mode(0o600);
    let made = options.open(to).await;
    let file = made.map_err(|error| format!("cannot create the file: {error}"))?;
    let private = std::fs::Permissions::from_mode(0o600);
    let set = file.set_permissions(private).await;
    set.map_err(|error| format!("cannot make the file private: {error}"))
}

/// `VACUUM INTO` reads in one transaction, so the copy is consistent and has no log.
async fn copy(from: &Path, to: &Path) -> Result<(), sqlx::Error> {
    let to = to.to_str().ok_or_else(|| {
        let why = "its name is not UTF-8".to_owned();
        sqlx::Error::Configuration(why.into())
    })?;
    let options = SqliteConnectOptions::new().filename(from);
    let options = AnyConnectOptions::from_url(&options.to_url_lossy())?;
    let mut connection = options.connect().await?;
    let copied = sqlx::query("VACUUM INTO $1")
        .bind(to)
        .execute(&mut connection)
        .await;
    connection.close().await?;
    let file = fs::File::open(to).await?;
    file.sync_all().await?;
    copied.map(|_| ())
}
