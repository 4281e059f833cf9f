//! A registry's refusal, kept so that a client can be given its status, its challenge and its
//! reason.

use bytes::{Bytes, BytesMut};
use futures_util::StreamExt as _;
use http::header::WWW_AUTHENTICATE;
use http::{HeaderValue, StatusCode};
use tokio::time::{Instant, timeout_at};

use super::ForwardedResponse;
use super::challenge::Challenge;
use super::error::is_verdict;
use super::gzip::unpacked;

/// Longer reasons are not read.
const MAX_BODY: usize = 64 << 10;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpstreamRefusal {
    pub status: StatusCode,
    /// Only those whose token service is vetted.
    pub challenges: Vec<HeaderValue>,
    /// Empty for a `HEAD`.
    pub body: Bytes,
}

impl UpstreamRefusal {
    /// A refusal of which only the status is known.
    pub fn of_status(status: StatusCode) -> Self {
        Self {
            status,
            challenges: Vec::new(),
            body: Bytes::new(),
        }
    }

    /// Takes the body if it arrives by `deadline`.
    pub async fn read(forwarded: ForwardedResponse, deadline: Instant) -> Self {
        let challenges = forwarded.headers.get_all(WWW_AUTHENTICATE).iter();
        Self {
            status: forwarded.status(),
            challenges: challenges.cloned().collect(),
            body: forwarded
                .document(MAX_BODY, deadline)
                .await
                .unwrap_or_default(),
        }
    }

    pub fn is_not_found(&self) -> bool {
        matches!(self.status, StatusCode::NOT_FOUND | StatusCode::GONE)
    }

    /// Marks the refusal as final for the `sent` credential. containerd otherwise sends the same
    /// one four more times, and then as often to the registry. It stops at a 401 without a demand
    /// for a password, or with an error of RFC 6750.
    pub fn final_for(mut self, sent: &HeaderValue) -> Self {
        let is_token = Challenge::is_bearer(sent);
        self.challenges
            .retain(|challenge| is_token || Challenge::is_bearer(challenge));
        for challenge in &mut self.challenges {
            if is_token
                && Challenge::is_bearer(challenge)
                && let Ok(text) = challenge.to_str()
                && !text.contains("error=")
                && let Ok(marked) = format!(r#"{text},error="invalid_token""#).try_into()
            {
                *challenge = marked;
            }
        }
        self
    }

    /// Whether it sends the client to a token service.
    pub fn demands_token(&self) -> bool {
        self.challenges.iter().any(Challenge::is_bearer)
    }
}

impl ForwardedResponse {
    pub fn status(&self) -> StatusCode {
        StatusCode::from_u16(self.status).unwrap_or(StatusCode::BAD_GATEWAY)
    }

    /// Whether the registry says that the caller cannot have the content.
    pub fn is_refusal(&self) -> bool {
        is_verdict(self.status())
    }

    /// Reads a JSON document; `None` if it is longer than `limit` or not complete by `deadline`.
    pub async fn document(mut self, limit: usize, deadline: Instant) -> Option<Bytes> {
        let read = async {
            let mut whole = BytesMut::new();
            while let Some(chunk) = self.body.next().await {
                let chunk = chunk.ok()?;
                if whole.len() + chunk.len() > limit {
                    return None;
                }
                whole.extend_from_slice(&chunk);
            }
            unpacked(whole.freeze(), limit)
        };
        timeout_at(deadline, read).await.ok().flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_final_refusal_invites_only_another_credential() {
        let (basic, bearer) = (r#"Basic realm="r""#, r#"Bearer realm="https://r.test""#);
        let with_error = |error| format!(r#"{bearer},error="{error}""#);
        let (invalid, scope) = (
            with_error("invalid_token"),
            with_error("insufficient_scope"),
        );
        for (sent, challenge, expected) in [
            ("Basic YTpi", basic, None),
            ("Basic YTpi", bearer, Some(bearer)),
            ("Bearer a.b-c==", basic, Some(basic)),
            ("Bearer a.b-c==", bearer, Some(&*invalid)),
            ("Bearer t", &scope, Some(&*scope)),
        ] {
            let refusal = UpstreamRefusal {
                challenges: vec![challenge.parse().unwrap()],
                ..UpstreamRefusal::of_status(StatusCode::UNAUTHORIZED)
            };
            let left = refusal
                .final_for(&HeaderValue::from_static(sent))
                .challenges;
            assert_eq!(
                left.first().map(|one| one.to_str().unwrap()),
                expected,
                "{sent}"
            );
        }
    }
}
