//! The hub, asked as a registry.

use darner_proto::hub::REGISTRY;
use darner_service_settings::UpstreamSettings;
use serde_json::{Value, json};

use super::*;

const COMMIT: &str = "1110a243fdf4706b3f48f1d95db1a4f5529b4d41";
/// As the hub writes it.
const CHALLENGE: &str = "Bearer realm=\"Authentication required\", charset=\"UTF-8\"";
const WEIGHTS: &[u8] = b"weights";

fn hub(registry: &MockServer) -> Upstream {
    let name = REGISTRY.parse().unwrap();
    client(UpstreamSettings::new(name, registry.url(), 4)).upstream
}

fn at(revision: &str) -> RepositoryName {
    format!("models/team/model/{revision}").parse().unwrap()
}

/// One model. If `token` is given, its files require it.
fn script(token: Option<&'static str>) -> impl Fn(&MockRequest) -> MockResponse {
    move |seen| {
        let hash = Digest::sha256(WEIGHTS).hex();
        let json = |value: Value| answer(200, &[], value.to_string());
        let path = seen.path.as_str();
        let may_read = token.is_none_or(|token| seen.header("authorization") == token);
        if path.contains("/team/old/") {
            let location = path.replace("/team/old/", "/team/model/");
            return answer(307, &[("location", &location)], "");
        }
        if path.starts_with("/api/models/team/model/revision/") {
            return json(json!({"sha": COMMIT, "gated": token.is_some()}));
        }
        if path == format!("/api/models/team/model/tree/{COMMIT}") {
            let lfs = json!({"oid": hash, "size": WEIGHTS.len()});
            let file = json!({"type": "file", "path": "a b.bin", "size": WEIGHTS.len(), "oid": "1", "lfs": lfs});
            return json(json!([file]));
        }
        if path == format!("/team/model/resolve/{COMMIT}/a%20b.bin") && may_read {
            let size = WEIGHTS.len().to_string();
            let headers = [("location", "/storage"), ("x-linked-size", &*size)];
            return answer(302, &headers, "");
        }
        match path {
            "/storage" if seen.method == Method::GET => answer(200, &[], WEIGHTS),
            "/api/whoami-v2" if token.is_some() && may_read => answer(200, &[], "{}"),
            // As at a proxy of the hub, which lacks this route.
            _ if path.ends_with("/auth-check") => answer(404, &[], ""),
            _ => answer(401, &[("www-authenticate", CHALLENGE)], ""),
        }
    }
}

#[tokio::test]
async fn a_commit_is_an_image_and_its_large_files_are_layers() {
    let registry = MockServer::start(script(None));
    let hub = hub(&registry);
    let (commit, latest) = (at(COMMIT), tag());
    let head = hub.head_manifest(&commit, &latest, Access::Anonymous);
    let digest = head.await.unwrap().digest.unwrap();
    let by_digest = Reference::Digest(digest);
    let manifest = hub.manifest(&commit, &by_digest, Access::Anonymous);
    let manifest = manifest.await.unwrap();
    let written: Value = serde_json::from_slice(&manifest.bytes).unwrap();
    let weights = Digest::sha256(WEIGHTS);
    assert_eq!(written["layers"][0]["digest"], weights.to_string());
    let size = WEIGHTS.len() as u64;
    let declared = hub.head_blob(&commit, &weights, Access::Anonymous);
    assert_eq!(declared.await.unwrap(), Ok(size));
    let body = hub.blob(&commit, &weights, 0..size, size);
    let chunks: Vec<_> = futures_util::StreamExt::collect(body.await.unwrap().stream).await;
    let bytes: Vec<u8> = chunks
        .into_iter()
        .flat_map(|chunk| chunk.unwrap())
        .collect();
    assert_eq!(bytes, WEIGHTS);
    let lists = registry.seen();
    let lists = lists.iter().filter(|seen| seen.path.contains("/tree/"));
    assert_eq!(lists.count(), 1, "it is listed once for all of this");
    let other = Reference::Digest(Digest::sha256(b"other"));
    for (repository, reference) in [(at(COMMIT), &other), (repository(), &latest)] {
        let missing = hub.manifest(&repository, reference, Access::Anonymous);
        let kind = missing.await.unwrap_err().kind();
        assert_eq!(kind, UpstreamErrorKind::NotFound);
    }
}

