//! What a joining process shows the manager: a join token, or the service account token of its pod.

use std::fmt::Debug;
use std::sync::Arc;

use darner_proto::id::Role;
use darner_service::secret::Secret;
use darner_service_settings::IdentitySettings;
use darner_service_settings::join_token::JoinToken;
use futures_util::future::BoxFuture;

use super::IdentityError;
use super::join::JoinError;

/// Where the manager has published the cluster's CA certificates.
pub trait PublishedAuthorities: Debug + Send + Sync {
    /// Returns them in PEM form, or why they cannot be read yet.
    fn read(&self) -> BoxFuture<'_, Result<String, String>>;
}

pub(super) enum Admission {
    /// It also proves the manager's authorities.
    Token(JoinToken),
    Pod(Secret, Option<Arc<dyn PublishedAuthorities>>),
}

impl Admission {
    /// Reads the file anew, since operators and the kubelet replace it.
    pub(super) fn read(
        settings: &IdentitySettings,
        role: Role,
        published: Option<Arc<dyn PublishedAuthorities>>,
    ) -> Result<Self, IdentityError> {
        let (path, read) = match (&settings.token_file, &settings.pod_token_file) {
            (Some(path), _) => (path, JoinToken::read(path, role).map(Self::Token)),
            (None, Some(path)) => (
                path,
                Secret::read(path)
                    .map(|it| Self::Pod(it, published))
                    .map_err(Into::into),
            ),
            (None, None) => return Err(IdentityError::None),
        };
        read.map_err(|source| {
            IdentityError::Join(JoinError::Token {
                path: path.clone(),
                source,
            })
        })
    }

    pub(super) fn reveal(&self) -> String {
        match self {
            Self::Token(token) => token.reveal(),
            Self::Pod(token, _) => token.reveal().to_owned(),
        }
    }
}
