//! The registry's content, and the normal answers.

use anyhow::Result;
use darner_mock::{BLOB, MANIFEST, MockRequest, MockResponse, RegistryContent};
use serde_json::{Value, json};

use crate::image::{TestBlob, TestImage};

const CONFIG: &str = "application/vnd.oci.image.config.v1+json";
const LAYER: &str = "application/vnd.oci.image.layer.v1.tar";
pub(super) const REPOSITORY: &str = "team/app";
/// The block size of a tar archive.
const BLOCK: usize = 512;

/// Adds an image with a small layer and one of `length` bytes.
pub(super) fn image(
    content: &RegistryContent,
    name: &str,
    length: usize,
    tags: &[&str],
) -> Result<TestImage> {
    image_of(content, name, &[1000, length], tags)
}

/// Adds an image with layers of these lengths, which must differ.
pub(super) fn image_of(
    content: &RegistryContent,
    name: &str,
    lengths: &[usize],
    tags: &[&str],
) -> Result<TestImage> {
    let add = |bytes: Vec<u8>, media_type: &str| {
        let served_as = if media_type == MANIFEST {
            MANIFEST
        } else {
            BLOB
        };
        TestBlob {
            digest: content.put(REPOSITORY, served_as, &bytes),
            size: bytes.len() as u64,
            media_type: media_type.to_owned(),
        }
    };
    let layers = lengths
        .iter()
        .map(|length| add(layer(name, *length), LAYER));
    let mut layers: Vec<_> = layers.collect();
    let ids = layers.iter().map(|layer| layer.digest.to_string());
    let config = json!({
        "architecture": "amd64",
        "os": "linux",
        "config": {"Cmd": ["/bin/true"]},
        "rootfs": {"type": "layers", "diff_ids": ids.collect::<Vec<_>>()},
    });
    let config = add(serde_json::to_vec(&config)?, CONFIG);
    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": MANIFEST,
        "config": descriptor(&config),
        "layers": layers.iter().map(descriptor).collect::<Vec<_>>(),
    });
    let manifest = add(serde_json::to_vec(&manifest)?, MANIFEST);
    for tag in tags {
        content.tag(REPOSITORY, tag, manifest.digest);
    }
    layers.push(config);
    Ok(TestImage {
        repository: REPOSITORY.to_owned(),
        tag: tags.first().copied().unwrap_or_default().to_owned(),
        digest: manifest.digest,
        manifests: vec![manifest],
        blobs: layers,
    })
}

fn descriptor(blob: &TestBlob) -> Value {
    json!({"mediaType": blob.media_type, "digest": blob.digest.to_string(), "size": blob.size})
}

/// A tar archive with one file of `length` unique bytes.
fn layer(name: &str, length: usize) -> Vec<u8> {
    let mut head = [0; BLOCK];
    let mut put =
        |at: usize, text: &str| head[at..at + text.len()].copy_from_slice(text.as_bytes());
    put(0, &format!("{name}-{length}"));
    put(100, "0000644");
    put(108, "0000000");
    put(116, "0000000");
    put(124, &format!("{length:011o}"));
    put(136, "00000000000");
    // The checksum is computed with spaces in its own field.
    put(148, "        ");
    put(156, "0");
    put(257, "ustar\x0000");
    let sum: u32 = head.iter().map(|byte| u32::from(*byte)).sum();
    head[148..155].copy_from_slice(format!("{sum:06o}\0").as_bytes());
    let mut archive = head.to_vec();
    archive.resize(BLOCK + length, 0);
    let mut noise = blake3::Hasher::new();
    noise.update(&head);
    noise.finalize_xof().fill(&mut archive[BLOCK..]);
    // An archive ends with two empty blocks.
    archive.resize((3 * BLOCK + length).next_multiple_of(BLOCK), 0);
    archive
}

/// The answer of a registry without quirks. It has no lists and no token service.
pub(super) fn plain(content: &RegistryContent, request: &MockRequest) -> MockResponse {
    let repository = format!("/v2/{REPOSITORY}/");
    let rest = request.path.strip_prefix(&repository).unwrap_or_default();
    let mut parts = rest.rsplit('/');
    match (parts.next(), parts.next()) {
        _ if request.path == "/v2/" => content.respond(request),
        // Redirects add further elements to the path.
        (Some(last), Some(kind @ ("manifests" | "blobs"))) => content.respond(&MockRequest {
            path: format!("{repository}{kind}/{last}"),
            ..request.clone()
        }),
        _ => MockResponse::refusal(404),
    }
}
