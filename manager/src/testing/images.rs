use std::sync::Arc;

use darner_proto::digest::Digest;
use darner_proto::id::Role;
use darner_proto::name::Repository;
use darner_proto_reports::holdings::{
    HeldBlobMask, HeldImage, HeldImageBlob, HeldImageName, HoldingsReport, ImageFacts, ImageKey,
    TagName,
};

use crate::membership::MemberKey;

pub fn node(id: &str) -> MemberKey {
    MemberKey {
        role: Role::Mirror,
        id: id.parse().unwrap(),
    }
}

pub fn digest(name: &str) -> Digest {
    Digest::sha256(name.as_bytes())
}

pub fn repository(repository: &str) -> Repository {
    Repository {
        registry: "docker.io".parse().unwrap(),
        name: repository.parse().unwrap(),
    }
}

/// `image`, with the tag `latest` in the repository `name`.
pub fn held(image: &str, name: &str, private: bool, blobs: &[bool]) -> Arc<HeldImage> {
    Arc::new(HeldImage {
        key: ImageKey {
            digest: digest(image),
            private,
        },
        names: vec![HeldImageName {
            repository: repository(name),
            tags: vec![TagName {
                tag: "latest".parse().unwrap(),
                named: digest(image),
                checked_ms: 1,
            }],
            indexes: Vec::new(),
        }],
        blobs: HeldBlobMask::of(blobs.iter().copied()),
    })
}

/// Two layers and a configuration.
pub fn facts(image: &str) -> Arc<ImageFacts> {
    let blobs = (1..=3_u64).map(|n| HeldImageBlob {
        digest: digest(&format!("{image}-{n}")),
        size: n * 100,
        config: n == 1,
    });
    Arc::new(ImageFacts {
        digest: digest(image),
        platform: "linux/amd64".to_owned(),
        blobs: blobs.collect(),
    })
}

pub fn full_report(held: Vec<Arc<HeldImage>>, facts: Vec<Arc<ImageFacts>>) -> HoldingsReport {
    HoldingsReport {
        sequence: 1,
        is_full_report: true,
        held,
        facts,
        ..HoldingsReport::default()
    }
}
