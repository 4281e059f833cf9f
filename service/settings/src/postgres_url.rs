//! Connection URLs of PostgreSQL, which may name several servers as they do for libpq:
//! `postgres://user@one:5432,other:5433/database`, or lists in the parameters `host`, `hostaddr`
//! and `port`.

use url::Url;

/// More than a cluster has. All are tried at once.
const MAX_SERVERS: usize = 16;

/// The messages never quote the URL, which may hold a password.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum PostgresUrlError {
    #[error("does not hold a URL such as postgres://user:password@host/database")]
    Form,
    #[error("has lists of hosts and ports that differ in length")]
    Lengths,
    #[error("names more than {MAX_SERVERS} servers")]
    TooMany,
}

/// A URL for each server, in order; at least one. `target_session_attrs` is dropped: a manager
/// always needs the server that accepts writes.
///
/// # Errors
/// The text is no such URL.
pub fn servers(text: &str) -> Result<Vec<Url>, PostgresUrlError> {
    let (before, hosts, after) = split_at_hosts(text);
    let mut urls = Vec::new();
    for host in hosts.split(',') {
        let url = Url::parse(&format!("{before}{host}{after}")).ok();
        let url = url.filter(|url| matches!(url.scheme(), "postgres" | "postgresql"));
        urls.push(url.ok_or(PostgresUrlError::Form)?);
        if urls.len() > MAX_SERVERS {
            return Err(PostgresUrlError::TooMany);
        }
    }
    let pairs = urls.iter().take(1).flat_map(Url::query_pairs);
    let pairs = pairs.filter(|(key, _)| key != "target_session_attrs");
    let parameters: Vec<_> = pairs
        .map(|(key, value)| (values(&key, &value), key.into_owned()))
        .collect();
    let lengths = || {
        parameters
            .iter()
            .map(|(values, _)| values.len())
            .chain([urls.len()])
    };
    let count = lengths().max().unwrap_or(1);
    if count > MAX_SERVERS {
        return Err(PostgresUrlError::TooMany);
    }
    if lengths().any(|length| length != 1 && length != count) {
        return Err(PostgresUrlError::Lengths);
    }
    // A single value applies to every server. An empty one in a list stands for the default.
    let server = |index: usize| {
        let mut url = urls[index % urls.len()].clone();
        url.set_query(None);
        for (values, key) in &parameters {
            let value = &values[index % values.len()];
            if values.len() == 1 || !value.is_empty() {
                url.query_pairs_mut().append_pair(key, value);
            }
        }
        url
    };
    Ok((0..count).map(server).collect())
}

/// The text before the list of hosts, that list, and the text after it.
fn split_at_hosts(text: &str) -> (&str, &str, &str) {
    let authority = text.find("://").map_or(0, |at| at + "://".len());
    let end = text[authority..].find(['/', '?', '#']);
    let (rest, after) = text.split_at(end.map_or(text.len(), |end| authority + end));
    let (before, hosts) = rest.split_at(rest.rfind('@').map_or(authority, |at| at + 1));
    (before, hosts, after)
}

fn values(key: &str, value: &str) -> Vec<String> {
    match key {
        "host" | "hostaddr" | "port" => value.split(',').map(str::to_owned).collect(),
        _ => vec![value.to_owned()],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EXAMPLES: [(&str, &[&str]); 7] = [
        ("postgres://u:a,b@db/d", &["postgres://u:a,b@db/d"]),
        (
            "postgres://u@%2Frun%2Fpg/d",
            &["postgres://u@%2Frun%2Fpg/d"],
        ),
        ("postgres:///d", &["postgres:///d"]),
        (
            "postgresql://u:p@a:1,[fd00::1]:2,c/d?target_session_attrs=read-write&sslmode=require",
            &[
                "postgresql://u:p@a:1/d?sslmode=require",
                "postgresql://u:p@[fd00::1]:2/d?sslmode=require",
                "postgresql://u:p@c/d?sslmode=require",
            ],
        ),
        ("postgres://a,b", &["postgres://a", "postgres://b"]),
        (
            "postgres:///d?host=a,b&port=7",
            &["postgres:///d?host=a&port=7", "postgres:///d?host=b&port=7"],
        ),
        (
            "postgres:///d?host=a,b&port=,7",
            &["postgres:///d?host=a", "postgres:///d?host=b&port=7"],
        ),
    ];

    #[test]
    fn each_server_gets_a_url_of_its_own() {
        for (text, expected) in EXAMPLES {
            let found = servers(text).unwrap();
            assert_eq!(found.iter().map(Url::as_str).collect::<Vec<_>>(), expected);
        }
    }

    #[test]
    fn mutated_urls_name_a_bounded_number_of_servers() {
        let good = EXAMPLES.map(|(text, _)| text.as_bytes());
        darner_mutate::each("postgres-urls", &good, |input| {
            if let Ok(found) = servers(&String::from_utf8_lossy(input)) {
                assert!((1..=MAX_SERVERS).contains(&found.len()));
            }
        });
    }

    #[test]
    fn wrong_urls_are_refused() {
        let many = format!("postgres://{}/d", ["a"; MAX_SERVERS + 1].join(","));
        for (text, error) in [
            ("mysql://a,b/d", PostgresUrlError::Form),
            ("postgres://a:1,b:x/d", PostgresUrlError::Form),
            ("host=a dbname=d", PostgresUrlError::Form),
            ("postgres://a,b/d?port=1,2,3", PostgresUrlError::Lengths),
            (&many, PostgresUrlError::TooMany),
        ] {
            assert_eq!(servers(text), Err(error), "{text}");
        }
    }
}
