use darner_mirror_store::{LinkRecord, TagRecord};
use darner_service::clock::system_time;
use serde_json::json;

use super::*;
use crate::control::holdings::testing::{Fixture, digest, entry, fixture, repository_named};

fn image(layers: &[&str]) -> String {
    let layers: Vec<_> = layers.iter().map(|layer| entry(layer)).collect();
    json!({ "schemaVersion": 2, "layers": layers }).to_string()
}

fn index(images: &[&str]) -> String {
    let images: Vec<_> = images.iter().map(|image| entry(image)).collect();
    json!({ "schemaVersion": 2, "manifests": images }).to_string()
}

impl Fixture {
    /// Stores a manifest and its layers under this tag.
    async fn keep(&self, name: &str, tag: &str, text: &str, layers: &[&str]) {
        let repository = repository_named(name);
        let mut links = Vec::new();
        for (part, manifest) in layers
            .iter()
            .map(|part| (*part, false))
            .chain([(text, true)])
        {
            self.put(part).await;
            let size = part.len() as u64;
            let media_type = String::new();
            links.push((
                digest(part),
                LinkRecord {
                    manifest,
                    media_type,
                    size,
                },
            ));
        }
        self.store.add_links(&repository, &links).unwrap();
        let record = TagRecord {
            digest: digest(text),
            checked_ms: 1,
        };
        self.store
            .set_tag(&repository, &tag.parse().unwrap(), &record)
            .unwrap();
    }

    fn holds(&self, text: &str) -> bool {
        self.store.size_of(&digest(text)).is_some()
    }

    fn has_tag(&self, repository: &str, tag: &str) -> bool {
        self.store
            .tag(&repository_named(repository), &tag.parse().unwrap())
            .is_some()
    }

    fn remove(&self, text: &str) -> u64 {
        remove(&self.store, &digest(text), system_time()).unwrap()
    }
}

#[tokio::test]
async fn an_image_is_removed_with_its_tags_and_unshared_blobs() {
    let fixture = fixture();
    let (one, other) = (image(&["own", "shared"]), image(&["other", "shared"]));
    fixture.keep("a", "1", &one, &["own", "shared"]).await;
    fixture.keep("b", "2", &other, &["other", "shared"]).await;
    let removed = fixture.remove(&one);
    assert_eq!(removed, (one.len() + "own".len()) as u64);
    assert!(!fixture.holds(&one) && !fixture.holds("own"));
    assert!(fixture.holds("shared") && fixture.holds(&other) && fixture.holds("other"));
    assert!(!fixture.has_tag("a", "1") && fixture.has_tag("b", "2"));
    assert!(
        fixture
            .store
            .link(&repository_named("a"), &digest(&one))
            .is_none()
    );
    assert_eq!(fixture.remove(&one), 0, "once");
    fixture.remove(&other);
    assert!(fixture.store.keys().is_empty(), "the last one takes all");
}

#[tokio::test]
async fn removing_an_image_removes_its_index_and_vice_versa() {
    let fixture = fixture();
    let (amd, arm) = (image(&["amd"]), image(&["arm"]));
    let both = index(&[&amd, &arm]);
    fixture.keep("a", "amd", &amd, &["amd"]).await;
    fixture.keep("a", "arm", &arm, &["arm"]).await;
    fixture.keep("a", "latest", &both, &[]).await;
    fixture.remove(&arm);
    assert!(
        !fixture.has_tag("a", "latest"),
        "upstream is to be asked what it means"
    );
    assert!(!fixture.holds(&both) && !fixture.holds("arm"));
    assert!(fixture.holds(&amd) && fixture.holds("amd") && fixture.has_tag("a", "amd"));
    fixture.keep("a", "latest", &both, &[]).await;
    fixture.remove(&both);
    assert!(fixture.store.keys().is_empty());
    assert!(!fixture.has_tag("a", "amd"));
}

#[tokio::test]
async fn newer_content_stays_and_a_single_blob_can_be_removed() {
    let fixture = fixture();
    let one = image(&["layer"]);
    fixture.keep("a", "1", &one, &["layer"]).await;
    let earlier = system_time() - Duration::from_secs(60);
    assert_eq!(remove(&fixture.store, &digest(&one), earlier).unwrap(), 0);
    assert!(fixture.holds(&one) && fixture.has_tag("a", "1"));
    assert_eq!(fixture.remove("layer"), "layer".len() as u64);
    assert!(fixture.holds(&one), "of an image the layer alone");
    assert!(
        fixture
            .store
            .link(&repository_named("a"), &digest("layer"))
            .is_none()
    );
    assert_eq!(fixture.remove("nothing"), 0);
}

#[tokio::test]
async fn a_removal_waits_for_an_unreadable_manifest() {
    let fixture = fixture();
    let (one, other) = (image(&["own", "shared"]), image(&["shared"]));
    fixture.keep("a", "1", &one, &["own", "shared"]).await;
    fixture.keep("b", "2", &other, &["shared"]).await;
    let blobs = fixture.directory.path().join("store/blobs/sha256");
    let path = blobs.join(digest(&other).hex());
    std::fs::remove_file(&path).unwrap();
    // The store refuses to open a link.
    std::os::unix::fs::symlink("elsewhere", &path).unwrap();
    for _ in 0..2 {
        assert!(remove(&fixture.store, &digest(&one), system_time()).is_err());
    }
    fixture.put(&other).await;
    fixture.remove(&one);
    assert!(fixture.holds("shared") && !fixture.holds("own"));
}
