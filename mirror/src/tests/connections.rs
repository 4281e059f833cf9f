//! Connections: their start, malformed requests, and their end.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn the_ping_is_answered_without_the_network() {
    let fake = MockRegistry::start();
    let front = RegistryFront::start(&fake).await;
    for path in ["/v2/", "/v2"] {
        let ping = front.get(path).await;
        assert_eq!(ping.status(), 200);
        assert_eq!(
            text(&ping, "docker-distribution-api-version"),
            "registry/2.0"
        );
        assert_eq!(ping.text().await.unwrap(), "{}");
    }
    let head = front.send(reqwest::Method::HEAD, "/v2/", &[]).await;
    assert_eq!(head.status(), 200);
    assert_eq!(fake.asked(""), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_connections_are_answered_and_closed() {
    let fake = MockRegistry::start();
    let front = RegistryFront::start(&fake).await;
    let hello = [&[0x16, 3, 1, 2, 0, 1][..], &[0; 511]].concat();
    assert!(front.raw(&hello).await.starts_with('\x15'), "no TLS alert");
    let body = front
        .raw(b"GET /v2/ HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\n\r\nhello")
        .await;
    assert!(body.starts_with("HTTP/1.1 400 "), "{body}");
    assert!(body.contains("connection: close"), "{body}");
    let many = |count| (0..count).map(|n| format!("X-{n}: y\r\n")).collect();
    let large = |length| format!("X: {}\r\n", "y".repeat(length));
    for (headers, status, text) in [
        (many(62), 200, ""),
        (many(63), 431, "more than 64 headers"),
        (many(200), 431, ""),
        (large(65_000), 200, ""),
        (large(66_000), 431, "larger than 64 KiB"),
    ] {
        let request = format!("GET /v2/ HTTP/1.1\r\nHost: x\r\nConnection: close\r\n{headers}\r\n");
        let response = front.raw(request.as_bytes()).await;
        let has_status = response.starts_with(&format!("HTTP/1.1 {status} "));
        assert!(has_status && response.contains(text), "{response}");
    }
    let long = format!(
        "GET /v2/{} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n",
        "y".repeat(5000)
    );
    assert!(
        front
            .raw(long.as_bytes())
            .await
            .starts_with("HTTP/1.1 414 ")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopping_front_end_finishes_and_takes_nothing_new() {
    let fake = MockRegistry::start();
    let front = RegistryFront::start(&fake).await;
    let mut idle = TcpStream::connect(front.address).await.unwrap();
    idle.write_all(b"GET /v2/ HTTP/1.1\r\nHost: x\r\n\r\n")
        .await
        .unwrap();
    let mut first = [0; 12];
    idle.read_exact(&mut first).await.unwrap();
    assert_eq!(&first, b"HTTP/1.1 200");
    front.shutdown.drain();
    let mut rest = Vec::new();
    let ended = tokio::time::timeout(Duration::from_secs(5), idle.read_to_end(&mut rest)).await;
    ended.unwrap().unwrap();
    let refusing = async {
        while TcpStream::connect(front.address).await.is_ok() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(5), refusing)
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_are_kept_between_requests() {
    let fake = MockRegistry::start();
    let front = RegistryFront::start(&fake).await;
    let request = "GET /v2/ HTTP/1.1\r\nHost: x\r\n\r\n";
    let last = "GET /v2/ HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";
    let answers = front
        .raw(format!("{request}{request}{last}").as_bytes())
        .await;
    assert_eq!(answers.matches("HTTP/1.1 200 OK").count(), 3);
}

#[tokio::test]
async fn a_stopping_mirror_serves_only_the_parts_of_begun_layers() {
    let fake = MockRegistry::start();
    let image = fake.image("a", 3000);
    let front = RegistryFront::start(&fake).await;
    let path = format!("/v2/a/blobs/{}", image.layer);
    let part = async |range| {
        front
            .send(
                reqwest::Method::GET,
                &path,
                &[("range", range), ("connection", "close")],
            )
            .await
    };
    part("bytes=0-").await.bytes().await.unwrap();
    part("bytes=1000-").await.bytes().await.unwrap();
    front.shutdown.drain();
    assert_eq!(front.get("/v2/a/manifests/v1").await.status(), 503);
    assert_eq!(part("bytes=0-").await.status(), 503);
    assert_eq!(
        part("bytes=2000-").await.bytes().await.unwrap(),
        image.layer_bytes[2000..]
    );
    assert!(front.shutdown.finish(Duration::from_secs(15)).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_whole_path_elements_choose_a_front_end() {
    // The hub is at a closed port, so that the test never asks the real one.
    let hub = UpstreamSettings::new(
        darner_proto::hub::REGISTRY.parse().unwrap(),
        "http://127.0.0.1:1",
        16,
    );
    let front = RegistryFront::with(&MockRegistry::start(), |settings| {
        settings.upstreams.push(hub)
    })
    .await;
    for path in [
        "/file",
        "/file/",
        "/file/sha256:x",
        "/hf",
        "/hf/",
        "/hf/a/b",
    ] {
        let refusal = front.get(path).await.text().await.unwrap();
        assert!(refusal.starts_with("darner: "), "{path}: {refusal}");
    }
    for path in [
        "/",
        "/files",
        "/hfs",
        "/v2/file",
        "/v22",
        "/token",
        "/darner/x",
    ] {
        assert_eq!(
            code(front.get(path).await).await,
            (404, "UNSUPPORTED".to_owned()),
            "{path}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_router_adds_no_length_to_the_response_to_a_head() {
    let fake = MockRegistry::start();
    let layer = fake.image("a/b", 1000).layer;
    let with_proxy = |it: &mut Settings| it.proxy.listen = Some("127.0.0.1:0".parse().unwrap());
    let mut front = RegistryFront::with(&fake, with_proxy).await;
    let proxy = (front.proxy.unwrap(), fake.server.url());
    for (address, base) in [(front.address, String::new()), proxy] {
        front.address = address;
        let request = format!(
            "HEAD {base}/v2/a/b/blobs/{layer} HTTP/1.1\r\nHost: x\r\nIf-None-Match: *\r\nConnection: close\r\n\r\n"
        );
        let response = front.raw(request.as_bytes()).await;
        assert!(response.starts_with("HTTP/1.1 304 "), "{response}");
        assert!(!response.contains("content-length"), "{response}");
    }
}
