//! A registry that sends its blobs itself gets one plain `GET` for a layer, and ranges only while
//! it handles them well.

use anyhow::{Result, ensure};
use darner_e2e::clients::http::TestClient;
use darner_e2e::cluster::up_settings;
use darner_e2e::darner::Darner;
use darner_e2e::registry::upstream::{
    InjectedFault, InjectionRule, NAME, ProxiedRequest, TestUpstream,
};
use darner_e2e::scene::{self, Scene};
use darner_e2e::wait;
use tokio::try_join;

/// The time that the layer takes on one connection: long enough for a probe.
const LAYER_SECONDS: u64 = 12;

/// Pulls a large layer. Once this many of its responses have begun, all new requests meet `fault`.
/// Returns the layer's `GET`s.
async fn pull_with_fault(
    scene: &Scene,
    responses: usize,
    fault: InjectedFault,
) -> Result<Vec<ProxiedRequest>> {
    let upstream = TestUpstream::start(scene).await?;
    let up = Darner::start(scene, "up", "up", &up_settings(scene, &upstream)?).await?;
    let (client, image) = (TestClient::new(&up, NAME)?, &upstream.images.big);
    let layer = image.largest()?;
    upstream.throttle_each(layer.size / LAYER_SECONDS);
    let gets = || {
        let mut requests = upstream.request_log().of_blob(&layer.digest);
        requests.retain(|request| request.method == http::Method::GET);
        requests
    };
    let inject = async {
        let begun = || gets().iter().filter(|request| request.bytes > 0).count();
        wait::until_true("the responses have begun", || begun() >= responses).await?;
        upstream.rule(InjectionRule::new("/blobs/", fault));
        Ok(())
    };
    let (pulled, ()) = try_join!(client.blob(image, layer), inject)?;
    let gets = gets();
    ensure!(
        pulled.cuts == 0 && gets[0].range.is_none() && gets[0].bytes == layer.size,
        "{}",
        upstream.request_log().describe()
    );
    Ok(gets)
}

mod timed {
    use super::*;

    #[test]
    #[ignore = "./test extended: slow"]
    fn a_registry_that_drains_among_ranges_finishes_the_plain_read() {
        scene::run("plain_read_drains", async |scene| {
            let gets = pull_with_fault(scene, 2, InjectedFault::Status(503)).await?;
            ensure!(gets.iter().any(|it| it.status == 503), "{gets:?}");
            Ok(())
        });
    }

    #[test]
    #[ignore = "./test extended: slow"]
    fn a_cache_that_holds_ranges_back_gets_one_probe() {
        scene::run("plain_read_late_probe", async |scene| {
            let gets = pull_with_fault(scene, 1, InjectedFault::Silent).await?;
            ensure!(gets.len() == 2, "{gets:?}");
            Ok(())
        });
    }
}
