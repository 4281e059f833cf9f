//! Standing join tokens: any number of processes may join with them, at any time. They come from a
//! file, a Kubernetes Secret or both, and are read again while the manager runs.
//!
//! A line of the file is
//! `darner-join.<role>.<16 hexadecimal digits>.<32 or more hexadecimal digits>`. These tokens do
//! not admit a revoked node.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use darner_proto::id::Role;
use darner_service::secret::Secret;
use darner_service::shutdown::ProcessShutdown;
use darner_service::telemetry::with_causes;
use darner_service_kubernetes::{KubernetesApi, KubernetesError, KubernetesSecret};
use darner_service_settings::Settings;
use darner_service_settings::join_token::JoinToken;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::ClusterAuthorityError;

/// How often the file and the Secret are read.
const READ_INTERVAL: Duration = Duration::from_secs(5);
/// An unknown token may be newer than the last read, so it triggers another one, but no more often
/// than this: unauthenticated clients can send unknown tokens.
const MIN_READ_PAUSE: Duration = Duration::from_secs(1);

/// The roles that the Secret has a token for; each role's name is a key in it.
const ROLES: [Role; 3] = [Role::Mirror, Role::Seed, Role::Scheduler];

#[derive(Debug)]
pub(super) struct StandingTokens {
    file: Option<PathBuf>,
    secret: Option<KubernetesSecret>,
    /// With the mirrors' DaemonSet.
    retired: Option<(KubernetesSecret, String)>,
    known: Mutex<ReadTokens>,
    /// When the sources were last read. Locked during a read.
    last_read: tokio::sync::Mutex<Option<Instant>>,
}

/// The tokens as last read. If a source fails, its last tokens stay valid.
#[derive(Debug, Default)]
struct ReadTokens {
    of_file: Vec<JoinToken>,
    of_secret: Vec<JoinToken>,
    of_retired: Vec<JoinToken>,
}

impl StandingTokens {
    /// Reads the file now and the Secret with the first poll.
    pub(super) fn open(settings: &Settings) -> Result<Self, ClusterAuthorityError> {
        let manager = &settings.manager;
        let secret = manager.join_tokens_secret.as_ref();
        let api = || KubernetesApi::of(&settings.gossip);
        let retired = manager
            .retired_tokens_secret
            .as_ref()
            .map(|name| KubernetesSecret::new(api(), name));
        let standing = Self {
            retired: retired.zip(settings.kubernetes.mirror_daemon_set.clone()),
            file: manager.join_tokens_file.clone(),
            secret: secret.map(|name| KubernetesSecret::new(api(), name)),
            known: Mutex::default(),
            last_read: tokio::sync::Mutex::default(),
        };
        standing.read_file()?;
        Ok(standing)
    }

    /// Whether a file or Secret is configured.
    pub(super) fn is_set(&self) -> bool {
        self.file.is_some() || self.secret.is_some() || self.retired.is_some()
    }

    /// Finds a token by its number, and reads the sources again if it is unknown.
    pub(super) async fn token(&self, number: &str) -> Option<JoinToken> {
        if let Some(token) = self.find(number) {
            return Some(token);
        }
        if self.is_set() {
            // Errors are logged by `follow`.
            let _ = self.read_all(MIN_READ_PAUSE).await;
        }
        self.find(number)
    }

    fn find(&self, number: &str) -> Option<JoinToken> {
        let known = self.known();
        let mut tokens = known
            .of_file
            .iter()
            .chain(&known.of_secret)
            .chain(&known.of_retired);
        tokens.find(|token| token.number() == number).cloned()
    }

    /// Reads the sources, unless that was done within the last `pause`.
    async fn read_all(&self, pause: Duration) -> Result<(), ClusterAuthorityError> {
        let mut last_read = self.last_read.lock().await;
        if last_read.is_some_and(|last_read| last_read.elapsed() < pause) {
            return Ok(());
        }
        *last_read = Some(Instant::now());
        let of_file = self.read_file();
        if let Some(secret) = &self.secret {
            let read = read_secret(secret).await?;
            self.known().of_secret = read;
        }
        if let Some((secret, daemon_set)) = &self.retired {
            let read = tokens_in(secret, secret.until_rolled_out(daemon_set).await?)?;
            self.known().of_retired = read;
        }
        of_file
    }

