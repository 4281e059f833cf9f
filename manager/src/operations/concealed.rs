//! Hides private names from viewers in what operators have written: jobs, pins, schedules, webhooks
//! and blocks.
//!
//! The manager learns that an image is public only from a node that holds it. So a viewer sees the
//! names that the list of images shows too, and [`HIDDEN`] in place of any other. URLs of files are
//! always hidden, as on a node's disk. An error is hidden with its name, since it may quote that.

use darner_api::clusters::StoredCluster;
use darner_api::jobs::{ItemState, Job, JobItem, JobSummary};
use darner_api::pins::ImagePin;
use darner_api::triggers::{Hook, Schedule};
use darner_proto::blocked::Blocked;
use darner_proto::name::{Reference, Repository};
use darner_proto::oci::ImageName;

use super::Api;
use super::images::visibility_of;
use crate::images::Visibility;
use crate::images::catalog::Catalog;
use crate::jobs::JobRequest;
use crate::users::credentials::ApiCaller;

pub const HIDDEN: &str = "(hidden)";

/// A document that may name private content.
pub trait Conceal {
    /// Hides all names and digests that `catalog` does not know to be public.
    fn conceal(&mut self, catalog: &Catalog);
}

impl Api {
    /// A document as the caller may see it.
    pub fn shown_to<T: Conceal>(&self, caller: &ApiCaller, mut document: T) -> T {
        if visibility_of(caller) == Visibility::Public {
            self.images.with_state(|catalog| document.conceal(catalog));
        }
        document
    }
}

impl<T: Conceal> Conceal for Vec<T> {
    fn conceal(&mut self, catalog: &Catalog) {
        self.iter_mut().for_each(|item| item.conceal(catalog));
    }
}

impl Conceal for Job {
    fn conceal(&mut self, catalog: &Catalog) {
        conceal_images(catalog, &mut self.images, &mut self.digests);
        self.files.iter_mut().for_each(hide);
        conceal_items(&self.images, &mut self.items);
        for (image, manifests) in self.images.iter().zip(&mut self.manifests) {
            manifests.retain(|_| image != HIDDEN);
        }
    }
}

impl Conceal for JobSummary {
    fn conceal(&mut self, catalog: &Catalog) {
        self.files.iter_mut().for_each(hide);
        if conceal_images(catalog, &mut self.images, &mut self.digests) || !self.files.is_empty() {
            self.why.iter_mut().for_each(hide);
        }
    }
}

impl Conceal for ImagePin {
    fn conceal(&mut self, catalog: &Catalog) {
        if conceal_images(catalog, &mut self.job.images, &mut self.digests) {
            self.why.iter_mut().for_each(hide);
        }
        conceal_items(
            &self.job.images,
            self.items.as_deref_mut().unwrap_or_default(),
        );
    }
}

impl Conceal for Schedule {
    fn conceal(&mut self, catalog: &Catalog) {
        // Only the error of a plan that this version cannot parse quotes a name.
        if JobRequest::of(&self.job).is_err() {
            self.trouble.iter_mut().for_each(hide);
        }
        conceal_images(catalog, &mut self.job.images, &mut []);
        self.job.files.iter_mut().for_each(hide);
    }
}

impl Conceal for Hook {
    fn conceal(&mut self, catalog: &Catalog) {
        let registry = &self.settings.registry;
        for pattern in &mut self.settings.repositories {
            if pattern != "*" && !is_public_repository(catalog, &format!("{registry}/{pattern}")) {
                hide(pattern);
            }
        }
    }
}

impl Conceal for StoredCluster {
    fn conceal(&mut self, catalog: &Catalog) {
        for block in &mut self.settings.rules.blocked {
            let is_public = match block.parse() {
                Ok(Blocked::Digest(digest)) => catalog.image(Visibility::Public, &digest).is_some(),
                Ok(Blocked::Name { tag: None, .. }) => is_public_repository(catalog, block),
                Ok(Blocked::Name { .. }) => block.parse().is_ok_and(|name: ImageName| {
                    catalog.is_public(&name.repository, Some(&name.reference))
                }),
                Err(_) => false,
            };
            if !is_public {
                hide(block);
            }
        }
    }
}

fn is_public_repository(catalog: &Catalog, name: &str) -> bool {
    name.parse()
        .is_ok_and(|name: ImageName| catalog.is_public(&name.repository, None))
}

/// `digests` are in the order of `images`. Returns whether any image is hidden.
fn conceal_images(
    catalog: &Catalog,
    images: &mut [String],
    digests: &mut [Option<String>],
) -> bool {
    let has_digest = |repository: &Repository, digest: &str| {
        digest
            .parse()
            .is_ok_and(|digest| catalog.is_public(repository, Some(&Reference::Digest(digest))))
    };
    let mut has_hidden = false;
    for (at, image) in images.iter_mut().enumerate() {
        let digest = digests.get_mut(at).filter(|digest| digest.is_some());
        // One tag can show anonymous clients another image than an account, so the digest decides
        // if it is known.
        let is_public = image.parse().is_ok_and(|name: ImageName| match &digest {
            Some(Some(digest)) => has_digest(&name.repository, digest),
            _ => catalog.is_public(&name.repository, Some(&name.reference)),
        });
        if !is_public {
            hide(image);
            digest.into_iter().for_each(|digest| *digest = None);
            has_hidden = true;
        }
    }
    has_hidden
}

/// Hides the layers and errors of files, and of those `images` that are hidden.
fn conceal_items(images: &[String], items: &mut [JobItem]) {
    for item in items {
        if images
            .get(item.image as usize)
            .is_some_and(|name| name != HIDDEN)
        {
            continue;
        }
        item.coming.clear();
        if let ItemState::Failed { why, .. } | ItemState::Waiting { why: Some(why), .. } =
            &mut item.state
        {
            hide(why);
        }
    }
}

fn hide(text: &mut String) {
    HIDDEN.clone_into(text);
}
