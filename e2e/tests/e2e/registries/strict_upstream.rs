//! A registry with a private authority that requires a client certificate, below a path and over
//! HTTP/2: the settings that it needs, and the errors that an operator sees when one is missing.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context as _, Result, ensure};
use darner_e2e::clients::containerd::Containerd;
use darner_e2e::clients::http::TestClient;
use darner_e2e::clients::runtime::{PASSWORD, PASSWORD_HASH, USER};
use darner_e2e::clients::skopeo::Skopeo;
use darner_e2e::cluster::up_settings_at;
use darner_e2e::darner::{self, Darner, TestSettings, field, messages};
use darner_e2e::data::image::TestImage;
use darner_e2e::network::authority::TestAuthority;
use darner_e2e::network::tunnel::Tunnel;
use darner_e2e::registry::distribution::{DistributionRegistry, RegistryAccess};
use darner_e2e::registry::nginx::NginxRequest;
use darner_e2e::registry::strict::{
    HOST, SecondHost, StrictRegistry, with_ca_file, with_client_certificate,
};
use darner_e2e::registry::upstream::NAME;
use darner_e2e::scene::{self, Scene};
use darner_e2e::wait;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

/// The environment variables that configure proxies.
const PROXY_VARIABLES: [&str; 8] = [
    "HTTP_PROXY",
    "http_proxy",
    "HTTPS_PROXY",
    "https_proxy",
    "ALL_PROXY",
    "all_proxy",
    "NO_PROXY",
    "no_proxy",
];

/// Starts a mirror with its own data directory and these environment variables.
async fn start(
    scene: &Scene,
    name: &str,
    settings: TestSettings,
    environment: &[(&str, &str)],
) -> Result<Darner> {
    let data = scene.make_directory(format!("data-{name}"))?;
    let settings = settings.set("data_dir", data.display().to_string());
    let mut command = darner::command()?;
    for name in PROXY_VARIABLES {
        command.env_remove(name);
    }
    command.envs(environment.iter().copied());
    Darner::start_by(scene, name, "up", &settings, command).await
}

fn skopeo(scene: &Scene, up: &Darner) -> Result<Skopeo> {
    let address = up.address("registry")?.to_string();
    Skopeo::new(scene, &format!("skopeo-{}", up.name()), NAME, &address)
}

/// Returns the registry's requests, checking that each used its path prefix, HTTP/2 and the client
/// certificate.
fn checked_requests(strict: &StrictRegistry) -> Result<Vec<NginxRequest>> {
    let requests = strict.requests()?;
    ensure!(!requests.is_empty(), "the registry was not asked");
    for request in &requests {
        let is_valid = request.path.starts_with("/team/registry/v2/")
            && request.protocol == "HTTP/2.0"
            && request.certificate == "SUCCESS";
        ensure!(is_valid, "{request:?}");
    }
    Ok(requests)
}

/// Checks that the image's blobs were sent once.
async fn check_sent_once(
    requests: impl Fn() -> Result<Vec<NginxRequest>>,
    image: &TestImage,
) -> Result<()> {
    let is_image_blob = |requests: &&NginxRequest| {
        let mut blobs = image.blobs.iter();
        let in_image =
            blobs.any(|blob| requests.path.ends_with(&format!("/blobs/{}", blob.digest)));
        in_image && matches!(requests.status, 200 | 206)
    };
    let image_bytes = image.bytes();
    // nginx logs a request only after sending its last byte.
    let sent = wait::until("all sent bytes to be logged", async || {
        let sent: u64 = requests()
            .ok()?
            .iter()
            .filter(is_image_blob)
            .map(|request| request.bytes)
            .sum();
        (sent >= image_bytes).then_some(sent)
    })
    .await?;
    // Of a private image, a node also reads a sample of each layer.
    ensure!(
        sent <= image_bytes + 2048 * image.blobs.len() as u64,
        "{sent} bytes of {image_bytes}: {:#?}",
        requests()?
    );
    Ok(())
}

