//! Parses a client's method, path and query.
//!
//! All names in the result follow the grammar of the specification, and the registry is one that
//! may be contacted. No other code handles paths.
//!
//! The registry comes from the parameter `ns`, else from a first path element that is a configured
//! registry, else from the default.

use std::borrow::Cow;

use axum::http::{HeaderMap, Method, StatusCode, Uri, header};
use darner_mirror_limits::requests::MAX_URI;
use darner_proto::digest::Digest;
use darner_proto::name::{
    DOCKER_HUB, DOCKER_HUB_LIBRARY, Reference, RegistryName, Repository, RepositoryName,
};
use http::request::Parts;

use crate::refusal::{OciErrorCode, RegistryRefusal};

/// Follows the registry in the path of the [first entry](crate::entries), for clients that can put
/// nothing before `/v2`.
const FIRST_ENTRY: &str = "darner__first/";
/// The same for [`MayHideLogin`](crate::entries::MayHideLogin). It comes before [`FIRST_ENTRY`].
const MAY_HIDE_LOGIN: &str = "darner__digests/";

/// A request for something in a repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ContentRequest {
    pub(crate) repository: Repository,
    pub(crate) object: RequestedObject,
    /// The registry in the `ns` parameter, to repeat in the response.
    pub(crate) namespace: Option<String>,
    /// The other query parameters, encoded again.
    pub(crate) query: Option<String>,
    /// The name begins with [`FIRST_ENTRY`].
    pub(crate) is_first_entry: bool,
    pub(crate) may_hide_login: bool,
}

pub(crate) use darner_mirror_upstream::RequestedObject;

#[derive(Debug, Clone, Copy)]
pub(crate) struct KnownRegistries<'a, F> {
    /// Whether a registry is named in the settings or by an import.
    pub(crate) known: F,
    /// Whether any other registry may be contacted too.
    pub(crate) takes_unnamed: bool,
    /// The registry for requests that name none.
    pub(crate) default: &'a RegistryName,
}

/// Which entries of the settings make a registry known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NameMatch {
    Exact,
    /// Also an entry such as `*.example`.
    Pattern,
}

impl NameMatch {
    /// Docker names no registry, and `*` would match the `library` of `library/redis`.
    fn in_path(element: &RegistryName) -> Self {
        if element.as_str().contains(['.', ':']) {
            Self::Pattern
        } else {
            Self::Exact
        }
    }
}

/// Refuses methods other than GET and HEAD, and requests with a body.
pub(crate) fn check_method(method: &Method, headers: &HeaderMap) -> Result<(), RegistryRefusal> {
    if method != Method::GET && method != Method::HEAD {
        let message = "this mirror is read-only; push to the registry itself";
        // The body of a write request is not read.
        return Err(RegistryRefusal::new(
            StatusCode::METHOD_NOT_ALLOWED,
            OciErrorCode::Unsupported,
            message,
        )
        .and_close());
    }
    let mut lengths = headers.get_all(header::CONTENT_LENGTH).iter();
    if headers.contains_key(header::TRANSFER_ENCODING) || lengths.any(|length| length != "0") {
        let message = "a request without a body was expected";
        return Err(RegistryRefusal::new(
            StatusCode::BAD_REQUEST,
            OciErrorCode::Unsupported,
            message,
        )
        .and_close());
    }
    Ok(())
}

fn check_length(uri: &Uri) -> Result<(), RegistryRefusal> {
    if uri
        .path_and_query()
        .is_some_and(|text| text.as_str().len() > MAX_URI)
    {
        let message = "the path and query are longer than 4 KiB";
        return Err(RegistryRefusal::new(
            StatusCode::URI_TOO_LONG,
            OciErrorCode::NameInvalid,
            message,
        ));
    }
    Ok(())
}

/// The checks for a request that names no repository.
pub(crate) fn check_head(request: &Parts) -> Result<(), RegistryRefusal> {
    check_method(&request.method, &request.headers)?;
    check_length(&request.uri)
}

pub(crate) fn outside_api() -> RegistryRefusal {
    RegistryRefusal::new(
        StatusCode::NOT_FOUND,
        OciErrorCode::Unsupported,
        "paths begin with /v2/",
    )
}

pub(crate) fn parse<F>(
    uri: &Uri,
    registries: KnownRegistries<'_, F>,
) -> Result<ContentRequest, RegistryRefusal>
where
    F: Fn(&RegistryName, NameMatch) -> bool,
{
    check_length(uri)?;
    let rest = uri.path().strip_prefix("/v2/").ok_or_else(outside_api)?;
    let rest = decode(rest)?;
    let (name, object) = split(&rest)?;
    let (namespace, query) = split_query(uri.query().unwrap_or_default())?;
    let repository = repository(name, namespace.as_deref(), registries)?;
    let rest = name.split_once('/').map_or("", |(_, rest)| rest);
    Ok(ContentRequest {
        repository,
        object: object.parse()?,
        namespace,
        query,
        is_first_entry: rest
            .strip_prefix(MAY_HIDE_LOGIN)
            .unwrap_or(rest)
            .starts_with(FIRST_ENTRY),
        may_hide_login: rest.starts_with(MAY_HIDE_LOGIN),
    })
}

/// Decodes `%3A`, the only escape that clients use in these paths, for the colon of a digest or
/// port.
fn decode(path: &str) -> Result<Cow<'_, str>, RegistryRefusal> {
    if !path.contains('%') {
        return Ok(path.into());
    }
    let plain = path.replace("%3A", ":").replace("%3a", ":");
    if plain.contains('%') {
        let message = "the path has escaped characters, which names cannot contain";
        return Err(RegistryRefusal::new(
            StatusCode::BAD_REQUEST,
            OciErrorCode::NameInvalid,
            message,
        ));
    }
    Ok(plain.into())
}

