//! Manifests other than a plain image: indexes inside indexes, variants of a platform, BuildKit's
//! cache, and schema 1.

use std::collections::HashMap;
use std::sync::LazyLock;

use anyhow::{Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use darner_e2e::clients::http::TestClient;
use darner_e2e::cluster::up_settings_at;
use darner_e2e::commands::file_commands;
use darner_e2e::commands::operator::{self, run_darner, run_json};
use darner_e2e::darner::{self, Darner};
use darner_e2e::registry::quirks::{Quirk, QuirkRequest, QuirkyRegistry};
use darner_e2e::registry::upstream::NAME;
use darner_e2e::scene::{self, Scene};
use darner_e2e::{process, wait};
use darner_mock::MockResponse;
use darner_proto::digest::Digest;
use darner_proto::oci::media_type::{OCI_INDEX, OCI_MANIFEST, SCHEMA1_SIGNED};
use serde_json::{Value, json};

const LAYER: &str = "application/vnd.oci.image.layer.v1.tar";
const CONFIG: &str = "application/vnd.oci.image.config.v1+json";
const REPOSITORY: &str = "team/app";

#[derive(Debug, Clone)]
struct Document {
    media_type: &'static str,
    digest: String,
    text: String,
}

/// What the registry has, by digest and by tag.
#[derive(Debug, Default)]
struct Documents(HashMap<String, Document>);

static DOCUMENTS: LazyLock<Documents> = LazyLock::new(|| {
    let mut all = Documents::default();
    let [v3, plain, arm] = ["amd64/v3", "amd64", "arm64"].map(|platform| all.image(platform));
    let without = all.index("", &[arm]);
    let with = all.index("", &[v3, plain]);
    all.index("nested", &[without, with]);
    let hostile = all.image("a\u{1b}[2J\nforged");
    all.index("hostile", &[hostile]);
    let records = all.add("records", "application/vnd.buildkit.cacheconfig.v0", "{}");
    let layer = all.add("layer", LAYER, "cached");
    all.index("cache", &[layer, records]);
    all.signed("old");
    all
});

impl Documents {
    /// Returns the descriptor.
    fn add(&mut self, tag: &str, media_type: &'static str, text: impl ToString) -> Value {
        let text = text.to_string();
        let digest = Digest::sha256(text.as_bytes()).to_string();
        let descriptor = json!({ "mediaType": media_type, "digest": digest, "size": text.len() });
        self.insert(
            tag,
            Document {
                media_type,
                digest,
                text,
            },
        );
        descriptor
    }

    fn insert(&mut self, tag: &str, document: Document) {
        self.0.insert(document.digest.clone(), document.clone());
        self.0.insert(tag.to_owned(), document);
    }

    /// An image for Linux on `processor`, which is also its tag.
    fn image(&mut self, processor: &str) -> Value {
        let (architecture, variant) = processor.split_once('/').unwrap_or((processor, ""));
        let platform = json!({ "os": "linux", "architecture": architecture, "variant": variant });
        let (config, layer) = (
            self.add("", CONFIG, &platform),
            self.add("", LAYER, processor),
        );
        let manifest = json!({ "schemaVersion": 2, "config": config, "layers": [layer] });
        let mut descriptor = self.add(processor, OCI_MANIFEST, manifest);
        descriptor["platform"] = platform;
        descriptor
    }

    fn index(&mut self, tag: &str, entries: &[Value]) -> Value {
        self.add(
            tag,
            OCI_INDEX,
            json!({ "schemaVersion": 2, "manifests": entries }),
        )
    }

    /// The signatures stand before the last brace, and the digest is that of the rest.
    fn signed(&mut self, tag: &str) {
        let (head, tail) = ("{\n   \"schemaVersion\": 1,\n   \"fsLayers\": []", "\n}");
        let format =
            json!({ "formatLength": head.len(), "formatTail": URL_SAFE_NO_PAD.encode(tail) });
        let signatures =
            json!([{ "signature": "", "protected": URL_SAFE_NO_PAD.encode(format.to_string()) }]);
        let document = Document {
            media_type: SCHEMA1_SIGNED,
            digest: Digest::sha256(format!("{head}{tail}").as_bytes()).to_string(),
            text: format!("{head},\n   \"signatures\": {signatures}{tail}"),
        };
        self.insert(tag, document);
    }
}

fn answer(request: &QuirkRequest, normal: MockResponse) -> MockResponse {
    // Otherwise an index would pass for the list of its own referrers.
    if request.path.contains("/referrers/") {
        return normal;
    }
    let last = request.path.rsplit('/').next().filter(|it| !it.is_empty());
    let Some(found) = last.and_then(|last| DOCUMENTS.0.get(last)) else {
        return normal;
    };
    MockResponse::typed(200, found.media_type, found.text.clone())
        .with("docker-content-digest", found.digest.clone())
}

async fn start(scene: &Scene) -> Result<(QuirkyRegistry, Darner)> {
    let quirk = Quirk {
        name: "documents",
        change: answer,
        layer: 2000,
        ..darner_e2e::registry::quirks::LIST[0]
    };
    let registry = QuirkyRegistry::start(quirk)?;
    let settings = up_settings_at(scene, &registry.url())?;
    Ok((registry, Darner::start(scene, "up", "up", &settings).await?))
}

async fn pull(scene: &Scene, node: &Darner, tag: &str) -> Result<std::process::Output> {
    let mut pull = darner::command()?;
    let name = format!("{NAME}/{REPOSITORY}:{tag}");
    pull.args(["pull", &name, "--platform", "linux/amd64", "-o"]);
    pull.arg(scene.path(tag))
        .arg("--via")
        .arg(node.url("registry")?);
    process::finish(pull).await
}

#[test]
fn preheat_pull_and_removal_agree_on_the_image_in_nested_indexes() {
    scene::run("documents_nested", async |scene| {
        let (_registry, node) = start(scene).await?;
        operator::set_up(scene, &node)?;
        let members =
            async || (run_json(scene, &["nodes"]).ok()?.as_array()?.len() == 2).then_some(());
        wait::until("the node and its scheduler to be members", members).await?;
        let name = format!("docker://{NAME}/{REPOSITORY}:nested");
        run_json(
            scene,
            &["preheat", &name, "--platform", "linux/x86_64", "--wait"],
        )?;
        let expected = &DOCUMENTS.0["amd64"].digest;
        let listed = wait::until("the image to be listed as complete", async || {
            let images = run_json(scene, &["images", &name]).ok()?;
            // The platform is reported after the image.
            (images[0]["complete_nodes"] == 1 && images[0]["platform"].is_string())
                .then_some(images)
        })
        .await?;
        ensure!(
            listed[0]["digest"] == **expected && listed[1].is_null(),
            "{listed}"
        );
        ensure!(listed[0]["platform"] == "linux/amd64", "{listed}");
        let pulled = pull(scene, &node, "nested").await?;
        ensure!(file_commands::printed(&pulled) == *expected, "{pulled:?}");
        let other_platform = DOCUMENTS.0["arm64"].digest.replace(':', "/");
        ensure!(
            !scene
                .path("nested")
                .join("blobs")
                .join(other_platform)
                .exists(),
            "the pull has fetched another platform"
        );
        let is_complete = async || {
            (run_json(scene, &["images", "nodes", &name]).ok()?[0]["complete"] == true)
                .then_some(())
        };
        wait::until("the node to report the image as complete", is_complete).await?;

        let outermost = &DOCUMENTS.0["nested"].digest;
        let removed = run_darner(scene, &["images", "rm", outermost, "--wait"], "")?;
        ensure!(removed.status.success(), "{removed:?}");
        let is_gone = async || {
            run_json(scene, &["images"]).ok()?[0]
                .is_null()
                .then_some(())
        };
        wait::until("the image to be removed", is_gone).await
    });
}

#[test]
fn a_registrys_escape_sequences_and_newlines_are_not_printed() {
    scene::run("documents_hostile", async |scene| {
        let (_registry, node) = start(scene).await?;
        let said = String::from_utf8(pull(scene, &node, "hostile").await?.stderr)?;
        ensure!(said.contains("forged"), "{said:?}");
        ensure!(!said.trim_end().contains(char::is_control), "{said:?}");
        Ok(())
    });
}

#[test]
fn the_entries_of_a_build_cache_are_served_as_blobs_without_the_registry() {
    scene::run("documents_cache", async |scene| {
        let (registry, node) = start(scene).await?;
        let client = TestClient::new(&node, NAME)?;
        let build = async || -> Result<()> {
            client.get(&format!("{REPOSITORY}/manifests/cache")).await?;
            for entry in ["layer", "records"].map(|tag| &DOCUMENTS.0[tag]) {
                let blob = client
                    .get(&format!("{REPOSITORY}/blobs/{}", entry.digest))
                    .await?;
                ensure!(blob.body == entry.text, "{}", blob.describe());
            }
            Ok(())
        };
        build().await?;
        let asked = registry.request_count();
        build().await?;
        ensure!(
            registry.request_count() == asked + 1,
            "the registry was asked for more than the tag"
        );
        Ok(())
    });
}

#[test]
fn a_signed_manifest_of_schema_1_has_the_registrys_digest() {
    scene::run("documents_signed", async |scene| {
        let (_registry, node) = start(scene).await?;
        let (client, signed) = (TestClient::new(&node, NAME)?, &DOCUMENTS.0["old"]);
        for reference in ["old", &signed.digest, "old"] {
            let manifest = client
                .get(&format!("{REPOSITORY}/manifests/{reference}"))
                .await?;
            ensure!(manifest.body == signed.text, "{}", manifest.describe());
            ensure!(manifest.header("docker-content-digest")? == signed.digest);
        }
        Ok(())
    });
}
