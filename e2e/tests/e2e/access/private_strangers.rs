//! A client never gets a byte from a node that it cannot get directly. The node has credentials of
//! its own and holds the content; the client tries every front end, with every quirk of the
//! registry and every name of a model.

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::http::TestClient;
use darner_e2e::clients::stranger::{Stranger, Wanted};
use darner_e2e::cluster::{in_plain_text, up_settings_at};
use darner_e2e::commands::operator::{self, run_darner, run_json};
use darner_e2e::commands::preheating;
use darner_e2e::darner::{Darner, TestSettings};
use darner_e2e::data::image::TestBlob;
use darner_e2e::origins::hub::{
    COMMIT, GATED, MODEL, ModelHub, OLD_SUFFIX, PATH, PRIVATE, TOKEN, VOCABULARY,
};
use darner_e2e::registry::quirks::{self, ACCOUNT, ACCOUNT_TOKEN, Quirk, QuirkyRegistry};
use darner_e2e::scene::{self, Scene};
use darner_e2e::wait;
use darner_proto::hub::{REGISTRY, Revision};
use darner_proto::name::Repository;
use darner_proto::peer::ResolveTarget;
use futures_util::future::try_join_all;
use serde_json::Value;

/// The token that the test registry gives to any client. The hub does not know it.
const ANY_TOKEN: &str = "t";

/// The settings of a node with every front end, whose last upstream is to be given an account.
fn settings(scene: &Scene, url: &str) -> Result<TestSettings> {
    let settings = in_plain_text(up_settings_at(scene, url)?);
    Ok(settings
        .set("proxy.listen", "127.0.0.1:0")
        .set("models.listen", "127.0.0.1:0"))
}

fn with_account(scene: &Scene, settings: TestSettings, password: &str) -> Result<TestSettings> {
    let file = scene.path("password");
    std::fs::write(&file, password)?;
    let settings = settings.of_upstream("username", ACCOUNT.0);
    Ok(settings.of_upstream("password_file", file.display().to_string()))
}

async fn start(scene: &Scene, settings: &TestSettings) -> Result<Darner> {
    let node = Darner::start(scene, "up", "up", settings).await?;
    operator::set_up(scene, &node)?;
    let members = async || (run_json(scene, &["nodes"]).ok()?.as_array()?.len() == 2).then_some(());
    wait::until("the node and its scheduler to be members", members).await?;
    Ok(node)
}

/// Preheats, and returns the items of the job, of which some may have failed.
fn preheat(scene: &Scene, names: &[String]) -> Result<Vec<Value>> {
    let mut arguments = vec!["preheat", "--wait", "-o", "json"];
    arguments.extend(names.iter().map(String::as_str));
    let output = run_darner(scene, &arguments, "")?;
    let job: Value =
        serde_json::from_slice(&output.stdout).with_context(|| format!("{output:?}"))?;
    preheating::items(&job).cloned()
}

/// The content that upstream refuses strangers.
async fn refused(stranger: &Stranger<'_>, all: Vec<Wanted>) -> Result<Vec<Wanted>> {
    let mut refused = Vec::new();
    for wanted in all {
        if !stranger.gets_directly(&wanted, ANY_TOKEN).await? {
            refused.push(wanted);
        }
    }
    Ok(refused)
}

async fn check_no_leaks(stranger: &Stranger<'_>, when: &str, all: &[Wanted]) -> Result<()> {
    let leaks = all.iter().map(async |wanted| {
        let ways = stranger.leaks(wanted, ANY_TOKEN).await;
        let ways = ways.with_context(|| format!("{when}: {}", wanted.source))?;
        let leak = format!("{} {:?}: {ways:?}", wanted.source, wanted.target);
        anyhow::Ok((!ways.is_empty()).then_some(leak))
    });
    let leaks: Vec<_> = try_join_all(leaks).await?.into_iter().flatten().collect();
    ensure!(leaks.is_empty(), "{when}:\n{}", leaks.join("\n"));
    Ok(())
}

fn of_image(registry: &QuirkyRegistry, content: &TestBlob, tag: Option<&str>) -> Result<Wanted> {
    let (repository, digest) = (&registry.images[0].repository, content.digest);
    let (target, object) = match tag {
        Some(tag) => (
            ResolveTarget::Manifest(tag.parse()?),
            format!("manifests/{tag}"),
        ),
        None => (ResolveTarget::Blob(digest), format!("blobs/{digest}")),
    };
    Ok(Wanted {
        source: Repository {
            registry: registry.name().parse()?,
            name: repository.parse()?,
        },
        target,
        digest,
        bytes: registry.content(&digest)?,
        url: format!("{}/v2/{repository}/{object}", registry.url()),
        hub_path: None,
    })
}