/// The last part of a path before its validation.
enum UncheckedObject<'a> {
    Manifest(&'a str),
    Blob(&'a str),
    Tags,
    Referrers(&'a str),
}

/// Splits the path at the last separator, since these words may also be part of a name.
fn split(path: &str) -> Result<(&str, UncheckedObject<'_>), RegistryRefusal> {
    if let Some(name) = path.strip_suffix("/tags/list") {
        return Ok((name, UncheckedObject::Tags));
    }
    let last = path.rmatch_indices('/').find_map(|(index, _)| {
        let object = match path[index + 1..].split_once('/')? {
            ("manifests", reference) => UncheckedObject::Manifest(reference),
            ("blobs", digest) => UncheckedObject::Blob(digest),
            ("referrers", digest) => UncheckedObject::Referrers(digest),
            _ => return None,
        };
        Some((&path[..index], object))
    });
    last.ok_or_else(|| {
        let message = "the path is neither a manifest's, a blob's, tags/list nor referrers";
        RegistryRefusal::new(StatusCode::NOT_FOUND, OciErrorCode::Unsupported, message)
    })
}

impl UncheckedObject<'_> {
    fn parse(self) -> Result<RequestedObject, RegistryRefusal> {
        let digest = |text: &str| {
            text.parse::<Digest>().map_err(|invalid| {
                let message = invalid.to_string();
                RegistryRefusal::new(
                    StatusCode::BAD_REQUEST,
                    OciErrorCode::DigestInvalid,
                    message,
                )
            })
        };
        Ok(match self {
            Self::Manifest(text) if text.contains(':') => {
                RequestedObject::Manifest(Reference::Digest(digest(text)?))
            }
            // The specification's test suite expects 404 for an invalid tag.
            Self::Manifest(text) => RequestedObject::Manifest(
                text.parse()
                    .map_err(|invalid| RegistryRefusal::no_manifest(format!("{invalid}")))?,
            ),
            Self::Blob(text) => RequestedObject::Blob(digest(text)?),
            Self::Tags => RequestedObject::Tags,
            Self::Referrers(text) => RequestedObject::Referrers(digest(text)?),
        })
    }
}

/// Separates the `ns` parameter from the other ones.
fn split_query(query: &str) -> Result<(Option<String>, Option<String>), RegistryRefusal> {
    let mut namespace = None;
    let mut others = url::form_urlencoded::Serializer::new(String::new());
    for (name, value) in url::form_urlencoded::parse(query.as_bytes()) {
        if name != "ns" {
            others.append_pair(&name, &value);
        } else if namespace.replace(value.into_owned()).is_some() {
            return Err(bad_name("the parameter ns is given twice"));
        }
    }
    let others = others.finish();
    Ok((namespace, (!others.is_empty()).then_some(others)))
}

/// Finds the registry and repository: the registry is the one in `ns`, in the first element of the
/// path, or the default one.
pub(crate) fn repository<F>(
    path: &str,
    namespace: Option<&str>,
    registries: KnownRegistries<'_, F>,
) -> Result<Repository, RegistryRefusal>
where
    F: Fn(&RegistryName, NameMatch) -> bool,
{
    let first = path.split_once('/');
    let prefix = first.and_then(|(first, rest)| Some((of_path(first)?, rest)));
    let (registry, name) = match namespace {
        Some(text) => {
            let named = registry(text)?;
            // With `override_path`, containerd may name the registry in both places.
            match prefix {
                Some((prefix, rest)) if prefix == named => (named, rest),
                _ => (named, path),
            }
        }
        None => match prefix {
            Some((prefix, rest)) if (registries.known)(&prefix, NameMatch::in_path(&prefix)) => {
                (prefix, rest)
            }
            // Docker Hub has no owner with a dot in its name. Other registries may.
            Some((prefix, rest))
                if registries.takes_unnamed
                    && registries.default.as_str() == DOCKER_HUB
                    && prefix.as_str().contains(['.', '[']) =>
            {
                (prefix, rest)
            }
            _ => (registries.default.clone(), path),
        },
    };
    if !registries.takes_unnamed && !(registries.known)(&registry, NameMatch::Pattern) {
        let message = format!("{registry} is not a registry this mirror is configured for");
        return Err(RegistryRefusal::new(
            StatusCode::NOT_FOUND,
            OciErrorCode::NameUnknown,
            message,
        ));
    }
    let name = name.strip_prefix(MAY_HIDE_LOGIN).unwrap_or(name);
    let name = name.strip_prefix(FIRST_ENTRY).unwrap_or(name);
    let name = if registry.as_str() == DOCKER_HUB && !name.contains('/') {
        format!("{DOCKER_HUB_LIBRARY}{name}")
    } else {
        name.to_owned()
    };
    let name: RepositoryName = name
        .parse()
        .map_err(|invalid| bad_name(format!("{invalid}")))?;
    Ok(Repository { registry, name })
}

fn registry(text: &str) -> Result<RegistryName, RegistryRefusal> {
    let name = text.parse().map(RegistryName::without_alias);
    name.map_err(|invalid| bad_name(format!("{invalid}")))
}

/// The registry that the first element of a path may name.
pub(crate) fn of_path(element: &str) -> Option<RegistryName> {
    RegistryName::of_path(element)
        .ok()
        .map(RegistryName::without_alias)
}

fn bad_name(message: impl Into<String>) -> RegistryRefusal {
    RegistryRefusal::new(StatusCode::BAD_REQUEST, OciErrorCode::NameInvalid, message)
}

#[cfg(test)]
mod tests;
