//! Why a request has got its answer. The debug log and the record of the pull show the name.

use darner_proto::peer::RegistryOutage;
use darner_proto::peer::RegistryOutage::{Down, Limiting, RefusingEveryone};
use darner_proto_reports::pulls::{EARLIER_GRANT, OPENED_IN_OUTAGE};

/// The table at the end of this file explains each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResolutionReason {
    Public,
    Stale(Option<RegistryOutage>),
    PublicInPlaceOfOwn,
    TokenServiceFails,
    KeptAfterRemoval,
    Imported,
    GrantedPublic,
    GrantedPrivate,
    EarlierGrant,
    OpenedInOutage,
    WithdrawnBeforeOutage,
    HoldersDisagree,
    OnlyOneHolder,
    SentToRegistry,
    CheckPending,
    ChallengeRemembered,
    ChallengeOfRegistry,
    ChallengeOfOwner,
    AnonymousRefused,
    OwnRequestRefused,
    LoginRefused,
    LoginOrQueueSlow,
    OwnRequestFailed,
    NotHeld(Option<RegistryOutage>),
    Undescribed,
    ManifestFailed,
    Unproved,
    StorageUnreachable,
    NotMirrored,
    Blocked,
}

/// Gives each reason its name and its row in the manual.
macro_rules! reasons {
    ($($reason:pat => $name:expr, $meaning:literal;)+) => {
        impl ResolutionReason {
            pub fn as_str(self) -> &'static str {
                match self {
                    $($reason => $name,)+
                }
            }
        }

        #[cfg(test)]
        const MEANINGS: &[(&str, &str)] = &[$(($name, $meaning)),+];
    };
}

reasons! {
    Self::Public => "public", "The registry gives this content to anonymous clients.";
    Self::GrantedPublic => "granted_public", "The registry has accepted the client's credentials, and the content is also public.";
    Self::GrantedPrivate => "granted_private", "The registry has accepted the client's credentials for private content.";
    Self::CheckPending => "access_check_pending", "The mirror sent a layer's headers while the registry was still checking the client's access.";
    Self::Imported => "imported", "An operator has imported the image.";
    Self::KeptAfterRemoval => "kept_after_removal", "The registry has deleted the image, and `keep_removed` is set.";
    Self::Stale(Some(Down)) => "stale_registry_down", "The registry is down, so the client got the last known public image.";
    Self::Stale(Some(Limiting)) => "stale_registry_limiting", "The registry responds with 429, so the client got the last known public image.";
    Self::Stale(Some(RefusingEveryone)) => "stale_registry_refusing_everyone", "A public registry refuses all clients, so the client got the last known public image.";
    Self::Stale(None) => "stale_unconfirmed", "The registry did not confirm the name in time, so the client got the last known public image.";
    Self::PublicInPlaceOfOwn => "public_after_own_request_failed", "The request with the client's credentials failed, so the client got the public image.";
    Self::TokenServiceFails => "public_while_token_service_fails", "The registry's token service fails, so the client got the public image without logging in.";
    Self::EarlierGrant => EARLIER_GRANT, "The registry fails, and it has resolved this private image for the same credentials within the last hour. A tag also needs `open_in_outage`.";
    Self::OpenedInOutage => OPENED_IN_OUTAGE, "The registry is down, and `open_in_outage` lists this private repository.";
    Self::ChallengeOfRegistry => "challenge_from_registry", "The registry has asked the client to log in.";
    Self::ChallengeRemembered => "challenge_remembered", "The registry has recently asked for a login for this repository, so the mirror did too.";
    Self::ChallengeOfOwner => "challenge_seen_by_seed", "The registry has asked the node that looked up the name for a login, so the mirror did too.";
    Self::AnonymousRefused => "anonymous_request_refused", "The registry has refused an anonymous request, or does not have the name.";
    Self::OwnRequestRefused => "own_request_refused", "The registry has refused the request with the client's credentials, or does not have the name.";
    Self::LoginRefused => "login_refused", "The registry has refused the client's credentials.";
    Self::Blocked => "blocked", "An operator has blocked the image.";
    Self::NotMirrored => "registry_not_configured", "The mirror's settings do not allow this registry.";
    Self::LoginOrQueueSlow => "login_or_queue_too_slow", "The request timed out during the client's login, or in the mirror's queue for the registry.";
    Self::OwnRequestFailed => "own_request_failed_without_grant", "The request with the client's credentials failed. The client has had no recent access, or it asks for a private tag that `open_in_outage` does not list.";
    Self::NotHeld(Some(Down)) => "not_held_registry_down", "The registry is down, and no node can serve the name as public.";
    Self::NotHeld(Some(Limiting)) => "not_held_registry_limiting", "The registry responds with 429, and no node can serve the name as public.";
    Self::NotHeld(Some(RefusingEveryone)) => "not_held_registry_refusing_everyone", "A public registry refuses all clients, and no node can serve the name as public.";
    Self::NotHeld(None) => "not_held_without_answer", "The registry failed in another way or did not respond in time, and no node can serve the name as public.";
    Self::WithdrawnBeforeOutage => "withdrawn_before_outage", "The registry fails, and had withdrawn the name before.";
    Self::HoldersDisagree => "holders_disagree_in_outage", "The registry fails, and the tag may have moved: a node has a newer record of another image.";
    Self::OnlyOneHolder => "one_holder_in_outage", "The registry fails, and only one other mirror knows this public tag. That is enough if `open_in_outage` lists the repository.";
    Self::SentToRegistry => "sent_to_registry", "The registry has failed the mirror, and the client may not get a held tag at this address.";
    Self::Undescribed => "granted_but_undescribed", "The registry has accepted the client, but did not report the content's digest and size.";
    Self::ManifestFailed => "manifest_of_pull_failed", "The manifest of the same pull has just failed.";
    Self::Unproved => "not_sent_by_this_registry", "The node holds the content, but has no proof that this registry serves it.";
    Self::StorageUnreachable => "blob_storage_unreachable", "The mirror cannot reach the storage to which the registry redirects for layers, or its proxy or cache hangs.";
}

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;
    use std::fs;

    const PAGE: &str = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../../docs/reference/reasons.md"
    );
    const HEAD: &str = "# Reasons

Generated from the code; do not edit.

`darner pulls show` prints why the mirror served or refused an image. The debug log has the same names.

| reason | meaning |
|---|---|
";

    #[test]
    fn the_page_of_reasons_is_the_committed_one() {
        let mut page = HEAD.to_owned();
        for (name, meaning) in super::MEANINGS {
            writeln!(page, "| `{name}` | {meaning} |").unwrap();
        }
        if std::env::var_os("DARNER_WRITE_REFERENCE").is_some() {
            fs::write(PAGE, &page).unwrap();
        }
        let committed = fs::read_to_string(PAGE).unwrap_or_default();
        assert!(
            committed == page,
            "{PAGE} is out of date: run ./test generate"
        );
    }
}
