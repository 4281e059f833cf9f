//! Adds images to a layout, each with all that a cluster will request for it.
//!
//! - Signatures and referrers come along, those of each platform and of each other too.
//! - If one platform is pulled, the imported name means the index only where clients need its
//!   digest: if the name pins it, or if it is signed. Otherwise the name means the platform's
//!   manifest, since `ctr` refuses an index with absent platforms. With the index come all its
//!   entries for that platform, since each runtime chooses another compression.
//! - A mirror serves images while their registry is down, but cannot say then whether they are
//!   signed. So through a mirror, signatures that cannot be read are a warning. From a registry
//!   they fail the image.

use std::collections::{HashSet, VecDeque};

use darner_proto::digest::Digest;
use darner_proto::hub::Revision;
use darner_proto::name::Reference;
use darner_proto::oci::ImageName;
use serde_json::Value;

use super::client::{PullClient, PullSource};
use super::layout::{self, Layout};
use super::manifests::{self, PullImageContent};
use super::progress::{PullEvent, PullObserver};
use super::{PlatformChoice, PullBlobMode, PullError, Pulled, fetch_blobs, resolve, signatures};
use crate::limits::MAX_ATTACHED;

#[derive(Debug)]
pub(super) struct PullBundle<'a> {
    pub(super) layout: &'a Layout,
    pub(super) choice: PlatformChoice,
    /// The blobs of earlier bundles.
    pub(super) earlier: HashSet<Digest>,
}

/// The signatures and referrers of one image that are in the layout.
#[derive(Default)]
struct AttachedEntries {
    entries: Vec<Value>,
    /// The manifests that have any.
    subjects: HashSet<Digest>,
}

impl PullBundle<'_> {
    /// The layout names the image only once it is complete.
    pub(super) async fn add(
        &self,
        source: &mut PullSource,
        image: &ImageName,
        observer: &impl PullObserver,
    ) -> Result<Pulled, PullError> {
        let (client, content) = resolve(source, self.layout, image, &self.choice, observer).await?;
        let pulled = self.fetch_new_blobs(&client, &content, observer).await?;
        let mut attached = AttachedEntries::default();
        if Revision::of_repository(&image.repository).is_none() {
            match self
                .fetch_attached(&client, image, &content, &mut attached, observer)
                .await
            {
                Err(error) if !client.is_direct() && !error.concerns_all_images() => {
                    observer.on_event(PullEvent::SignaturesUnknown {
                        image,
                        error: &error,
                    });
                }
                fetched => fetched?,
            }
        }
        let PullImageContent { top, named, .. } = &content;
        let is_pinned = matches!(image.reference, Reference::Digest(_));
        let root = if is_pinned || attached.subjects.contains(&named.digest) {
            named
        } else {
            top
        };
        for other in content
            .alternatives
            .iter()
            .filter(|_| root.digest != top.digest)
        {
            let name = ImageName::new(image.repository.clone(), Reference::Digest(*other));
            let other =
                manifests::fetch(&client, self.layout, &name, &PlatformChoice::All, observer)
                    .await?;
            self.fetch_new_blobs(&client, &other, observer).await?;
        }
        let mut imported = attached.entries;
        if root.digest != top.digest || !imported.is_empty() {
            imported.insert(0, layout::entry(root, Some(image)));
        }
        self.layout.name(top, image, &imported).await?;
        observer.on_event(PullEvent::Done { pulled: &pulled });
        Ok(pulled)
    }

    /// Configurations are never left out: an import reads the platforms from them.
    async fn fetch_new_blobs(
        &self,
        client: &PullClient,
        content: &PullImageContent,
        observer: &impl PullObserver,
    ) -> Result<Pulled, PullError> {
        let (old, new): (Vec<_>, Vec<_>) = content.blobs.iter().cloned().partition(|blob| {
            self.earlier.contains(&blob.digest) && !content.configs.contains(&blob.digest)
        });
        if !old.is_empty() {
            observer.on_event(PullEvent::LeftOut { blobs: &old });
        }
        fetch_blobs(
            client,
            self.layout,
            content.top.digest,
            &new,
            PullBlobMode::Kept,
            observer,
        )
        .await
    }

    async fn fetch_attached(
        &self,
        client: &PullClient,
        image: &ImageName,
        content: &PullImageContent,
        attached: &mut AttachedEntries,
        observer: &impl PullObserver,
    ) -> Result<(), PullError> {
        let mut pending = VecDeque::from(content.manifests.clone());
        let (mut seen, mut found) = (HashSet::new(), 0);
        while let Some(subject) = pending.pop_front() {
            if !seen.insert(subject) {
                continue;
            }
            let references = signatures::attached_to(client, &subject).await?;
            found += references.len();
            if found > MAX_ATTACHED {
                return Err(PullError::TooManyAttached(image.to_string()));
            }
            for reference in references {
                let name = ImageName::new(image.repository.clone(), reference);
                let content = match manifests::fetch(
                    client,
                    self.layout,
                    &name,
                    &PlatformChoice::All,
                    observer,
                )
                .await
                {
                    // A list that clients keep still names the referrers that the registry has
                    // deleted.
                    Err(error)
                        if error.status() == Some(404)
                            && matches!(name.reference, Reference::Digest(_)) =>
                    {
                        continue;
                    }
                    content => content?,
                };
                self.fetch_new_blobs(client, &content, observer).await?;
                let tagged = matches!(name.reference, Reference::Tag(_)).then_some(&name);
                attached.entries.push(layout::entry(&content.top, tagged));
                attached.subjects.insert(subject);
                pending.push_back(content.top.digest);
            }
        }
        Ok(())
    }
}
