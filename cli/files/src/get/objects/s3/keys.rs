//! The user's keys of AWS: from a profile's program, or else from where a mirror finds its own.

use std::fmt;
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use darner_mirror_upstream::AwsKeys;
use darner_service::clock::system_time;
use darner_service_settings::cloud::CloudVariables;
use futures_util::future::BoxFuture;
use object_store::CredentialProvider;
use object_store::aws::AwsCredential;
use tokio::process::Command;
use tokio::sync::Mutex;

use super::super::storage::problem;

/// A program may wait for the user to type a code.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(300);

#[cfg_attr(test, derive(Debug, PartialEq))]
pub(super) enum AwsKeySource {
    /// The command line in a profile's `credential_process`.
    Process(String),
    /// The name of a profile with single sign-on or a role, which the AWS CLI resolves.
    Cli(String),
    /// Keys or a role in the environment, or else the machine's role.
    Environment(CloudVariables),
}

/// Gives the storage library the keys of a source.
pub(super) struct RenewedAwsKeys {
    source: AwsKeySource,
    /// With the time of their renewal.
    current: Mutex<Option<(Arc<AwsCredential>, SystemTime)>>,
}

impl AwsKeySource {
    async fn fetch(&self) -> Result<AwsKeys, String> {
        let (source, output) = match self {
            Self::Process(line) => (
                "the profile's credential_process".to_owned(),
                run("sh", &["-c", line]).await,
            ),
            Self::Cli(profile) => (
                format!(
                    "a profile with role_arn or single sign-on needs version 2 of the AWS CLI, and `aws configure export-credentials --profile {profile}`"
                ),
                run(
                    "aws",
                    &["configure", "export-credentials", "--profile", profile],
                )
                .await,
            ),
            Self::Environment(variables) => {
                return AwsKeys::of_user(variables).await.map_err(|why| {
                    format!("there are no keys; set AWS_PROFILE, or AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY ({why})")
                });
            }
        };
        let output = output.map_err(|why| format!("{source} failed: {why}"))?;
        // The parser's message could contain a key.
        serde_json::from_slice(&output)
            .map_err(|_| format!("{source} gave no AccessKeyId and SecretAccessKey in JSON"))
    }
}

async fn run(program: &str, arguments: &[&str]) -> Result<Vec<u8>, String> {
    let mut command = Command::new(program);
    command
        .args(arguments)
        .stdout(Stdio::piped())
        .kill_on_drop(true);
    let output = async { command.spawn()?.wait_with_output().await };
    match tokio::time::timeout(PROGRAM_TIMEOUT, output).await {
        Ok(Ok(output)) if output.status.success() => Ok(output.stdout),
        Ok(Ok(output)) => Err(output.status.to_string()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err("it timed out".to_owned()),
    }
}

impl RenewedAwsKeys {
    pub(super) fn new(source: AwsKeySource) -> Self {
        let current = Mutex::default();
        Self { source, current }
    }

    async fn get(&self) -> Result<Arc<AwsCredential>, String> {
        let mut current = self.current.lock().await;
        if let Some((keys, _)) = current.as_ref().filter(|(_, due)| system_time() < *due) {
            return Ok(keys.clone());
        }
        let keys = self.source.fetch().await?;
        let due = keys.renewal(system_time());
        let keys = Arc::new(keys.into_credential()?);
        *current = Some((keys.clone(), due));
        Ok(keys)
    }
}

impl CredentialProvider for RenewedAwsKeys {
    type Credential = AwsCredential;

    fn get_credential<'a, 'b>(&'a self) -> BoxFuture<'b, object_store::Result<Arc<AwsCredential>>>
    where
        'a: 'b,
        Self: 'b,
    {
        Box::pin(async { self.get().await.map_err(problem) })
    }
}

impl fmt::Debug for RenewedAwsKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RenewedAwsKeys")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process(line: &str) -> RenewedAwsKeys {
        RenewedAwsKeys::new(AwsKeySource::Process(line.to_owned()))
    }

    #[tokio::test]
    async fn keys_of_a_process_are_kept_until_their_renewal() {
        for (year, is_kept) in [(2999, true), (2000, false)] {
            let keys = process(&format!(
                r#"echo '{{"AccessKeyId":"'$$'","SecretAccessKey":"B","Expiration":"{year}-01-01T00:00:00Z"}}'"#
            ));
            let (first, second) = (keys.get().await.unwrap(), keys.get().await.unwrap());
            assert_eq!(first.key_id == second.key_id, is_kept);
        }
    }

    #[tokio::test]
    async fn an_error_names_the_process_and_not_its_output() {
        for line in ["exit 1", "echo '\"hidden\"'"] {
            let error = process(line).get().await.unwrap_err();
            assert!(error.contains("credential_process") && !error.contains("hidden"));
        }
    }
}
