//! Chooses among the manifests of one pull that may have the same config, as an index with gzip and
//! zstd has. Pure.
//!
//! They unpack to the same snapshots, and containerd before 2.4 then fetches no further layer. Its
//! clients take the index's first manifest for the platform as the image. So that manifest's layers
//! must be in the content store.

use darner_proto::digest::Digest;

use crate::containerd::{ContentInfo, PullContent};

/// containerd labels a manifest with its children before it fetches them.
const CONFIG_LABEL: &str = "containerd.io/gc.ref.content.config";
/// On an index. The entry's position follows.
const ENTRY_LABEL: &str = "containerd.io/gc.ref.content.m.";

#[derive(Debug)]
pub(super) struct VariantChoice<'a> {
    pub(super) manifest: &'a ContentInfo,
    /// Whether an earlier entry, whose config is not known yet, may take its place.
    pub(super) may_change: bool,
}

/// `stored` describes the blobs of `pull` that containerd has.
pub(super) fn choose<'a>(
    config: Digest,
    pull: &PullContent,
    stored: &'a [ContentInfo],
) -> Option<VariantChoice<'a>> {
    let mut entries = Vec::from_iter(stored.iter().flat_map(entries_of));
    entries.sort();
    let listed = entries.into_iter().map(|(_, digest)| digest);
    let (config, mut may_change) = (config.to_string(), false);
    for digest in listed.chain(stored.iter().map(|it| &it.digest)) {
        let Some(manifest) = stored.iter().find(|it| it.digest == *digest) else {
            may_change |= pull.arriving_manifests.contains(digest);
            continue;
        };
        match manifest.labels.get(CONFIG_LABEL) {
            Some(own) if *own == config => {
                return Some(VariantChoice {
                    manifest,
                    may_change,
                });
            }
            Some(_) => {}
            None => may_change |= is_entry(stored, digest) && entries_of(manifest).count() == 0,
        }
    }
    None
}

fn is_entry(stored: &[ContentInfo], digest: &str) -> bool {
    stored.iter().flat_map(entries_of).any(|it| it.1 == digest)
}

fn entries_of(index: &ContentInfo) -> impl Iterator<Item = (u32, &String)> {
    let labels = index.labels.iter();
    labels.filter_map(|(key, digest)| Some((key.strip_prefix(ENTRY_LABEL)?.parse().ok()?, digest)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blob(name: &str, labels: &[(String, String)]) -> ContentInfo {
        ContentInfo {
            digest: name.to_owned(),
            size: 0,
            labels: labels.iter().cloned().collect(),
        }
    }

    #[test]
    fn the_first_entry_that_the_pull_fetches_for_this_config_is_chosen() {
        let config = Digest::sha256(b"{}");
        let entries = [(1, "arm"), (2, "gzip"), (10, "zstd")]
            .map(|(at, name)| (format!("{ENTRY_LABEL}{at}"), name.to_owned()));
        let with = |name, config: &str| blob(name, &[(CONFIG_LABEL.to_owned(), config.to_owned())]);
        let (own, index) = (
            |name| with(name, &config.to_string()),
            || blob("index", &entries),
        );
        for (stored, arriving, expected) in [
            (
                vec![own("zstd"), index(), own("gzip")],
                None,
                ("gzip", false),
            ),
            (
                vec![with("arm", "other"), index(), own("gzip")],
                Some("zstd"),
                ("gzip", false),
            ),
            (vec![own("zstd"), index()], Some("gzip"), ("zstd", true)),
            (
                vec![own("zstd"), index(), blob("gzip", &[])],
                None,
                ("zstd", true),
            ),
            (vec![own("zstd"), index()], None, ("zstd", false)),
            (
                vec![blob("layer", &[]), own("alone")],
                None,
                ("alone", false),
            ),
        ] {
            let pull = PullContent {
                blobs: Vec::new(),
                arriving_manifests: Vec::from_iter(arriving.map(str::to_owned)),
            };
            let choice = choose(config, &pull, &stored).unwrap();
            assert_eq!((&*choice.manifest.digest, choice.may_change), expected);
            assert!(choose(Digest::sha256(b""), &pull, &stored).is_none());
        }
    }
}
