//! Parses the authentication challenges in `WWW-Authenticate`. Pure.
//!
//! Parsing is as lenient as in container clients: registries omit commas and quotes, and send
//! non-ASCII characters.

use std::iter::Peekable;
use std::str::Chars;

use http::header::WWW_AUTHENTICATE;
use http::{HeaderMap, HeaderValue};
use url::Url;

use super::error::UpstreamFault;
use super::origin::RegistryOrigin;

/// The authentication that a registry requires.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Challenge {
    /// A token of this service.
    Bearer(TokenService),
    /// A user name and password.
    Basic,
}

/// A token service, and the parameters to request a token with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct TokenService {
    pub(super) url: Url,
    pub(super) service: Option<String>,
    pub(super) scope: Option<String>,
    /// Whether it is known to belong to the registry. Any other service never gets the operator's
    /// credentials.
    pub(super) is_own: bool,
}

/// A challenge as written.
#[derive(Debug, Default, PartialEq, Eq)]
struct RawChallenge {
    scheme: String,
    parameters: Vec<(String, String)>,
}

impl Challenge {
    /// Picks the challenge to answer: the registry's own token service, else Basic, else a foreign
    /// token service.
    pub(super) fn of(
        origin: &RegistryOrigin,
        headers: &HeaderMap,
    ) -> Result<Option<Self>, UpstreamFault> {
        let values = headers.get_all(WWW_AUTHENTICATE).iter();
        let all = values.flat_map(|value| known(value, |realm| origin.any_token_service(realm)));
        let best = all.min_by_key(|challenge| match challenge {
            Ok(Self::Bearer(service)) if service.is_own => 0,
            Ok(Self::Basic) => 1,
            Ok(Self::Bearer(_)) => 2,
            Err(_) => 3,
        });
        best.transpose()
    }

    /// The token service of a host that the registry redirected to. It gets only anonymous
    /// requests.
    pub(super) fn of_guest(origin: &RegistryOrigin, headers: &HeaderMap) -> Option<TokenService> {
        let values = headers.get_all(WWW_AUTHENTICATE).iter();
        let mut challenges =
            values.flat_map(|value| known(value, |realm| origin.any_token_service(realm)));
        challenges.find_map(|challenge| match challenge {
            Ok(Self::Bearer(service)) => Some(TokenService {
                is_own: false,
                ..service
            }),
            _ => None,
        })
    }

    /// Whether both name the same token service.
    pub(super) fn has_service_of(&self, other: &Self) -> bool {
        matches!((self, other), (Self::Bearer(one), Self::Bearer(other)) if (&one.url, &one.service) == (&other.url, &other.service))
    }

    /// Whether a token for this challenge also answers `other`.
    pub(super) fn covers(&self, other: &Self) -> bool {
        self == other
            || self.has_service_of(other)
                && matches!(other, Self::Bearer(service) if service.scope.is_none())
    }

    /// Whether the header names a token service.
    pub(super) fn is_bearer(value: &HeaderValue) -> bool {
        let challenges = written(&String::from_utf8_lossy(value.as_bytes()));
        challenges
            .iter()
            .any(|challenge| challenge.scheme.eq_ignore_ascii_case("bearer"))
    }

    /// Checks that a client may see this header: every token service in it must belong to the
    /// registry, or pass `check_foreign`.
    pub(super) fn vet(
        origin: &RegistryOrigin,
        value: &HeaderValue,
        check_foreign: impl Fn(&Url) -> Result<(), UpstreamFault>,
    ) -> Result<(), UpstreamFault> {
        let challenges = known(value, |realm| match origin.any_token_service(realm)? {
            (url, false) if !origin.may_use_scheme_of(&url) => {
                Err(UpstreamFault::Realm(url.origin().ascii_serialization()))
            }
            (url, false) => check_foreign(&url).map(|()| (url, false)),
            own => Ok(own),
        });
        if challenges.is_empty() {
            return Err(UpstreamFault::InvalidResponse(
                "a challenge with an unknown scheme",
            ));
        }
        challenges.into_iter().try_for_each(|known| known.map(drop))
    }
}

impl TokenService {
    /// The first token service in `headers`, for a client that sends no credentials.
    pub(super) fn for_anonymous(headers: &HeaderMap) -> Option<Self> {
        let on_web = |realm: &str| match Url::parse(realm) {
            Ok(url) if matches!(url.scheme(), "http" | "https") => Ok((url, false)),
            _ => Err(UpstreamFault::InvalidResponse("a realm that is no URL")),
        };
        let values = headers.get_all(WWW_AUTHENTICATE).iter();
        let mut challenges = values.flat_map(|value| known(value, on_web));
        challenges.find_map(|challenge| match challenge {
            Ok(Challenge::Bearer(service)) => Some(service),
            _ => None,
        })
    }
}

/// The challenges of one header that are of a known kind.
fn known(
    value: &HeaderValue,
    token_service: impl Fn(&str) -> Result<(Url, bool), UpstreamFault>,
) -> Vec<Result<Challenge, UpstreamFault>> {
    let text = String::from_utf8_lossy(value.as_bytes());
    let known = written(&text).into_iter().filter_map(|challenge| {
        let parameter = |name: &str| {
            let mut parameters = challenge.parameters.iter();
            let found = parameters.find(|(key, _)| key.eq_ignore_ascii_case(name));
            found.map(|(_, value)| value.clone())
        };
        if challenge.scheme.eq_ignore_ascii_case("basic") {
            return Some(Ok(Challenge::Basic));
        }
        if !challenge.scheme.eq_ignore_ascii_case("bearer") {
            return None;
        }
        let service = token_service(&parameter("realm").unwrap_or_default());
        Some(service.map(|(url, is_own)| {
            Challenge::Bearer(TokenService {
                url,
                service: parameter("service"),
                scope: parameter("scope").filter(|scope| !scope.is_empty()),
                is_own,
            })
        }))
    });
    known.collect()
}

