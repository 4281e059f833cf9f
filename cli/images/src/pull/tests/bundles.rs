//! What `darner pull` adds for a cluster, through a mirror and directly.

use std::collections::HashSet;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use darner_mirror_upstream::fallback_tag;
use darner_mock::{InjectionRule, MockServer};

use super::*;
use crate::pull::bundle::PullBundle;
use crate::pull::direct::DirectRegistries;
use crate::pull::progress::SilentPullObserver;

struct BundleFixture {
    source: PullSource,
    repository: String,
    output: TempDir,
    earlier: HashSet<Digest>,
}

impl BundleFixture {
    fn direct(registry: &PullFixture, logins: Option<PathBuf>) -> Self {
        let host = registry.mock.server.address().to_string();
        Self {
            source: PullSource::Registries(DirectRegistries::new(
                logins,
                vec![host.parse().unwrap()],
            )),
            repository: format!("{host}/team/app"),
            output: output(),
            earlier: HashSet::new(),
        }
    }

    /// Through a mirror, and directly.
    fn both(registry: &PullFixture) -> [Self; 2] {
        let mirror = MirrorApi::new(&registry.mock.server.url(), None).unwrap();
        [
            Self {
                source: PullSource::Mirror(mirror),
                ..Self::direct(registry, None)
            },
            Self::direct(registry, None),
        ]
    }

    async fn add(&mut self, reference: &str) -> Result<Pulled, PullError> {
        let layout = Layout::open(self.output.path()).await.unwrap();
        let bundle = PullBundle {
            layout: &layout,
            choice: platform("linux/amd64"),
            earlier: self.earlier.clone(),
        };
        let image = format!("{}{reference}", self.repository).parse().unwrap();
        let pulled = Box::pin(bundle.add(&mut self.source, &image, &SilentPullObserver)).await;
        layout.close().await;
        pulled
    }

    fn has(&self, descriptor: &Value) -> bool {
        held(self.output.path(), descriptor).is_some()
    }

    /// The entries that an import reads for the last image.
    fn imported(&self) -> Vec<Digest> {
        let entry = index(self.output.path()).pop().unwrap();
        let Some(listed) = entry["annotations"].get(import_index::IMPORT_INDEX) else {
            return vec![digest(&entry)];
        };
        let bytes = held(self.output.path(), &json!({ "digest": listed })).unwrap();
        Vec::from_iter(
            darner_proto::oci::Manifest::parse(&bytes)
                .unwrap()
                .manifests()
                .map(|it| it.digest),
        )
    }
}

/// The index with the tag `1`, and its image for amd64.
fn two_platforms(registry: &PullFixture) -> (Value, Value) {
    let entries = ["amd64", "arm64"].map(|architecture| {
        let mut entry = registry.image(None, architecture, &[registry.blob(architecture)]);
        entry["platform"] = json!({ "os": "linux", "architecture": architecture });
        entry
    });
    (
        registry.manifest(Some("1"), INDEX, &import_index::of(&entries)),
        entries[0].clone(),
    )
}

fn sign(registry: &PullFixture, subject: &Value) -> Value {
    let tag = format!("{}.sig", fallback_tag(&digest(subject)));
    registry.image(Some(&tag), "", &[registry.blob(&tag)])
}

#[tokio::test]
async fn only_a_pinned_name_of_an_unsigned_image_means_the_index() {
    let registry = PullFixture::start();
    let (top, own) = two_platforms(&registry);
    for mut bundle in BundleFixture::both(&registry) {
        for (name, root) in [
            (":1".to_owned(), &own),
            (format!(":1@{}", digest(&top)), &top),
        ] {
            assert_eq!(bundle.add(&name).await.unwrap().digest, digest(&own));
            assert_eq!(bundle.imported(), [digest(root)]);
        }
    }
}

#[tokio::test]
async fn signatures_and_referrers_come_along_and_other_tools_see_one_image() {
    let registry = PullFixture::start();
    let (top, own) = two_platforms(&registry);
    let materials = registry.blob("a bill of materials");
    let referrer = registry.image(None, "", std::slice::from_ref(&materials));
    let deleted = json!({ "mediaType": MANIFEST, "digest": Digest::sha256(b"deleted"), "size": 7 });
    let list = import_index::of(&[deleted, referrer.clone()]);
    registry.manifest(Some(&fallback_tag(&digest(&own))), INDEX, &list);
    // As GitLab does.
    registry
        .mock
        .tag("team/app", &fallback_tag(&digest(&top)), digest(&top));
    let expected = [
        &top,
        &sign(&registry, &top),
        &referrer,
        &sign(&registry, &referrer),
    ]
    .map(digest);
    for mut bundle in BundleFixture::both(&registry) {
        bundle.add(":1").await.unwrap();
        assert_eq!(bundle.imported(), expected);
        assert!(bundle.has(&materials));
        assert_eq!(
            Vec::from_iter(index(bundle.output.path()).iter().map(digest)),
            [digest(&own)]
        );
    }
}

