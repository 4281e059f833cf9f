//! One statement for many rows, because each statement costs a round trip.

use sqlx::AnyConnection;
use sqlx::any::AnyRow;

use super::conditions::{SqlValue, fetch};

/// SQLite's time to prepare a statement grows with the square of its parameters.
const MAX_ROWS: usize = 32;

/// Runs `sql` with `(…), (…)` for `rows` in the place of its `?`, and returns what it yields.
pub(crate) async fn for_rows(
    connection: &mut AnyConnection,
    sql: &str,
    mut rows: Vec<Vec<SqlValue>>,
) -> Result<Vec<AnyRow>, sqlx::Error> {
    let mut found = Vec::new();
    while !rows.is_empty() {
        // Powers of two, so that a connection keeps few prepared statements.
        let count = 1_usize << rows.len().min(MAX_ROWS).ilog2();
        let (mut tuples, mut values) = (Vec::new(), Vec::new());
        for row in rows.drain(..count) {
            let numbers = (1..=row.len()).map(|at| format!("${}", values.len() + at));
            tuples.push(format!("({})", numbers.collect::<Vec<_>>().join(", ")));
            values.extend(row);
        }
        let sql = sql.replace('?', &tuples.join(", "));
        found.extend(fetch(connection, sql, values).await?);
    }
    Ok(found)
}
