//! Directories and models: every listed file arrives, or the command says that it did not.

use serde_json::json;

use super::*;

const DATE: &str = "Sun, 06 Nov 1994 08:49:37 GMT";

fn page(links: &[&str]) -> MockResponse {
    let links = links.iter().map(|link| format!("<a href=\"{link}\">x</a>"));
    MockResponse::typed(200, "text/html", links.collect::<String>())
}

fn redirect(to: &str) -> MockResponse {
    MockResponse::new(301, "").with("location", to)
}

/// The error of the only file that failed.
fn only_failure(outcome: Result<(), GetError>) -> GetError {
    match outcome {
        Err(GetError::SomeFailed {
            failed: 1, last, ..
        }) => *last,
        outcome => panic!("{outcome:?}"),
    }
}

#[tokio::test]
async fn a_file_with_the_name_of_a_directory_is_reported() {
    let fixture = GetFixture::new();
    let server = scripted(&[|request| match &*request.path {
        "/" => page(&["a", "a/"]),
        "/a/" => page(&["b"]),
        path => MockResponse::new(200, path.to_owned()),
    }]);
    let error = only_failure(fixture.get(&server.url(), &["-r"]).await);
    assert!(matches!(error, GetError::NameOfDirectory), "{error}");
    assert_eq!(fixture.read("a/b"), "/a/b");
}

#[tokio::test]
async fn directories_under_any_link_arrive_in_every_run() {
    let fixture = GetFixture::new();
    let server = scripted(&[|request| match &*request.path {
        "/" => page(&[
            "both", "both/", "bare", "v2/", "latest/", "d.html", "A", "%41",
        ]),
        "/both" | "/bare" | "/d.html" => redirect(&format!("{}/", request.path)),
        "/latest/" => redirect("/v2/"),
        path if path.ends_with('/') => page(&["file"]),
        _ => MockResponse::new(200, "x"),
    }]);
    for _ in 0..2 {
        fixture.get(&server.url(), &["-r"]).await.unwrap();
        for directory in ["both", "bare", "v2", "latest", "d.html"] {
            let file = format!("{directory}/file");
            assert_eq!(fixture.read(&file), "x", "{file}");
            std::fs::remove_file(fixture.output().join(file)).unwrap();
        }
    }
}

#[tokio::test]
async fn the_directories_of_one_level_are_listed_at_the_same_time() {
    let fixture = GetFixture::new();
    let all_listings = std::sync::Arc::new(tokio::sync::Barrier::new(3));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let server = MockServer::serve(listener, move |request| {
        let (path, all_listings) = (request.path.clone(), all_listings.clone());
        async move {
            match &*path {
                "/" => page(&["a/", "b/", "c/"]),
                path if path.ends_with('/') => {
                    all_listings.wait().await;
                    page(&["file"])
                }
                path => MockResponse::new(200, path.to_owned()),
            }
        }
    });
    let url = server.url();
    let limit = std::time::Duration::from_secs(60);
    let outcome = tokio::time::timeout(limit, fixture.get(&url, &["-r"])).await;
    outcome.expect("the listings wait for each other").unwrap();
    assert_eq!(fixture.read("c/file"), "/c/file");
}

#[tokio::test]
async fn a_listing_that_is_rate_limited_is_retried() {
    for status in [429, 503] {
        let fixture = GetFixture::new();
        let refusals = parking_lot::Mutex::new(0..2);
        let server = MockServer::start(move |request| match &*request.path {
            "/" => page(&["a/"]),
            "/a/" if refusals.lock().next().is_some() => MockResponse::new(status, ""),
            "/a/" => page(&["file"]),
            _ => MockResponse::new(200, "x"),
        });
        fixture.get(&server.url(), &["-r"]).await.unwrap();
        assert_eq!(fixture.read("a/file"), "x");
    }
}

#[tokio::test]
async fn a_directory_that_cannot_be_listed_is_a_failure() {
    let listings: [fn() -> MockResponse; 3] = [
        || MockResponse::new(500, ""),
        || page(&["one", "two"]).cut_after(20),
        || page(&[&"x".repeat(16 << 20)]),
    ];
    for (listing, link) in listings.into_iter().zip(["sub", "sub", "sub/"]) {
        let fixture = GetFixture::new();
        let server = MockServer::start(move |request| match &*request.path {
            "/" => page(&[link]),
            "/sub" => page(&["sub/one"]),
            _ => listing(),
        });
        only_failure(fixture.get(&server.url(), &["-r"]).await);
        assert_eq!(fixture.read("sub"), "");
    }
}