#[tokio::test]
async fn all_pages_of_referrers_are_read_up_to_the_limit() {
    let listed = Arc::new(OnceLock::<[Value; 3]>::new());
    let served = listed.clone();
    let registry = PullFixture::with_quirk(move |request, normal| {
        let [paged, endless, referrer] = served.get().unwrap();
        let is_of = |subject| {
            request
                .path
                .ends_with(&format!("/referrers/{}", digest(subject)))
        };
        let page = |count| {
            MockResponse::typed(
                200,
                INDEX,
                import_index::of(&vec![referrer.clone(); count]).to_string(),
            )
        };
        let link = format!("<{}?page=2>; rel=next", request.path);
        match request.parameter("page") {
            _ if is_of(endless) => page(300).with("link", link),
            None if is_of(paged) => page(0).with("link", link),
            Some(_) => page(1),
            None => normal,
        }
    });
    let [paged, _, referrer] = listed.get_or_init(|| {
        ["paged", "endless", "referrer"]
            .map(|tag| registry.image(Some(tag), "amd64", &[registry.blob(tag)]))
    });
    for mut bundle in BundleFixture::both(&registry) {
        bundle.add(":paged").await.unwrap();
        assert_eq!(bundle.imported(), [paged, referrer].map(digest));
    }
    let endless = BundleFixture::direct(&registry, None).add(":endless").await;
    assert!(
        matches!(endless, Err(PullError::TooManyAttached(_))),
        "{endless:?}"
    );
}

#[tokio::test]
async fn unreadable_signatures_fail_only_a_direct_pull() {
    let registry = PullFixture::start();
    two_platforms(&registry);
    registry.mock.rule(InjectionRule::new(
        "/referrers/",
        InjectedFault::Status(503),
    ));
    let [mut mirrored, mut direct] = BundleFixture::both(&registry);
    mirrored.add(":1").await.unwrap();
    assert_eq!(direct.add(":1").await.unwrap_err().status(), Some(503));
    assert!(!direct.output.path().join("index.json").exists());
}

#[tokio::test]
async fn a_layer_stays_out_of_all_later_bundles() {
    let registry = PullFixture::start();
    let (base, mut before) = (registry.blob("base"), HashSet::new());
    let config = registry.blob(json!({ "os": "linux", "architecture": "amd64" }).to_string());
    for tag in ["1", "2", "3"] {
        let new = registry.blob(tag);
        let mut entry = registry.image(None, "amd64", &[base.clone(), new.clone()]);
        entry["platform"] = json!({ "os": "linux", "architecture": "amd64" });
        registry.manifest(Some(tag), INDEX, &import_index::of(&[entry]));
        let mut bundle = BundleFixture {
            earlier: before,
            ..BundleFixture::direct(&registry, None)
        };
        bundle.add(&format!(":{tag}")).await.unwrap();
        assert_eq!(
            [&base, &new, &config].map(|it| bundle.has(it)),
            [tag == "1", true, true]
        );
        before = earlier::blobs(bundle.output.path()).unwrap();
    }
    assert_eq!(registry.requests(&base).len(), 1);
}

#[tokio::test]
async fn a_direct_pull_resumes_and_a_second_one_reads_no_content() {
    let registry = PullFixture::start();
    let layer = registry.blob(bytes(300_000, 1));
    let image = registry.image(Some("1"), "amd64", std::slice::from_ref(&layer));
    registry.fault(&layer, &[InjectedFault::Cut(100_000)]);
    let mut bundle = BundleFixture::direct(&registry, None);
    for _ in 0..2 {
        bundle.add(":1").await.unwrap();
    }
    assert_eq!(registry.requests(&layer), ["? ", "? bytes=100000-"]);
    assert_eq!(
        registry
            .mock
            .asked(&format!("/manifests/{}", digest(&image))),
        1
    );
    assert_eq!(registry.mock.asked("GET /v2/team/app/manifests/1"), 0);
}

/// A company's GitLab has its registry and its token service on two hosts.
#[tokio::test]
async fn dockers_logins_reach_a_token_service_on_another_host() {
    let tokens = MockServer::start(|request| {
        if request.header("authorization") == "Basic dTpw"
            || request.field("refresh_token").as_deref() == Some("identity")
        {
            MockResponse::typed(200, "application/json", r#"{"token":"good"}"#)
        } else {
            MockResponse::refusal(401)
        }
    });
    let challenge = format!(r#"Bearer realm="{}/token""#, tokens.url_as_localhost());
    let registry = PullFixture::with_quirk(move |_, normal| match normal.status {
        401 => MockResponse::refusal(401).with("www-authenticate", &challenge),
        _ => normal,
    });
    two_platforms(&registry);
    registry.mock.make_private("team/app");
    let (directory, host) = (output(), registry.mock.server.address().to_string());
    for (login, status) in [
        (json!({ "auth": "dTpw" }), None),
        (json!({ "identitytoken": "identity" }), None),
        (json!({ "username": "u", "password": "wrong" }), Some(5)),
        (json!({}), Some(5)),
    ] {
        let file = directory.path().join("config.json");
        fs::write(&file, json!({ "auths": { &host: login } }).to_string()).unwrap();
        let error = BundleFixture::direct(&registry, Some(file))
            .add(":1")
            .await
            .err();
        assert_eq!(
            error.as_ref().map(PullError::exit_status),
            status,
            "{login}: {error:?}"
        );
    }
}
