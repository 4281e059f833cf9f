//! While the registry answers, a client gets what the registry gives that client.

use anyhow::{Result, ensure};
use darner_e2e::darner::Darner;
use darner_e2e::registry::comparison::nodes::{
    ComparedNodes, NodesShape, lone_mirror, node_settings,
};
use darner_e2e::registry::comparison::registry::{SimulatedRegistry, password};
use darner_e2e::registry::comparison::runtime::{
    HostAnswer, RuntimeStep, RuntimeStyle, SimulatedRuntime,
};
use darner_e2e::registry::comparison::state::{
    AuthScheme, BLOCK_REASON, ContentRequest, HeadVerdict, RegistryOutage, RegistryState,
    UsedQuota, Wanted,
};
use darner_e2e::registry::upstream::NAME;
use darner_e2e::scene;
use http::Method;

use super::{
    ALICE, PRIVATE, PUBLIC, TAG, VIRTUAL, all_requests, fill_virtual, image, mirror_of, pull,
    pull_image, registry,
};

/// A client that sends its first credential with all later requests.
fn keeping_credential(
    mirror: &Darner,
    registry: &SimulatedRegistry,
    account: Option<&'static str>,
) -> Result<SimulatedRuntime> {
    let runtime = SimulatedRuntime::through(mirror, registry, account)?;
    Ok(runtime.with_style(RuntimeStyle::KeepsCredential))
}

fn check_refusal(step: &RuntimeStep, status: u16, registry: &SimulatedRegistry) -> Result<()> {
    ensure!(
        step.reply.answer == HostAnswer::Refusal(status),
        "the mirror does not answer {status}: {step}\n{}",
        all_requests(registry)
    );
    Ok(())
}

#[test]
fn a_virtual_repository_gives_each_client_its_own_image() {
    scene::run("decides_virtual", async |scene| {
        let (private, public) = (image(1, 64), image(2, 64));
        let registry = registry(|state| fill_virtual(state, &private, Some(&public))).await?;
        let nodes = ComparedNodes::start(scene, NodesShape::WithSeed(2), &[&registry]).await?;
        let clients = [(None, &public), (ALICE, &private), (Some("bob"), &public)];
        // Each mirror meets another client first.
        for (first, mirror) in nodes.mirrors().iter().enumerate() {
            for (account, image) in clients.iter().cycle().skip(first).take(4) {
                pull_image(mirror, &registry, *account, VIRTUAL, image).await?;
            }
        }
        Ok(())
    });
}

#[test]
fn a_head_that_finds_any_blob_opens_no_blob_of_another_tenant() {
    scene::run("decides_other_tenant", async |scene| {
        let (secret, own) = (image(1, 64), image(2, 64));
        let registry = registry(|state| {
            state.head = HeadVerdict::FindsAnyBlob;
            state.push_private(PRIVATE, TAG, &secret, &["alice"]);
            state.push_private("other/app", TAG, &own, &["bob"]);
        })
        .await?;
        let nodes = ComparedNodes::start(scene, NodesShape::WithoutSeed(2), &[&registry]).await?;
        pull_image(&nodes.mirrors()[0], &registry, ALICE, PRIVATE, &secret).await?;
        for mirror in nodes.mirrors() {
            let mut bob = keeping_credential(mirror, &registry, Some("bob"))?;
            let pulled = bob.pull("other/app", &Wanted::tag(TAG)).await?;
            ensure!(pulled.image() == Some(own.digest), "{pulled}");
            for blob in secret.blobs() {
                // A successful HEAD must not open the GET after it.
                let head = ContentRequest::new(Method::HEAD, "other/app", Wanted::Blob(blob));
                bob.ask(&head).await;
                let get = ContentRequest::new(Method::GET, "other/app", Wanted::Blob(blob));
                check_refusal(&bob.ask(&get).await, 404, &registry)?;
            }
        }
        Ok(())
    });
}

#[test]
fn a_head_that_accepts_any_account_opens_no_image_of_another_tenant() {
    scene::run("decides_any_account", async |scene| {
        let secret = image(1, 64);
        let registry = registry(|state| {
            (state.head, state.denial) = (HeadVerdict::AcceptsAnyAccount, 403);
            state.push_private(PRIVATE, TAG, &secret, &["alice"]);
        })
        .await?;
        let mirror = mirror_of(scene, &registry).await?;
        pull_image(&mirror, &registry, ALICE, PRIVATE, &secret).await?;
        let mut bob = keeping_credential(&mirror, &registry, Some("bob"))?;
        bob.resolve(PRIVATE, &Wanted::tag(TAG)).await;
        let blobs = secret.blobs().map(Wanted::Blob);
        for wanted in blobs.chain([Wanted::Manifest(secret.digest), Wanted::tag(TAG)]) {
            let get = ContentRequest::new(Method::GET, PRIVATE, wanted);
            check_refusal(&bob.ask(&get).await, 403, &registry)?;
        }
        Ok(())
    });
}

