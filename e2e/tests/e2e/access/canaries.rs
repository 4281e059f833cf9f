//! Plants a distinct secret in every input of a process: settings, the files they name,
//! environment, requests and registry responses. None may appear in logs at any level, metrics,
//! written files or responses.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use darner_e2e::clients::http::TestClient;
use darner_e2e::clients::raw;
use darner_e2e::cluster::{in_plain_text, up_settings};
use darner_e2e::darner::{self, Darner};
use darner_e2e::origins::web::Web;
use darner_e2e::process;
use darner_e2e::registry::upstream::{
    InjectedFault, InjectionRule, NAME, SIGNATURE, TOKEN, TestUpstream, TestUpstreamAuth,
};
use darner_e2e::scene::{self, Scene};

/// Returns the secret of this kind, in plain text and encoded for basic auth.
fn canary(kind: &str) -> [String; 2] {
    let plain = format!("canary-{kind}-7f3a");
    let basic = BASE64_STANDARD.encode(format!("alice:{plain}"));
    [plain, basic]
}

/// The places where a secret is planted.
const KINDS: [&str; 14] = [
    "password-file",
    "docker-config",
    "proxy-environment",
    "caller-basic",
    "caller-bearer",
    "cookie",
    "proxy-authorization",
    "registry-auth",
    "query-token",
    "query-signature",
    "userinfo",
    "file-signature",
    "file-bearer",
    "fragment",
];

fn plain(kind: &str) -> String {
    let [plain, _] = canary(kind);
    plain
}

fn basic(kind: &str) -> String {
    let [_, basic] = canary(kind);
    format!("Basic {basic}")
}

/// Every planted secret in both forms, and the secrets of the test registry.
fn secrets() -> Vec<String> {
    let mut all: Vec<_> = KINDS.into_iter().flat_map(canary).collect();
    all.extend([TOKEN.to_owned(), SIGNATURE.to_owned()]);
    all
}

fn check_no_secret_in(text: &str, location: &str) -> Result<()> {
    for secret in secrets() {
        ensure!(!text.contains(&secret), "{secret} is in {location}");
    }
    Ok(())
}

/// A process that has been given secrets in its settings, their files and its environment.
async fn start(scene: &Scene, upstream: &TestUpstream, web: &Web) -> Result<Darner> {
    let password = scene.path("password");
    fs::write(&password, plain("password-file"))?;
    let config = scene.path("config.json");
    let [_, login] = canary("docker-config");
    let text = format!(
        r#"{{"auths": {{"{}": {{"auth": "{login}"}}}}}}"#,
        upstream.url()
    );
    fs::write(&config, text)?;
    let settings = up_settings(scene, upstream)?
        .of_upstream("username", "alice")
        .of_upstream("password_file", password.display().to_string())
        .upstream("other.test", &upstream.url())
        .of_upstream("credentials_file", config.display().to_string())
        .route(&web.host())
        .set("proxy.listen", "127.0.0.1:0")
        .set("log.filter", "trace");
    let settings = in_plain_text(settings);
    let proxy = format!("http://alice:{}@127.0.0.1:9", plain("proxy-environment"));
    let environment = [
        ("HTTPS_PROXY", proxy.as_str()),
        ("NO_PROXY", "127.0.0.1,localhost"),
    ];
    Darner::start_in(scene, "up", "up", &settings, &environment).await
}

/// Sends valid and invalid requests with a secret in every part of the request.
async fn send_requests(up: &Darner, path: &str) -> Result<()> {
    let address = up.address("registry")?;
    let headers = [
        format!("Authorization: {}", basic("caller-basic")),
        format!("Authorization: Bearer {}", plain("caller-bearer")),
        format!("Authorization: {}", plain("caller-bearer")),
        format!("Cookie: session={}", plain("cookie")),
        format!("Proxy-Authorization: {}", basic("proxy-authorization")),
        format!("X-Registry-Auth: {}", plain("registry-auth")),
        format!("Range: {}", plain("fragment")),
        format!("If-None-Match: \"{}\"", plain("fragment")),
    ];
    let headers = headers.map(|header| format!("{header}\r\n"));
    let (token, signature) = (plain("query-token"), plain("query-signature"));
    let targets = [
        format!("/v2/{path}?ns={NAME}"),
        format!("/v2/{path}?ns=other.test"),
        format!("/v2/{path}?ns={NAME}&token={token}&X-Amz-Signature={signature}"),
        format!("/v2/NO/../name?token={token}"),
        format!("/elsewhere?token={token}"),
        format!(
            "http://alice:{}@{address}/v2/{path}?ns={NAME}",
            plain("userinfo")
        ),
    ];
    for target in &targets {
        for header in &headers {
            for method in ["GET", "HEAD", "PUT"] {
                let response = raw::request(address, method, target, header).await?;
                check_no_secret_in(&response.describe(), "a response")?;
                check_no_secret_in(&String::from_utf8_lossy(&response.body), "a response")?;
            }
        }
    }
    Ok(())
}

