//! Rewrites the links and errors in the hub's responses, so that they work for a client of the
//! mirror. Pure.

use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use darner_proto::hub::HubKind;
use url::Url;

use crate::PATH;
use crate::answers::{ERROR, MESSAGE, insert};

/// The hub's message for a token that it does not know.
const INVALID_TOKEN: &str = "Invalid credentials in Authorization header";

/// Makes links to `hub` lead to `here`. Clients tell the hub from its file storage by whether a
/// redirect contains a host name, so a redirect without one stays without.
pub(crate) fn links(headers: &mut HeaderMap, hub: &Url, here: Option<&str>) {
    let location = headers.get(header::LOCATION).and_then(|location| {
        let location = location.to_str().ok()?;
        match location
            .strip_prefix(hub.path())
            .filter(|rest| !rest.starts_with('/'))
        {
            Some(rest) => Some(format!("{PATH}/{rest}")),
            None => Some(format!("{}{}", here?, location.strip_prefix(hub.as_str())?)),
        }
    });
    if let Some(location) = location {
        insert(headers, header::LOCATION, &location);
    }
    let (Some(here), header::Entry::Occupied(mut lines)) = (here, headers.entry(header::LINK))
    else {
        return;
    };
    for line in lines.iter_mut() {
        let Ok(text) = line.to_str() else { continue };
        let links = text
            .split('<')
            .map(|link| moved(link, hub, here).unwrap_or_else(|| link.to_owned()));
        if let Ok(links) = HeaderValue::try_from(links.collect::<Vec<_>>().join("<")) {
            *line = links;
        }
    }
}

/// `link` is what follows a `<`. A proxy of the hub may name the hub itself in links to the API.
fn moved(link: &str, hub: &Url, here: &str) -> Option<String> {
    if let Some(rest) = link.strip_prefix(hub.as_str()) {
        return Some(format!("{here}{rest}"));
    }
    let (target, parameters) = link.split_once('>')?;
    let (_, rest) = target.split_once("/api/")?;
    let is_of_hub = ["next", "xet-auth"]
        .iter()
        .any(|relation| parameters.contains(relation));
    is_of_hub.then(|| format!("{here}api/{rest}>{parameters}"))
}

/// The hub answers a bare 401 for a missing repository. `huggingface_hub` knows what that means
/// only at an `https://` address without a path, so it needs the code here.
pub(crate) fn error_code(headers: &mut HeaderMap, status: StatusCode, path: &str) {
    let kind = path
        .strip_prefix("/api/")
        .and_then(|rest| rest.split_once('/'));
    let is_of_repository = path.contains("/resolve/")
        || kind.is_some_and(|(kind, _)| HubKind::of_plural(kind).is_some());
    let is_bare = !headers.contains_key(ERROR)
        && headers
            .get(MESSAGE)
            .is_none_or(|message| message != INVALID_TOKEN);
    if status == StatusCode::UNAUTHORIZED && is_of_repository && is_bare {
        insert(headers, ERROR, "RepoNotFound");
    }
}

#[cfg(test)]
mod tests {
    use darner_mock::headers;

    use super::*;

    #[test]
    fn hub_links_are_rewritten_and_storage_links_are_not() {
        let hub = Url::parse("https://hub.test/").unwrap();
        let here = Some("http://node/hf/");
        for (name, value, here, expected) in [
            ("location", "/api/x?a=b", here, "/hf/api/x?a=b"),
            ("location", "/api/x", None, "/hf/api/x"),
            ("location", "https://hub.test/a", here, "http://node/hf/a"),
            ("location", "https://hub.test/a", None, "https://hub.test/a"),
            ("location", "https://cdn.test/a", here, "https://cdn.test/a"),
            ("location", "//cdn.test/a", here, "//cdn.test/a"),
            ("x-xet-hash", "1", here, "1"),
            (
                "link",
                "<https://other.test/api/x?c=1>; rel=\"next\"",
                here,
                "<http://node/hf/api/x?c=1>; rel=\"next\"",
            ),
            (
                "link",
                "<https://hub.test/api/t>; rel=\"xet-auth\", <https://cas.test/api/1>; rel=\"x\"",
                here,
                "<http://node/hf/api/t>; rel=\"xet-auth\", <https://cas.test/api/1>; rel=\"x\"",
            ),
        ] {
            let mut headers = headers(&[(name, value)]);
            links(&mut headers, &hub, here);
            assert_eq!(headers[name], expected);
        }
    }
}