#[test]
fn an_image_that_the_registry_blocks_is_refused_with_the_reason() {
    scene::run("decides_blocked", async |scene| {
        const OPEN: &str = "open/app";
        let images = [image(1, 64), image(2, 64), image(3, 64)];
        let registry = registry(|state| {
            state.push_public(PUBLIC, TAG, &images[0]);
            state.push_private(OPEN, TAG, &images[1], &["carol"]);
            state.push_private(PRIVATE, TAG, &images[2], &["alice"]);
        })
        .await?;
        let password_file = scene.path("password");
        std::fs::write(&password_file, password("carol"))?;
        let settings = node_settings(scene, "mirror", &[&registry])?
            .of_upstream("username", "carol")
            .of_upstream("password_file", password_file.display().to_string())
            .of_upstream("open_repositories", vec![OPEN]);
        let mirror = lone_mirror(scene, "mirror", settings).await?;
        let clients = [(PUBLIC, None), (OPEN, None), (PRIVATE, ALICE)];
        for ((repository, account), image) in clients.into_iter().zip(&images) {
            let mut earlier = keeping_credential(&mirror, &registry, account)?;
            for status in [412, 451, 403] {
                let pulled = earlier.pull(repository, &Wanted::tag(TAG)).await?;
                ensure!(pulled.image() == Some(image.digest), "{pulled}");
                registry.state().blocks.insert(image.digest, status);
                let mut later = SimulatedRuntime::through(&mirror, &registry, account)?;
                // A 403 may be about the operator's account, so the client's own request follows.
                let status = if repository == OPEN && status == 403 {
                    401
                } else {
                    status
                };
                for client in [&mut earlier, &mut later] {
                    let head = client.resolve(repository, &Wanted::tag(TAG)).await;
                    check_refusal(&head, status, &registry)?;
                    let get = ContentRequest::new(Method::GET, repository, Wanted::tag(TAG));
                    let get = client.ask(&get).await;
                    check_refusal(&get, status, &registry)?;
                    ensure!(
                        status == 401 || get.reply.says(BLOCK_REASON),
                        "the reason is missing: {get}"
                    );
                }
                registry.state().blocks.clear();
            }
        }
        Ok(())
    });
}

#[test]
fn a_new_account_gets_nothing_of_a_deleted_image() {
    scene::run("decides_deleted", async |scene| {
        let (leaky, fixed) = (image(1, 64), image(2, 64));
        let registry = registry(|state| {
            state.scheme = AuthScheme::Passwords;
            state.push_private(PRIVATE, TAG, &leaky, &["alice"]);
        })
        .await?;
        let mirror = mirror_of(scene, &registry).await?;
        pull_image(&mirror, &registry, ALICE, PRIVATE, &leaky).await?;
        registry.state().repository(PRIVATE).delete(&leaky);
        registry
            .state()
            .push_private(PRIVATE, TAG, &fixed, &["bob"]);
        pull_image(&mirror, &registry, Some("bob"), PRIVATE, &fixed).await?;
        let mut bob = keeping_credential(&mirror, &registry, Some("bob"))?;
        // The blobs come first: a 404 for the manifest might make the mirror forget them.
        let blobs = leaky.blobs().map(Wanted::Blob);
        for wanted in blobs.chain([Wanted::Manifest(leaky.digest)]) {
            for method in [Method::HEAD, Method::GET] {
                let request = ContentRequest::new(method, PRIVATE, wanted.clone());
                check_refusal(&bob.ask(&request).await, 404, &registry)?;
            }
        }
        Ok(())
    });
}

