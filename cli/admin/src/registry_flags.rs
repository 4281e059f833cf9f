//! The flags of `darner cluster registry`, one for each of [`REGISTRY_SETTINGS`].

use std::path::PathBuf;

use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches, value_parser};
use darner_api::clusters::{REGISTRY_SETTINGS, RegistryRule, RegistrySetting, SettingValue};
use darner_cli_client::flags;

use super::client::ClientError;

#[derive(Debug)]
pub(super) struct RegistryFlags(ArgMatches);

impl RegistryFlags {
    /// A rule without the registry's name.
    pub(super) fn rule(&self) -> Result<RegistryRule, ClientError> {
        let read = |path: &PathBuf| {
            let read = darner_service::pem::read(path);
            read.map_err(|error| ClientError::Usage(format!("{} {error}", path.display())))
        };
        let (given, mut rule) = (&self.0, RegistryRule::default());
        for setting in REGISTRY_SETTINGS {
            let key = setting.key();
            match (setting.value)(&mut rule) {
                SettingValue::Url(text) | SettingValue::User(text) => {
                    *text = given.get_one(key).cloned()
                }
                SettingValue::Urls(urls) => {
                    urls.extend(given.get_many::<String>(key).into_iter().flatten().cloned())
                }
                SettingValue::Certificates(pem) => {
                    *pem = given.get_one(key).map(read).transpose()?
                }
                SettingValue::Seconds(seconds) => {
                    *seconds = given.get_one(key).copied().map(RegistrySetting::seconds)
                }
                SettingValue::Count(count) => *count = given.get_one(key).copied(),
                SettingValue::Switch(is_on) => *is_on = given.get_flag(key),
            }
        }
        Ok(rule)
    }
}

fn flag(setting: &RegistrySetting) -> Arg {
    let help = setting.help;
    let flag = Arg::new(setting.key()).long(setting.flag).help(help);
    match (setting.value)(&mut RegistryRule::default()) {
        SettingValue::Url(_) => flag.value_name("URL"),
        SettingValue::Urls(_) => flag.value_name("URL").action(ArgAction::Append).help(format!("{help}; repeat it for several")),
        SettingValue::Certificates(_) => flag.value_name("FILE").value_parser(value_parser!(PathBuf)),
        SettingValue::Seconds(_) => flag.value_name("TIME").value_parser(flags::seconds),
        SettingValue::Count(_) => flag.value_name("COUNT").value_parser(value_parser!(u32)),
        SettingValue::User(_) => flag.value_name("NAME").help(format!(
            "{help}; its password is read from standard input, and an empty line keeps the stored one"
        )),
        SettingValue::Switch(_) => flag.action(ArgAction::SetTrue),
    }
}

impl Args for RegistryFlags {
    fn augment_args(command: Command) -> Command {
        command.args(REGISTRY_SETTINGS.iter().map(flag))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for RegistryFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self(matches.clone()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.clone_from(matches);
        Ok(())
    }
}
