//! Decides what a registry's refusal means. Nothing else withdraws a name.
//!
//! A registry that is down may still refuse: a gateway without a route responds with 404, and
//! Harbor without its database with 401. Only the [probe](Upstream::probe) tells that from an
//! answer.

use darner_mirror_upstream::{
    DownCause, PrivateOpening, RegistryHealth, Upstream, UpstreamRefusal, serves_models,
};
use darner_proto::peer::FailureCause;
use futures_util::FutureExt as _;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Judgement {
    /// The client gets the refusal, which is only about that client.
    PassOn,
    /// The client gets the refusal, and the name is no longer served in an outage.
    Withdraw,
    /// The registry has failed, so held content may stand in.
    Failure(FailureCause),
}

/// Whose request the registry has refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RefusedSender {
    /// The cluster's look-up, which stands for all anonymous clients.
    Lookup,
    /// One client, with its own headers.
    Client,
    /// One client's login, for a name that this node knows only as public.
    LoginForPublic,
}

/// Pure.
pub fn judge(status: u16, sender: RefusedSender, verdict: RegistryHealth) -> Judgement {
    use DownCause::{Assumed, EmptyChallenge, NoRoute};
    use RegistryHealth::{Down, RefusingEveryone, RefusingNode};
    // Where only manifests fail, the registry still checks access.
    let is_wholly_down = verdict.opens_private() == PrivateOpening::AfterAnyFailure;
    Judgement::Failure(match (status, verdict, sender) {
        (404, Down(NoRoute), _) => FailureCause::NO_ROUTE,
        (401 | 403, RefusingEveryone, _) => FailureCause::RefusesAll,
        (403, RefusingNode, _) => FailureCause::RefusesNode,
        (401, Down(Assumed | EmptyChallenge { .. }), _) => FailureCause::RefusesWhileDown,
        // Gitea without its database refuses every login.
        (401, Down(_), RefusedSender::LoginForPublic) => FailureCause::RefusesWhileDown,
        // A registry that is going down may refuse a token that it has just issued.
        (401, _, RefusedSender::Lookup) if is_wholly_down => FailureCause::RefusesWhileDown,
        (404 | 410 | 412 | 451, ..) | (_, _, RefusedSender::Lookup) => return Judgement::Withdraw,
        // A client can cause any other status with its own headers.
        _ => return Judgement::PassOn,
    })
}

/// Probes as far as [`judge`] needs it. Clients ask for missing names all day, so only a refusal
/// that `is_in_doubt` gets a probe.
pub async fn judge_refusal(
    upstream: &Upstream,
    refusal: &UpstreamRefusal,
    sender: RefusedSender,
    is_in_doubt: bool,
) -> Judgement {
    let status = refusal.status.as_u16();
    let has_challenge = refusal.challenges.iter().any(|it| !it.is_empty());
    let verdict = match status {
        _ if !is_in_doubt || serves_models(upstream.name()) => RegistryHealth::Healthy,
        401 if !has_challenge
            || upstream.status(None).health == RegistryHealth::Down(DownCause::Assumed) =>
        {
            upstream.probe().boxed().await
        }
        401 | 403 if upstream.is_public() => upstream.probe().boxed().await,
        403 | 404 => upstream.probe_entry().boxed().await,
        _ => RegistryHealth::Healthy,
    };
    judge(status, sender, verdict)
}

#[cfg(test)]
mod tests {
    use super::Judgement::{Failure, PassOn, Withdraw};
    use super::RefusedSender::{Client, LoginForPublic, Lookup};
    use super::*;

    #[test]
    fn a_working_registry_withdraws_what_it_refuses_everyone() {
        for (status, of_client) in [
            (400, PassOn),
            (401, PassOn),
            (403, PassOn),
            (404, Withdraw),
            (451, Withdraw),
        ] {
            assert_eq!(judge(status, Lookup, RegistryHealth::Healthy), Withdraw);
            assert_eq!(judge(status, Client, RegistryHealth::Healthy), of_client);
        }
    }

    #[test]
    fn a_refusal_is_a_failure_only_if_the_probe_meets_the_same() {
        let no_route = RegistryHealth::Down(DownCause::NoRoute);
        assert_eq!(
            judge(404, Client, no_route),
            Failure(FailureCause::NO_ROUTE)
        );
        assert_eq!(judge(403, Client, no_route), PassOn);
        assert_eq!(
            judge(403, Lookup, RegistryHealth::RefusingNode),
            Failure(FailureCause::RefusesNode)
        );
        assert_eq!(judge(404, Lookup, RegistryHealth::RefusingNode), Withdraw);
    }

    #[test]
    fn a_refusal_stands_where_only_manifests_fail() {
        let verdict = RegistryHealth::Down(DownCause::ManifestsFail);
        assert_eq!(judge(401, Client, verdict), PassOn);
        assert_eq!(judge(401, Lookup, verdict), Withdraw);
    }

    #[test]
    fn a_refused_login_gets_public_content_only_while_the_registry_is_down() {
        let down = RegistryHealth::Down(DownCause::ManifestsFail);
        let failure = Failure(FailureCause::RefusesWhileDown);
        assert_eq!(judge(401, LoginForPublic, down), failure);
        assert_eq!(judge(401, LoginForPublic, RegistryHealth::Healthy), PassOn);
    }
}
