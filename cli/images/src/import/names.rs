//! What the annotations of an index say about the name of each entry. Every tool has its own way.

use std::collections::{BTreeMap, HashMap};
use std::str::FromStr;

use darner_proto::digest::Digest;
use darner_proto::invalid::Invalid;
use darner_proto::name::{Reference, Repository, Tag};
use darner_proto::oci::ImageName;
use serde::Deserialize;

use super::excerpt;
use super::layout::null_as_empty;

/// Has the whole name, in the layouts of Docker, containerd and Hauler.
const FULL_NAME: &str = "io.containerd.image.name";
/// Has a tag or the whole name.
const REF_NAME: &str = "org.opencontainers.image.ref.name";
/// Has the image's own name in Zarf's older packages. Anywhere else it names another image.
const BASE_NAME: &str = "org.opencontainers.image.base.name";
/// Is followed by the registry from which containerd has pulled an image, and has its repositories.
const PULLED_FROM: &str = "containerd.io/distribution.source.";
/// In a layout of `darner pull`: the digest of an index whose entries are imported in place of this
/// one.
pub(crate) const IMPORT_INDEX: &str = "darner.import.index";
/// cosign and Hauler list what is attached to an image under that image's name, with a `kind` that
/// begins so.
const KIND_PREFIXES: [&str; 2] = ["dev.cosignproject.cosign/", "dev.hauler/"];
/// In a registry these kinds have tags with these endings. Referrers have no tag.
const ATTACHED_KINDS: [(&str, Option<&str>); 4] = [
    ("sigs", Some("sig")),
    ("atts", Some("att")),
    ("sboms", Some("sbom")),
    ("referrers", None),
];

/// The value of `--name`: a repository, and a tag if one was written.
#[derive(Debug, Clone)]
pub struct GivenName(pub(super) Repository, pub(super) Option<Tag>);

#[derive(Debug, Deserialize)]
pub(super) struct IndexEntry {
    pub(super) digest: Digest,
    #[serde(default, deserialize_with = "null_as_empty")]
    annotations: BTreeMap<String, String>,
}

/// The parts of its name that an entry states.
#[derive(Debug, Default)]
pub(super) struct EntryName {
    pub(super) repository: Option<Repository>,
    pub(super) tag: Option<Tag>,
    /// The digest in a name such as `app:1@sha256:…`.
    pub(super) pinned: Option<Digest>,
    /// The last resort for an entry without a name, such as an image that Docker has pulled by its
    /// digest.
    pub(super) pulled_from: Option<Repository>,
    /// The entry, for a message.
    pub(super) label: String,
}

impl FromStr for GivenName {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        Ok(Self(
            text.parse::<ImageName>()?.repository,
            written_tag(text),
        ))
    }
}

fn written_tag(name: &str) -> Option<Tag> {
    let last = name.split('@').next()?.rsplit('/').next()?;
    last.split_once(':')?.1.parse().ok()
}

/// The names of the entries of one layout, in their order.
pub(super) fn of_entries(entries: &[IndexEntry], is_of_zarf: bool) -> Vec<EntryName> {
    let images = || entries.iter().filter(|it| it.attached_as().is_none());
    let mut by_name: HashMap<_, _> = images()
        .map(|it| (it.written_name(is_of_zarf), it.digest))
        .collect();
    // `cosign save` writes one image, and no names.
    by_name.extend(images().next().map(|first| (None, first.digest)));
    let name = |entry: &IndexEntry| {
        let written = entry.written_name(is_of_zarf);
        let mut name = written.map(EntryName::parse).unwrap_or_default();
        name.label = written.map_or(entry.digest.to_string(), |it| {
            format!("the image {:?}", excerpt(it))
        });
        name.pulled_from = entry.pulled_from().filter(|_| name.tag.is_none());
        if let Some(ending) = entry.attached_as().filter(|_| name.subject().is_none()) {
            name.pinned = None;
            name.tag = ending
                .zip(by_name.get(&written))
                .and_then(|(ending, image)| {
                    format!("sha256-{}.{ending}", image.hex()).parse().ok()
                });
        }
        name
    };
    entries.iter().map(name).collect()
}

impl IndexEntry {
    /// `name` is a whole name, even if it is as short as `debian`.
    pub(super) fn new(digest: Digest, name: Option<String>) -> Self {
        let whole = name.map(|name| {
            if name.contains(['/', ':']) {
                name
            } else {
                format!("{name}:latest")
            }
        });
        Self {
            digest,
            annotations: whole
                .map(|name| (FULL_NAME.to_owned(), name))
                .into_iter()
                .collect(),
        }
    }

    pub(super) fn import_index(&self) -> Option<Digest> {
        self.annotations.get(IMPORT_INDEX)?.parse().ok()
    }

    /// containerd also lists an image under its ID, which is no name.
    fn written_name(&self, is_of_zarf: bool) -> Option<&str> {
        let keys = [FULL_NAME, REF_NAME]
            .into_iter()
            .chain(is_of_zarf.then_some(BASE_NAME));
        let name = keys
            .filter_map(|key| self.annotations.get(key))
            .find(|it| !it.is_empty())?;
        name.parse::<Digest>().is_err().then_some(name)
    }

    fn pulled_from(&self) -> Option<Repository> {
        self.annotations.iter().find_map(|(key, repositories)| {
            let name = format!(
                "{}/{}",
                key.strip_prefix(PULLED_FROM)?,
                repositories.split(',').next()?
            );
            Some(name.parse::<ImageName>().ok()?.repository)
        })
    }

    /// The ending of its tag, if it is one of [`ATTACHED_KINDS`].
    fn attached_as(&self) -> Option<Option<&'static str>> {
        let kind = self.annotations.get("kind")?;
        let kind = KIND_PREFIXES
            .iter()
            .find_map(|it| kind.strip_prefix(it))?
            .split('/')
            .next()?;
        ATTACHED_KINDS.iter().find(|it| it.0 == kind).map(|it| it.1)
    }
}

impl EntryName {
    /// An invalid name counts as none.
    fn parse(written: &str) -> Self {
        if !written.contains(['/', ':']) {
            return Self {
                tag: written.parse().ok(),
                ..Self::default()
            };
        }
        let Ok(name) = written.parse::<ImageName>() else {
            return Self::default();
        };
        let (tag, pinned) = match name.reference {
            Reference::Tag(tag) => (Some(tag), None),
            Reference::Digest(digest) => (written_tag(written), Some(digest)),
        };
        Self {
            repository: Some(name.repository),
            tag,
            pinned,
            ..Self::default()
        }
    }

    /// The digest in a tag such as `sha256-….sig`.
    pub(super) fn subject(&self) -> Option<Digest> {
        let hex = self
            .tag
            .as_ref()?
            .as_str()
            .strip_prefix("sha256-")?
            .split('.')
            .next()?;
        Digest::from_hex("sha256", hex).ok()
    }
}
