//! The operator's credentials for one registry: a login from the manager, a user name with a
//! password file, a Docker `config.json`, a credential helper, or this process's identity in a
//! cloud. Files and helpers are consulted on every use, so a change takes effect with the next
//! token.
//!
//! In `config.json` the closest entry wins: `host/path`, `host`, then `*.host`. A helper gets five
//! seconds. A registry cache gets only the entry for its own host, and so does a `url` with a path
//! or that of a built-in registry. Any other `url` falls back to the entry for `name`. `username`
//! always goes to `url`.

mod cloud;
mod config;

pub use cloud::AwsKeys;

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use darner_proto::name::Repository;
use darner_proto::rules;
use darner_service::secret::Secret;
use darner_service::text_file;
use darner_service_settings::config::known_url;
use darner_service_settings::{Credentials, UpstreamSettings};
use serde::Deserialize;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::Command;
use tokio::time::timeout;

use super::error::UpstreamFault;
use super::origin::RegistryOrigin;
use super::setup::UpstreamSetup;
use super::transport::RegistryTransport;
use cloud::CloudIdentity;
use config::{DockerConfig, DockerConfigEntry};

/// Short, because a client is waiting for the request that needs the credentials.
pub(super) const HELPER_TIMEOUT: Duration = Duration::from_secs(5);
/// A user may have to unlock a keyring.
const USER_HELPER_TIMEOUT: Duration = Duration::from_secs(60);
/// Tokens of cloud registries have some kilobytes.
const MAX_REPLY: u64 = 64 << 10;
const HELPER_PREFIX: &str = "docker-credential-";
/// The user name that a helper returns when the secret is a refresh token.
const TOKEN_USER: &str = "<token>";
/// What the credentials of Docker Hub are kept under.
const DOCKER_HUB: &str = "docker.io";
pub(crate) const DOCKER_HUB_NAMES: [&str; 3] =
    ["index.docker.io", "docker.io", "registry-1.docker.io"];
const DOCKER_HUB_SERVER: &str = "https://index.docker.io/v1/";

/// Where the credentials of one registry come from.
#[derive(Debug, Default)]
pub(super) struct Keyring {
    from_manager: Option<rules::Login>,
    given: Option<Credentials>,
    file: Option<PathBuf>,
    helper: Option<String>,
    cloud: Option<CloudIdentity>,
    /// The names under which a `config.json` may list the registry, the host that is contacted
    /// first.
    hosts: Vec<String>,
    /// The server name that is passed to credential helpers.
    server: String,
    pub(super) is_of_user: bool,
}

/// Credentials for a registry or its token service.
#[derive(Debug)]
pub(super) enum RegistryCredential {
    Password {
        username: String,
        password: Secret,
    },
    /// An OAuth 2 refresh token, exchanged for access tokens.
    Identity(Secret),
    /// A token that is sent as it is.
    Bearer(Secret),
}

/// A helper's output. It has no `Debug`, so that the secret cannot be logged.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct CredentialHelperReply {
    username: String,
    secret: String,
}

impl Keyring {
    pub(super) fn new(setup: &UpstreamSetup, origin: &RegistryOrigin) -> Self {
        let UpstreamSetup {
            settings, login, ..
        } = setup;
        let (hosts, server) = hosts(settings, origin);
        Self {
            from_manager: login.clone(),
            given: settings.credentials.clone(),
            file: settings.credentials_file.clone(),
            helper: settings.credential_helper.clone(),
            cloud: CloudIdentity::new(setup, origin),
            hosts,
            server,
            is_of_user: setup.is_of_user,
        }
    }

    /// Whether no source of credentials is configured.
    pub(super) fn is_empty(&self) -> bool {
        let of_files = self.given.is_some() || self.file.is_some() || self.helper.is_some();
        self.from_manager.is_none() && self.cloud.is_none() && !of_files
    }

    /// The credentials for a repository, as they are now.
    pub(super) async fn login(
        &self,
        transport: &RegistryTransport,
        repository: &str,
    ) -> Result<Option<RegistryCredential>, UpstreamFault> {
        match (self.stored_login(repository).await?, &self.cloud) {
            (None, Some(cloud)) => cloud.login(transport).await.map(Some),
            (stored, _) => Ok(stored),
        }
    }

    async fn stored_login(
        &self,
        repository: &str,
    ) -> Result<Option<RegistryCredential>, UpstreamFault> {
        if let Some(from_manager) = &self.from_manager {
            return Ok(Some(RegistryCredential::Password {
                username: from_manager.username.clone(),
                password: Secret::new(from_manager.password.clone()),
            }));
        }
        if let Some(given) = &self.given {
            let password = Secret::read(&given.password_file);
            return Ok(Some(RegistryCredential::Password {
                username: given.username.clone(),
                password: password
                    .map_err(|error| UpstreamFault::CredentialsFile("password_file", error))?,
            }));
        }
        if let Some(path) = &self.file {
            match read_config(path)?.find(&self.hosts, repository) {
                Some(DockerConfigEntry::Login(login)) => return Ok(Some(login)),
                Some(DockerConfigEntry::Helper(name)) => return self.ask(&name).await,
                None => {}
            }
        }
        match &self.helper {
            Some(name) => self.ask(name).await,
            None => Ok(None),
        }
    }