/// The challenges as written. A word before `=` is a parameter; any other begins a challenge.
fn written(text: &str) -> Vec<RawChallenge> {
    let mut letters = text.chars().peekable();
    let mut found: Vec<RawChallenge> = Vec::new();
    loop {
        skip(&mut letters, |letter| {
            letter.is_whitespace() || letter == ','
        });
        let word = take(&mut letters, |letter| {
            !letter.is_whitespace() && !",=".contains(letter)
        });
        skip(&mut letters, char::is_whitespace);
        if letters.next_if(|letter| *letter == '=').is_none() {
            if word.is_empty() {
                return found;
            }
            found.push(RawChallenge {
                scheme: word,
                ..RawChallenge::default()
            });
            continue;
        }
        skip(&mut letters, char::is_whitespace);
        let value = match letters.next_if(|letter| *letter == '"') {
            Some(_) => quoted(&mut letters),
            None => take(&mut letters, |letter| {
                !letter.is_whitespace() && letter != ','
            }),
        };
        if let Some(challenge) = found.last_mut() {
            challenge.parameters.push((word, value));
        }
    }
}

type Letters<'a> = Peekable<Chars<'a>>;

fn skip(letters: &mut Letters<'_>, is_skipped: impl Fn(char) -> bool) {
    while letters.next_if(|letter| is_skipped(*letter)).is_some() {}
}

fn take(letters: &mut Letters<'_>, is_taken: impl Fn(char) -> bool) -> String {
    std::iter::from_fn(|| letters.next_if(|letter| is_taken(*letter))).collect()
}

/// What follows a quote, up to the next.
fn quoted(letters: &mut Letters<'_>) -> String {
    let mut value = String::new();
    while let Some(letter) = letters.next() {
        match letter {
            '"' => break,
            '\\' => value.extend(letters.next()),
            _ => value.push(letter),
        }
    }
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    fn origin() -> RegistryOrigin {
        RegistryOrigin::new(&"r.example".parse().unwrap(), "https://r.example").unwrap()
    }

    fn of(text: &[u8]) -> Result<Option<Challenge>, UpstreamFault> {
        let value = HeaderValue::from_bytes(text).unwrap();
        Challenge::of(
            &origin(),
            &HeaderMap::from_iter([(WWW_AUTHENTICATE, value)]),
        )
    }

    #[test]
    fn challenges_are_read_as_registries_write_them() {
        for text in [
            r#"Bearer realm="https://r.example/token",service="r",scope="""#,
            r#"Bearer realm="https://r.example/token", service="r","#,
            r#"bearer realm="https://r.example/token" service="r""#,
            r#"Bearer  Realm = "https://r.example/token" , service = r"#,
            r#"Bearer service=r,realm=https://r.example/token"#,
            r#", Bearer realm="https://r.example/token",service="r",error_description="Accès refusé""#,
            r#"Bearer realm="https:\/\/r.example/token",service="r"#,
            r#"Basic realm=/, Bearer realm="https://r.example/token",service="r""#,
        ] {
            let Ok(Some(Challenge::Bearer(service))) = of(text.as_bytes()) else {
                panic!("{text}");
            };
            assert_eq!(service.url.as_str(), "https://r.example/token", "{text}");
            assert_eq!(service.service.as_deref(), Some("r"), "{text}");
            assert!(service.scope.is_none() && service.is_own);
        }
        for text in [
            "Basic realm=/",
            "Basic",
            r#"Basic realm="Acc"#,
            "Negotiate abc==, Basic",
        ] {
            assert_eq!(
                of(text.as_bytes()).unwrap(),
                Some(Challenge::Basic),
                "{text}"
            );
        }
        assert_eq!(of(b"Digest realm=x").unwrap(), None);
        assert_eq!(
            of(b"Basic realm=\"Acc\xe8s\"").unwrap(),
            Some(Challenge::Basic)
        );
    }

    #[test]
    fn mutated_challenges_send_credentials_only_to_allowed_hosts() {
        let origin = origin();
        let good = [
            r#"Bearer realm="https://r.example/token",service="r.example",scope="repository:a:pull""#,
            r#"Basic realm="r", Bearer realm="https://auth.r.example/t",service=x"#,
            r#"Bearer realm="https://evil.test/token",error="insufficient_scope""#,
            "Negotiate abc==, Basic realm=x",
        ];
        darner_mutate::each_text("auth-challenges", &good, |text| {
            let Ok(value) = HeaderValue::from_str(text) else {
                return;
            };
            let vetted =
                Challenge::vet(&origin, &value, |_| Err(UpstreamFault::ForbiddenAddress)).is_ok();
            let headers = std::iter::once((WWW_AUTHENTICATE, value)).collect();
            if let Ok(Some(Challenge::Bearer(service))) = Challenge::of(&origin, &headers) {
                let host = service.url.host_str().unwrap_or_default();
                let is_own = host == "r.example" && service.url.scheme() == "https";
                assert_eq!(service.is_own, is_own, "{text}: {service:?}");
                assert!(service.is_own || !vetted, "{text}");
            }
        });
    }
}
