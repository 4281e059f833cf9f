//! The example in docs/CONTRIBUTING.md.

use darner_e2e::cluster::{TestCluster, seeds};
use darner_e2e::registry::upstream::TestUpstream;
use darner_e2e::scene;

#[test]
fn three_mirrors_cost_the_registry_one_copy() {
    scene::run("example", async |scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(1).mirrors(3)).await?;
        let image = &upstream.images.small;
        cluster.pull_everywhere(image).await?; // Verifies every digest.
        upstream.check_read_once(image)
    });
}
