//! Reads the referrers of a manifest as if they were a tag's index. So the cluster holds the list
//! as it holds tags: seeds confirm it, all nodes can get it, and it outlasts a restart.

use bytes::Bytes;
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, RepositoryName, Tag};
use darner_proto::oci::Manifest;
use darner_proto::oci::media_type::OCI_INDEX;
use http::{StatusCode, header};

use super::error::UpstreamFault;
use super::{FetchedManifest, validate};
use crate::Upstream;
use crate::request::{RegistryRequest, RequestedObject, UpstreamResponse};

/// The empty list, in the form of the specification.
pub const NO_REFERRERS: &[u8] =
    br#"{"schemaVersion":2,"mediaType":"application/vnd.oci.image.index.v1+json","manifests":[]}"#;
const TAG_PREFIX: &str = "_darner.referrers.";
/// The specification's limit on the digest's part in its fallback tag.
const TAG_HEX: usize = 64;

/// The tag that stands for the list; `None` if the digest is too long for one.
pub fn referrers_tag(subject: &Digest) -> Option<Tag> {
    let tag = format!("{TAG_PREFIX}{}-{}", subject.algorithm(), subject.hex());
    tag.parse().ok()
}

/// The inverse of [`referrers_tag`].
pub fn referrers_subject(tag: &Tag) -> Option<Digest> {
    let (algorithm, hex) = tag.as_str().strip_prefix(TAG_PREFIX)?.split_once('-')?;
    Digest::from_hex(algorithm, hex).ok()
}

/// The tag under which clients keep the list at a registry without the API.
pub fn fallback_tag(subject: &Digest) -> String {
    let hex = subject.hex();
    format!("{}-{}", subject.algorithm(), &hex[..hex.len().min(TAG_HEX)])
}

/// The responses of registries that do not have the API.
pub fn lacks_referrers(status: StatusCode) -> bool {
    matches!(
        status,
        StatusCode::BAD_REQUEST | StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED
    )
}

impl Upstream {
    /// A list that anonymous clients cannot get whole counts as missing. Any other refusal would
    /// withdraw the repository.
    pub(super) async fn read_referrers(
        &self,
        repository: &RepositoryName,
        subject: &Digest,
    ) -> Result<FetchedManifest, UpstreamFault> {
        let missing = UpstreamFault::Status(StatusCode::NOT_FOUND);
        let mut list = Bytes::from_static(NO_REFERRERS);
        for object in [
            RequestedObject::Referrers(*subject),
            RequestedObject::Manifest(fallback_tag(subject).parse()?),
        ] {
            let request = RegistryRequest::get(repository, object).anonymous();
            let response = match self
                .send(request)
                .await
                .and_then(UpstreamResponse::successful)
            {
                Ok(response) if response.headers.contains_key(header::LINK) => return Err(missing),
                Ok(response) => response,
                Err(UpstreamFault::Status(status)) if lacks_referrers(status) => continue,
                Err(UpstreamFault::InvalidResponse(_)) => continue,
                Err(fault) if fault.is_about_credentials() || fault.is_verdict() => {
                    return Err(missing);
                }
                Err(UpstreamFault::NoCredentials | UpstreamFault::Realm(_)) => return Err(missing),
                Err(fault) => return Err(fault),
            };
            let media_type = response.headers.get(header::CONTENT_TYPE);
            let is_index =
                media_type.is_some_and(|it| it.as_bytes().starts_with(OCI_INDEX.as_bytes()));
            let any_tag = Reference::Tag("referrers".parse()?);
            match validate::manifest(&any_tag, &response.headers, response.body).await {
                // GitLab resolves the tag to the subject itself.
                Ok(read)
                    if read.digest != *subject
                        && Manifest::parse(&read.bytes).is_ok_and(|it| it.is_index) =>
                {
                    list = read.bytes;
                    break;
                }
                Ok(read) if read.digest == *subject => {}
                // A list that cannot be read is not an empty one.
                Ok(_) | Err(UpstreamFault::InvalidResponse(_)) if is_index => return Err(missing),
                Ok(_) | Err(UpstreamFault::InvalidResponse(_)) => {}
                Err(fault) => return Err(fault),
            }
        }
        Ok(FetchedManifest {
            digest: Digest::sha256(&list),
            media_type: OCI_INDEX.to_owned(),
            bytes: list,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_name_their_subject_as_far_as_they_can() {
        let (short, long) = (
            Digest::sha256(b""),
            format!("sha512:{}", "ab".repeat(64)).parse().unwrap(),
        );
        assert_eq!(
            referrers_subject(&referrers_tag(&short).unwrap()),
            Some(short)
        );
        assert_eq!(referrers_tag(&long), None);
        assert_eq!(fallback_tag(&long), format!("sha512-{}", "ab".repeat(32)));
    }
}