#[tokio::test]
async fn a_branch_follows_each_push_with_one_call_of_the_api() {
    let commit = Arc::new(parking_lot::Mutex::new(COMMIT.to_owned()));
    let current = commit.clone();
    let registry = MockServer::start(move |seen| {
        let commit = current.lock().clone();
        match seen.path.as_str() {
            "/api/models/team/model/revision/main" => {
                answer(200, &[], json!({"sha": commit}).to_string())
            }
            _ => answer(
                404,
                &[
                    ("x-error-code", "EntryNotFound"),
                    ("x-repo-commit", &commit),
                ],
                "",
            ),
        }
    });
    let (hub, branch, latest) = (hub(&registry), at("main"), tag());
    for pushed in [COMMIT.to_owned(), "2".repeat(40)] {
        commit.lock().clone_from(&pushed);
        for _ in 0..3 {
            let manifest = hub
                .manifest(&branch, &latest, Access::Anonymous)
                .await
                .unwrap();
            assert_eq!(
                serde_json::from_slice::<Value>(&manifest.bytes).unwrap()["info"]["sha"],
                pushed
            );
        }
    }
    assert_eq!(
        registry
            .seen()
            .iter()
            .filter(|it| it.path.starts_with("/api/"))
            .count(),
        2
    );
}

#[tokio::test]
async fn a_public_licence_gives_no_access_to_a_gated_model() {
    let registry = MockServer::start(|seen| {
        let path = seen.path.as_str();
        let file = |path| json!({"type": "file", "path": path, "size": 1, "oid": "1".repeat(40)});
        let may_read = seen.header("authorization") == "Bearer canary-5ecre7";
        let body = match path {
            _ if path.contains("/revision/") => json!({"sha": COMMIT, "gated": "auto"}),
            _ if path.contains("/tree/") => json!([file("LICENSE"), file("rows.csv")]),
            _ if path.ends_with("/LICENSE") || may_read => json!(1),
            _ => return answer(401, &[("www-authenticate", CHALLENGE)], ""),
        };
        answer(200, &[], body.to_string())
    });
    let (commit, latest) = (at(COMMIT), tag());
    let settings = UpstreamSettings {
        credentials: credentials(),
        ..UpstreamSettings::new(REGISTRY.parse().unwrap(), registry.url(), 4)
    };
    let hub = client(settings).upstream;
    let denied = hub.manifest(&commit, &latest, Access::Anonymous).await;
    assert_eq!(denied.unwrap_err().kind(), UpstreamErrorKind::Denied);
    let manifest = hub.manifest(&commit, &latest, Access::Configured).await;
    assert!(!manifest.unwrap().bytes.is_empty());
}

#[tokio::test]
async fn a_public_file_list_gives_no_access_to_a_gated_model() {
    let registry = MockServer::start(script(Some("Bearer canary-5ecre7")));
    let (commit, latest) = (at(COMMIT), tag());
    let anonymous_key = hub(&registry);
    let denied = anonymous_key.manifest(&commit, &latest, Access::Anonymous);
    let kind = denied.await.unwrap_err().kind();
    assert_eq!(kind, UpstreamErrorKind::Denied);
    // The hub takes the operator's password as a token.
    let settings = UpstreamSettings {
        credentials: credentials(),
        ..UpstreamSettings::new(REGISTRY.parse().unwrap(), registry.url(), 4)
    };
    let hub = client(settings).upstream;
    let manifest = hub.manifest(&commit, &latest, Access::Configured).await;
    assert!(!manifest.unwrap().bytes.is_empty());
}

#[tokio::test]
async fn the_redirect_of_an_old_name_gives_no_access_to_a_gated_model() {
    let registry = MockServer::start(script(Some("Bearer canary-5ecre7")));
    let settings = UpstreamSettings {
        credentials: credentials(),
        ..UpstreamSettings::new(REGISTRY.parse().unwrap(), registry.url(), 4)
    };
    let hub = client(settings).upstream;
    let old: RepositoryName = format!("models/team/old/{COMMIT}").parse().unwrap();
    let (latest, weights) = (tag(), Digest::sha256(WEIGHTS));
    let denied = hub.manifest(&old, &latest, Access::Anonymous).await;
    assert_eq!(denied.unwrap_err().kind(), UpstreamErrorKind::Denied);
    let size = hub.head_blob(&old, &weights, Access::Configured).await;
    let denied = hub.blob(&old, &weights, 0..7, size.unwrap().unwrap()).await;
    assert_eq!(denied.unwrap_err().kind(), UpstreamErrorKind::Denied);
}

#[tokio::test]
async fn a_manifest_never_lacks_files_whose_hashes_the_hub_hides() {
    let registry = MockServer::start(|seen| {
        let lfs = json!({"oid": "*".repeat(64), "size": 7});
        let body = if seen.path.contains("/tree/") {
            json!([{"type": "file", "path": "a", "size": 7, "oid": "1", "lfs": lfs}])
        } else {
            json!({"sha": COMMIT})
        };
        answer(200, &[], body.to_string())
    });
    let (hub, commit, latest) = (hub(&registry), at(COMMIT), tag());
    let denied = hub.manifest(&commit, &latest, Access::Anonymous).await;
    assert_eq!(denied.unwrap_err().kind(), UpstreamErrorKind::Denied);
}
