//! Parses the requests of the hub's clients that are about one repository:
//!
//! ```text
//! GET  /api/models/team/model[/revision/REVISION]      metadata of a revision
//! GET  /api/models/team/model/tree/REVISION[/FOLDER]   its files
//! POST /api/models/team/model/paths-info/REVISION      some of its files
//! GET  /api/models/team/model/refs                     its branches and tags
//! GET  /team/model/resolve/REVISION/PATH               the content of a file
//! ```
//!
//! The other types of repositories have the same paths.

use darner_proto::hub::{DEFAULT, HubKind, Revision, split_revision};
use http::Method;
use percent_encoding::percent_decode_str;
use serde_json::{Map, Value};

/// Words that follow a repository's name in the paths of the API that read it.
const READS: [&str; 6] = [
    "revision",
    "tree",
    "paths-info",
    "refs",
    "auth-check",
    "xet-read-token",
];
/// The same for those that can move a branch or a tag.
const WRITES: [&str; 5] = ["commit", "branch", "tag", "super-squash", "discussions"];

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ModelRequest {
    pub revision: Revision,
    pub object: ModelObject,
    /// Whether the hub's answer has more than a manifest does.
    pub wants_more: bool,
    /// Whether a description is to have the size and hash of each file.
    pub wants_sizes: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ModelObject {
    Info,
    Refs,
    /// Whether the client may read the repository.
    Access,
    /// The entries of a folder, or everything below it.
    Tree {
        folder: String,
        recursive: bool,
    },
    /// The files and folders listed in the request's body.
    Paths(Vec<String>),
    File(String),
    /// A read that only the hub can answer.
    OtherRead,
    Write,
}

/// Parses a path below `/hf` and its query; `None` if it is none of these.
pub fn parse(method: &Method, path: &str, query: &str) -> Option<ModelRequest> {
    let parts = path.split('/').skip(1);
    let parts: Option<Vec<_>> = parts
        .map(|part| Some(percent_decode_str(part).decode_utf8().ok()?.into_owned()))
        .collect();
    let parts = parts?;
    let parts: Vec<_> = parts.iter().map(String::as_str).collect();
    let reads = matches!(*method, Method::GET | Method::HEAD);
    match &parts[..] {
        // Where the hub redirects to for a small file.
        ["api", "resolve-cache", kind, team, name, rest @ ..] if reads => {
            let request = file(HubKind::of_plural(kind)?, &[*team, *name], rest)?;
            request.revision.is_commit().then_some(request)
        }
        ["api", kind, rest @ ..] => api(HubKind::of_plural(kind)?, rest, method, query),
        all @ [first, rest @ ..] if reads => {
            let kind = HubKind::of_plural(first).filter(|kind| *kind != HubKind::Model);
            let (kind, rest) = kind.map_or((HubKind::Model, all), |kind| (kind, rest));
            let end = [2, 1]
                .into_iter()
                .find(|end| matches!(rest.get(*end), Some(&("resolve" | "raw"))))?;
            let mut request = file(kind, &rest[..end], &rest[end + 1..])?;
            // `raw` has the file as git does: a pointer in place of a large one.
            if rest[end] == "raw" {
                (request.object, request.wants_more) = (ModelObject::OtherRead, true);
            }
            Some(request)
        }
        _ => None,
    }
}

fn api(kind: HubKind, parts: &[&str], method: &Method, query: &str) -> Option<ModelRequest> {
    let is_word = |end: &usize| {
        parts
            .get(*end)
            .is_some_and(|part| READS.contains(part) || WRITES.contains(part))
    };
    let end = match parts {
        [_] | [_, "refs"] => 1,
        [_, _] => 2,
        _ => [2, 1].into_iter().find(is_word)?,
    };
    let (repository, rest) = parts.split_at(end);
    let (word, rest) = rest.split_first().unwrap_or((&"", &[]));
    let (revision, rest) = split_revision(rest);
    let mut options = form(query.as_bytes());
    options.retain(|(_, value)| !is_off(value));
    let has_only = |known: &[&str]| {
        options
            .iter()
            .all(|(name, _)| known.contains(&name.as_str()))
    };
    let is_bare = revision.is_empty() && options.is_empty();
    let (object, wants_more) = match (*word, method) {
        // Downloads name a revision. Other clients may want the counters, which manifests lack.
        ("" | "revision", &Method::GET)
            if rest.is_empty() && has_only(&["expand", "expand[]", "blobs"]) =>
        {
            (
                ModelObject::Info,
                revision.is_empty() || !options.is_empty(),
            )
        }
        ("refs", &Method::GET) if is_bare => (ModelObject::Refs, true),
        ("auth-check", &Method::GET) if is_bare => (ModelObject::Access, true),
        ("tree", &Method::GET) if has_only(&["recursive", "expand", "limit"]) => {
            let tree = ModelObject::Tree {
                folder: rest.join("/").trim_matches('/').to_owned(),
                recursive: options.iter().any(|(name, _)| name == "recursive"),
            };
            (tree, !has_only(&["recursive"]))
        }
        ("paths-info", &Method::POST) if rest.is_empty() => {
            (ModelObject::Paths(Vec::new()), !options.is_empty())
        }
        (word, method) if WRITES.contains(&word) && !method.is_safe() => (ModelObject::Write, true),
        _ => (ModelObject::OtherRead, true),
    };
    Some(ModelRequest {
        revision: revision_of(kind, repository, revision),
        object,
        wants_more,
        wants_sizes: options.iter().any(|(name, _)| name == "blobs"),
    })
}

fn file(kind: HubKind, repository: &[&str], rest: &[&str]) -> Option<ModelRequest> {
    let (revision, path) = split_revision(rest);
    (!path.is_empty()).then(|| ModelRequest {
        revision: revision_of(kind, repository, revision),
        object: ModelObject::File(path.join("/")),
        wants_more: false,
        wants_sizes: false,
    })
}

fn revision_of(kind: HubKind, repository: &[&str], revision: &[&str]) -> Revision {
    Revision {
        kind,
        repository: repository.join("/"),
        revision: match revision {
            [] => DEFAULT.to_owned(),
            segments => segments.join("/"),
        },
    }
}

impl ModelRequest {
    /// Adds the body of a request for [`ModelObject::Paths`], which is a form or JSON.
    pub fn read_paths(&mut self, body: &[u8]) {
        let mut paths = Vec::new();
        for (name, value) in json_form(body).unwrap_or_else(|| form(body)) {
            match &*name {
                "paths" => paths.push(value),
                _ => self.wants_more |= !is_off(&value),
            }
        }
        self.object = if paths.is_empty() {
            ModelObject::OtherRead
        } else {
            ModelObject::Paths(paths)
        };
    }
}

fn form(text: &[u8]) -> Vec<(String, String)> {
    url::form_urlencoded::parse(text).into_owned().collect()
}

/// The fields of a JSON object, as a form would have them.
fn json_form(text: &[u8]) -> Option<Vec<(String, String)>> {
    let mut fields = Vec::new();
    for (name, value) in serde_json::from_slice::<Map<String, Value>>(text).ok()? {
        let values = match value {
            Value::Array(values) if name == "paths" => values,
            value => vec![value],
        };
        fields.extend(values.into_iter().map(|value| match value {
            Value::String(text) => (name.clone(), text),
            value => (name.clone(), value.to_string()),
        }));
    }
    Some(fields)
}

fn is_off(value: &str) -> bool {
    value.eq_ignore_ascii_case("false") || value == "0"
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Method, target and body; then what they are. `+` marks a request that wants more than a
    /// manifest has.
    const REQUESTS: &str = r#"GET /api/models/a/b => a/b@main Info+
GET /api/models/a/tree => a/tree@main Info+
GET /api/models/gpt2/revision/v1 => gpt2@v1 Info
GET /api/models/a/b/revision/v1?expand=sha => a/b@v1 Info+
GET /api/models/a/b/revision/v1?blobs=true => a/b@v1 Info+
GET /api/datasets/a/b/revision/refs%2Fpr%2F1 => datasets/a/b@refs/pr/1 Info
GET /api/models/a/b/refs => a/b@main Refs+
GET /api/models/a/b/refs?include_prs=1 => a/b@main OtherRead+
GET /api/models/a/b/auth-check => a/b@main Access+
GET /api/models/a/b/xet-read-token/v1 => a/b@v1 OtherRead+
GET /api/models/a/tree/tree/v1?recursive=True&expand=False => a/tree@v1 Tree { folder: "", recursive: true }
GET /api/models/gpt2/tree/v1/a/b%20c/?expand=true => gpt2@v1 Tree { folder: "a/b c", recursive: false }+
GET /api/models/a/b/tree/v1?cursor=x => a/b@v1 OtherRead+
POST /api/models/a/b/paths-info/v1 paths=a+b&paths=0&expand=False => a/b@v1 Paths(["a b", "0"])
POST /api/models/a/b/paths-info/v1 {"paths":["c"],"expand":true} => a/b@v1 Paths(["c"])+
POST /api/models/a/b/paths-info/v1 {"paths":"c","expand":false} => a/b@v1 Paths(["c"])
POST /api/models/a/b/commit/v1 => a/b@v1 Write+
DELETE /api/models/a/b/tag/v1 => a/b@v1 Write+
GET /a/resolve/resolve/v1/c/d?download=true => a/resolve@v1 File("c/d")
GET /gpt2/resolve/refs/pr/1/c => gpt2@refs/pr/1 File("c")
HEAD /kernels/a/b/resolve/v1/c => kernels/a/b@v1 File("c")
GET /a/b/raw/v1/c => a/b@v1 OtherRead+
GET /api/whoami-v2 => none
GET /api/models => none
POST /api/models/a/b/preupload/v1 => none
POST /a/b/resolve/v1/c => none
GET /a/b/resolve/v1 => none
GET /resolve/v1/c => none
GET /a/%ff/resolve/v1/c => none"#;

    fn described(request: &str) -> Option<String> {
        let mut words = request.split(' ');
        let (method, target) = (words.next()?.parse().ok()?, words.next()?);
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let mut parsed = parse(&method, path, query)?;
        if let Some(body) = words.next() {
            parsed.read_paths(body.as_bytes());
        }
        let more = if parsed.wants_more { "+" } else { "" };
        Some(format!("{} {:?}{more}", parsed.revision, parsed.object).replace("hf://", ""))
    }

    #[test]
    fn hub_client_requests_are_parsed() {
        for (request, expected) in REQUESTS
            .lines()
            .map(|line| line.split_once(" => ").unwrap())
        {
            assert_eq!(described(request).as_deref().unwrap_or("none"), expected);
        }
    }

    #[test]
    fn mutated_requests_cause_no_panic() {
        let good: Vec<_> = REQUESTS
            .lines()
            .filter_map(|line| line.split(" => ").next())
            .collect();
        darner_mutate::each_text("hub-requests", &good, |text| drop(described(text)));
    }
}
