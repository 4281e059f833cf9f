//! Resolves an open repository at the registry's caches, with the operator's logins for them.
//!
//! Content by digest cannot be outdated, so the caches come before the registry. A cache such as
//! ECR's may keep a tag for a day. So it resolves a tag only if the registry fails, or demands a
//! login that this node lacks. What a cache grants is private content, unless the registry has
//! shown it to be public.

use darner_mirror_name_lookup::access::checker::{GrantedContent, OwnAnswer};
use darner_mirror_upstream::CacheTurn;
use darner_proto::timeouts;
use futures_util::FutureExt as _;
use tokio::time::{Instant, timeout_at};

use super::RegistryFailure;
use super::call::ResolveCall;
use super::describe::{Decision, Resolved};
use crate::ResolveError;

impl ResolveCall<'_> {
    /// `None` unless a cache has the content.
    pub(super) async fn ask_caches(&self, turn: CacheTurn) -> Option<Box<GrantedContent>> {
        if !self.uses_operators_account() {
            return None;
        }
        let logins = self.upstream.cache_logins(&self.repository.name, turn);
        let request = self.access_request(Some(logins.await?));
        match self.checker()?.ask(request, &self.budget).await {
            OwnAnswer::Granted(granted) => Some(granted),
            _ => None,
        }
    }

    /// The decision that replaces the registry's, if that is no answer about the content.
    pub(super) async fn fall_back_to_caches(
        &self,
        of_registry: &Result<Decision, RegistryFailure>,
    ) -> Option<Decision> {
        let name = &self.repository.name;
        if !self.uses_operators_account() || !self.upstream.opens(name) {
            return None;
        }
        let lacks_login = async || !self.upstream.has_registry_login(name).await;
        let may_fall_back = match of_registry {
            // Some token services refuse anonymous clients of a private repository, which counts as
            // a failed sign-in.
            Ok((Resolved::Failed(error), _))
                if error.is_about_credentials()
                    || matches!(error, ResolveError::Unavailable(_)) =>
            {
                lacks_login().await
            }
            Ok(_) => false,
            // A cache keeps what the registry has deleted. What anonymous clients lack may still
            // exist for an account.
            Err(_) => {
                let (repository, target) = (self.repository, Some(self.target));
                let of_account = self
                    .checker()?
                    .access()
                    .store()
                    .withdrawn_at(repository, target);
                let of_anonymous = self.service.0.resolver.withdrawn_at(repository, target);
                of_account.is_none() && (of_anonymous.is_none() || !lacks_login().await)
            }
        };
        if !may_fall_back {
            return None;
        }
        // A cache that hangs must leave time for held content.
        let deadline = self
            .deadline_after_response()
            .min(Instant::now() + timeouts::SLOW_REGISTRY);
        let granted = timeout_at(deadline, self.ask_caches(CacheTurn::AfterRegistry)).await;
        let granted = granted.ok()??;
        // A cache does not say how old its tag is, so it must not replace the image that the nodes
        // have pulled.
        if let Err(failure) = of_registry
            && self.knows_other_image(granted.known.digest, failure).await
        {
            return None;
        }
        Some(self.granted(granted).boxed().await)
    }
}
