//! Parses a request for a token: a `GET` of the distribution specification, or a `POST` of OAuth 2.
//! Pure.

use axum::http::HeaderValue;
use darner_mirror_upstream::RegistryAccount;

/// An empty name and password, which Podman's library sends if it has no login.
const NO_ACCOUNT: &str = "Basic Og==";

#[derive(Debug)]
pub(super) struct TokenRequest {
    pub(super) account: Option<RegistryAccount>,
    pub(super) scopes: Vec<String>,
}

/// Such a client must not count as one without a login.
#[derive(Debug, thiserror::Error)]
#[error(
    "the login cannot be read; send Basic authentication, or a form with the grant_type password or refresh_token"
)]
pub(super) struct UnreadableLogin;

impl TokenRequest {
    /// `form` is the query of a `GET`, or the body of a `POST`.
    pub(super) fn parse(
        authorization: Option<&HeaderValue>,
        form: &[u8],
        is_post: bool,
    ) -> Result<Self, UnreadableLogin> {
        let values = |name: &'static str| {
            let pairs = url::form_urlencoded::parse(form);
            pairs.filter_map(move |(key, value)| (key == name).then_some(value))
        };
        let field = |name| values(name).next().unwrap_or_default();
        let sent = match (&*field("grant_type"), authorization) {
            ("password", _) => Some(RegistryAccount::new(&field("username"), &field("password"))),
            ("refresh_token", _) => Some(RegistryAccount::new("", &field("refresh_token"))),
            (_, Some(header)) if header != NO_ACCOUNT => Some(RegistryAccount::of_basic(header)),
            _ if is_post => return Err(UnreadableLogin),
            _ => None,
        };
        let scopes = values("scope").collect::<Vec<_>>().join(" ");
        Ok(Self {
            account: sent.map(|read| read.ok_or(UnreadableLogin)).transpose()?,
            scopes: scopes.split_whitespace().map(str::to_owned).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWORD: &str =
        "client_id=containerd-client&grant_type=password&password=a+b%26&scope=a+b&username=me";
    const IDENTITY: &str = "grant_type=refresh_token&refresh_token=t&scope=a&scope=b";

    #[test]
    fn logins_are_read_as_clients_send_them() {
        for (header, form, is_post, expected) in [
            (None, PASSWORD, true, Some("me:a b&")),
            (None, IDENTITY, true, Some(":t")),
            (Some("Basic bWU6cA=="), "scope=a+b", false, Some("me:p")),
            (Some(NO_ACCOUNT), "scope=a+b", false, None),
            (None, "scope=a&scope=&scope=b", false, None),
        ] {
            let header = header.map(HeaderValue::from_static);
            let read = TokenRequest::parse(header.as_ref(), form.as_bytes(), is_post).unwrap();
            let account = read
                .account
                .map(|it| format!("{}:{}", it.username(), it.secret().reveal()));
            assert_eq!(account.as_deref(), expected, "{form}");
            assert_eq!(read.scopes, ["a", "b"]);
        }
    }

    #[test]
    fn a_mutated_login_is_never_anonymous() {
        darner_mutate::each_text(
            "token-requests",
            &[PASSWORD, IDENTITY, "Basic bWU6cA=="],
            |text| {
                let is_anonymous =
                    |read: Result<TokenRequest, _>| read.is_ok_and(|it| it.account.is_none());
                assert!(!is_anonymous(TokenRequest::parse(
                    None,
                    text.as_bytes(),
                    true
                )));
                if let Ok(header) = HeaderValue::from_str(text) {
                    assert_eq!(
                        is_anonymous(TokenRequest::parse(Some(&header), b"", false)),
                        text == NO_ACCOUNT
                    );
                }
            },
        );
    }
}
