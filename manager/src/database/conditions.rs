//! The filters of a list as an SQL `WHERE` clause: fixed texts joined by `AND`, and bound values.

use sqlx::any::AnyRow;
use sqlx::{AnyConnection, AssertSqlSafe};

use super::statement::Statement;

/// Conditions that must all hold.
#[derive(Debug, Default)]
pub(crate) struct SqlConditions {
    terms: Vec<String>,
    bound: Vec<SqlValue>,
}

#[derive(Debug)]
pub(crate) enum SqlValue {
    Text(String),
    Number(i64),
    Bytes(Vec<u8>),
}

impl From<&str> for SqlValue {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

impl From<i64> for SqlValue {
    fn from(number: i64) -> Self {
        Self::Number(number)
    }
}

impl From<u64> for SqlValue {
    fn from(number: u64) -> Self {
        Self::Number(i64::try_from(number).unwrap_or(i64::MAX))
    }
}

impl SqlConditions {
    /// Adds the condition `left value`, such as `seq < 7`, if there is a `value`.
    pub(crate) fn and(mut self, left: &'static str, value: Option<impl Into<SqlValue>>) -> Self {
        if let Some(value) = value {
            let placeholder = self.bind(value);
            self.terms.push(format!("{left} {placeholder}"));
        }
        self
    }

    /// Adds the condition `term`, with a value for each `?`, if there are `values`.
    pub(crate) fn and_term<const N: usize>(
        mut self,
        term: &'static str,
        values: Option<[impl Into<SqlValue>; N]>,
    ) -> Self {
        if let Some(values) = values {
            let mut term = term.to_owned();
            for value in values {
                term = term.replacen('?', &self.bind(value), 1);
            }
            self.terms.push(term);
        }
        self
    }

    /// Adds the condition that `column` names `actor`, in any letter case, or one of that account's
    /// tokens ([`ApiCaller::actor`](crate::users::credentials::ApiCaller::actor)). The column must
    /// be collated by bytes.
    pub(crate) fn and_by(mut self, column: &'static str, actor: Option<&str>) -> Self {
        if let Some(actor) = actor {
            let (column, actor) = (format!("LOWER({column})"), actor.to_ascii_lowercase());
            let itself = self.bind(&*actor);
            let first = self.bind(&*format!("{actor} (token "));
            // `!` follows the space in byte order.
            let end = self.bind(&*format!("{actor} (token!"));
            self.terms.push(format!(
                "({column} = {itself} OR ({column} >= {first} AND {column} < {end}))"
            ));
        }
        self
    }

    /// `SELECT … FROM …` with these conditions, ordered by `ORDER BY …`, for at most `limit` rows.
    pub(crate) fn select(
        mut self,
        select: &'static str,
        order: &'static str,
        limit: i64,
    ) -> Statement {
        let limit = self.bind(limit);
        let terms = if self.terms.is_empty() {
            String::new()
        } else {
            format!("WHERE {}", self.terms.join(" AND "))
        };
        let sql = format!("{select} {terms} {order} LIMIT {limit}");
        with_values(sql, self.bound)
    }

    fn bind(&mut self, value: impl Into<SqlValue>) -> String {
        self.bound.push(value.into());
        format!("${}", self.bound.len())
    }
}

/// Runs a statement with `values` for its parameters. `sql` must be made of this program's own
/// texts.
pub(crate) async fn fetch(
    connection: &mut AnyConnection,
    sql: impl Into<String>,
    values: Vec<SqlValue>,
) -> Result<Vec<AnyRow>, sqlx::Error> {
    with_values(sql.into(), values).fetch_all(connection).await
}

fn with_values(sql: String, values: Vec<SqlValue>) -> Statement {
    let mut query = sqlx::query(AssertSqlSafe(sql));
    for value in values {
        query = match value {
            SqlValue::Text(text) => query.bind(text),
            SqlValue::Number(number) => query.bind(number),
            SqlValue::Bytes(bytes) => query.bind(bytes),
        };
    }
    query
}
