//! Combines `--profile`, the environment and the two files of AWS, in the order of the AWS CLI.
//! Pure.
//!
//! A profile may have keys, `credential_process`, `web_identity_token_file`, `region` and
//! `endpoint_url`. Single sign-on and other roles need version 2 of the AWS CLI.

use std::collections::BTreeMap;

use darner_service_settings::cloud::CloudVariables;

use super::super::storage::StorageVariables;
use super::keys::AwsKeySource;

const KEYS: [&str; 3] = [
    "aws_access_key_id",
    "aws_secret_access_key",
    "aws_session_token",
];
const WEB_IDENTITY: [&str; 3] = [
    "aws_web_identity_token_file",
    "aws_role_arn",
    "aws_role_session_name",
];
/// The entries of profiles that only the AWS CLI resolves.
const FOR_CLI: [&str; 4] = ["role_arn", "sso_session", "sso_start_url", "login_session"];

type AwsEntries = BTreeMap<String, String>;

pub(super) struct AwsSettings {
    /// The library's options. Each is named like its variable, in lower case.
    pub(super) options: AwsEntries,
    pub(super) keys: AwsKeySource,
}

impl AwsSettings {
    /// `config` and `credentials` are the texts of the files.
    pub(super) fn of(
        flag: Option<&str>,
        variables: &StorageVariables,
        config: &str,
        credentials: &str,
    ) -> Result<Self, String> {
        let options = variables
            .iter()
            .filter(|(name, _)| name.starts_with("AWS_"));
        let options = options.map(|(name, value)| (name.to_ascii_lowercase(), value.clone()));
        let mut options: AwsEntries = options.collect();
        let variable = |name: &str| variables.get(name).map(String::as_str);
        let name = flag
            .or(variable("AWS_PROFILE"))
            .or(variable("AWS_DEFAULT_PROFILE"))
            .unwrap_or("default");
        let sections = [
            section(config, "default").filter(|_| name == "default"),
            section(config, &format!("profile {name}")),
            section(credentials, name),
        ];
        let has_keys = options.contains_key(KEYS[0]);
        if name != "default" && !has_keys && sections.iter().all(Option::is_none) {
            return Err(format!(
                "the profile {name} is neither in ~/.aws/config nor in ~/.aws/credentials; see --profile and AWS_PROFILE"
            ));
        }
        let profile: AwsEntries = sections.into_iter().flatten().flatten().collect();
        let program = (flag.is_some() || !has_keys)
            .then(|| use_keys_of(&mut options, name, &profile))
            .flatten();
        add_defaults(&mut options, &profile, config);
        let keys = program.unwrap_or_else(|| {
            let all = options.iter();
            let all = all.map(|(name, value)| (name.to_ascii_uppercase().into(), value.into()));
            AwsKeySource::Environment(CloudVariables::of(&Vec::from_iter(all)))
        });
        Ok(Self { options, keys })
    }
}

/// Puts the profile's keys or role into `options`, or returns the program that has its keys.
fn use_keys_of(options: &mut AwsEntries, name: &str, profile: &AwsEntries) -> Option<AwsKeySource> {
    let entry = |name: &str| {
        profile
            .get(name)
            .or_else(|| profile.get(name.strip_prefix("aws_")?))
    };
    let names = if entry(WEB_IDENTITY[0]).is_some() {
        WEB_IDENTITY
    } else if FOR_CLI.iter().any(|name| profile.contains_key(*name)) {
        return Some(AwsKeySource::Cli(name.to_owned()));
    } else if entry(KEYS[0]).is_some() {
        KEYS
    } else {
        return entry("credential_process")
            .cloned()
            .map(AwsKeySource::Process);
    };
    options.retain(|name, _| !KEYS.contains(&name.as_str()));
    let entries = names.map(|name| Some((name.to_owned(), entry(name)?.clone())));
    options.extend(entries.into_iter().flatten());
    None
}

/// Takes from the profile what the environment does not say.
fn add_defaults(options: &mut AwsEntries, profile: &AwsEntries, config: &str) {
    let services = profile
        .get("services")
        .and_then(|name| section(config, &format!("services {name}")));
    let endpoint = services.as_ref().and_then(|all| all.get("s3.endpoint_url"));
    let endpoint = endpoint.or(profile.get("endpoint_url"));
    // The library's own name for the address of the metadata service.
    let instance = options.get("aws_metadata_endpoint").cloned();
    // `aws_region` and `aws_endpoint_url` take precedence over the first two.
    let defaults = [
        ("aws_default_region", profile.get("region")),
        ("aws_endpoint", endpoint),
        ("aws_ec2_metadata_service_endpoint", instance.as_ref()),
    ];
    let others = profile
        .iter()
        .map(|(name, value)| (name.as_str(), Some(value)));
    let others = others.filter(|(name, _)| name.starts_with("aws_") && !KEYS.contains(name));
    for (name, value) in others.chain(defaults) {
        if let Some(value) = value.filter(|_| !options.contains_key(name)) {
            options.insert(name.to_owned(), value.clone());
        }
    }
}