#[test]
#[ignore = "./test extended: needs docker-registry"]
fn a_strict_registry_is_read_once_for_all_clients() {
    scene::run("strict_read", async |scene| {
        let strict =
            StrictRegistry::start(scene, &RegistryAccess::Open, SecondHost::Mirror).await?;
        let settings = strict.with_client_tls(up_settings_at(scene, &strict.url())?);
        let up = start(scene, "up", settings, &[]).await?;
        let images = [&scene.images().middle, &scene.images().multi];
        let containerd = Containerd::start(scene, "containerd", &up.url("registry")?).await?;
        let skopeo = skopeo(scene, &up)?;
        for image in images {
            let reference = image.reference(NAME);
            skopeo.copy(image, &reference).await?;
            containerd.pull(&reference).await?;
        }
        for image in images {
            check_sent_once(|| checked_requests(&strict), image).await?;
        }
        ensure!(
            strict.second_host_requests()?.is_empty(),
            "the second host got a request"
        );
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs docker-registry"]
fn the_client_certificate_goes_to_the_registry_and_not_to_its_storage() {
    scene::run("strict_storage", async |scene| {
        let strict =
            StrictRegistry::start(scene, &RegistryAccess::Open, SecondHost::Storage).await?;
        let settings = strict.with_client_tls(up_settings_at(scene, &strict.url())?);
        let up = start(scene, "up", settings, &[system_roots(&strict)?]).await?;
        let image = &scene.images().multi;
        let skopeo = skopeo(scene, &up)?;
        skopeo.copy(image, &image.reference(NAME)).await?;
        checked_requests(&strict)?;
        check_sent_once(|| strict.second_host_requests(), image).await?;
        for request in strict.second_host_requests()? {
            ensure!(request.certificate == "NONE", "{request:?}");
        }
        Ok(())
    });
}

/// The environment variable that makes the storage's authority the only system root.
fn system_roots(strict: &StrictRegistry) -> Result<(&'static str, &str)> {
    let file = strict
        .system_authority()
        .to_str()
        .context("the path is not UTF-8")?;
    Ok(("SSL_CERT_FILE", file))
}

#[test]
#[ignore = "./test extended: needs docker-registry"]
fn blobs_may_be_in_a_storage_without_tls() {
    scene::run("strict_plain_storage", async |scene| {
        let strict =
            StrictRegistry::start(scene, &RegistryAccess::Open, SecondHost::PlainStorage).await?;
        let settings = strict.with_client_tls(up_settings_at(scene, &strict.url())?);
        let up = start(scene, "up", settings, &[]).await?;
        let image = &scene.images().middle;
        let skopeo = skopeo(scene, &up)?;
        skopeo.copy(image, &image.reference(NAME)).await?;
        check_sent_once(|| strict.second_host_requests(), image).await
    });
}

/// Starts a host that accepts connections and closes them at once. Returns its URL and a connection
/// counter.
async fn broken_host(tasks: &mut JoinSet<()>) -> Result<(String, Arc<AtomicUsize>)> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("https://{}/mirror", listener.local_addr()?);
    let connections = Arc::<AtomicUsize>::default();
    let count = connections.clone();
    tasks.spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            drop(stream);
            count.fetch_add(1, Ordering::Relaxed);
        }
    });
    Ok((url, connections))
}

