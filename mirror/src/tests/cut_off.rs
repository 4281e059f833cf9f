//! A mirror that cannot connect to its registry.

use tokio::net::TcpSocket;

use super::*;

const TAG: &str = "/v2/team/app/manifests/v1";

impl RegistryFront {
    fn problem(&self) -> Option<String> {
        let mut parts = self.health.degraded().into_iter();
        parts.find_map(|(part, why)| (part == "upstreams").then_some(why))
    }

    /// The counters of all requests that the mirror has tried to send. The one probe of `/v2/` is
    /// left out, since it ends at a time of its own.
    fn attempts(&self) -> Vec<String> {
        let mut text = String::new();
        self.metrics
            .register(|all| prometheus_client::encoding::text::encode(&mut text, all))
            .unwrap();
        let lines = text
            .lines()
            .filter(|line| line.starts_with("darner_upstream_requests_total"))
            .filter(|line| !line.ends_with(r#"kind="token",status="none"} 1"#));
        lines.map(str::to_owned).collect()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_firewall_costs_one_attempt_and_is_reported_until_a_probe_passes() {
    let fake = MockRegistry::start();
    let image = fake.image("team/app", 1000);
    // The kernel drops new connections while the listener's queue is full.
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let firewall = socket.listen(0).unwrap();
    let address = firewall.local_addr().unwrap();
    let _queued = TcpStream::connect(address).await.unwrap();
    let front = RegistryFront::with(&fake, |settings| {
        settings.upstreams[0].url = format!("http://{address}")
    })
    .await;
    let head = format!("HEAD {TAG} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n");
    let response = front.raw(head.as_bytes()).await;
    let (status_line, problem) = (response.lines().next().unwrap(), front.problem().unwrap());
    assert!(
        status_line.starts_with("HTTP/1.1 503") && status_line.contains(&problem),
        "{response}"
    );
    assert!(
        problem.contains("times out") && problem.contains("HTTPS_PROXY"),
        "{problem}"
    );
    let (attempts, blob) = (
        front.attempts(),
        format!("/v2/team/app/blobs/{}", image.layer),
    );
    for headers in [&[][..], &[super::private::ALICE]] {
        for (path, status) in [("/v2/other/manifests/v1", 503), (&blob, 404)] {
            assert_eq!(
                front
                    .send(reqwest::Method::GET, path, headers)
                    .await
                    .status(),
                status
            );
        }
    }
    assert_eq!((attempts.len(), front.attempts()), (1, attempts));

    let (mut tasks, registry) = (tokio::task::JoinSet::new(), fake.server.address());
    tasks.spawn(async move {
        let mut connections = tokio::task::JoinSet::new();
        while let Ok((mut near, _)) = firewall.accept().await {
            let mut far = TcpStream::connect(registry).await.unwrap();
            connections
                .spawn(async move { tokio::io::copy_bidirectional(&mut near, &mut far).await });
        }
    });
    let recovered = async {
        while front.problem().is_some() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), recovered)
        .await
        .unwrap();
    for path in [&blob, TAG] {
        assert_eq!(front.get(path).await.status(), 200, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_storage_host_out_of_reach_fails_one_download() {
    let closed = TcpSocket::new_v4().unwrap();
    closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let storage = closed.local_addr().unwrap();
    let fake = MockRegistry::with_quirk(move |request, normal| {
        if !request.is_blob() {
            return normal;
        }
        darner_mock::MockResponse::new(307, "").with("location", format!("http://{storage}/blob"))
    });
    let front = RegistryFront::start(&fake).await;
    for (size, has_download) in [(1000, true), (2000, false)] {
        let layer = fake.image(&format!("app{size}"), size).layer;
        assert_eq!(
            front
                .get(&format!("/v2/app{size}/manifests/v1"))
                .await
                .status(),
            200
        );
        let refused = front.get(&format!("/v2/app{size}/blobs/{layer}")).await;
        let reason = refused.text().await.unwrap();
        assert!(
            reason.contains(&format!("cannot connect to {storage}")),
            "{reason}"
        );
        assert_eq!(reason.contains("deliver"), has_download, "{reason}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_registry_without_tls_is_named_as_such() {
    let fake = MockRegistry::start();
    let url = format!("https://{}", fake.server.address());
    let front = RegistryFront::with(&fake, |settings| settings.upstreams[0].url = url).await;
    assert_eq!(front.get(TAG).await.status(), 503);
    let problem = front.problem().unwrap();
    assert!(problem.contains("does not speak TLS"), "{problem}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_status_stops_the_layers_of_its_own_pull_and_nothing_else() {
    let fake = MockRegistry::start();
    let front = RegistryFront::start(&fake).await;
    let blob = |image: MockImage| format!("/v2/team/app/blobs/{}", image.layer);
    let (missing, held) = (
        blob(fake.image("team/app", 2000)),
        blob(fake.image("team/app", 1000)),
    );
    assert_eq!(front.get(TAG).await.status(), 200);
    front.until_stored(&held, &[]).await;
    fake.fail(Some(StatusCode::BAD_GATEWAY));
    assert_eq!(front.get("/v2/team/app/manifests/v2").await.status(), 503);
    let asked = fake.asked("");
    assert_eq!(front.get(&missing).await.status(), 404);
    assert_eq!(front.get(&held).await.status(), 200);
    assert_eq!((fake.asked(""), front.problem()), (asked, None));
    fake.fail(None);
    assert_eq!(front.get("/v2/team/app/manifests/v2").await.status(), 404);
    assert_eq!(front.get(&missing).await.status(), 200);
}