#[tokio::test]
async fn a_tree_that_is_too_deep_is_a_failure_unless_the_user_chose_the_depth() {
    for link in ["d/", "d"] {
        let fixture = GetFixture::new();
        let server = MockServer::start(move |request| match &*request.path {
            path if path.ends_with('/') => page(&[link, "file"]),
            path if path.ends_with("/d") => redirect("d/"),
            _ => MockResponse::new(200, "x"),
        });
        let url = server.url();
        fixture.get(&url, &["-r", "--depth", "1"]).await.unwrap();
        assert_eq!(
            [fixture.read("d/file"), fixture.read("d/d/file")],
            ["x", ""]
        );
        let error = only_failure(fixture.get(&url, &["-r"]).await);
        assert!(matches!(error, GetError::TooDeep { .. }), "{error}");
    }
}

#[tokio::test]
async fn a_file_that_changed_within_the_second_of_its_download_is_fetched_again() {
    let fixture = GetFixture::new();
    let server = scripted(&[|request| {
        let file = match (&*request.path, request.before) {
            ("/", _) => return page(&["file"]),
            (_, 1) => MockResponse::new(200, "old").with("date", DATE),
            _ if request.header("if-modified-since").is_empty() => MockResponse::new(200, "new"),
            _ => MockResponse::new(304, ""),
        };
        file.with("last-modified", DATE)
    }]);
    for expected in ["old", "new", "new"] {
        fixture.get(&server.url(), &["-r"]).await.unwrap();
        assert_eq!(fixture.read("file"), expected);
    }
    // The third run has only asked whether the file changed.
    let last = server.seen().pop().unwrap();
    assert_eq!(last.header("if-modified-since"), DATE);
}

/// A mirror's view of a model whose description names `siblings`, and whose tree has the file
/// `weights`.
fn hub(siblings: &'static [&str]) -> MockServer {
    MockServer::start(move |request| {
        let body = if request.path.contains("/revision/") {
            let siblings = siblings.iter().map(|name| json!({ "rfilename": name }));
            json!({ "sha": "a".repeat(40), "siblings": siblings.collect::<Vec<_>>() })
        } else if request.path.contains("/tree/") {
            let large = json!({ "oid": Digest::sha256(b"right").hex(), "size": 5 });
            json!([{ "type": "file", "path": "weights", "size": 5, "lfs": large }])
        } else {
            let file = match request.header("if-modified-since") {
                "" => MockResponse::new(200, "right"),
                _ => MockResponse::new(304, ""),
            };
            return file.with("last-modified", DATE);
        };
        MockResponse::new(200, body.to_string())
    })
}

#[tokio::test]
async fn an_existing_file_of_a_model_is_judged_by_its_hash_and_not_by_its_date() {
    let (fixture, mirror) = (GetFixture::new(), hub(&["weights"]));
    let flags = ["--only-mirror", "--via", &mirror.url()];
    let downloads = async || {
        fixture.get("hf://team/model", &flags).await.unwrap();
        assert_eq!(fixture.read("weights"), "right");
        let seen = mirror.seen();
        let files = seen.iter().filter(|one| one.path.ends_with("/weights"));
        files.count()
    };
    assert_eq!([downloads().await, downloads().await], [1, 1]);
    let path = fixture.output().join("weights");
    let date = path.metadata().unwrap().modified().unwrap();
    std::fs::write(&path, "wrong").unwrap();
    let file = std::fs::File::open(&path).unwrap();
    file.set_modified(date).unwrap();
    assert_eq!(downloads().await, 2);
}

#[tokio::test]
async fn a_model_whose_tree_is_cut_short_is_an_error() {
    let (fixture, mirror) = (GetFixture::new(), hub(&["weights", "more"]));
    let flags = ["--only-mirror", "--via", &mirror.url()];
    let failed = fixture.get("hf://team/model", &flags).await;
    assert!(matches!(failed, Err(GetError::IncompleteList(name)) if name == "more"));
}

#[tokio::test]
async fn headers_go_only_to_the_named_host() {
    for header in ["Authorization: canary", "Private-Token: canary"] {
        let other = scripted(&[|request| match &*request.path {
            "/" => page(&["file"]),
            _ => MockResponse::new(200, "x"),
        }]);
        let target = format!("{}/", other.url());
        let named = MockServer::start(move |_| redirect(&target));
        let fixture = GetFixture::new();
        fixture
            .get(&named.url(), &["-r", "-H", header])
            .await
            .unwrap();
        assert_eq!(fixture.read("file"), "x");
        let got_it = |server: &MockServer| {
            let has_it = |request: &MockRequest| request.headers.values().any(|it| it == "canary");
            server.seen().iter().any(has_it)
        };
        assert!(got_it(&named) && !got_it(&other), "{header}");
    }
}
