//! The name of an object as users write it, and the URL that stands for it within this command.
//! Pure.
//!
//! The clouds' tools take a key literally, so the name is not parsed as a URL: that would decode
//! `%`, end the key at `#` or `?`, and resolve `..`. In the URL the key is percent-encoded, and the
//! query is empty or names the version.
//!
//! A key is refused if it has `//`, a control character, or `.` or `..` between slashes. A name
//! that ends in `/` needs `--recursive`, which takes only live objects.

use percent_encoding::percent_decode_str;
use reqwest::Url;

use super::SCHEMES;

/// How a storage names the versions of an object.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct VersionKind {
    scheme: &'static str,
    /// The query parameter that requests a version.
    pub(super) parameter: &'static str,
    /// The response header that confirms it; `None` if the storage has none.
    header: Option<&'static str>,
}

const GENERATION: VersionKind = VersionKind {
    scheme: "gs",
    parameter: "generation",
    header: Some("x-goog-generation"),
};
static VERSION_KINDS: [VersionKind; 4] = [
    GENERATION,
    VersionKind {
        scheme: "s3",
        parameter: "versionId",
        header: Some("x-amz-version-id"),
    },
    VersionKind {
        scheme: "az",
        parameter: "versionid",
        header: Some("x-ms-version-id"),
    },
    VersionKind {
        scheme: "az",
        parameter: "snapshot",
        header: None,
    },
];
/// S3's version of an object from before versioning was enabled. Responses need not name it.
const UNVERSIONED: &str = "null";
/// The query parameters that hold the signature of a signed URL.
const SIGNATURES: [&str; 3] = ["sig", "X-Amz-Signature", "X-Goog-Signature"];

/// One version of an object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::get) struct ObjectVersion {
    pub(super) kind: &'static VersionKind,
    pub(in crate::get) id: String,
}

impl ObjectVersion {
    /// The version in a URL that [`parse`] has returned.
    pub(in crate::get) fn of(url: &Url) -> Option<Self> {
        let (name, id) = url.query_pairs().next()?;
        let (kind, id) = (version_kind(url.scheme(), &name)?, id.into_owned());
        Some(Self { kind, id })
    }

    /// Whether a response has this version. A storage without versions ignores the parameter, and
    /// sends the live object.
    pub(in crate::get) fn is_confirmed_by(&self, headers: &reqwest::header::HeaderMap) -> bool {
        self.kind.header.is_none_or(|name| match headers.get(name) {
            Some(found) => *found == *self.id,
            None => self.id == UNVERSIONED,
        })
    }
}

/// Parses `scheme://bucket/key`; `None` if the scheme is not that of a storage.
pub(in crate::get) fn parse(text: &str) -> Option<Result<Url, String>> {
    let (scheme, rest) = text.split_once("://")?;
    let scheme = SCHEMES.iter().find(|it| it.eq_ignore_ascii_case(scheme))?;
    let (bucket, name) = rest.split_once('/').unwrap_or((rest, ""));
    Some(bucket_url(scheme, bucket).and_then(|url| object_url(url, name)))
}

fn bucket_url(scheme: &str, bucket: &str) -> Result<Url, String> {
    // Azure also has `container@account.blob.core.windows.net`.
    let fits = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.$".contains(&byte);
    let mut parts = bucket.splitn(if scheme == "az" { 2 } else { 1 }, '@');
    let is_plain = parts.all(|part| !part.is_empty() && part.bytes().all(fits));
    let url = Url::parse(&format!("{scheme}://{bucket}/")).ok();
    url.filter(|_| is_plain).ok_or_else(|| {
        format!("name an object as {scheme}://bucket/key; the storage's address and credentials come from the environment")
    })
}

fn object_url(mut url: Url, name: &str) -> Result<Url, String> {
    let (key, version) = split_version(url.scheme(), name)?;
    let segments: Vec<_> = key.split('/').collect();
    // The last one is empty for a folder.
    let has_empty = segments.iter().rev().skip(1).any(|it| it.is_empty());
    let has_dots = segments.iter().any(|it| matches!(*it, "." | ".."));
    if has_empty || has_dots || key.contains(|it: char| it.is_ascii_control()) {
        return Err("a key with //, with . or .. between slashes, or with a control character cannot be requested; use the storage's own tool".to_owned());
    }
    if let Ok(mut path) = url.path_segments_mut() {
        path.clear().extend(segments);
    }
    if let Some(ObjectVersion { kind, id }) = version {
        url.query_pairs_mut().append_pair(kind.parameter, &id);
    }
    Ok(url)
}

