//! Downloads that take several requests end with one whole version, or with an error.

use std::os::fd::AsRawFd as _;

use super::*;

type Script = fn(&MockRequest) -> MockResponse;

const OLD: &str = "old-old-old-old";
const NEW: &str = "NEW+NEW+NEW+NEW";
const DATE: &str = "Sun, 06 Nov 1994 08:49:37 GMT";

fn old() -> MockResponse {
    MockResponse::new(200, OLD).with("etag", "\"1\"")
}

fn new() -> MockResponse {
    MockResponse::new(200, NEW).with("etag", "\"2\"")
}

fn ranges(server: &MockServer) -> Vec<String> {
    let seen = server.seen();
    seen.iter().map(|one| one.header("range").into()).collect()
}

/// The first response breaks off. Later ones honour `Range` and ignore `If-Range`.
const CHANGES: [(&str, Script, Script); 8] = [
    ("tag", |_| old(), |request| new().ranged(request)),
    (
        "no tag in the part",
        |_| old(),
        |request| new().without("etag").ranged(request),
    ),
    (
        "no validator",
        |_| old().without("etag"),
        |request| new().without("etag").ranged(request),
    ),
    (
        "weak tag",
        |_| old().with("etag", "W/\"1\""),
        |request| new().with("etag", "W/\"1\"").ranged(request),
    ),
    (
        "same tag, other size",
        |_| MockResponse::new(200, "old-old-old").with("etag", "\"2\""),
        |request| new().ranged(request),
    ),
    (
        "date",
        |_| old().without("etag").with("last-modified", DATE),
        |request| {
            let later = DATE.replace(":37", ":38");
            let new = new().without("etag").with("last-modified", later);
            new.ranged(request)
        },
    ),
    (
        "within the second of the date",
        |_| within_one_second(old()),
        |request| within_one_second(new()).ranged(request),
    ),
    (
        "as many bytes so far as the new version has",
        |_| MockResponse::new(200, OLD.repeat(2)).with("etag", "\"1\""),
        |request| new().ranged(request),
    ),
];

fn within_one_second(response: MockResponse) -> MockResponse {
    let response = response.without("etag").with("last-modified", DATE);
    response.with("date", DATE)
}

#[tokio::test]
async fn two_versions_are_never_joined() {
    let cases = CHANGES
        .iter()
        .flat_map(|change| [(change, false), (change, true)]);
    let cases = cases.map(async |(&(name, first, later), is_across_runs)| {
        let fixture = GetFixture::new();
        let server = MockServer::start(move |request| match request.before {
            0 => first(request).cut_after(first(request).body.len() / 2),
            // Ends the first run, and keeps its partial file.
            1 if is_across_runs => MockResponse::new(503, ""),
            _ => later(request),
        });
        if is_across_runs {
            let url = server.url();
            tokio::select! {
                outcome = fixture.get(&url, &[]) => panic!("{name}: {outcome:?}"),
                () = until_requests(&server, 2) => {}
            }
        }
        fixture.get(&server.url(), &[]).await.unwrap();
        assert_eq!((&*fixture.read(""), fixture.files()), (NEW, 1), "{name}");
    });
    futures_util::future::join_all(cases).await;
}

async fn until_requests(server: &MockServer, count: usize) {
    while server.seen().len() < count {
        tokio::time::sleep(std::time::Duration::from_millis(1)).await;
    }
}

#[tokio::test]
async fn the_same_version_is_resumed_until_it_is_complete() {
    let fixture = GetFixture::new();
    let server = scripted(&[
        |_| old().cut_after(4),
        // A short part, which does not say how much is left.
        |_| {
            let part = MockResponse::new(206, &OLD[4..8]).with("etag", "\"1\"");
            part.with("content-range", "bytes 4-7/*")
        },
        |request| old().ranged(request),
    ]);
    fixture.get(&server.url(), &[]).await.unwrap();
    assert_eq!(fixture.read(""), OLD);
    assert_eq!(ranges(&server), ["", "bytes=4-", "bytes=8-"]);
    assert_eq!(server.seen()[2].header("if-range"), "\"1\"");
}

#[tokio::test]
async fn a_part_with_more_bytes_than_it_states_is_an_error() {
    let fixture = GetFixture::new();
    let server = scripted(&[
        |_| old().cut_after(4),
        |request| {
            let mut part = old().ranged(request).chunked();
            part.body = OLD.into();
            part
        },
    ]);
    let failed = fixture.get(&server.url(), &[]).await;
    assert!(matches!(failed, Err(GetError::Size { .. })), "{failed:?}");
    assert_eq!(fixture.files(), 0);
}

#[tokio::test]
async fn a_partial_file_without_a_size_is_resumed() {
    let (fixture, server) = (GetFixture::new(), scripted(&[|one| old().ranged(one)]));
    let url = format!("{}/file", server.url());
    let beside = |name| fixture.directory.path().join(name);
    let from = format!("{}\n\"1\"\n", Digest::sha256(url.as_bytes()));
    std::fs::write(beside(".out.darner-from"), from).unwrap();
    std::fs::write(beside(".out.darner-part"), &OLD[..4]).unwrap();
    fixture.get(&url, &[]).await.unwrap();
    assert_eq!(fixture.read(""), OLD);
    assert_eq!(ranges(&server), ["bytes=4-"]);
}

