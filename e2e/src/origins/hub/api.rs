//! The mock hub's API and its redirects to files.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use axum::extract::State;
use axum::response::Response;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use darner_proto::hub::HubKind;
use darner_service::clock::now_ms;
use darner_service_settings::config::HUB;
use http::header;
use http::request::Parts;
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde_json::{Value, json};

use super::repository::{MockCommit, MockFile, MockRepository, files_of};
use super::storage::XET_TOKEN;
use super::{HubRequest, HubState, OLD_SUFFIX, TOKEN, answer, json_answer};

const CHALLENGE: &str = "Bearer realm=\"Authentication required\", charset=\"UTF-8\"";
/// The entries on a page. Short lists get pages of three, so that every test meets several.
const PAGE: usize = 1000;

/// A request about a revision that exists.
struct RevisionCall<'a> {
    state: &'a Arc<HubState>,
    head: &'a Parts,
    body: &'a str,
    repository: &'a mut MockRepository,
    commit: String,
    files: MockCommit,
    is_barred: bool,
}

pub(super) async fn handle(
    State(state): State<Arc<HubState>>,
    head: Parts,
    body: Bytes,
) -> Response {
    if let Some(refusal) = count(&state, &head) {
        return refusal;
    }
    if state.hangs.load(Ordering::Relaxed) {
        return std::future::pending().await;
    }
    let found = route(&state, &head, &String::from_utf8_lossy(&body));
    found.unwrap_or_else(|| {
        if head.headers.contains_key(header::AUTHORIZATION) {
            refusal(404, "RepoNotFound", "Repository not found")
        } else {
            refusal(401, "", "Invalid username or password.")
        }
    })
}

/// Records a request, and refuses it if its quota is used up.
fn count(state: &HubState, head: &Parts) -> Option<Response> {
    let request = HubRequest {
        method: head.method.clone(),
        path: head.uri.path().to_owned(),
        has_token: head.headers.contains_key(header::AUTHORIZATION),
    };
    state.seen.lock().push(request.clone());
    let mut quota = state.quota.lock();
    let (_, left) = quota.as_mut().filter(|(covers, _)| covers(&request))?;
    if *left > 0 {
        *left -= 1;
        return None;
    }
    let (bucket, size) = if request.is_api_call() {
        ("api", 500)
    } else {
        ("resolvers", 3000)
    };
    let limit = format!("\"{bucket}\";r=0;t=30");
    let policy = format!("\"fixed window\";\"{bucket}\";q={size};w=300");
    Some(answer(
        429,
        &[("ratelimit", &limit), ("ratelimit-policy", &policy)],
        "Too many requests",
    ))
}

/// `None` if the repository does not exist for this client.
fn route(state: &Arc<HubState>, head: &Parts, body: &str) -> Option<Response> {
    let parts: Vec<_> = head.uri.path().split('/').skip(1).map(decoded).collect();
    let parts: Vec<_> = parts.iter().map(String::as_str).collect();
    let token = head.headers.get(header::AUTHORIZATION);
    let has_access = token.is_some_and(|token| *token == format!("Bearer {TOKEN}"));
    let mut repositories = state.repositories.lock();
    let (kind, team, name, word, rest) = match parts[..] {
        ["api", "whoami-v2"] if has_access => {
            return Some(json_answer(&[], &json!({"name": "user"})));
        }
        ["api", "whoami-v2"] => return Some(refusal(401, "", "Invalid username or password.")),
        ["api", "repos", "create"] if has_access => {
            let wanted: Value = serde_json::from_str(body).ok()?;
            let name = format!(
                "{}/{}",
                wanted["organization"].as_str()?,
                wanted["name"].as_str()?
            );
            repositories.push(MockRepository::new("models", &name, Vec::new()));
            return Some(json_answer(
                &[],
                &json!({"url": format!("{}/{name}", HUB.1)}),
            ));
        }
        ["api", "resolve-cache", kind, team, name, ref rest @ ..] => {
            (kind, team, name, "resolve-cache", rest)
        }
        ["api", kind, team, name] => (kind, team, name, "revision", &[][..]),
        ["api", kind, team, name, word, ref rest @ ..] => (kind, team, name, word, rest),
        [kind, team, name, word, ref rest @ ..] if HubKind::of_plural(kind).is_some() => {
            (kind, team, name, word, rest)
        }
        [team, name, word, ref rest @ ..] => ("models", team, name, word, rest),
        _ => return None,
    };
    let name = format!("{team}/{name}");
    let present = name.trim_end_matches(OLD_SUFFIX);
    let repository = repositories
        .iter_mut()
        .find(|it| it.kind == kind && it.name.eq_ignore_ascii_case(present))?;
    if repository.name != name {
        let location = head.uri.to_string().replacen(&name, &repository.name, 1);
        return Some(answer(
            307,
            &[("location", &location)],
            "Temporary Redirect",
        ));
    }
    if repository.is_private && !has_access {
        return None;
    }
    let (revision, path) = rest.split_first().unwrap_or((&"main", &[]));
    let (path, is_barred) = (path.join("/"), repository.is_gated && !has_access);
    if is_barred
        && !["revision", "tree", "refs"].contains(&word)
        && !["README.md", ".gitattributes"].contains(&&*path)
    {
        let status = if token.is_some() { 403 } else { 401 };
        return Some(refusal(
            status,
            "GatedRepo",
            "Access to the model is restricted.",
        ));
    }
    let commit = repository
        .branches
        .get(*revision)
        .map_or(*revision, String::as_str)
        .to_owned();
    let Some(files) = repository.commits.get(&commit).cloned() else {
        return Some(refusal(404, "RevisionNotFound", "Invalid rev id"));
    };
    let call = RevisionCall {
        state,
        head,
        body,
        repository,
        commit,
        files,
        is_barred,
    };
    Some(match word {
        "auth-check" => answer(200, &[], "OK"),
        "revision" => call.info(),
        "refs" => call.refs(),
        "tree" => call.tree(&path),
        "paths-info" => call.paths(),
        "resolve" | "resolve-cache" => call.file(&path, word == "resolve"),
        "xet-read-token" => call.xet_token(),
        "xet-write-token" if has_access => call.xet_token(),
        "preupload" if has_access => call.preupload()?,
        "commit" if has_access => call.commit_to(revision)?,
        _ => return None,
    })
}