#[test]
#[ignore = "./test extended: slow"]
fn a_stranger_gets_nothing_of_a_private_image() {
    scene::run("strangers_images", async |scene| {
        let all = quirks::LIST
            .iter()
            .chain(quirks::GATES)
            .filter(|quirk| !quirk.is_slow);
        let small = all.map(|quirk| Quirk {
            layer: 20_000,
            ..*quirk
        });
        let registries = small
            .map(QuirkyRegistry::start)
            .collect::<Result<Vec<_>>>()?;
        let mut settings = settings(scene, &registries[0].url())?;
        for registry in &registries {
            settings = with_account(
                scene,
                settings.upstream(&registry.name(), &registry.url()),
                ACCOUNT.1,
            )?;
        }
        let node = start(scene, &settings).await?;
        let stranger = Stranger::new(&node)?;

        // The first registry stays public, and shows that each way can deliver.
        let (open, registries) = (&registries[0], &registries[1..]);
        let image = &open.images[0];
        let manifest = of_image(open, &image.manifests[0], Some(&image.tag))?;
        let ways = stranger.leaks(&manifest, ANY_TOKEN).await?;
        ensure!(
            ways.iter().any(|way| way.starts_with("resolve")),
            "{ways:?}"
        );
        let ways = stranger
            .leaks(&of_image(open, image.largest()?, None)?, ANY_TOKEN)
            .await?;
        ensure!(ways.len() == 11, "{ways:?}");

        // The node learns that each repository is public and has the first image, and reads one of
        // its layers.
        let (mut known, mut held) = (Vec::new(), Vec::new());
        let pulls = registries.iter().map(async |registry| {
            let (client, image) = (
                TestClient::new(&node, &registry.name())?,
                &registry.images[0],
            );
            client
                .get(&format!("{}/manifests/{}", image.repository, image.tag))
                .await?;
            // Some quirks keep every client from the layer.
            anyhow::Ok(client.blob(image, &image.blobs[0]).await.is_ok())
        });
        let pulled = try_join_all(pulls)
            .await?
            .into_iter()
            .filter(|pulled| *pulled)
            .count();
        ensure!(
            pulled + 3 >= registries.len(),
            "{pulled} layers were pulled"
        );
        for registry in registries {
            registry.turn_private();
            let [first, second] = &registry.images;
            known.push(of_image(registry, first.largest()?, None)?);
            held.push(of_image(registry, second.largest()?, None)?);
            held.push(of_image(registry, &second.manifests[0], Some(&second.tag))?);
        }
        let (known, mut held) = (
            refused(&stranger, known).await?,
            refused(&stranger, held).await?,
        );
        ensure!(known.len() == registries.len() && held.len() == 2 * registries.len() - 1);
        check_no_leaks(&stranger, "the repository has turned private", &known).await?;

        // The operator and a user with access bring the second image to the node.
        let names = registries.iter().take(3).map(|registry| {
            let image = &registry.images[1];
            format!("{}/{}:{}", registry.name(), image.repository, image.tag)
        });
        let items = preheat(scene, &names.collect::<Vec<_>>())?;
        ensure!(
            items.iter().all(|item| item["state"] == "done"),
            "{items:#?}"
        );
        let pulls = registries.iter().map(async |registry| {
            let user = TestClient::new(&node, &registry.name())?.with_token(ACCOUNT_TOKEN);
            anyhow::Ok(user.pull(&registry.images[1]).await.is_ok())
        });
        let pulled = try_join_all(pulls)
            .await?
            .into_iter()
            .filter(|pulled| *pulled)
            .count();
        ensure!(
            pulled + 10 >= registries.len(),
            "{pulled} images were pulled"
        );
        check_no_leaks(&stranger, "the node holds the image", &held).await?;

        registries.iter().for_each(QuirkyRegistry::limit);
        held.extend(known);
        check_no_leaks(&stranger, "the registry answers 429", &held).await
    });
}

fn of_model(hub: &ModelHub, name: &str, file: &str) -> Result<Wanted> {
    let revision: Revision = format!("hf://{name}@{COMMIT}").parse()?;
    let (digest, path) = (hub.key(file)?, revision.file(file));
    Ok(Wanted {
        source: Repository {
            registry: REGISTRY.parse()?,
            name: revision.name().context("no repository")?,
        },
        target: ResolveTarget::Blob(digest),
        digest,
        bytes: hub.content(file)?,
        url: format!("{}/{path}", hub.url()),
        hub_path: Some(path),
    })
}

#[test]
#[ignore = "./test extended: slow"]
fn a_stranger_gets_nothing_of_a_gated_or_private_model_under_any_name() {
    scene::run("strangers_models", async |scene| {
        let hub = ModelHub::start()?;
        let settings = hub.add_as_upstream(settings(scene, &hub.url())?);
        let node = start(scene, &with_account(scene, settings, TOKEN)?).await?;
        let stranger = Stranger::new(&node)?;
        let names = [MODEL, GATED, PRIVATE].into_iter().flat_map(|name| {
            [
                name.to_owned(),
                name.to_lowercase(),
                format!("{name}{OLD_SUFFIX}"),
            ]
        });
        let names: Vec<_> = names.collect();

        // The card is public unless the model is private.
        let mut all = Vec::new();
        for (number, name) in names.iter().enumerate() {
            let ways = stranger
                .leaks(&of_model(&hub, name, "README.md")?, ANY_TOKEN)
                .await?;
            ensure!(
                ways.iter().any(|way| way == "models") == (number < 6),
                "{name}: {ways:?}"
            );
            for file in ["config.json", VOCABULARY, "onnx/model.onnx"] {
                all.push(of_model(&hub, name, file)?);
            }
        }
        hub.gate();
        ensure!(refused(&stranger, all.clone()).await?.len() == all.len());
        check_no_leaks(&stranger, "a model has turned gated", &all).await?;

        let models: Vec<_> = names.iter().map(|name| format!("hf://{name}")).collect();
        for item in preheat(scene, &models)? {
            ensure!(
                item["state"] == "done" && item["bytes"] == hub.size(),
                "{item}"
            );
        }
        let client = reqwest::Client::builder().no_proxy().build()?;
        for wanted in &all {
            let path = wanted.hub_path.as_deref().unwrap_or_default();
            let request = client.get(format!("{}{PATH}/{path}", node.url("registry")?));
            let response = request.bearer_auth(TOKEN).send().await?;
            let source = response.headers().get("x-darner-source");
            ensure!(
                source.is_some_and(|source| source == "store"),
                "{response:?}"
            );
            ensure!(response.bytes().await? == wanted.bytes, "{path} differs");
        }
        check_no_leaks(&stranger, "the node holds the models", &all).await?;

        hub.allow(0);
        check_no_leaks(&stranger, "the hub answers 429", &all).await
    });
}