#[tokio::test]
async fn bytes_that_only_a_digest_would_check_are_not_resumed_without_it() {
    let fixture = GetFixture::new();
    let server = scripted(&[
        |_| old().cut_after(4),
        |request| new().ranged(request).cut_after(4),
        |_| MockResponse::new(503, ""),
        |request| old().ranged(request),
    ]);
    let (url, digest) = (server.url(), Digest::sha256(OLD.as_bytes()).to_string());
    let flags = ["--digest", &digest];
    tokio::select! {
        outcome = fixture.get(&url, &flags) => panic!("{outcome:?}"),
        () = until_requests(&server, 3) => {}
    }
    assert_eq!(fixture.files(), 2);
    fixture.get(&url, &[]).await.unwrap();
    assert_eq!(fixture.read(""), OLD);
}

#[tokio::test]
async fn wrong_bytes_that_a_mirror_cut_off_are_not_continued() {
    let afterwards: [Script; 3] = [
        |_| old(),
        |_| MockResponse::new(502, ""),
        |request| old().ranged(request).cut_after(0),
    ];
    let digest = Digest::sha256(OLD.as_bytes()).to_string();
    for then in afterwards {
        for flags in [&[][..], &["--digest", &digest]] {
            let fixture = GetFixture::new();
            let mirror = scripted(&[|_| old().corrupted().cut_after(8), then]);
            let server = scripted(&[|request| old().ranged(request)]);
            let via = mirror.url();
            let flags = [&["--via", &via], flags].concat();
            fixture.get(&server.url(), &flags).await.unwrap();
            assert_eq!(fixture.read(""), OLD, "{flags:?}");
        }
    }
}

#[tokio::test]
async fn the_server_continues_what_a_stopped_mirror_began() {
    let fixture = GetFixture::new();
    let mirror = scripted(&[|_| old().cut_after(8), |request| old().ranged(request)]);
    let server = scripted(&[|request| old().ranged(request)]);
    let (url, via) = (server.url(), mirror.url());
    let part = fixture.output().with_file_name(".out.darner-part");
    let stop = async {
        while std::fs::read(&part).unwrap_or_default().len() < 8 {
            tokio::task::yield_now().await;
        }
        mirror.stop().await;
    };
    let flags = ["--via", &via];
    let (outcome, ()) = tokio::join!(fixture.get(&url, &flags), stop);
    outcome.unwrap();
    assert_eq!(fixture.read(""), OLD);
    assert_eq!(ranges(&server), ["bytes=8-"]);
}

#[tokio::test]
async fn a_pipe_gets_each_byte_once_or_the_command_fails() {
    let again: [(Script, Option<&str>); 3] = [
        (|_| old().without("etag"), Some(OLD)),
        (|request| new().ranged(request), None),
        (|_| MockResponse::new(200, &OLD[..2]), None),
    ];
    for (then, expected) in again {
        let server = scripted(&[|_| old().cut_after(4), then]);
        let (reader, writer) = std::io::pipe().unwrap();
        // As shells name the pipe of `-o >(sha256sum)`.
        let output = format!("/dev/fd/{}", writer.as_raw_fd());
        let outcome = GetFixture::new().get(&server.url(), &["-o", &output]).await;
        drop(writer);
        let written = std::io::read_to_string(reader).unwrap();
        assert_eq!(written, expected.unwrap_or(&OLD[..4]));
        match expected {
            Some(_) => outcome.unwrap(),
            None => assert!(matches!(outcome, Err(GetError::NotRewindable(_)))),
        }
    }
}

#[tokio::test]
async fn a_single_file_of_the_hub_is_checked_against_the_hash_in_its_redirect() {
    for (sent, is_right) in [(OLD, true), (NEW, false)] {
        let fixture = GetFixture::new();
        let mirror = MockServer::start(move |request| {
            if request.path.starts_with("/hf/") {
                let hash = Digest::sha256(OLD.as_bytes()).hex();
                let redirect = MockResponse::new(302, "").with("location", "https://cdn.test/x");
                redirect.with("x-linked-etag", format!("\"{hash}\""))
            } else {
                MockResponse::new(200, sent)
            }
        });
        let url = "https://huggingface.co/team/model/resolve/main/weights";
        let flags = ["--only-mirror", "--via", &mirror.url()];
        match fixture.get(url, &flags).await {
            Ok(()) => assert!(is_right),
            Err(error) => assert!(!is_right && matches!(error, GetError::DigestMismatch { .. })),
        }
    }
}

#[tokio::test]
async fn a_server_that_refuses_open_ranges_is_read_in_parts() {
    let server = MockServer::start(|request| match request.range() {
        Some((first, last)) if last != usize::MAX => {
            MockResponse::new(206, &"abcd"[first..first + 2])
                .with("etag", "\"1\"")
                .with("content-range", format!("bytes {first}-{}/4", first + 1))
        }
        _ => MockResponse::new(400, ""),
    });
    let fixture = GetFixture::new();
    fixture.get(&server.url(), &[]).await.unwrap();
    assert_eq!(fixture.read(""), "abcd");
}
