//! The images of a repository that one node knows of, and the JSON in which it names them to
//! another node.

use std::cmp::Reverse;
use std::collections::HashSet;

use axum::extract::Path;
use axum::routing::get;
use axum::{Json, Router};
use darner_mirror_content::held_manifest::HeldManifest;
use darner_mirror_imports::KnownImports;
use darner_mirror_limits::relay::{MAX_BASES, MIN_LAYER};
use darner_mirror_peer_api::PieceRefusal;
use darner_mirror_store::ContentStore;
use darner_proto::digest::Digest;
use darner_proto::name::Repository;
use darner_proto::peer::PATH_PREFIX;
use serde::{Deserialize, Serialize};

use crate::patches::may_patch;

const MAX_IMAGES: usize = 16;

pub(super) type SizedLayer = (Digest, u64);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SiteImage {
    pub(super) manifest: Digest,
    /// When the node got it, as Unix time in ms.
    pub(super) stored_ms: u64,
    /// Those that can be patched, held or not. Empty for a private image of another node.
    pub(super) layers: Vec<SizedLayer>,
}

/// The route at which another node of the site looks for the base of a patch.
pub fn peer_routes(public: ContentStore, private: Option<ContentStore>) -> Router {
    let images = move |Path(key): Path<String>| async move {
        let key = Digest::parse_key(&key)?;
        Ok::<_, PieceRefusal>(Json(for_peer(&public, private.as_ref(), key).await))
    };
    Router::new().route(
        &format!("{PATH_PREFIX}/repositories/{{key}}/images"),
        get(images),
    )
}

/// The answer to another node, which names the repository by its key.
async fn for_peer(
    public: &ContentStore,
    private: Option<&ContentStore>,
    key: Digest,
) -> Vec<SiteImage> {
    let mut images = stored(public, key).await;
    if let Some(private) = private {
        let conceal = |image| SiteImage {
            layers: Vec::new(),
            ..image
        };
        images.extend(stored(private, key).await.into_iter().map(conceal));
    }
    images
}

pub(super) fn parse(json: &[u8]) -> Vec<SiteImage> {
    let images: Vec<SiteImage> = serde_json::from_slice(json).unwrap_or_default();
    newest(images.into_iter().map(|image| SiteImage {
        layers: patchable(image.layers),
        ..image
    }))
}

/// The newest first. Of several entries for an image the first counts.
pub(super) fn newest(images: impl IntoIterator<Item = SiteImage>) -> Vec<SiteImage> {
    let mut seen = HashSet::new();
    let mut images = Vec::from_iter(images.into_iter().filter(|it| seen.insert(it.manifest)));
    images.sort_by_key(|it| Reverse(it.stored_ms));
    images.truncate(MAX_IMAGES);
    images
}

pub(super) fn imported(imports: &KnownImports, repository: &Repository) -> Vec<SiteImage> {
    let lists = imports.lists();
    let images = lists
        .confirmed()
        .images_of(repository)
        .map(|image| SiteImage {
            manifest: image.digest,
            stored_ms: image.changed_ms,
            layers: patchable(image.contents.iter().map(|it| (it.digest, it.size))),
        });
    newest(images.filter(|it| !it.layers.is_empty()))
}

/// The images whose manifests are in the store, or in the runtime behind it.
pub(super) async fn stored(store: &ContentStore, key: Digest) -> Vec<SiteImage> {
    let store = store.clone();
    let read = tokio::task::spawn_blocking(move || {
        let dated = store
            .possible_manifests(&key)
            .into_iter()
            .filter_map(|digest| {
                let (seconds, nanos) = store.get_without_use(&digest)?.change_time()?;
                Some((
                    u64::try_from(seconds * 1000 + nanos / 1_000_000).ok()?,
                    digest,
                ))
            });
        let mut dated = Vec::from_iter(dated);
        dated.sort_unstable();
        let images = dated.into_iter().rev().filter_map(|(stored_ms, manifest)| {
            let layers = layers_of(&manifest, &store.peek(&manifest, MIN_LAYER)?);
            (!layers.is_empty()).then_some(SiteImage {
                manifest,
                stored_ms,
                layers,
            })
        });
        images.take(MAX_IMAGES).collect()
    });
    read.await.unwrap_or_default()
}

pub(super) fn layers_of(digest: &Digest, manifest: &[u8]) -> Vec<SizedLayer> {
    match HeldManifest::read(digest, manifest) {
        HeldManifest::Image(image) => patchable(image.blobs.iter().map(|it| (it.digest, it.size))),
        HeldManifest::Index(_) | HeldManifest::Other => Vec::new(),
    }
}

pub(super) fn patchable(layers: impl IntoIterator<Item = SizedLayer>) -> Vec<SizedLayer> {
    layers
        .into_iter()
        .filter(|it| may_patch(it.1))
        .take(MAX_BASES)
        .collect()
}

#[cfg(test)]
mod tests {
    use darner_mirror_store::{LinkRecord, StoreOptions};
    use darner_proto::id::repository_key;
    use darner_proto::oci::ImageName;
    use darner_service::metrics::MetricsRegistry;
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn another_node_learns_the_layers_of_public_images_only() {
        let directory = tempfile::tempdir().unwrap();
        let [store, empty] = ["a", "b"].map(|name| {
            let options = StoreOptions::new(directory.path().join(name), Some(1 << 30));
            ContentStore::open(options, &MetricsRegistry::default()).unwrap()
        });
        let blob =
            |size: u64| json!({ "digest": Digest::sha256(&size.to_be_bytes()), "size": size });
        let manifest =
            json!({ "schemaVersion": 2, "config": blob(2), "layers": [blob(9), blob(1 << 20)] })
                .to_string();
        let (digest, repository) = (
            Digest::sha256(manifest.as_bytes()),
            "r.test/app".parse::<ImageName>().unwrap().repository,
        );
        let link = LinkRecord {
            size: manifest.len() as u64,
            manifest: true,
            media_type: String::new(),
        };
        store.put(&digest, manifest.into()).await.unwrap();
        store.add_links(&repository, &[(digest, link)]).unwrap();
        for (public, private, layers) in [(&store, &empty, 1), (&empty, &store, 0)] {
            let images = for_peer(public, Some(private), repository_key(&repository)).await;
            let images = parse(&serde_json::to_vec(&images).unwrap());
            assert_eq!(
                (images[0].manifest, images[0].layers.len()),
                (digest, layers)
            );
            assert_eq!(for_peer(public, Some(private), digest).await, []);
        }
    }
}
