//! Finds what is attached to a manifest: its referrers, and what cosign keeps under tags.
//!
//! A 403 or 404 counts as no signature. Signatures that are kept in another repository are not
//! found.

use darner_mirror_upstream::fallback_tag;
use darner_proto::digest::Digest;
use darner_proto::name::Reference;
use darner_proto::oci::Manifest;
use futures_util::future::{try_join, try_join_all};

use super::PullError;
use super::client::PullClient;
use crate::limits::MAX_ATTACHED;

/// The endings of cosign's tags for signatures, attestations and bills of materials.
const COSIGN_ENDINGS: [&str; 3] = ["sig", "att", "sbom"];

/// Referrers are named by their digests, and the others by their tags.
pub(super) async fn attached_to(
    client: &PullClient,
    subject: &Digest,
) -> Result<Vec<Reference>, PullError> {
    let tags = COSIGN_ENDINGS
        .iter()
        .filter_map(|end| format!("{}.{end}", fallback_tag(subject)).parse().ok());
    let tags = tags.map(async |tag: Reference| {
        let found = if_offered(client.resolve(&tag).await)?;
        Ok(found.filter(|digest| digest != subject).map(|_| tag))
    });
    let (tags, referrers) = try_join(try_join_all(tags), referrers(client, subject)).await?;
    let referrers = referrers.into_iter().map(Reference::Digest);
    Ok(tags.into_iter().flatten().chain(referrers).collect())
}

async fn referrers(client: &PullClient, subject: &Digest) -> Result<Vec<Digest>, PullError> {
    let first = if_offered(client.referrers(subject, None).await)?;
    let Some((mut all, mut next)) = first.and_then(|(page, next)| Some((entries(&page)?, next)))
    else {
        return referrers_by_tag(client, subject).await;
    };
    let name = || client.manifest_name(&Reference::Digest(*subject));
    let mut pages = 1;
    while next.is_some() {
        if all.len().max(pages) > MAX_ATTACHED {
            return Err(PullError::TooManyAttached(name()));
        }
        let (page, after) = client.referrers(subject, next).await?;
        all.extend(entries(&page).ok_or_else(|| PullError::Malformed {
            subject: name(),
            why: "a page of its referrers is no index".to_owned(),
        })?);
        (next, pages) = (after, pages + 1);
    }
    Ok(all)
}

/// The list that clients keep at a registry without the referrers API.
async fn referrers_by_tag(client: &PullClient, subject: &Digest) -> Result<Vec<Digest>, PullError> {
    let Ok(tag) = fallback_tag(subject).parse() else {
        return Ok(Vec::new());
    };
    // GitLab resolves the tag to the subject itself.
    let list = if_offered(client.manifest(&tag).await)?.filter(|it| it.digest != *subject);
    Ok(list.and_then(|it| entries(&it.bytes)).unwrap_or_default())
}

/// `None` for anything but an index, such as the web page that some registries send for an unknown
/// path.
fn entries(list: &[u8]) -> Option<Vec<Digest>> {
    let index = Manifest::parse(list).ok().filter(|it| it.is_index)?;
    Some(index.manifests().map(|entry| entry.digest).collect())
}

/// Registries refuse an unknown tag or API with many statuses.
fn if_offered<T>(response: Result<T, PullError>) -> Result<Option<T>, PullError> {
    match response {
        Err(error) if matches!(error.status(), Some(400..=406 | 410 | 501)) => Ok(None),
        response => response.map(Some),
    }
}