    fn read_file(&self) -> Result<(), ClusterAuthorityError> {
        let Some(path) = &self.file else {
            return Ok(());
        };
        let read = JoinToken::read_list(path);
        let read = read.map_err(|source| ClusterAuthorityError::Tokens {
            path: path.clone(),
            source,
        })?;
        self.known().of_file = read;
        Ok(())
    }

    /// Polls the sources until the process drains.
    pub(super) async fn follow(&self, shutdown: &ProcessShutdown) {
        if !self.is_set() {
            return;
        }
        let mut ticks = interval(READ_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last_error = None;
        loop {
            tokio::select! {
                _ = ticks.tick() => {}
                () = shutdown.draining() => return,
            }
            let result = self.read_all(Duration::ZERO).await;
            let now = result.err().map(|error| with_causes(&error).to_string());
            if let Some(error) = now.as_ref().filter(|_| now != last_error) {
                tracing::error!(
                    error,
                    "join tokens cannot be read; the previous ones stay valid"
                );
            }
            last_error = now;
        }
    }

    fn known(&self) -> MutexGuard<'_, ReadTokens> {
        self.known.lock()
    }
}

/// Reads the tokens in the Secret, after creating those that are missing.
async fn read_secret(secret: &KubernetesSecret) -> Result<Vec<JoinToken>, KubernetesError> {
    let roles = ROLES.map(|role| role.to_string());
    let make = |key: &str| {
        let role = ROLES.into_iter().find(|role| role.to_string() == key);
        let token = JoinToken::generate(role.unwrap_or(Role::Mirror));
        let token = token.map_err(|_| secret.bad(key, "the system gives no randomness"))?;
        Ok(token.reveal())
    };
    let held = secret
        .with(&roles.each_ref().map(String::as_str), make)
        .await?;
    tokens_in(secret, held)
}

fn tokens_in(
    secret: &KubernetesSecret,
    held: BTreeMap<String, Secret>,
) -> Result<Vec<JoinToken>, KubernetesError> {
    let mut tokens = Vec::new();
    for (key, text) in held {
        let list = JoinToken::parse_list(text.reveal());
        tokens.extend(list.map_err(|error| secret.bad(key, error))?);
    }
    Ok(tokens)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::authority::settings;

    #[tokio::test(start_paused = true)]
    async fn a_changed_file_is_reloaded_while_the_manager_runs() {
        let tokens = tempfile::NamedTempFile::new().unwrap();
        let write = |text: &str| std::fs::write(tokens.path(), text).unwrap();
        let [old, new] = [(); 2].map(|()| JoinToken::generate(Role::Mirror).unwrap());
        write(&old.reveal());
        let file = format!("manager.join_tokens_file={}", tokens.path().display());
        let standing = StandingTokens::open(&settings(&[&file])).unwrap();
        let shutdown = ProcessShutdown::default();
        let is_known = async |token: &JoinToken| standing.token(token.number()).await.is_some();
        let changed = async {
            assert!(is_known(&old).await && !is_known(&new).await);
            write(&new.reveal());
            tokio::time::sleep(MIN_READ_PAUSE).await;
            assert!(
                is_known(&new).await,
                "a token that is not known is looked for at once"
            );
            write("");
            tokio::time::sleep(READ_INTERVAL * 2).await;
            assert!(!is_known(&old).await && !is_known(&new).await, "removed");
            write(&old.reveal());
            tokio::time::sleep(READ_INTERVAL * 2).await;
            write("hunter2");
            tokio::time::sleep(READ_INTERVAL * 2).await;
            assert!(is_known(&old).await, "a faulty file changes nothing");
        };
        tokio::select! {
            () = standing.follow(&shutdown) => unreachable!("it ends with the process"),
            () = changed => {}
        }
    }
}