impl RevisionCall<'_> {
    fn info(&self) -> Response {
        let siblings = files_of(&self.files).map(|file| {
            if self.is_set("blobs") {
                json!({"rfilename": file.path, "size": file.size})
            } else {
                json!({"rfilename": file.path})
            }
        });
        let gated = if self.repository.is_gated {
            json!("manual")
        } else {
            json!(false)
        };
        // A different number each time, as on the real hub.
        let downloads = self.state.signed.fetch_add(1, Ordering::Relaxed);
        let about = json!({
            "id": self.repository.name, "sha": self.commit, "private": self.repository.is_private, "gated": gated,
            "disabled": false, "tags": [], "downloads": downloads, "likes": 12, "siblings": siblings.collect::<Value>(),
        });
        json_answer(&[], &about)
    }

    fn refs(&self) -> Response {
        let branches = self.repository.branches.iter().map(|(name, commit)| {
            json!({"name": name, "ref": format!("refs/heads/{name}"), "targetCommit": commit})
        });
        json_answer(
            &[],
            &json!({"branches": branches.collect::<Value>(), "tags": [], "converts": []}),
        )
    }

    fn tree(&self, folder: &str) -> Response {
        let (recursive, expand, prefix) = (
            self.is_set("recursive"),
            self.is_set("expand"),
            format!("{folder}/"),
        );
        let below = self.files.iter().filter(|(path, _)| {
            let rest = path.strip_prefix(prefix.trim_start_matches('/'));
            rest.is_some_and(|rest| recursive || !rest.contains('/'))
        });
        let below: Vec<_> = below.collect();
        if below.is_empty() && !folder.is_empty() {
            return refusal(404, "EntryNotFound", "Entry not found");
        }
        let from = self.options("cursor").concat().parse().unwrap_or(0);
        let next = from + if below.len() < PAGE { 3 } else { PAGE };
        let page = below
            .iter()
            .take(next)
            .skip(from)
            .map(|entry| self.entry(entry, expand));
        let (hub, path) = (self.state.links.lock().clone(), self.head.uri.path());
        let link = format!(
            "<{hub}{path}?recursive={recursive}&expand={expand}&cursor={next}>; rel=\"next\""
        );
        let headers = [("link", &*link)];
        json_answer(
            if next < below.len() { &headers } else { &[] },
            &page.collect(),
        )
    }

    fn paths(&self) -> Response {
        let (paths, expand) = (self.options("paths"), self.is_set("expand"));
        let named = self.files.iter().filter(|(path, _)| paths.contains(path));
        json_answer(&[], &named.map(|entry| self.entry(entry, expand)).collect())
    }

    fn entry(&self, (path, file): &(String, Option<MockFile>), expand: bool) -> Value {
        let mut entry = match file {
            Some(file) => file.entry(self.is_barred),
            None => json!({"type": "directory", "path": path, "size": 0, "oid": "0".repeat(40)}),
        };
        if expand {
            entry["lastCommit"] = json!({"id": self.commit, "title": "Add files", "date": "2026-01-01T00:00:00.000Z"});
        }
        entry
    }

    /// The file, or a redirect to it.
    fn file(&self, path: &str, may_redirect: bool) -> Response {
        let MockRepository {
            kind,
            name,
            is_gated,
            is_private,
            ..
        } = &*self.repository;
        let commit = &*self.commit;
        let Some(file) = files_of(&self.files).find(|file| file.path == path) else {
            let headers = [
                ("x-error-code", "EntryNotFound"),
                ("x-error-message", "Entry not found"),
                ("x-repo-commit", commit),
            ];
            return answer(404, &headers, "Entry not found");
        };
        let (tag, size, xet) = (
            format!("\"{}\"", file.hash),
            file.size.to_string(),
            file.xet_hash(),
        );
        if !file.is_large() && (!may_redirect || *is_gated || *is_private) {
            let headers = [
                ("etag", &*tag),
                ("x-repo-commit", commit),
                ("vary", "Origin, Accept"),
            ];
            return self.state.send(file, self.head, &headers);
        }
        let (hub, storage) = (self.state.links.lock().clone(), &self.state.storage);
        let number = self.state.signed.fetch_add(1, Ordering::Relaxed);
        let path = utf8_percent_encode(path, NON_ALPHANUMERIC);
        let location = if file.is_large() {
            format!("{storage}/xet-bridge/{xet}?X-Amz-Signature={number}")
        } else {
            format!("/api/resolve-cache/{kind}/{name}/{commit}/{path}")
        };
        let links = format!(
            "<{hub}/api/{kind}/{name}/xet-read-token/{commit}>; rel=\"xet-auth\", \
            <{storage}/v1/reconstructions/{xet}>; rel=\"xet-reconstruction-info\""
        );
        let headers = [
            ("location", &*location),
            ("x-repo-commit", commit),
            ("x-linked-etag", &tag),
            ("x-linked-size", &size),
            ("cache-control", "no-store"),
            ("x-xet-hash", &xet),
            ("link", &links),
        ];
        if file.is_large() {
            answer(302, &headers, "Found")
        } else {
            answer(307, &headers[..3], "Temporary Redirect")
        }
    }

    fn xet_token(&self) -> Response {
        let (storage, until) = (&*self.state.storage, now_ms() / 1000 + 900);
        let expiry = until.to_string();
        let headers = [
            ("x-xet-cas-url", storage),
            ("x-xet-access-token", XET_TOKEN),
            ("x-xet-token-expiration", &expiry),
        ];
        json_answer(
            &headers,
            &json!({"casUrl": storage, "accessToken": XET_TOKEN, "exp": until}),
        )
    }

    fn preupload(&self) -> Option<Response> {
        let wanted: Value = serde_json::from_str(self.body).ok()?;
        let modes = wanted["files"].as_array()?.iter();
        let modes = modes.map(
            |file| json!({"path": file["path"], "uploadMode": "regular", "shouldIgnore": false}),
        );
        Some(json_answer(
            &[],
            &json!({"files": modes.collect::<Value>()}),
        ))
    }

    fn commit_to(self, branch: &str) -> Option<Response> {
        let mut files: Vec<_> = files_of(&self.files).cloned().collect();
        for line in self.body.lines() {
            let line: Value = serde_json::from_str(line).ok()?;
            if line["key"] == "file" {
                let content = BASE64_STANDARD
                    .decode(line["value"]["content"].as_str()?)
                    .ok()?;
                files.push(MockFile::new(line["value"]["path"].as_str()?, content));
            }
        }
        let commit = self.repository.commit(branch, files);
        // Clients parse this URL, and never request it.
        let url = format!("{}/{}/commit/{commit}", HUB.1, self.repository.name);
        Some(json_answer(
            &[],
            &json!({"success": true, "commitOid": commit, "commitUrl": url}),
        ))
    }

    /// The values of a field of the query or of the form.
    fn options(&self, name: &str) -> Vec<String> {
        let pairs = self.head.uri.query().unwrap_or(self.body).split('&');
        let values = pairs.filter_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
        values
            .map(|value| decoded(&value.replace('+', " ")))
            .collect()
    }

    fn is_set(&self, name: &str) -> bool {
        self.options(name).concat().eq_ignore_ascii_case("true")
    }
}

fn refusal(status: u16, code: &str, message: &str) -> Response {
    let mut headers = vec![("x-error-message", message)];
    headers.extend((!code.is_empty()).then_some(("x-error-code", code)));
    headers.extend((status == 401).then_some(("www-authenticate", CHALLENGE)));
    answer(status, &headers, json!({"error": message}).to_string())
}

fn decoded(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}