#[test]
#[ignore = "./test extended: needs docker-registry"]
fn upstream_mirrors_are_tried_first_and_a_broken_one_is_skipped() {
    scene::run("strict_mirrors", async |scene| {
        let strict =
            StrictRegistry::start(scene, &RegistryAccess::Open, SecondHost::Mirror).await?;
        let mut tasks = JoinSet::new();
        let image = &scene.images().middle;
        for (name, others) in [
            ("next-mirror", vec![strict.other_url()]),
            ("next-self", vec![]),
        ] {
            let (broken, connections) = broken_host(&mut tasks).await?;
            let mirrors = std::iter::once(broken).chain(others.clone());
            let mirrors = toml::Value::Array(mirrors.map(Into::into).collect());
            let settings = up_settings_at(scene, &strict.url())?.of_upstream("mirrors", mirrors);
            let up = start(scene, name, strict.with_client_tls(settings), &[]).await?;
            let before = (
                strict.requests()?.len(),
                strict.second_host_requests()?.len(),
            );
            let skopeo = skopeo(scene, &up)?;
            skopeo.copy(image, &image.reference(NAME)).await?;
            ensure!(
                connections.load(Ordering::Relaxed) > 0,
                "the first mirror was not tried"
            );
            logged_error(&up, "a mirror of the registry does not answer").context(name)?;
            if others.is_empty() {
                check_sent_once(|| checked_requests(&strict), image).await?;
                ensure!(strict.second_host_requests()?.len() == before.1);
                continue;
            }
            check_sent_once(|| strict.second_host_requests(), image).await?;
            ensure!(
                strict.requests()?.len() == before.0,
                "{:?}",
                strict.requests()?
            );
            for request in strict.second_host_requests()? {
                ensure!(
                    request.certificate == "NONE",
                    "the client certificate reached the registry's mirror: {request:?}"
                );
            }
        }
        Ok(())
    });
}

/// Returns the error of the first log line whose message contains `message`.
fn logged_error(up: &Darner, message: &str) -> Result<String> {
    let output = up.output();
    let mut lines = messages(&output);
    let line = lines.find(|line| field(line, "message").is_some_and(|text| text.contains(message)));
    let line = line.with_context(|| format!("no log line contains: {message}"))?;
    let why = field(&line, "error").or_else(|| field(&line, "fault"));
    Ok(why.context("the log line has no error")?.to_owned())
}

/// Checks that a mirror with these settings serves nothing, and logs `why`.
async fn refused(scene: &Scene, name: &str, settings: TestSettings, why: &str) -> Result<()> {
    let up = start(scene, name, settings, &[]).await?;
    let image = &scene.images().tiny;
    let client = TestClient::new(&up, NAME)?;
    let alice = client.with_credentials(USER, PASSWORD);
    // The registry's own refusal is passed on. Without an answer the mirror reports an outage.
    let (status, code, messages) = if why == "answered 400" {
        (
            400,
            "UNSUPPORTED",
            &["upstream rejects a request of this node"][..],
        )
    } else {
        (
            503,
            "MANIFEST_UNKNOWN",
            &[
                "upstream cannot be asked about a repository",
                "whether a client has access",
            ][..],
        )
    };
    for client in [&client, &alice] {
        let path = format!("{}/manifests/{}", image.repository, image.tag);
        let response = client.get(&path).await?;
        ensure!(response.status == status, "{}", response.describe());
        ensure!(response.error_code()? == code);
        let response = client.get(&image.blob_path(image.largest()?)).await?;
        ensure!(response.status == 404, "{}", response.describe());
        ensure!(response.error_code()? == "BLOB_UNKNOWN");
    }
    for message in messages {
        let error = logged_error(&up, message)?;
        ensure!(error.contains(why), "{error}");
    }
    let skopeo = skopeo(scene, &up)?;
    let copied = skopeo.copy(image, &image.reference(NAME)).await;
    ensure!(
        copied.is_err() && !skopeo.has_any(),
        "the pull succeeded but should have failed"
    );
    Ok(())
}