#[test]
fn a_paid_account_gets_the_new_image_while_the_anonymous_quota_is_used_up() {
    scene::run("decides_paid_account", async |scene| {
        let quotas = [UsedQuota::AnonymousPulls, UsedQuota::AnonymousRequests];
        let mut registries = Vec::new();
        for (number, quota) in quotas.iter().cycle().take(4).enumerate() {
            let mut one = registry(|_| {}).await?;
            (one.name, one.public_registry) = (format!("registry-{number}.test"), Some(number < 2));
            registries.push((one, quota));
        }
        let all: Vec<_> = registries.iter().map(|(registry, _)| registry).collect();
        let mirror = lone_mirror(scene, "mirror", node_settings(scene, "mirror", &all)?).await?;
        for (number, (registry, quota)) in (0..).zip(&registries) {
            let (old, new) = (image(2 * number, 64), image(2 * number + 1, 64));
            registry.state().push_public(PUBLIC, TAG, &old);
            pull_image(&mirror, registry, None, PUBLIC, &old).await?;
            registry.state().quota = Some((*quota).clone());
            registry.state().push_public(PUBLIC, TAG, &new);
            // The second pull meets a mirror that knows of the limit.
            for _ in 0..2 {
                pull_image(&mirror, registry, ALICE, PUBLIC, &new).await?;
                pull(&mirror, registry, None, PUBLIC).await?;
            }
        }
        Ok(())
    });
}

#[test]
fn the_limit_of_one_owner_hides_no_push_of_another() {
    for is_public in [false, true] {
        scene::run(&format!("decides_one_owner_{is_public}"), async |scene| {
            let (old, new) = (image(1, 64), image(2, 64));
            let mut registry = registry(|state| {
                state.push_public(PUBLIC, TAG, &old);
                state.push_public("popular/database", TAG, &image(3, 64));
            })
            .await?;
            registry.public_registry = Some(is_public);
            let mirror = mirror_of(scene, &registry).await?;
            pull_image(&mirror, &registry, None, PUBLIC, &old).await?;
            registry.state().quota = Some(UsedQuota::Owner("popular"));
            registry.state().push_public(PUBLIC, TAG, &new);
            let limited = pull(&mirror, &registry, None, "popular/database").await?;
            ensure!(limited.image().is_none(), "{limited}");
            let pulled = pull_image(&mirror, &registry, None, PUBLIC, &new).await?;
            ensure!(!pulled.has_fallen_back(), "the mirror pauses:\n{pulled}");
            Ok(())
        });
    }
}

#[test]
fn the_stale_answer_of_a_registry_cache_yields_to_the_registry() {
    scene::run("decides_stale_cache", async |scene| {
        let (old, new) = (image(1, 64), image(2, 64));
        // One registry, which the cache and the site reach by different routes.
        let fill = |state: &mut RegistryState| {
            state.scheme = AuthScheme::None;
            state.push_public(PUBLIC, TAG, &old);
        };
        let (for_cache, for_site) = (registry(fill).await?, registry(fill).await?);
        let cache = mirror_of(scene, &for_cache).await?;
        let url = format!("{}/v2/{NAME}", cache.url("registry")?);
        let settings = node_settings(scene, "site", &[&for_site])?;
        let site = lone_mirror(scene, "site", settings.of_upstream("mirrors", vec![url])).await?;
        pull_image(&site, &for_site, None, PUBLIC, &old).await?;
        ensure!(
            for_site.copies(&old) == 0.0,
            "the site does not use its cache"
        );

        for_cache.state().outage = Some(RegistryOutage::Status(503));
        for_site.state().push_public(PUBLIC, TAG, &new);
        let stale = pull_image(&cache, &for_cache, None, PUBLIC, &old).await?;
        ensure!(stale.steps[0].reply.has_warning, "no Warning:\n{stale}");
        let pulled = pull_image(&site, &for_site, None, PUBLIC, &new).await?;
        let is_fresh = !pulled.has_fallen_back() && !pulled.steps[0].reply.has_warning;
        ensure!(
            is_fresh,
            "the site does not serve the new image as fresh:\n{pulled}"
        );
        Ok(())
    });
}

#[test]
fn a_plain_get_of_public_content_needs_no_credentials() {
    scene::run("decides_plain_get", async |scene| {
        let images = [image(1, 64), image(2, 64), image(3, 64)];
        let repositories = ["public/by-tag", "public/by-digest", "public/blob"];
        let registry = registry(|state| {
            for (repository, image) in repositories.iter().zip(&images) {
                state.push_public(repository, TAG, image);
            }
        })
        .await?;
        let mirror = mirror_of(scene, &registry).await?;
        let wanted = [
            Wanted::tag(TAG),
            Wanted::Manifest(images[1].digest),
            Wanted::Blob(images[2].layers[0]),
        ];
        // First content that the mirror lacks, then content that it holds.
        for (repository, wanted) in repositories.iter().zip(wanted).cycle().take(6) {
            let request = ContentRequest::new(Method::GET, repository, wanted);
            let mut client = SimulatedRuntime::through(&mirror, &registry, None)?;
            let step = client.ask(&request).await;
            ensure!(
                step.reply.statuses == [200] && step.digest().is_some(),
                "{step}"
            );
        }
        Ok(())
    });
}
