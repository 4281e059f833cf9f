//! Keys of AWS from the sources that the storage library lacks.

use std::process::Stdio;
use std::time::{Duration, SystemTime};

use darner_service::telemetry::with_causes;
use object_store::aws::AwsCredential;
use reqwest::header::AUTHORIZATION;
use serde::Deserialize;
use tokio::process::Command;

/// A program may wait for the user to type a code.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(300);
const SERVICE_TIMEOUT: Duration = Duration::from_secs(10);
/// Keys are renewed when half of their time has passed, because a signature ends with its keys. This is the time of
/// keys that state none.
const UNSTATED_LIFETIME: Duration = Duration::from_secs(30 * 60);

#[cfg_attr(test, derive(Debug, PartialEq))]
pub(super) enum AwsKeySource {
    /// The command line in a profile's `credential_process`.
    Process(String),
    /// The name of a profile with single sign-on or a role, which the AWS CLI resolves.
    Cli(String),
    /// A container's credential service, without a file for its token.
    Container { url: String, token: Option<String> },
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct IssuedAwsKeys {
    access_key_id: String,
    secret_access_key: String,
    #[serde(alias = "Token")]
    session_token: Option<String>,
    expiration: Option<String>,
}

impl AwsKeySource {
    pub(super) async fn fetch(&self) -> Result<IssuedAwsKeys, String> {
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
            Self::Container { url, token } => (
                "the service at AWS_CONTAINER_CREDENTIALS_FULL_URI".to_owned(),
                ask(url, token.as_deref())
                    .await
                    .map_err(|error| with_causes(&error.without_url())),
            ),
        };
        let output = output.map_err(|why| format!("{source} failed: {why}"))?;
        // The parser's message could contain a key.
        let keys = serde_json::from_slice(&output)
            .ok()
            .filter(IssuedAwsKeys::fit_headers);
        keys.ok_or_else(|| format!("{source} gave no AccessKeyId and SecretAccessKey in JSON"))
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

async fn ask(url: &str, token: Option<&str>) -> reqwest::Result<Vec<u8>> {
    let client = reqwest::Client::builder()
        .no_proxy()
        .timeout(SERVICE_TIMEOUT);
    let mut request = client.build()?.get(url);
    if let Some(token) = token {
        request = request.header(AUTHORIZATION, token);
    }
    let response = request.send().await?.error_for_status()?;
    Ok(response.bytes().await?.into())
}

impl IssuedAwsKeys {
    /// The library panics on text that does not fit into a header.
    fn fit_headers(&self) -> bool {
        let mut texts = self.session_token.iter().chain([&self.access_key_id]);
        texts.all(|text| !text.contains(char::is_control))
    }

    /// When to ask for new keys.
    pub(super) fn renewal(&self, now: SystemTime) -> SystemTime {
        let end = self
            .expiration
            .as_ref()
            .map(|end| end.replace("+00:00", "Z"));
        let end = end.and_then(|end| humantime::parse_rfc3339(&end).ok());
        let left = end.map_or(UNSTATED_LIFETIME, |end| {
            end.duration_since(now).unwrap_or_default()
        });
        now + left / 2
    }

    pub(super) fn into_credential(self) -> AwsCredential {
        AwsCredential {
            key_id: self.access_key_id,
            secret_key: self.secret_access_key,
            token: self.session_token,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn keys_of_a_process_are_renewed_before_they_expire() {
        let json = r#"{"Version":1,"AccessKeyId":"A","SecretAccessKey":"B","Expiration":"1970-01-01T02:00:00+00:00"}"#;
        let keys = AwsKeySource::Process(format!("echo '{json}'"))
            .fetch()
            .await
            .unwrap();
        let hour = |hours: u64| SystemTime::UNIX_EPOCH + Duration::from_secs(hours * 3600);
        assert_eq!(
            [0, 3].map(|now| keys.renewal(hour(now))),
            [hour(1), hour(3)]
        );
        for line in ["exit 1", "echo '\"hidden\"'"] {
            let error = AwsKeySource::Process(line.to_owned())
                .fetch()
                .await
                .err()
                .unwrap();
            assert!(error.contains("credential_process") && !error.contains("hidden"));
        }
    }
}
