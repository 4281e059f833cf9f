//! The settings that a cluster can give a registry. Each is declared once: as a field of the API,
//! as a flag of `darner cluster registry`, and as a field of the console's form.

use std::time::Duration;

use serde::{Deserialize, Serialize};

#[derive(Debug)]
pub struct RegistrySetting {
    field: &'static str,
    pub flag: &'static str,
    /// Its name in the form.
    pub label: &'static str,
    /// For both the flag and the form.
    pub help: &'static str,
    pub value: fn(&mut RegistryRule) -> SettingValue<'_>,
}

/// A setting's field in a rule.
#[derive(Debug)]
pub enum SettingValue<'a> {
    Url(&'a mut Option<String>),
    Urls(&'a mut Vec<String>),
    /// In PEM. A flag names their file.
    Certificates(&'a mut Option<String>),
    Seconds(&'a mut Option<u32>),
    Count(&'a mut Option<u32>),
    /// Its password is given beside the rule.
    User(&'a mut Option<String>),
    Switch(&'a mut bool),
}

impl RegistrySetting {
    /// Its key in a form, which the API accepts too.
    pub fn key(&self) -> &'static str {
        self.field.trim_end_matches("_seconds")
    }

    /// The manager refuses times far below `u32::MAX`, and names its limit.
    pub fn seconds(time: Duration) -> u32 {
        time.as_secs().try_into().unwrap_or(u32::MAX)
    }
}

macro_rules! registry_settings {
    ($($(#[$attribute:meta])* $field:ident: $type:ty = $kind:ident($flag:literal, $label:literal, $help:literal),)*) => {
        /// A registry.
        #[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(deny_unknown_fields)]
        #[cfg_attr(feature = "schema", derive(utoipa::ToSchema))]
        pub struct RegistryRule {
            /// The name that clients use, or a pattern such as `*.dkr.ecr.us-east-1.amazonaws.com`.
            #[serde(alias = "name")]
            pub registry: String,
            $(#[serde(default, skip_serializing_if = "is_default")] $(#[$attribute])* pub $field: $type,)*
        }

        pub const REGISTRY_SETTINGS: &[RegistrySetting] = &[$(RegistrySetting {
            field: stringify!($field),
            flag: $flag,
            label: $label,
            help: $help,
            value: |rule| SettingValue::$kind(&mut rule.$field),
        }),*];
    };
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

// The aliases are the keys of `[[upstream]]` in a node's config file.
registry_settings! {
    /// `https://host[:port][/prefix]` or `http://`. Optional for well-known registries. A pattern
    /// has neither URL nor mirrors.
    url: Option<String> = Url("url", "URL", "Its address, https://host[:port][/prefix]; well-known registries need none"),
    /// Registries with the same content, tried in this order before `url`.
    #[cfg_attr(feature = "schema", schema(max_items = 4))]
    mirrors: Vec<String> = Urls("mirror", "Mirrors, one per line", "Registries with the same content, which are asked first, in this order"),
    /// The address of its token service, if not at its own host; credentials are sent there too.
    token_service: Option<String> = Url("token-service", "Token service", "Address of its token service, if that is on another host"),
    /// CA certificates to trust in place of the system's, PEM.
    ca: Option<String> = Certificates("ca", "CA certificates", "CA certificates to trust instead of the system's (PEM)"),
    /// For how many seconds a resolved tag is fresh; 0 asks the registry every time. Default 0.
    #[cfg_attr(feature = "schema", schema(maximum = 86400))]
    #[serde(alias = "tag_ttl", deserialize_with = "darner_service_settings::values::json::seconds")]
    tag_ttl_seconds: Option<u32> = Seconds("tag-ttl", "Tags stay fresh for", "How long a resolved tag is cached, such as 60s; 0s asks every time"),
    /// For how many seconds a stale tag is still served while the registry is unreachable. Default: no limit for held
    /// images, and a day for models.
    #[cfg_attr(feature = "schema", schema(maximum = 31622400))]
    #[serde(alias = "tag_stale", deserialize_with = "darner_service_settings::values::json::seconds")]
    tag_stale_seconds: Option<u32> = Seconds("tag-stale", "Serve stale tags for", "How long a tag is served while the registry cannot be reached, such as 24h"),
    /// For how many seconds content that the registry has removed is still served from the nodes.
    /// Default 0: not at all.
    #[cfg_attr(feature = "schema", schema(maximum = 31622400))]
    #[serde(alias = "keep_removed", deserialize_with = "darner_service_settings::values::json::seconds")]
    keep_removed_seconds: Option<u32> = Seconds("keep-removed", "Serve removed content for", "How long nodes serve what they have after the registry has removed it, such as 30d"),
    /// Concurrent connections of one node. Default 64, for seeds 128.
    #[cfg_attr(feature = "schema", schema(minimum = 1, maximum = 1024))]
    max_connections: Option<u32> = Count("max-connections", "Connections", "Maximum number of connections of each node"),
    /// The user that seeds log in as; its password is given beside the document and is never shown.
    username: Option<String> = User("username", "User", "Account that seeds use"),
    /// Private content of this registry stays on the node that read it.
    keep_private_on_node: bool = Switch("keep-private-on-node", "Keep private content on its node", "Do not share its private content, so that every node reads it from the registry"),
}
