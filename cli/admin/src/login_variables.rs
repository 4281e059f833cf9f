//! The manager's address and an API token from the environment, for programs that have no login
//! file.
//!
//! Incomplete variables are an error. A pipeline whose secret is missing must not fall back to a
//! login for another cluster.

use std::env::var_os;
use std::path::Path;

use darner_api::users::TOKEN_PREFIX;
use darner_cli_client::http_clients::is_loopback;
use darner_service::secret::Secret;
use reqwest::Url;

const URL: &str = "DARNER_API_URL";
const TOKEN: &str = "DARNER_API_TOKEN";
const TOKEN_FILE: &str = "DARNER_API_TOKEN_FILE";
/// The API of a manager on this machine.
pub(super) const DEFAULT_MANAGER: &str = "http://127.0.0.1:7424";

pub(super) fn are_set() -> bool {
    [URL, TOKEN, TOKEN_FILE]
        .iter()
        .any(|name| var_os(name).is_some())
}

/// The manager's URL and the token.
pub(super) fn read() -> Result<(String, String), String> {
    let token = match (var_os(TOKEN), var_os(TOKEN_FILE)) {
        (Some(token), None) => {
            parse_token(&token.to_string_lossy()).map_err(|why| format!("{TOKEN} {why}"))
        }
        // The error leaves out the path, which may be a token by mistake.
        (None, Some(path)) => Secret::read(Path::new(&path))
            .map_err(|error| error.to_string())
            .and_then(|token| parse_token(token.reveal()))
            .map_err(|why| format!("the file in {TOKEN_FILE} {why}")),
        (Some(_), Some(_)) => Err(format!("{TOKEN} and {TOKEN_FILE} are both set; unset one")),
        (None, None) => Err(format!(
            "{URL} is set without a token; set {TOKEN} or {TOKEN_FILE} too"
        )),
    }?;
    let manager = var_os(URL).unwrap_or_else(|| DEFAULT_MANAGER.into());
    let manager = with_scheme(manager.to_string_lossy().trim());
    Url::parse(&manager).map_err(|error| format!("{URL} is not a URL or HOST:PORT: {error}"))?;
    Ok((manager, token))
}

/// Keeps other secrets, such as a join token or a password, from being sent. The error follows the
/// name of the source.
pub(super) fn parse_token(text: &str) -> Result<String, String> {
    match text.trim() {
        "" => Err("is empty; it needs an API token".to_owned()),
        token
            if token.starts_with(TOKEN_PREFIX) && token.bytes().all(|it| it.is_ascii_graphic()) =>
        {
            Ok(token.to_owned())
        }
        _ => Err(format!(
            "has no API token, which is one word that starts with {TOKEN_PREFIX}; make one with darner token create"
        )),
    }
}

/// Adds a missing scheme: `https` unless the manager is on loopback, so that passwords never cross
/// the network in plain text.
pub(super) fn with_scheme(manager: &str) -> String {
    if manager.contains("://") {
        return manager.to_owned();
    }
    let plain = format!("http://{manager}");
    if Url::parse(&plain).is_ok_and(|url| is_loopback(&url)) {
        plain
    } else {
        format!("https://{manager}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_manager_may_be_named_without_a_scheme() {
        for (given, url) in [
            ("127.0.0.1:7424", "http://127.0.0.1:7424"),
            ("localhost:7424", "http://localhost:7424"),
            ("[::1]:7424", "http://[::1]:7424"),
            ("manager.example:7424", "https://manager.example:7424"),
            ("10.0.0.1", "https://10.0.0.1"),
            ("http://10.0.0.1:7424", "http://10.0.0.1:7424"),
        ] {
            assert_eq!(with_scheme(given), url);
        }
    }
}
