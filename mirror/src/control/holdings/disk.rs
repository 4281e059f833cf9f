//! Divides the blobs on the disk among images, models and files.
//!
//! The stores keep no URLs, so a file has a name only until the next start.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};

use darner_mirror_store::BlobOnDisk;
use darner_mirror_upstream::serves_models;
use darner_proto::digest::Digest;
use darner_proto::name::Repository;
use darner_proto_reports::holdings::HeldImage;
use darner_proto_reports::pulls::{DiskItem, DiskItemKind, DiskUsage, bounded_text, display_name};
use darner_service_directory::holdings::HoldingsSnapshot;

/// By digest, and whether they are in the private store.
pub(super) type BlobsOnDisk = BTreeMap<(Digest, bool), BlobOnDisk>;

pub(super) fn usage(
    blobs: &BlobsOnDisk,
    held: &HoldingsSnapshot,
    file_names: &HashMap<Digest, String>,
) -> DiskUsage {
    let mut items = Vec::new();
    let mut owners: HashMap<_, Vec<usize>> = HashMap::new();
    for image in held.images.values() {
        let listed = held
            .facts
            .get(&image.key.digest)
            .into_iter()
            .flat_map(|facts| &facts.blobs);
        for digest in listed.map(|blob| blob.digest).chain([image.key.digest]) {
            let is_private = image.key.private && blobs.contains_key(&(digest, true));
            owners
                .entry((digest, is_private))
                .or_default()
                .push(items.len());
        }
        items.push(image_item(image));
    }
    let mut usage = DiskUsage::default();
    let mut by_repository = HashMap::new();
    for (key @ (digest, is_private), blob) in blobs {
        let mut add = |item| {
            items.push(item);
            items.len() - 1
        };
        let owners = owners.remove(key).unwrap_or_else(|| match &blob.link {
            // An index is too small for an item of its own.
            Some(link) if link.is_manifest => Vec::new(),
            Some(link) => {
                let (repository, private) = (&*link.repository, *is_private || !link.is_public);
                let kind = model_or(DiskItemKind::Layers, repository);
                let new = || {
                    add(item(
                        kind,
                        &display_name(repository, None, None),
                        None,
                        private,
                    ))
                };
                vec![
                    *by_repository
                        .entry((repository, private))
                        .or_insert_with(new),
                ]
            }
            // Private, because the digest of a file gives access to it.
            None => {
                let name = file_names.get(digest).map_or("", String::as_str);
                vec![add(item(DiskItemKind::File, name, Some(*digest), true))]
            }
        });
        let link = blob.link.as_ref();
        let linked_kind = link.map(|link| model_or(DiskItemKind::Image, &link.repository));
        *match owners.first().map(|at| items[*at].kind).or(linked_kind) {
            Some(DiskItemKind::Image) | None => &mut usage.image_bytes,
            Some(DiskItemKind::Model) => &mut usage.model_bytes,
            Some(DiskItemKind::File) => &mut usage.file_bytes,
            Some(DiskItemKind::Layers) => &mut usage.layer_bytes,
        } += blob.size;
        owners
            .iter()
            .for_each(|at| items[*at].size_bytes += blob.size);
        // The use of a shared layer does not say which image was used.
        if let [only] = owners[..] {
            items[only].unique_bytes += blob.size;
            items[only].last_used_ms = items[only].last_used_ms.max(blob.last_used_ms);
        }
    }
    items.retain(|item| item.size_bytes > 0);
    items.sort_by_key(|item| Reverse(item.size_bytes));
    DiskUsage { items, ..usage }
}

fn image_item(image: &HeldImage) -> DiskItem {
    let digest = Some(image.key.digest);
    let name = image
        .names
        .iter()
        .min_by_key(|name| (name.tags.is_empty(), &name.repository));
    let (kind, name) = name.map_or((DiskItemKind::Image, String::new()), |name| {
        let tag = name.tags.first().map(|tag| &tag.tag);
        (
            model_or(DiskItemKind::Image, &name.repository),
            display_name(&name.repository, tag, digest),
        )
    });
    item(kind, &name, digest, image.key.private)
}

fn model_or(other: DiskItemKind, repository: &Repository) -> DiskItemKind {
    if serves_models(&repository.registry) {
        DiskItemKind::Model
    } else {
        other
    }
}

fn item(kind: DiskItemKind, name: &str, digest: Option<Digest>, private: bool) -> DiskItem {
    DiskItem {
        kind,
        name: bounded_text(name),
        digest,
        private,
        size_bytes: 0,
        unique_bytes: 0,
        last_used_ms: 0,
    }
}
