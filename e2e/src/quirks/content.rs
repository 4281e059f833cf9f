//! The registry's content, and the normal answers.

use std::collections::HashMap;

use anyhow::Result;
use bytes::Bytes;
use darner_proto::digest::Digest;
use http::header::RANGE;
use serde_json::{Value, json};

use super::answer::{QuirkAnswer, QuirkRequest};
use crate::image::{TestBlob, TestImage};

const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const CONFIG: &str = "application/vnd.oci.image.config.v1+json";
const LAYER: &str = "application/vnd.oci.image.layer.v1.tar";
const REPOSITORY: &str = "team/app";
/// The block size of a tar archive.
const BLOCK: usize = 512;

/// Content for requests by digest or tag.
#[derive(Debug, Clone)]
pub(super) struct QuirkContent {
    pub(super) bytes: Bytes,
    media_type: &'static str,
    digest: Digest,
}

/// Adds an image with a small layer and one of `length` bytes.
pub(super) fn image(
    content: &mut HashMap<String, QuirkContent>,
    name: &str,
    length: usize,
    tags: &[&str],
) -> Result<TestImage> {
    let mut add = |bytes: Vec<u8>, media_type, names: &[&str]| {
        let digest = Digest::sha256(&bytes);
        let size = bytes.len() as u64;
        let new = QuirkContent {
            bytes: bytes.into(),
            media_type,
            digest,
        };
        for name in names {
            content.insert((*name).to_owned(), new.clone());
        }
        content.insert(digest.to_string(), new);
        TestBlob {
            digest,
            size,
            media_type: media_type.to_owned(),
        }
    };
    let layers = [1000, length].map(|length| add(layer(name, length), LAYER, &[]));
    let ids = layers.iter().map(|layer| layer.digest.to_string());
    let config = json!({
        "architecture": "amd64",
        "os": "linux",
        "config": {"Cmd": ["/bin/true"]},
        "rootfs": {"type": "layers", "diff_ids": ids.collect::<Vec<_>>()},
    });
    let config = add(serde_json::to_vec(&config)?, CONFIG, &[]);
    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": MANIFEST,
        "config": descriptor(&config),
        "layers": layers.iter().map(descriptor).collect::<Vec<_>>(),
    });
    let manifest = add(serde_json::to_vec(&manifest)?, MANIFEST, tags);
    let [small, large] = layers;
    Ok(TestImage {
        repository: REPOSITORY.to_owned(),
        tag: tags.first().copied().unwrap_or_default().to_owned(),
        digest: manifest.digest,
        manifests: vec![manifest],
        blobs: vec![small, large, config],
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

/// The answer of a registry without quirks.
pub(super) fn plain(
    content: &HashMap<String, QuirkContent>,
    request: &QuirkRequest,
) -> QuirkAnswer {
    if request.path == "/v2/" {
        return QuirkAnswer::new(200, "application/json", "{}");
    }
    let mut parts = request.path.rsplit('/');
    let (last, kind) = (parts.next(), parts.next());
    let found = last.and_then(|last| content.get(last));
    let is_in_repository = request.path.starts_with(&format!("/v2/{REPOSITORY}/"));
    match found.filter(|_| is_in_repository) {
        Some(found) if kind == Some("manifests") && found.media_type == MANIFEST => with_digest(
            found,
            QuirkAnswer::new(200, found.media_type, found.bytes.clone()),
        ),
        Some(found) if kind == Some("blobs") => {
            let blob_type = "application/octet-stream";
            let whole = QuirkAnswer::new(200, blob_type, found.bytes.clone());
            ranged(request, with_digest(found, whole))
        }
        _ => QuirkAnswer::refusal(404),
    }
}

fn with_digest(content: &QuirkContent, answer: QuirkAnswer) -> QuirkAnswer {
    answer.with("docker-content-digest", content.digest.to_string())
}

fn ranged(request: &QuirkRequest, whole: QuirkAnswer) -> QuirkAnswer {
    let size = whole.body.len();
    let range = request.headers.get(RANGE).and_then(|range| {
        let (first, last) = range
            .to_str()
            .ok()?
            .strip_prefix("bytes=")?
            .split_once('-')?;
        let first: usize = first.parse().ok()?;
        let last = last.parse().unwrap_or(usize::MAX).min(size - 1);
        (first <= last).then_some((first, last))
    });
    let Some((first, last)) = range else {
        return whole.with("accept-ranges", "bytes");
    };
    let body = whole.body.slice(first..=last);
    let part = QuirkAnswer {
        status: 206,
        body,
        ..whole
    };
    part.with("content-range", format!("bytes {first}-{last}/{size}"))
}
