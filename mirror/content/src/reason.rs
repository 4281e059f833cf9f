//! Why a request has got its answer. The debug log and the record of the pull show the name.

use darner_mirror_resolve::names::PublicContent;
use darner_proto::peer::{FailureCause, RegistryOutage};
use darner_proto::pulls::OPENED_IN_OUTAGE;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResolutionReason {
    /// The registry gives it to anonymous clients, and their answer stands for this one.
    Public,
    /// The last public answer, since the registry has not confirmed it.
    Stale(Option<RegistryOutage>),
    /// The public answer, since the client's own request has met an outage.
    PublicInPlaceOfOwn,
    /// The public answer, since the client would meet an outage at the token service.
    TokenServiceFails,
    KeptAfterRemoval,
    Imported,
    GrantedPublic,
    GrantedPrivate,
    EarlierGrant,
    /// Under `open_in_outage`, without the registry's permission.
    OpenedInOutage,
    /// The repository is open in this outage, but a node knows that the registry has withdrawn the name.
    WithdrawnBeforeOutage,
    /// Only containerd's names are known for the tag, and they differ between nodes.
    HoldersDisagree,
    /// The tag is known, but no node gives out its manifest.
    ManifestNotOpen,
    /// The headers of a blob are sent while the registry still checks the client's access.
    CheckPending,
    ChallengeRemembered,
    ChallengeOfRegistry,
    ChallengeOfOwner,
    AnonymousRefused,
    OwnRequestRefused,
    LoginRefused,
    /// The client's time ended during its sign-in, or in this node's queue.
    LoginOrQueueSlow,
    /// The client's own request has failed, and the client has no claim to held content.
    OwnRequestFailed,
    /// The look-up has failed, and no node has an answer.
    NotHeld(Option<RegistryOutage>),
    Undescribed,
    /// The pull's manifest has just failed in the same way.
    ManifestFailed,
    /// It is held, but this registry has not sent it.
    Unproved,
    StorageUnreachable,
    NotMirrored,
    Blocked,
}

impl ResolutionReason {
    /// The reason for a public answer that stands for the client.
    pub(crate) fn of_public(found: &PublicContent) -> Self {
        if found.stale {
            Self::Stale(found.outage.and_then(FailureCause::outage))
        } else {
            Self::Public
        }
    }

    pub fn as_str(self) -> &'static str {
        use RegistryOutage::{Down, Limiting, RefusingEveryone};
        match self {
            Self::Public => "public",
            Self::Stale(Some(Down)) => "stale_registry_down",
            Self::Stale(Some(Limiting)) => "stale_registry_limiting",
            Self::Stale(Some(RefusingEveryone)) => "stale_registry_refusing_everyone",
            Self::Stale(None) => "stale_unconfirmed",
            Self::PublicInPlaceOfOwn => "public_after_own_request_failed",
            Self::TokenServiceFails => "public_while_token_service_fails",
            Self::KeptAfterRemoval => "kept_after_removal",
            Self::Imported => "imported",
            Self::GrantedPublic => "granted_public",
            Self::GrantedPrivate => "granted_private",
            Self::EarlierGrant => darner_proto::pulls::EARLIER_GRANT,
            Self::OpenedInOutage => OPENED_IN_OUTAGE,
            Self::WithdrawnBeforeOutage => "withdrawn_before_outage",
            Self::HoldersDisagree => "holders_disagree_in_outage",
            Self::ManifestNotOpen => "manifest_not_open_in_outage",
            Self::CheckPending => "access_check_pending",
            Self::ChallengeRemembered => "challenge_remembered",
            Self::ChallengeOfRegistry => "challenge_from_registry",
            Self::ChallengeOfOwner => "challenge_seen_by_seed",
            Self::AnonymousRefused => "anonymous_request_refused",
            Self::OwnRequestRefused => "own_request_refused",
            Self::LoginRefused => "login_refused",
            Self::LoginOrQueueSlow => "login_or_queue_too_slow",
            Self::OwnRequestFailed => "own_request_failed_without_grant",
            Self::NotHeld(Some(Down)) => "not_held_registry_down",
            Self::NotHeld(Some(Limiting)) => "not_held_registry_limiting",
            Self::NotHeld(Some(RefusingEveryone)) => "not_held_registry_refusing_everyone",
            Self::NotHeld(None) => "not_held_without_answer",
            Self::Undescribed => "granted_but_undescribed",
            Self::ManifestFailed => "manifest_of_pull_failed",
            Self::Unproved => "not_sent_by_this_registry",
            Self::StorageUnreachable => "blob_storage_unreachable",
            Self::NotMirrored => "registry_not_configured",
            Self::Blocked => "blocked",
        }
    }
}
