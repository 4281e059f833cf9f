//! Runs one statement, for reading or within a transaction, and turns its failure into a
//! [`DatabaseError`].

use darner_proto::invalid::Invalid;
use futures_util::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;
use sqlx::any::{AnyArguments, AnyRow, AnyTypeInfo};
use sqlx::encode::IsNull;
use sqlx::error::BoxDynError;
use sqlx::query::Query;
use sqlx::{Any, AnyConnection, Database, Encode, Row as _, Type};

use super::{DatabaseError, ManagerDatabase, WriteTransaction};

pub(crate) type Statement = Query<'static, Any, AnyArguments>;

/// A [`Statement`] with the values for `$1`, `$2` and so on.
macro_rules! statement {
    ($sql:expr $(, $value:expr)* $(,)?) => {
        sqlx::query($sql)$(.bind($value))*
    };
}
pub(crate) use statement;

/// A value that is stored as JSON in a column of text.
pub(crate) struct JsonText<'a, T>(pub(crate) &'a T);

impl<T> Type<Any> for JsonText<'_, T> {
    fn type_info() -> AnyTypeInfo {
        <String as Type<Any>>::type_info()
    }
}

impl<T: Serialize> Encode<'_, Any> for JsonText<'_, T> {
    fn encode_by_ref(
        &self,
        buffer: &mut <Any as Database>::ArgumentBuffer,
    ) -> Result<IsNull, BoxDynError> {
        Encode::<Any>::encode(serde_json::to_string(self.0)?, buffer)
    }
}

/// Parses a column of [`JsonText`]. An error names `what`.
pub(crate) fn json_column<T: DeserializeOwned>(
    row: &AnyRow,
    column: &str,
    what: &'static str,
) -> Result<T, sqlx::Error> {
    let text: String = row.try_get(column)?;
    serde_json::from_str(&text).map_err(|error| decode(Invalid::new(what, error.to_string())))
}

/// The first column, such as that of `count(*)`.
pub(crate) fn number(row: &AnyRow) -> Result<i64, sqlx::Error> {
    row.try_get(0)
}

/// The error for a stored value that is invalid.
pub(crate) fn decode(error: Invalid) -> sqlx::Error {
    sqlx::Error::Decode(Box::new(error))
}

fn fetch_all(
    connection: &mut AnyConnection,
    statement: Statement,
) -> BoxFuture<'_, Result<Vec<AnyRow>, sqlx::Error>> {
    Box::pin(statement.fetch_all(connection))
}

impl ManagerDatabase {
    pub async fn rows<T>(
        &self,
        statement: Statement,
        parse: impl Fn(&AnyRow) -> Result<T, sqlx::Error>,
    ) -> Result<Vec<T>, DatabaseError> {
        let rows = fetch_all(&mut *self.read().await?, statement).await;
        let parsed = rows.and_then(|rows| rows.iter().map(parse).collect());
        parsed.map_err(|error| self.failed(error))
    }

    /// For a statement that yields at most one row.
    pub async fn row<T>(
        &self,
        statement: Statement,
        parse: impl Fn(&AnyRow) -> Result<T, sqlx::Error>,
    ) -> Result<Option<T>, DatabaseError> {
        Ok(self.rows(statement, parse).await?.pop())
    }
}

impl WriteTransaction {
    /// Returns the number of rows that it has changed.
    pub fn run(&mut self, statement: Statement) -> BoxFuture<'_, Result<u64, DatabaseError>> {
        Box::pin(async move {
            let result = statement.execute(&mut *self.transaction).await;
            Ok(result
                .map_err(|error| self.database.failed(error))?
                .rows_affected())
        })
    }

    /// For a statement that yields at most one row.
    pub async fn row<T>(
        &mut self,
        statement: Statement,
        parse: impl Fn(&AnyRow) -> Result<T, sqlx::Error>,
    ) -> Result<Option<T>, DatabaseError> {
        let rows = fetch_all(&mut self.transaction, statement).await;
        let parsed = rows.and_then(|rows| rows.first().map(parse).transpose());
        parsed.map_err(|error| self.database.failed(error))
    }

    /// For a statement that yields one number.
    pub async fn number(&mut self, statement: Statement) -> Result<i64, DatabaseError> {
        Ok(self.row(statement, number).await?.unwrap_or(0))
    }
}