#[test]
#[ignore = "./test extended: needs docker-registry"]
fn incomplete_settings_are_logged_and_nothing_is_served() {
    scene::run("strict_refused", async |scene| {
        let strict =
            StrictRegistry::start(scene, &RegistryAccess::Open, SecondHost::Mirror).await?;
        let stranger = TestAuthority::new(scene, "stranger")?;
        let forged = stranger.certify("forged", &[])?;
        let settings = |url: &str| up_settings_at(scene, url);
        let url_of_registry = strict.url();
        let no_certificate = with_ca_file(settings(&url_of_registry)?, strict.authority());
        let forged_one = with_client_certificate(no_certificate.clone(), &forged);
        let other_authority = with_ca_file(
            strict.with_client_tls(settings(&url_of_registry)?),
            stranger.file(),
        );
        let no_authority = with_client_certificate(settings(&url_of_registry)?, strict.pair());
        let other_name = strict.with_client_tls(settings(&strict.url_of("localhost"))?);
        let unknown = "invalid peer certificate: UnknownIssuer";
        for (name, settings, why) in [
            ("no-certificate", no_certificate, "answered 400"),
            ("forged", forged_one, "answered 400"),
            ("other-authority", other_authority, unknown),
            ("no-authority", no_authority, unknown),
            ("other-name", other_name, "not valid for name \"localhost\""),
        ] {
            refused(scene, name, settings, why).await.context(name)?;
        }
        for request in strict.requests()? {
            ensure!(request.status == 400, "{request:?}");
        }
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs docker-registry"]
fn an_aborted_handshake_is_explained() {
    scene::run("strict_handshake", async |scene| {
        let authority = TestAuthority::new(scene, "authority")?;
        let clients = TestAuthority::new(scene, "clients")?;
        let access = RegistryAccess::Certificate {
            server: authority.certify("registry", &["127.0.0.1"])?,
            clients: clients.file().to_owned(),
        };
        let registry = DistributionRegistry::with_images(scene, "registry-tls", &access).await?;
        let url = format!("https://{}", registry.address());
        let settings = with_ca_file(up_settings_at(scene, &url)?, authority.file());
        let why = "wants to be shown a certificate: client_cert_file";
        refused(scene, "without", settings.clone(), why).await?;
        let settings = with_client_certificate(settings, &clients.certify("client", &[])?);
        let up = start(scene, "with", settings, &[]).await?;
        let image = &scene.images().multi;
        skopeo(scene, &up)?
            .copy(image, &image.reference(NAME))
            .await
    });
}

#[test]
#[ignore = "./test extended: needs docker-registry"]
fn a_pattern_applies_to_unlisted_registries() {
    scene::run("strict_pattern", async |scene| {
        let authority = TestAuthority::new(scene, "authority")?;
        let clients = TestAuthority::new(scene, "clients")?;
        let access = RegistryAccess::Certificate {
            server: authority.certify("registry", &["127.0.0.1", HOST])?,
            clients: clients.file().to_owned(),
        };
        let registry = DistributionRegistry::with_images(scene, "registry-tls", &access).await?;
        let tunnel = Tunnel::start(&format!("{HOST}:443"), registry.address()).await?;
        let settings = up_settings_at(scene, "http://127.0.0.1:9")?;
        let settings = settings.registries("*.behind-the-proxy.example");
        let settings = with_ca_file(settings, authority.file());
        let settings = with_client_certificate(settings, &clients.certify("client", &[])?);
        let settings = settings.set("registry.unnamed_registries", false);
        let up = start(scene, "up", settings, &[("HTTPS_PROXY", &tunnel.url())]).await?;
        let image = &scene.images().multi;
        TestClient::new(&up, HOST)?.pull(image).await?;
        let path = format!("{}/manifests/{}", image.repository, image.tag);
        let stranger = TestClient::new(&up, "behind-the-proxy.example")?;
        let response = stranger.get(&path).await?;
        ensure!(response.status == 404, "{}", response.describe());
        Ok(())
    });
}

#[test]
#[ignore = "./test extended: needs docker-registry"]
fn the_callers_password_decides_access_despite_the_client_certificate() {
    scene::run("strict_private", async |scene| {
        let users = scene.path("htpasswd");
        std::fs::write(&users, format!("{USER}:{PASSWORD_HASH}\n"))?;
        let access = RegistryAccess::Password(users);
        let strict = StrictRegistry::start(scene, &access, SecondHost::Mirror).await?;
        let settings = strict.with_client_tls(up_settings_at(scene, &strict.url())?);
        let up = start(scene, "up", settings, &[]).await?;
        let image = &scene.images().middle;
        let reference = image.reference(NAME);
        let containerd = Containerd::start(scene, "containerd", &up.url("registry")?).await?;
        for login in [None, Some((USER, "wrong"))] {
            let pulled = containerd.pull_as(&reference, login).await;
            ensure!(pulled.is_err(), "{login:?}");
        }
        containerd
            .pull_as(&reference, Some((USER, PASSWORD)))
            .await?;
        let stranger = TestClient::new(&up, NAME)?;
        stranger
            .with_credentials(USER, PASSWORD)
            .pull(image)
            .await?;
        let blob = image.blob_path(image.largest()?);
        let refused = stranger.get(&blob).await?;
        ensure!(refused.status == 401, "{}", refused.describe());
        ensure!(refused.header("www-authenticate")?.starts_with("Basic "));
        check_sent_once(|| checked_requests(&strict), image).await
    });
}

#[test]
#[ignore = "./test extended: needs docker-registry"]
fn a_proxy_from_the_environment_tunnels_to_the_registry() {
    scene::run("strict_proxy", async |scene| {
        let strict =
            StrictRegistry::start(scene, &RegistryAccess::Open, SecondHost::Mirror).await?;
        let host = format!("{HOST}:{}", strict.address().port());
        let tunnel = Tunnel::start(&host, strict.address()).await?;
        let image = &scene.images().multi;
        let settings = strict.with_client_tls(up_settings_at(scene, &strict.url_of(HOST))?);
        // No name server knows the host: it is reached through the proxy or not at all.
        let reached = async |name: &str, environment: &[(&str, &str)]| -> Result<bool> {
            let up = start(scene, name, settings.clone(), environment).await?;
            let path = format!("{}/manifests/{}", image.repository, image.tag);
            let response = TestClient::new(&up, NAME)?.get(&path).await?;
            if response.status != 200 {
                ensure!(response.status == 503, "{}", response.describe());
                return Ok(false);
            }
            skopeo(scene, &up)?
                .copy(image, &image.reference(NAME))
                .await?;
            Ok(true)
        };
        let proxy = format!("http://alice:canary-5ecre7@{}", tunnel.address());
        ensure!(reached("proxied", &[("HTTPS_PROXY", &proxy)]).await?);
        check_sent_once(|| checked_requests(&strict), image).await?;
        let requests = tunnel.requests();
        ensure!(!requests.is_empty());
        for head in &requests {
            ensure!(head.starts_with(&format!("CONNECT {host} ")), "{head}");
            let credentials = "YWxpY2U6Y2FuYXJ5LTVlY3JlNw==";
            ensure!(
                head.contains(credentials),
                "the proxy got no credentials: {head}"
            );
        }
        // `NO_PROXY` lists only other hosts, so the proxy is still used.
        let proxy = tunnel.url();
        let others = [
            ("https_proxy", proxy.as_str()),
            ("NO_PROXY", "other.example,10.0.0.0/8"),
        ];
        ensure!(reached("others", &others).await?);
        let before = tunnel.requests().len();
        for (name, environment) in [
            ("none", &[][..]),
            ("http-only", &[("HTTP_PROXY", proxy.as_str())]),
            ("not-it", &[("HTTPS_PROXY", &proxy), ("NO_PROXY", HOST)]),
            (
                "not-its-domain",
                &[
                    ("HTTPS_PROXY", &proxy),
                    ("no_proxy", "behind-the-proxy.example"),
                ],
            ),
        ] {
            ensure!(!reached(name, environment).await?, "{name}");
        }
        ensure!(tunnel.requests().len() == before, "{:?}", tunnel.requests());
        Ok(())
    });
}