/// Requests files through the proxy, with signed URLs and a bearer token.
async fn request_files(up: &Darner, web: &Web) -> Result<()> {
    let proxy = up.address("proxy")?;
    let bearer = format!("Authorization: Bearer {}\r\n", plain("file-bearer"));
    for url in [
        format!(
            "{}?X-Sig={}",
            web.url("signed/file"),
            plain("file-signature")
        ),
        web.signed("signed/file", &plain("file-signature")),
        web.url("open/file"),
        format!("http://nobody.test/x?X-Sig={}", plain("file-signature")),
    ] {
        for method in ["GET", "CONNECT"] {
            let response = raw::request(proxy, method, &url, &bearer).await?;
            check_no_secret_in(
                &format!("{:?}", response.headers),
                "a response of the proxy",
            )?;
            if response.status >= 300 {
                check_no_secret_in(
                    &String::from_utf8_lossy(&response.body),
                    "a response of the proxy",
                )?;
            }
        }
    }
    Ok(())
}

async fn check_all(scene: &Scene, up: &Darner) -> Result<()> {
    let logs = up.output();
    ensure!(logs.contains("\"TRACE\""), "trace logging is off");
    check_no_secret_in(&logs, "the log")?;
    check_no_secret_in(&up.metrics().await?.text, "the metrics")?;
    for page in ["/readyz", "/livez", "/status"] {
        check_no_secret_in(&up.admin(page).await?.1, page)?;
    }
    let secrets = secrets();
    let secrets: Vec<_> = secrets.iter().map(String::as_str).collect();
    scene.check_no_secrets_in("data-up", &secrets)
}

#[test]
#[ignore = "./test extended: needs nginx"]
fn no_process_leaks_a_secret_however_it_is_supplied() {
    scene::run("canaries", async |scene| {
        let mut upstream = TestUpstream::start(scene).await?;
        let web = Web::start(scene, "0").await?;
        web.put("signed/file", 1 << 20, 1, 100)?;
        web.put("open/file", 1 << 20, 2, 100)?;
        let up = start(scene, &upstream, &web).await?;
        let images = upstream.images.clone();
        let path = format!("{}/manifests/{}", images.tiny.repository, images.tiny.tag);
        let caller = basic("caller-basic");
        for auth in [
            TestUpstreamAuth::Open,
            TestUpstreamAuth::Basic(caller.clone()),
            TestUpstreamAuth::Bearer(None),
            TestUpstreamAuth::Bearer(Some(caller)),
        ] {
            upstream.guard(auth);
            send_requests(&up, &path).await?;
        }
        // Cache private content, and follow a redirect to the blob host.
        upstream.guard(TestUpstreamAuth::Basic(basic("caller-basic")));
        upstream.rule(InjectionRule::new("/blobs/", InjectedFault::Redirect));
        let client = TestClient::new(&up, NAME)?;
        let alice = client.with_credentials("alice", &plain("caller-basic"));
        alice.pull(&images.multi).await?;
        request_files(&up, &web).await?;
        upstream.off();
        // The first request for a held tag waits longer than a raw request may.
        let other = TestClient::new(&up, "other.test")?;
        let other = other.with_credentials("alice", &plain("caller-basic"));
        tokio::try_join!(alice.head(&path), other.head(&path))?;
        send_requests(&up, &path).await?;
        alice
            .pull_by_digest(&images.multi)
            .await
            .context("while upstream is off")?;
        check_all(scene, &up).await
    });
}

#[test]
fn a_misplaced_secret_in_settings_is_rejected_and_not_printed() {
    scene::run("canaries_settings", async |scene| {
        let file = scene.path("settings.toml");
        let secret = plain("userinfo");
        for line in [
            format!("[[upstream]]\nname = \"a.test\"\nurl = \"https://alice:{secret}@a.test\""),
            format!("[[upstream]]\nname = \"a.test\"\nurl = \"https://a.test/?token={secret}\""),
            format!("[manager]\naddress = \"https://alice:{secret}@a.test:1\""),
        ] {
            fs::write(&file, format!("data_dir = \"/nowhere\"\n{line}\n"))?;
            let mut command = darner::command()?;
            command.arg("mirror").arg("--config").arg(&file);
            let output = process::finish(command).await?;
            ensure!(output.status.code() == Some(2), "{line}: {output:?}");
            for printed in [&output.stdout, &output.stderr] {
                let printed = String::from_utf8_lossy(printed);
                ensure!(
                    !printed.contains(&secret),
                    "the error for {line} contains the secret: {printed}"
                );
            }
        }
        Ok(())
    });
}
