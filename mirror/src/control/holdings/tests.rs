use darner_mirror_store::{LinkRecord, TagRecord};
use darner_proto::name::Repository;
use serde_json::json;

use super::testing::{Fixture, entry, fixture, repository_named};
use super::*;

impl Fixture {
    /// Stores a manifest as the resolver does.
    async fn manifest(&self, repository: &Repository, text: &str) -> Digest {
        let digest = self.put(text).await;
        let link = LinkRecord {
            manifest: true,
            media_type: String::new(),
            size: text.len() as u64,
        };
        self.store.add_links(repository, &[(digest, link)]).unwrap();
        digest
    }

    fn tag(&self, repository: &Repository, tag: &str, digest: Digest) {
        let record = TagRecord {
            digest,
            checked_ms: 7,
        };
        let tag = tag.parse().unwrap();
        self.store.set_tag(repository, &tag, &record).unwrap();
    }

    fn scan_stores(&self) -> HoldingsSnapshot {
        scan_stores(
            &(self.store.clone(), None),
            &ImportList::default(),
            &mut ParsedManifests::new(),
        )
    }
}

fn image(layers: &[&str]) -> String {
    let layers: Vec<_> = layers.iter().map(|layer| entry(layer)).collect();
    let config = entry(CONFIG);
    json!({ "schemaVersion": 2, "config": config, "layers": layers }).to_string()
}

const CONFIG: &str = r#"{"os":"linux","architecture":"amd64"}"#;

#[tokio::test]
async fn an_image_is_reported_with_tags_platform_and_held_blobs() {
    let fixture = fixture();
    let debian = repository_named("library/debian");
    let manifest = fixture.manifest(&debian, &image(&["one", "two"])).await;
    fixture.tag(&debian, "12", manifest);
    fixture.put("one").await;
    let snapshot = fixture.scan_stores();
    let key = ImageKey {
        digest: manifest,
        private: true,
    };
    let held = &snapshot.images[&key];
    let shares = [0, 1, 2].map(|at| held.blobs.has(at));
    assert_eq!(shares, [false, true, false]);
    assert_eq!(snapshot.facts[&manifest].platform, "");
    assert_eq!(held.names[0].tags[0].tag.as_str(), "12");

    // The repository becomes public, and the remaining blobs arrive.
    fixture.store.set_public(&debian, 1).unwrap();
    fixture.put("two").await;
    fixture.put(CONFIG).await;
    let snapshot = fixture.scan_stores();
    let key = ImageKey {
        private: false,
        ..key
    };
    assert!(snapshot.images[&key].blobs.is_all());
    assert_eq!(snapshot.facts[&manifest].platform, "linux/amd64");
    assert_eq!(snapshot.images.len(), 1);
}

#[tokio::test]
async fn an_index_is_reported_through_its_images() {
    let fixture = fixture();
    let repository = repository_named("a/b");
    let held = image(&["one"]);
    let mut listed = entry(&held);
    listed["platform"] = json!({ "os": "linux", "architecture": "arm64" });
    // An attestation as buildx lists it: held, but not reported.
    let attestation = image(&["in-toto"]);
    let mut attested = entry(&attestation);
    attested["platform"] = json!({ "os": "unknown", "architecture": "unknown" });
    fixture.manifest(&repository, &attestation).await;
    let index = json!({ "schemaVersion": 2, "manifests": [listed, attested, entry("not here")] });
    let index = fixture.manifest(&repository, &index.to_string()).await;
    fixture.tag(&repository, "latest", index);
    let manifest = fixture.manifest(&repository, &held).await;
    fixture.tag(&repository, "arm", manifest);
    // The same image in another repository, without tags.
    fixture.manifest(&repository_named("c"), &held).await;
    let snapshot = fixture.scan_stores();
    assert_eq!(snapshot.images.len(), 1, "{snapshot:?}");
    let image = snapshot.images.values().next().unwrap();
    let names = image.names.iter().map(|name| {
        let tags = name.tags.iter().map(|tag| tag.tag.to_string());
        (name.repository.name.to_string(), tags.collect::<Vec<_>>())
    });
    let names: BTreeMap<_, _> = names.collect();
    assert_eq!(names["a/b"], ["arm", "latest"]);
    assert!(names["c"].is_empty());
    assert_eq!(snapshot.facts[&manifest].platform, "linux/arm64");

    // An index may list indexes.
    let above =
        json!({ "schemaVersion": 2, "manifests": [{ "digest": index.to_string(), "size": 1 }] });
    let above = fixture.manifest(&repository, &above.to_string()).await;
    fixture.tag(&repository, "nested", above);
    let snapshot = fixture.scan_stores();
    let name = &snapshot.images.values().next().unwrap().names[0];
    assert_eq!(
        name.indexes,
        BTreeSet::from([index, above])
            .into_iter()
            .collect::<Vec<_>>()
    );
    assert!(name.tags.iter().any(|tag| tag.tag.as_str() == "nested"));
}

#[tokio::test]
async fn the_report_is_bounded() {
    let fixture = fixture();
    for n in 0..MAX_IMAGES + 3 {
        let layer = n.to_string();
        let repository = repository_named(&format!("a/r{n}"));
        fixture.manifest(&repository, &image(&[&layer])).await;
    }
    let snapshot = fixture.scan_stores();
    assert_eq!((snapshot.images.len(), snapshot.left_off), (MAX_IMAGES, 3));
    assert_eq!(snapshot.facts.len(), MAX_IMAGES);
}

#[tokio::test]
async fn a_large_repository_displaces_no_other_from_the_report() {
    let (public, private) = (fixture(), fixture());
    let small = public
        .manifest(&repository_named("a/small"), &image(&["small"]))
        .await;
    let secret = private
        .manifest(&repository_named("a/secret"), &image(&["secret"]))
        .await;
    for n in 0..MAX_IMAGES {
        public
            .manifest(&repository_named("a/large"), &image(&[&n.to_string()]))
            .await;
    }
    let stores = (public.store.clone(), Some(private.store.clone()));
    let snapshot = scan_stores(&stores, &ImportList::default(), &mut ParsedManifests::new());
    assert_eq!(snapshot.left_off, 2);
    assert!(snapshot.facts.contains_key(&small) && snapshot.facts.contains_key(&secret));
}

#[tokio::test]
async fn a_private_image_counts_the_layers_of_the_public_store() {
    let (public, private) = (fixture(), fixture());
    let (app, layers) = (repository_named("team/app"), image(&["base", "own"]));
    let digest = private.manifest(&app, &layers).await;
    public.put("base").await;
    let stores = (public.store.clone(), Some(private.store.clone()));
    let snapshot = scan_stores(&stores, &ImportList::default(), &mut ParsedManifests::new());
    let held = &snapshot.images[&ImageKey {
        digest,
        private: true,
    }];
    assert_eq!([0, 1, 2].map(|at| held.blobs.has(at)), [false, true, false]);
}