    /// Runs `docker-credential-<name> get`. A helper without credentials exits with a failure
    /// status.
    async fn ask(&self, name: &str) -> Result<Option<RegistryCredential>, UpstreamFault> {
        let limit = if self.is_of_user {
            USER_HELPER_TIMEOUT
        } else {
            HELPER_TIMEOUT
        };
        ask_program(
            format!("{HELPER_PREFIX}{name}").as_ref(),
            &self.server,
            limit,
        )
        .await
    }
}

/// The user name and password for a repository in Docker's `config.json`, or from the helper that
/// it names.
///
/// # Errors
/// The file or the helper cannot be used, or has a token instead.
pub async fn password_in(
    file: &Path,
    repository: &Repository,
) -> std::io::Result<Option<(String, Secret)>> {
    let (hosts, server) = match repository.registry.as_str() {
        DOCKER_HUB => (
            DOCKER_HUB_NAMES.map(str::to_owned).to_vec(),
            DOCKER_HUB_SERVER,
        ),
        host => (vec![host.to_owned()], host),
    };
    let keyring = Keyring {
        file: Some(file.to_owned()),
        hosts,
        server: server.to_owned(),
        ..Keyring::default()
    };
    let login = keyring.stored_login(repository.name.as_str()).await;
    match login.map_err(std::io::Error::other)? {
        Some(RegistryCredential::Password { username, password }) => Ok(Some((username, password))),
        Some(_) => Err(std::io::Error::other(
            "the login is a token: log in with a password",
        )),
        None => Ok(None),
    }
}

fn read_config(path: &Path) -> Result<DockerConfig, UpstreamFault> {
    let text = text_file::read(path)
        .map_err(|error| UpstreamFault::CredentialsFile("credentials_file", error))?;
    DockerConfig::parse(text.as_bytes()).map_err(UpstreamFault::CredentialsJson)
}

/// Why the `credentials_file` or the `cloud_identity` of an entry gives no login. It stops no
/// start: the file is read again for each login, and public content needs none.
pub fn credentials_warning(upstream: &UpstreamSettings) -> Option<String> {
    let name = &upstream.name;
    let setup = UpstreamSetup::from(upstream);
    let mirrors = upstream.mirrors.iter().map(|url| setup.of_mirror(url));
    let endpoints = mirrors.chain([setup.clone()]).filter_map(|setup| {
        let origin = RegistryOrigin::new(name, &setup.settings.url).ok()?;
        Some(Keyring::new(&setup, &origin))
    });
    let keyrings: Vec<_> = endpoints.collect();
    let host = &keyrings.last()?.server;
    if upstream.cloud_identity.is_some() && keyrings.iter().all(|it| it.cloud.is_none()) {
        return Some(format!(
            "cloud_identity of {name} has no effect: {host} is not a registry of the cloud, so it gets no credentials from there; list a cache in mirrors and leave url out"
        ));
    }
    let path = upstream.credentials_file.as_ref()?;
    let fault = match read_config(path) {
        Err(fault) => fault.to_string(),
        Ok(config) => {
            let has_other = upstream.credentials.is_some()
                || upstream.credential_helper.is_some()
                || upstream.cloud_identity.is_some();
            if has_other
                || name.single_registry().is_none()
                || keyrings.iter().any(|it| config.covers(&it.hosts))
            {
                return None;
            }
            format!(
                "cannot be sent credentials: its credentials_file has no usable entry for {host}"
            )
        }
    };
    Some(format!("{}: {name} {fault}", path.display()))
}

/// The names whose credentials may be sent to `origin`, and the server name for credential helpers.
fn hosts(settings: &UpstreamSettings, origin: &RegistryOrigin) -> (Vec<String>, String) {
    let name = settings.name.as_str();
    if name == DOCKER_HUB && origin.is_known_as(&DOCKER_HUB_NAMES) {
        return (
            DOCKER_HUB_NAMES.map(str::to_owned).to_vec(),
            DOCKER_HUB_SERVER.to_owned(),
        );
    }
    let server = origin.host_and_port();
    let mut hosts = vec![server.clone()];
    if server != name && is_address_of_name(settings, origin) {
        hosts.push(name.to_owned());
    }
    (hosts, server)
}

/// Whether `url` says where the registry itself is. It names a cache instead if it is one of the
/// `mirrors`, if it has a path, or if the registry's own address is built in.
fn is_address_of_name(settings: &UpstreamSettings, origin: &RegistryOrigin) -> bool {
    !settings.mirrors.contains(&settings.url)
        && origin.is_whole(&origin.ping())
        && known_url(&settings.name).is_none()
}

