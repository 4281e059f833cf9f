//! The simulated registry responds as Harbor does with [`AuthScheme::Harbor`]. The module
//! `comparison` pulls from it.

use anyhow::{Context as _, Result};
use darner_e2e::registry::comparison::image::{SimulatedImage, layer};
use darner_e2e::registry::comparison::registry::{SimulatedRegistry, password};
use darner_e2e::registry::comparison::state::{AuthScheme, RegistryState};
use darner_e2e::scene;
use reqwest::RequestBuilder;
use serde_json::Value;

const PUBLIC: &str = "public/app";
const PRIVATE: &str = "team/app";
const BASIC: &str = "401 UNAUTHORIZED [Basic realm=\"harbor\"]";

struct HarborClient {
    http: reqwest::Client,
    url: String,
}

impl HarborClient {
    fn get(&self, path: &str) -> RequestBuilder {
        self.http.get(format!("{}/{path}", self.url))
    }

    fn manifest(&self, repository: &str, tag: &str) -> RequestBuilder {
        self.get(&format!("v2/{repository}/manifests/{tag}"))
    }

    /// Requests a manifest with a new token, for which the client logs in as alice.
    async fn pull(&self, password: &str, repository: &str, tag: &str) -> Result<String> {
        let login = self.get(&format!("token?scope=repository:{repository}:pull"));
        let issued = login.basic_auth("alice", Some(password)).send().await?;
        let body: Value = serde_json::from_slice(&issued.error_for_status()?.bytes().await?)?;
        let token = body["token"].as_str().context("no token")?;
        outline(self.manifest(repository, tag).bearer_auth(token)).await
    }
}

/// The status of the response, and its error code and challenge if it has them.
async fn outline(request: RequestBuilder) -> Result<String> {
    let response = request.send().await?;
    let mut parts = vec![response.status().as_u16().to_string()];
    let challenge = response.headers().get("www-authenticate").cloned();
    let body: Value = serde_json::from_slice(&response.bytes().await?).unwrap_or_default();
    parts.extend(body["errors"][0]["code"].as_str().map(str::to_owned));
    if let Some(challenge) = challenge {
        parts.push(format!("[{}]", challenge.to_str()?));
    }
    Ok(parts.join(" "))
}

fn run(name: &str, test: impl AsyncFnOnce(&HarborClient, &str) -> Result<()>) {
    scene::run(name, async |_| {
        let mut state = RegistryState {
            scheme: AuthScheme::Harbor,
            ..RegistryState::default()
        };
        let image = SimulatedImage::new("image", &[layer(1, 2048)]);
        state.push_public(PUBLIC, "v1", &image);
        state.push_private(PRIVATE, "v1", &image, &["alice"]);
        state.push_private("other/app", "v1", &image, &["bob"]);
        let registry = SimulatedRegistry::start("harbor.test", state).await?;
        let client = HarborClient {
            http: reqwest::Client::builder().no_proxy().build()?,
            url: registry.url("client"),
        };
        test(&client, &password("alice")).await
    });
}

#[test]
fn a_wrong_password_gets_an_anonymous_token() {
    run("harbor_wrong_password", async |client, password| {
        assert_eq!(client.pull("wrong", PUBLIC, "v1").await?, "200");
        assert_eq!(client.pull("wrong", PRIVATE, "v1").await?, BASIC);
        assert_eq!(client.pull(password, PRIVATE, "v1").await?, "200");
        Ok(())
    });
}

#[test]
fn the_token_service_refuses_post() {
    run("harbor_post", async |client, password| {
        let form = format!("scope=repository:{PRIVATE}:pull&username=alice&password={password}");
        let post = client.http.post(format!("{}/token", client.url));
        assert_eq!(outline(post.body(form)).await?, "405");
        Ok(())
    });
}

#[test]
fn a_token_without_a_scope_needs_valid_credentials() {
    run("harbor_no_scope", async |client, password| {
        let login = |password| client.get("token").basic_auth("alice", Some(password));
        assert_eq!(outline(client.get("token")).await?, "401");
        assert_eq!(outline(login("wrong")).await?, "401");
        assert_eq!(outline(login(password)).await?, "200");
        Ok(())
    });
}

#[test]
fn a_token_without_access_gets_a_basic_challenge() {
    run("harbor_no_access", async |client, password| {
        assert_eq!(client.pull(password, "other/app", "v1").await?, BASIC);
        let first = outline(client.manifest(PRIVATE, "v1")).await?;
        assert!(first.starts_with("401 UNAUTHORIZED [Bearer "), "{first}");
        // containerd responds to the Basic challenge with its password.
        let with_password = client
            .manifest(PRIVATE, "v1")
            .basic_auth("alice", Some(password));
        assert_eq!(outline(with_password).await?, "200");
        Ok(())
    });
}

#[test]
fn an_unknown_project_gets_an_empty_challenge() {
    run("harbor_unknown_project", async |client, password| {
        let refusal = client.pull(password, "unknown/app", "v1").await?;
        assert_eq!(refusal, "401 UNAUTHORIZED []");
        Ok(())
    });
}

#[test]
fn an_unknown_tag_gets_the_code_not_found() {
    run("harbor_unknown_tag", async |client, password| {
        assert_eq!(client.pull(password, PRIVATE, "v2").await?, "404 NOT_FOUND");
        Ok(())
    });
}
