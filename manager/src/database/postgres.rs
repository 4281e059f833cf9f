//! PostgreSQL, 15 or later, for several managers over one database.
//!
//! After a failover, connections may lead to a server that is dead or read-only. A read-only
//! connection serves one request, so that reading goes on, and is then closed. While writes fail,
//! [`writable_pool`] looks for the server that accepts them.

use std::sync::LazyLock;
use std::time::Duration;

use darner_service::secret::Secret;
use darner_service_settings::postgres_url;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesOrdered;
use sqlx::any::{AnyConnectOptions, AnyPoolOptions};
use sqlx::migrate::Migrator;
use sqlx::postgres::PgConnectOptions;
use sqlx::{AnyConnection, AnyPool, ConnectOptions as _, Connection as _, Row as _};
use tokio::time::timeout;
use url::Url;

use super::{CONNECTIONS, DatabaseError};

/// The migrations, numbered like those of SQLite.
pub(super) static MIGRATIONS: LazyLock<Migrator> = LazyLock::new(super::migrations::postgres);

const CONNECTION_TIMEOUT: Duration = Duration::from_secs(3);
/// Connections are replaced this often, so that a changed address of the database is noticed.
const LIFETIME: Duration = Duration::from_secs(600);
/// The statements here are short. One that runs longer, or waits for a lock, is cancelled.
const LIMITS: &str = "SET statement_timeout = '5s'; SET lock_timeout = '3s'; \
    SET idle_in_transaction_session_timeout = '10s'";

pub(super) async fn open(url: &Secret) -> Result<AnyPool, DatabaseError> {
    let name = || name(url);
    let unopened = |source| DatabaseError::Open {
        name: name(),
        source,
    };
    let servers = servers(url).map_err(unopened)?;
    let writable = match servers.len() {
        1 => None,
        _ => first_writable(&servers).await,
    };
    // Without a writable server, the first one's error is reported.
    let pool = pool(writable.unwrap_or(&servers[0]).clone());
    let sql = "SELECT count(*) FROM pg_tables
        WHERE schemaname = current_schema() AND tablename = '_sqlx_migrations'";
    let tables: i64 = sqlx::query_scalar(sql)
        .fetch_one(&pool)
        .await
        .map_err(unopened)?;
    if tables > 0 {
        let sql = "SELECT max(version) FROM _sqlx_migrations";
        let found = sqlx::query_scalar(sql).fetch_one(&pool).await;
        super::refuse_newer(name(), found.map_err(unopened)?, &MIGRATIONS)?;
    }
    // sqlx holds a lock meanwhile, so only one of several starting managers migrates.
    let migrated = async {
        MIGRATIONS.run(&pool).await?;
        super::migrations::postgres_additions().run(&pool).await
    };
    migrated.await.map_err(|source| DatabaseError::Migrate {
        name: name(),
        source,
    })?;
    Ok(pool)
}

/// New connections to the server that accepts writes now, if one does.
pub(super) async fn writable_pool(url: &Secret) -> Option<AnyPool> {
    let servers = servers(url).ok()?;
    first_writable(&servers).await.cloned().map(pool)
}

/// At least one.
fn servers(url: &Secret) -> Result<Vec<AnyConnectOptions>, sqlx::Error> {
    let urls = postgres_url::servers(url.reveal());
    let urls = urls.map_err(|error| sqlx::Error::Configuration(error.into()))?;
    let options = |url| Ok(AnyConnectOptions::from_url(url)?.disable_statement_logging());
    urls.iter().map(options).collect()
}

/// Tries all at once, and prefers the earlier ones, so that all managers choose the same.
async fn first_writable(servers: &[AnyConnectOptions]) -> Option<&AnyConnectOptions> {
    let mut probes = FuturesOrdered::new();
    for server in servers {
        probes.push_back(timeout(CONNECTION_TIMEOUT, async move {
            let mut connection = server.connect().await.ok()?;
            let is_writable = is_writable(&mut connection).await.ok()?;
            let _ = connection.close().await;
            is_writable.then_some(server)
        }));
    }
    while let Some(probe) = probes.next().await {
        if let Ok(Some(server)) = probe {
            return Some(server);
        }
    }
    None
}

/// The setting is on for a standby, and for a primary that was made read-only.
async fn is_writable(connection: &mut AnyConnection) -> Result<bool, sqlx::Error> {
    let row = sqlx::raw_sql("SHOW transaction_read_only")
        .fetch_one(connection)
        .await?;
    Ok(row.try_get::<String, _>(0)? == "off")
}

fn pool(server: AnyConnectOptions) -> AnyPool {
    let pool = AnyPoolOptions::new()
        .max_connections(CONNECTIONS)
        .acquire_timeout(CONNECTION_TIMEOUT)
        .max_lifetime(LIFETIME)
        .after_connect(|connection, _| {
            Box::pin(async move {
                sqlx::raw_sql(LIMITS).execute(connection).await?;
                Ok(())
            })
        })
        .after_release(|connection, _| {
            Box::pin(async move {
                // A connection that was abandoned in the middle of a statement may never answer,
                // and occupies a slot in the pool.
                let answered = timeout(CONNECTION_TIMEOUT, is_writable(connection)).await;
                answered.map_err(|_| sqlx::Error::PoolTimedOut)?
            })
        });
    pool.connect_lazy_with(server)
}

/// Hosts, ports and name of the database that a URL leads to, without user and password.
pub(super) fn name(url: &Secret) -> String {
    let urls = postgres_url::servers(url.reveal()).unwrap_or_default();
    let options = |url: &Url| PgConnectOptions::from_url(url).ok();
    let servers: Vec<_> = urls.iter().filter_map(options).collect();
    let Some(first) = servers.first() else {
        return "PostgreSQL".to_owned();
    };
    let database = first.get_database().unwrap_or("the user's database");
    let address =
        |server: &PgConnectOptions| format!("{}:{}", server.get_host(), server.get_port());
    let addresses: Vec<_> = servers.iter().map(address).collect();
    format!("PostgreSQL at {}, {database}", addresses.join(" or "))
}