/// The entries of a section; `None` if there is no such section. Nested entries are named like
/// `s3.endpoint_url`.
fn section(text: &str, name: &str) -> Option<AwsEntries> {
    let title = |line: &str| {
        let (title, _) = line.trim_start().strip_prefix('[')?.split_once(']')?;
        Some(
            title
                .split_whitespace()
                .collect::<Vec<_>>()
                .join(" ")
                .replace('"', ""),
        )
    };
    let mut lines = text
        .lines()
        .filter(|line| !line.trim_start().starts_with(['#', ';']));
    lines.find(|line| title(line).is_some_and(|title| title == name))?;
    let mut entries = AwsEntries::new();
    let mut parent: Option<(String, usize)> = None;
    for (name, value) in lines
        .take_while(|line| title(line).is_none())
        .filter_map(|line| line.split_once('='))
    {
        let indent = name.len() - name.trim_start().len();
        let (name, value) = (name.trim().to_ascii_lowercase(), value.trim().to_owned());
        parent = parent.filter(|(_, above)| indent > *above);
        match &parent {
            Some((parent, _)) => drop(entries.insert(format!("{parent}.{name}"), value)),
            None if value.is_empty() => parent = Some((name, indent)),
            None => drop(entries.insert(name, value)),
        }
    }
    Some(entries)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIG: &str = "[default]\nregion = home\n\
        [profile  work] # note\r\ns3 =\n  region = nested\nregion=away\nservices = own\n; region = old\n\
        [services own]\nsts =\n  endpoint_url = other\ns3 =\n  endpoint_url = http://own\n\
        [profile tool]\ncredential_process = keys --for=me\n\
        [profile role]\nrole_arn = r\nsource_profile = work\n\
        [profile pod]\nrole_arn = r\nweb_identity_token_file = /token\n";
    const CREDENTIALS: &str =
        "[default]\naws_access_key_id = D\naws_session_token = T\n[work]\nAWS_ACCESS_KEY_ID=W=\n";

    fn settings(
        flag: Option<&str>,
        variables: &str,
        credentials: &str,
    ) -> Result<AwsSettings, String> {
        let variables = variables.split(' ').filter_map(|pair| pair.split_once('='));
        let variables = variables.map(|(name, value)| (format!("AWS_{name}"), value.to_owned()));
        AwsSettings::of(flag, &variables.collect(), CONFIG, credentials)
    }

    #[test]
    fn the_flag_outranks_the_environment_and_that_the_files() {
        for (flag, variables, expected) in [
            (None, "", "D home T"),
            (None, "ACCESS_KEY_ID=E DEFAULT_REGION=here", "E here"),
            (None, "PROFILE=work", "W= away http://own work"),
            (
                None,
                "PROFILE=work ACCESS_KEY_ID=E",
                "E away http://own work",
            ),
            (
                Some("work"),
                "ACCESS_KEY_ID=E SESSION_TOKEN=S",
                "W= away http://own",
            ),
            (Some("pod"), "", "r /token"),
        ] {
            let options = settings(flag, variables, CREDENTIALS).unwrap().options;
            assert_eq!(
                options.into_values().collect::<Vec<_>>().join(" "),
                expected
            );
        }
    }

    #[test]
    fn other_sources_of_keys_are_never_replaced_by_the_role_of_the_machine() {
        let keys = |variables| settings(None, variables, "").map(|settings| settings.keys);
        assert_eq!(
            keys("PROFILE=tool"),
            Ok(AwsKeySource::Process("keys --for=me".to_owned()))
        );
        assert_eq!(
            keys("PROFILE=role"),
            Ok(AwsKeySource::Cli("role".to_owned()))
        );
        let Ok(AwsKeySource::Environment(pod)) = keys("PROFILE=pod") else {
            panic!("the profile has a program");
        };
        assert_eq!(pod.get("AWS_WEB_IDENTITY_TOKEN_FILE"), Some("/token"));
        assert!(keys("PROFILE=typo").unwrap_err().contains("typo"));
    }

    #[test]
    fn mutated_files_give_only_their_own_values() {
        darner_mutate::each_text("aws-profiles", &[CONFIG], |text| {
            let entries = section(text, "profile work").unwrap_or_default();
            assert!(entries.values().all(|value| text.contains(value)));
        });
    }
}
