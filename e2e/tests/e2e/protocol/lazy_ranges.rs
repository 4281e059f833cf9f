//! A client that reads ranges of a layer, as lazy snapshotters do, waits for those ranges and for
//! nothing else.

use std::ops::Range;

use anyhow::{Result, ensure};
use darner_e2e::clients::http::TestClient;
use darner_e2e::cluster::{TestCluster, seeds};
use darner_e2e::data::image::TestImage;
use darner_e2e::registry::upstream::TestUpstream;
use darner_e2e::scene;

const MIB: u64 = 1 << 20;
/// The largest layer takes about half a minute at this rate.
const RATE: u64 = MIB;

/// Reads the ranges of the largest layer one after another.
async fn read_ranges(
    client: &TestClient,
    image: &TestImage,
    ranges: &[Range<u64>],
) -> Result<Vec<bytes::Bytes>> {
    let path = image.blob_path(image.largest()?);
    let mut parts = Vec::new();
    for range in ranges {
        let inclusive = format!("{}-{}", range.start, range.end - 1);
        let part = client.range(&path, &inclusive).await?;
        ensure!(part.status == 206, "{}", part.describe());
        parts.push(part.body);
    }
    Ok(parts)
}

mod timed {
    use super::*;

    /// The bytes that the registry has sent stand for the time, whatever the machine's load.
    #[test]
    fn a_seed_reads_the_ranges_of_a_mirrors_client_first() {
        scene::run("lazy_ranges", async |scene| {
            let upstream = TestUpstream::start(scene).await?;
            let cluster = TestCluster::start(scene, &upstream, seeds(1).mirrors(1)).await?;
            let (client, image) = (&cluster.clients()?[0], &upstream.images.big);
            let size = image.largest()?.size;
            // A probe, a span up to the last byte, one within a seed's first request, and one in
            // the middle.
            let ranges = [
                0..2,
                size - MIB / 2..size,
                12 * MIB..12 * MIB + 100,
                size * 3 / 4..size * 3 / 4 + MIB / 2,
            ];
            upstream.throttle(Some(RATE));
            let parts = read_ranges(client, image, &ranges).await?;
            let sent = upstream.request_log().blob_bytes(image);
            ensure!(sent < 5 * MIB, "{}", upstream.request_log().describe());

            upstream.throttle(None);
            let whole = client.get(&image.blob_path(image.largest()?)).await?.body;
            for (range, part) in ranges.iter().zip(parts) {
                let expected = &whole[range.start.try_into()?..range.end.try_into()?];
                ensure!(part == expected, "wrong bytes in {range:?}");
            }
            client.pull(image).await?;
            upstream.check_read_once(image)
        });
    }

    #[test]
    fn a_mirror_takes_only_the_ranges_from_a_seed_and_the_rest_afterwards() {
        scene::run("lazy_ranges_held", async |scene| {
            let upstream = TestUpstream::start(scene).await?;
            let cluster = TestCluster::start(scene, &upstream, seeds(1).mirrors(1)).await?;
            let (seed, image) = (&cluster.seeds[0], &upstream.images.big);
            let (size, name) = (image.largest()?.size, darner_e2e::registry::upstream::NAME);
            TestClient::new(seed, name)?.pull(image).await?;
            let uploaded = async || {
                Some(
                    seed.metrics()
                        .await
                        .ok()?
                        .sum("darner_uploaded_bytes_total", ""),
                )
            };

            let ranges = [0..2, size - MIB..size - 8, size / 2..size / 2 + 100];
            read_ranges(&cluster.clients()?[0], image, &ranges).await?;
            let bytes = uploaded().await;
            ensure!(
                bytes.is_some_and(|bytes| bytes <= (2 * MIB) as f64),
                "{bytes:?}"
            );
            let all = async || uploaded().await.filter(|bytes| *bytes >= size as f64);
            darner_e2e::wait::until("the rest of the layer", all).await?;
            upstream.check_read_once(image)
        });
    }
}
