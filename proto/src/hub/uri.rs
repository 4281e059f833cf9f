//! Addresses as the hub's own tools write them: `hf://[TYPE/]team/name[@REVISION][/PATH]`.

use std::str::FromStr;

use super::{DEFAULT, HubKind, Revision, SCHEME, decoded};
use crate::invalid::Invalid;

/// A revision, or a file or folder of one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HubUri {
    pub revision: Revision,
    /// Empty for the whole revision.
    pub path: String,
}

/// Splits the segments of a path into those of the revision at its start, and the rest. Only the
/// hub's own references have slashes that are not percent-encoded.
pub fn split_revision<'a, 'b>(segments: &'a [&'b str]) -> (&'a [&'b str], &'a [&'b str]) {
    segments.split_at(match segments {
        ["refs", "pr" | "convert", _, ..] => 3,
        _ => segments.len().min(1),
    })
}

impl FromStr for HubUri {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let example = "is not like hf://team/model or hf://datasets/team/data@revision/path";
        let invalid = || Invalid::new("model", example);
        let rest = text.strip_prefix(SCHEME).ok_or_else(invalid)?;
        let (kind, rest) = HubKind::split(rest.trim_end_matches('/'));
        // A later `@` is part of a file's name.
        let marked = rest.split_once('@');
        let (repository, revision, path) = match marked {
            Some((repository, rest)) if repository.matches('/').count() <= 1 => {
                let segments: Vec<_> = rest.split('/').collect();
                let (revision, path) = split_revision(&segments);
                (repository.to_owned(), revision.join("/"), path.join("/"))
            }
            _ => {
                let segments: Vec<_> = rest.split('/').collect();
                let (repository, path) = segments.split_at(segments.len().min(2));
                (repository.join("/"), DEFAULT.to_owned(), path.join("/"))
            }
        };
        let revision = Revision {
            kind,
            repository,
            revision: decoded(&revision),
        };
        let path = decoded(&path);
        let is_path =
            path.is_empty() || !path.split('/').any(|name| ["", ".", ".."].contains(&name));
        if is_path && revision.name().is_some() {
            Ok(Self { revision, path })
        } else {
            Err(invalid())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: [(&str, &str, &str); 8] = [
        ("hf://models/team/model/", "hf://team/model@main", ""),
        ("hf://gpt2@v1/a", "hf://gpt2@v1", "a"),
        (
            "hf://team/model/a/b@2x.png",
            "hf://team/model@main",
            "a/b@2x.png",
        ),
        (
            "hf://kernels/team/Z_-_k_@v1+x",
            "hf://kernels/team/Z_-_k_@v1+x",
            "",
        ),
        ("hf://a/b@feature%2Fx/c%20d", "hf://a/b@feature/x", "c d"),
        ("hf://a/b@feature/x", "hf://a/b@feature", "x"),
        ("hf://a/b@refs/pr/1/c", "hf://a/b@refs/pr/1", "c"),
        (
            "hf://datasets/a/b@refs/convert/parquet",
            "hf://datasets/a/b@refs/convert/parquet",
            "",
        ),
    ];

    #[test]
    fn addresses_are_read_as_the_hubs_tools_read_them() {
        for (text, revision, path) in GOOD {
            let uri: HubUri = text.parse().unwrap();
            assert_eq!((&*uri.revision.to_string(), &*uri.path), (revision, path));
        }
        for text in [
            "hf://",
            "hf://a/b@",
            "hf://a/b//c",
            "hf://a/b/%2e%2e/c",
            "hf://a/b@..",
        ] {
            assert!(text.parse::<HubUri>().is_err(), "{text}");
        }
    }

    #[test]
    fn mutated_addresses_name_a_repository_of_their_own() {
        darner_mutate::each_text("hub-uris", &GOOD.map(|(text, ..)| text), |text| {
            if let Ok(HubUri { revision, .. }) = text.parse() {
                let name = revision.name().unwrap();
                assert_eq!(Revision::of_name(name.as_str()), Some(revision));
            }
        });
    }
}