pub(super) async fn ask_program(
    program: &Path,
    server: &str,
    limit: Duration,
) -> Result<Option<RegistryCredential>, UpstreamFault> {
    let outcome = timeout(limit, run(program, server)).await;
    let outcome =
        outcome.map_err(|_| UpstreamFault::Credentials("the credential helper does not answer"))?;
    let Some(reply) = outcome.map_err(UpstreamFault::CredentialHelper)? else {
        return Ok(None);
    };
    // Drop the parser's error: it may quote the secret.
    let reply: CredentialHelperReply = serde_json::from_slice(&reply).map_err(|_| {
        UpstreamFault::Credentials("the credential helper's answer is not its JSON")
    })?;
    let secret = Secret::new(reply.secret);
    Ok(Some(match reply.username.as_str() {
        TOKEN_USER => RegistryCredential::Identity(secret),
        _ => RegistryCredential::Password {
            username: reply.username,
            password: secret,
        },
    }))
}

async fn run(program: &Path, server: &str) -> std::io::Result<Option<Vec<u8>>> {
    let mut helper = Command::new(program)
        .arg("get")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()?;
    if let Some(mut input) = helper.stdin.take() {
        input.write_all(server.as_bytes()).await?;
    }
    let mut reply = Vec::new();
    if let Some(output) = helper.stdout.take() {
        output.take(MAX_REPLY).read_to_end(&mut reply).await?;
    }
    Ok(helper.wait().await?.success().then_some(reply))
}

#[cfg(test)]
mod tests {
    use darner_service_settings::cloud::CloudVariables;

    use super::*;

    const CACHE: &str = "https://cache.test";

    fn setup(name: &str, url: &str) -> UpstreamSetup {
        UpstreamSetup::from(&UpstreamSettings {
            mirrors: vec![CACHE.to_owned()],
            ..UpstreamSettings::new(name.parse().unwrap(), url, 1)
        })
    }

    /// The key of the entry that is sent to the endpoint, of a file that has entries for `keys`.
    async fn entry_for(mut setup: UpstreamSetup, keys: &[&str]) -> Option<String> {
        let entry = |key: &&str| format!(r#""{key}":{{"username":"{key}"}}"#);
        let entries: Vec<_> = keys.iter().map(entry).collect();
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, format!(r#"{{"auths":{{{}}}}}"#, entries.join(","))).unwrap();
        setup.settings.credentials_file = Some(file.path().to_owned());
        let origin = RegistryOrigin::new(&setup.settings.name, &setup.settings.url).unwrap();
        match Keyring::new(&setup, &origin).stored_login("a").await {
            Ok(Some(RegistryCredential::Password { username, .. })) => Some(username),
            Ok(None) => None,
            other => panic!("{other:?}"),
        }
    }

    #[tokio::test]
    async fn a_cache_gets_only_the_entry_of_its_own_host() {
        let (hub, own) = ("https://registry-1.docker.io", "https://r.test");
        for cache in [
            setup("r.test", own).of_mirror(CACHE),
            setup("docker.io", hub).of_mirror(CACHE),
            setup("r.test", "https://cache.test/v2/proxy"),
            setup("docker.io", "https://cache.test:443"),
            setup("acme.azurecr.io", "https://cache.test:443"),
        ] {
            let name = cache.settings.name.to_string();
            let others = [&*name, "*.azurecr.io"];
            assert_eq!(entry_for(cache.clone(), &others).await, None, "{cache:?}");
            let entry = entry_for(cache, &[&name, "cache.test"]).await;
            assert_eq!(entry.as_deref(), Some("cache.test"));
        }
    }

    #[tokio::test]
    async fn a_registry_at_another_address_gets_the_entry_of_that_address_or_of_its_name() {
        for (keys, expected) in [(&["r.test"][..], "r.test"), (&["a.lan", "r.test"], "a.lan")] {
            let entry = entry_for(setup("r.test", "https://a.lan"), keys).await;
            assert_eq!(entry.as_deref(), Some(expected));
        }
    }

    #[test]
    fn the_registrys_token_service_is_not_trusted_with_the_login_of_a_cache() {
        let mut setup = setup("r.test", "https://r.test");
        setup.settings.token_service = Some("https://tokens.test".to_owned());
        assert_eq!(setup.of_mirror(CACHE).settings.token_service, None);
    }

    #[test]
    fn a_cloud_identity_that_no_host_gets_causes_a_warning() {
        let warning = |url| {
            let mut settings = setup("acme.azurecr.io", url).settings;
            settings.cloud_identity = Some(CloudVariables::default());
            credentials_warning(&settings)
        };
        assert_eq!(warning("https://acme.azurecr.io"), None);
        assert!(warning("https://a.lan").unwrap().contains("a.lan is not"));
    }
}
