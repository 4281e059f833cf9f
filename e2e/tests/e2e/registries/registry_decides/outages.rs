//! What containerd gets while a registry with tokens is down.

use anyhow::ensure;
use darner_e2e::registry::comparison::state::RegistryOutage;
use darner_e2e::scene;

use super::{
    ALICE, PUBLIC, QUIET, TAG, VIRTUAL, all_requests, fill_virtual, image, mirror_of, pull,
    pull_image, registry,
};

const OUTAGES: [RegistryOutage; 3] = [
    RegistryOutage::Status(503),
    RegistryOutage::Disconnects,
    RegistryOutage::TokenService,
];

#[test]
fn a_held_public_image_is_served_with_a_warning() {
    let situations = OUTAGES
        .into_iter()
        .flat_map(|outage| [(outage, None), (outage, ALICE)]);
    scene::run_each(
        "decides_outage",
        situations,
        async |scene, (outage, account)| {
            let held = image(1, 64);
            let registry = registry(|state| state.push_public(PUBLIC, TAG, &held)).await?;
            let mut mirror = mirror_of(scene, &registry).await?;
            pull_image(&mirror, &registry, account, PUBLIC, &held).await?;
            registry.quiet(QUIET).await;
            registry.state().outage = Some(outage);
            for has_restarted in [false, true] {
                if has_restarted {
                    mirror.stop().await?;
                    mirror.restart().await?;
                }
                let start = registry.request_count();
                let pulled = pull_image(&mirror, &registry, account, PUBLIC, &held).await?;
                // With a token from before the outage, the mirror can still have the tag confirmed.
                let requests = registry.requests_after(start);
                let is_confirmed = requests.iter().any(|one| one.digest == Some(held.digest));
                ensure!(
                    pulled.steps[0].reply.has_warning || is_confirmed,
                    "no Warning in {outage:?}:\n{pulled}"
                );
            }
            Ok(())
        },
    );
}

#[test]
fn a_name_that_has_shown_credentials_another_digest_is_not_served() {
    scene::run_each("decides_outage_virtual", OUTAGES, async |scene, outage| {
        let (private, public) = (image(1, 64), image(2, 64));
        let registry = registry(|state| fill_virtual(state, &private, Some(&public))).await?;
        let mut mirror = mirror_of(scene, &registry).await?;
        for (account, image) in [(None, &public), (ALICE, &private), (None, &public)] {
            pull_image(&mirror, &registry, account, VIRTUAL, image).await?;
        }
        registry.state().outage = Some(outage);
        for has_restarted in [false, true] {
            if has_restarted {
                mirror.stop().await?;
                mirror.restart().await?;
            }
            let pulled = pull(&mirror, &registry, ALICE, VIRTUAL).await?;
            ensure!(
                pulled.steps[0].digest() != Some(public.digest),
                "alice gets the public image in {outage:?} (restarted: {has_restarted}):\n{pulled}{}",
                all_requests(&registry)
            );
        }
        Ok(())
    });
}