/// Splits the version off a name: `#1700000000000001` at Google, or the storage's query parameter.
fn split_version<'a>(
    scheme: &str,
    name: &'a str,
) -> Result<(&'a str, Option<ObjectVersion>), String> {
    let is_generation =
        |id: &str| id.bytes().all(|it| it.is_ascii_digit()) && id.starts_with(|first| first != '0');
    if let Some((key, id)) = name.rsplit_once('#')
        && scheme == GENERATION.scheme
        && is_generation(id)
    {
        let (kind, id) = (&GENERATION, id.to_owned());
        return Ok((key, Some(ObjectVersion { kind, id })));
    }
    let Some((key, query)) = name.rsplit_once('?') else {
        return Ok((name, None));
    };
    let mut pairs = query.split('&').filter_map(|pair| pair.split_once('='));
    // As a part of the key, the signature would reach the mirror's log.
    if pairs.clone().any(|(name, _)| SIGNATURES.contains(&name)) {
        return Err(format!(
            "{scheme}:// takes no signature; give the object's https:// URL instead"
        ));
    }
    let Some((kind, id)) = pairs.find_map(|(name, id)| Some((version_kind(scheme, name)?, id)))
    else {
        return Ok((name, None));
    };
    let id = percent_decode_str(id).decode_utf8_lossy().into_owned();
    let is_valid = if *kind == GENERATION {
        is_generation(&id)
    } else {
        !id.is_empty() && id.bytes().all(|it| it.is_ascii_graphic())
    };
    if !is_valid || query.contains('&') {
        return Err(format!(
            "name a version as {scheme}://bucket/key?{}=VERSION, without other parameters",
            kind.parameter
        ));
    }
    Ok((key, Some(ObjectVersion { kind, id })))
}

fn version_kind(scheme: &str, parameter: &str) -> Option<&'static VersionKind> {
    let mut kinds = VERSION_KINDS.iter();
    kinds.find(|kind| kind.scheme == scheme && kind.parameter.eq_ignore_ascii_case(parameter))
}

#[cfg(test)]
mod tests {
    use reqwest::header::HeaderMap;

    use super::*;

    fn key_of(url: &Url) -> String {
        let key = percent_decode_str(&url.path()[1..]);
        key.decode_utf8().unwrap().into_owned()
    }

    #[test]
    fn keys_are_literal() {
        for scheme in SCHEMES {
            for key in [
                "a%20b", "100%", "%2e%2e/a", "a#b", "a#0", "a#", "a?b=c", "a\\b", " a ", "é+",
                "d/", "",
            ] {
                let url = parse(&format!("{scheme}://b/{key}")).unwrap().unwrap();
                assert_eq!((key_of(&url), url.query()), (key.to_owned(), None));
            }
        }
    }

    #[test]
    fn each_storage_has_its_own_form_of_versions() {
        for (name, key, query) in [
            ("gs://b/k#17", "k", Some("generation=17")),
            ("gs://b/k#1#17", "k#1", Some("generation=17")),
            ("gs://b/k?generation=17", "k", Some("generation=17")),
            ("S3://b/k??versionid=a+b", "k?", Some("versionId=a%2Bb")),
            ("az://b/k?versionId=0%3A1", "k", Some("versionid=0%3A1")),
            ("az://b/k?snapshot=0:1", "k", Some("snapshot=0%3A1")),
            ("s3://b/k#17", "k#17", None),
            ("s3://b/k?generation=17", "k?generation=17", None),
        ] {
            let url = parse(name).unwrap().unwrap();
            assert_eq!((&*key_of(&url), url.query()), (key, query));
            assert_eq!(ObjectVersion::of(&url).is_some(), query.is_some());
        }
    }

    #[test]
    fn names_that_would_lead_to_another_object_are_refused() {
        for name in [
            "s3://b//k",
            "s3://b/a//k",
            "s3://b/a/../k",
            "gs://b/./k",
            "az://b/a/..",
            "s3://b/k\n",
            "s3://b/\tk",
            "s3://host:9000/b/k",
            "s3://user@b/k",
            "s3:///k",
            "s3://b?x",
            "s3://b/k?versionId=",
            "s3://b/k?versionId=1&partNumber=2",
            "gs://b/k?generation=0",
            "az://b/k?sv=1&sig=2",
        ] {
            assert!(parse(name).unwrap().is_err(), "{name:?}");
        }
    }

    #[test]
    fn a_version_needs_the_storages_confirmation() {
        let is_confirmed = |id: &str, found: Option<&str>| {
            let url = parse(&format!("s3://b/k?versionId={id}")).unwrap().unwrap();
            let mut headers = HeaderMap::new();
            if let Some(found) = found {
                headers.insert("x-amz-version-id", found.parse().unwrap());
            }
            ObjectVersion::of(&url).unwrap().is_confirmed_by(&headers)
        };
        assert!(is_confirmed("1", Some("1")) && is_confirmed("null", None));
        assert!(!is_confirmed("1", Some("2")) && !is_confirmed("1", None));
    }

    #[test]
    fn a_mutated_name_keeps_its_key_or_is_refused() {
        let good = [
            "gs://b/a%20b/c#17",
            "s3://b/a?b?versionId=c",
            "az://c@a.blob.core.windows.net/d/",
        ];
        darner_mutate::each_text("object-names", &good, |text| {
            if let Some(Ok(url)) = parse(text) {
                let written = text.splitn(4, '/').nth(3).unwrap_or_default();
                let rest = written.strip_prefix(&key_of(&url)).expect(text);
                assert_eq!(rest.is_empty(), url.query().is_none(), "{text}");
            }
        });
    }
}
