//! `[oidc]`: login with OpenID Connect.

use darner_service::secret::Secret;
use url::Url;

use super::SettingKind::{List, Path, Text};
use super::declare::settings;
use super::parse;
use super::read::Section;
use super::value::SettingItem;

/// The most groups or scopes in one setting.
const MAX_NAMES: usize = 64;
/// The longest name, in bytes.
const MAX_NAME: usize = 256;

settings! {
    /// `[oidc]`
    struct OidcSettings {
        /// Must equal the tokens' `iss`. Default: required.
        issuer: String = value(Text, issuer).part(),
        /// The manager's client ID. Default: required.
        client_id: String = value(Text, name).part(),
        /// The client secret, if any.
        client_secret as client_secret_file: Option<Secret> = value(Path, parse::secret).optional(),
        /// Console URL, such as `https://darner.example`. Register its `/oidc/callback` with the
        /// provider. Default: required.
        public_url: String = value(Text, public_url).part(),
        /// Some providers need another scope for groups.
        scopes: Vec<String> = value(List, names).or(r#"["openid", "profile", "email"]"#),
        /// Claim with the account name.
        name_claim: String = value(Text, name).or("preferred_username"),
        /// Claim with the groups.
        groups_claim: String = value(Text, name).or("groups"),
        /// Groups of administrators.
        admin_groups: Vec<String> = value(List, names).or_empty(),
        /// Groups of operators.
        operator_groups: Vec<String> = value(List, names).or_empty(),
        /// Groups of viewers; `*` for all users.
        viewer_groups: Vec<String> = value(List, names).or_empty(),
    }
}

/// `None` if login with OpenID Connect is not set up.
pub(super) fn read(section: &Section<'_>) -> Option<OidcSettings> {
    let settings = OidcSettings::read(section);
    let reader = section.reader;
    let required = ["oidc.issuer", "oidc.client_id", "oidc.public_url"];
    if required.iter().any(|setting| reader.is_valid(setting)) {
        for setting in required.iter().filter(|setting| !reader.is_given(setting)) {
            let message = "must be set: issuer, client_id and public_url go together";
            reader.fault_of(setting, message.to_owned());
        }
    }
    settings
}

/// Kept as written, because it is compared with `iss` letter by letter.
fn issuer(item: &SettingItem) -> Result<String, String> {
    let text = parse::text(item)?;
    secure(text)?;
    Ok(text.to_owned())
}

/// The address of the console for browsers, without a path.
fn public_url(item: &SettingItem) -> Result<String, String> {
    let text = parse::text(item)?;
    let url = secure(text)?;
    match url.path() {
        "/" => Ok(text.trim_end_matches('/').to_owned()),
        _ => Err("has a path: only https://host is meant".to_owned()),
    }
}

/// Requires TLS, except to this host: these connections carry logins.
fn secure(text: &str) -> Result<Url, String> {
    let expected = "is not a URL such as \"https://id.example\"";
    let url = Url::parse(text).map_err(|_| expected.to_owned())?;
    let is_loopback = matches!(url.host_str(), Some("localhost" | "127.0.0.1" | "[::1]"));
    let plain = url.query().is_none() && url.fragment().is_none() && url.username().is_empty();
    match url.scheme() {
        "https" if plain && url.has_host() => Ok(url),
        "http" if plain && is_loopback => Ok(url),
        "http" => Err("is not https, and not on this host".to_owned()),
        _ => Err(expected.to_owned()),
    }
}

fn name(item: &SettingItem) -> Result<String, String> {
    named(parse::text(item)?)
}

fn named(text: &str) -> Result<String, String> {
    if !text.is_empty() && text.len() <= MAX_NAME && !text.chars().any(char::is_control) {
        Ok(text.to_owned())
    } else {
        Err(format!("{text:?} is not 1 to {MAX_NAME} letters"))
    }
}

fn names(item: &SettingItem) -> Result<Vec<String>, String> {
    let names: Result<Vec<_>, _> = parse::words(item)?.iter().map(|text| named(text)).collect();
    match names? {
        names if names.len() <= MAX_NAMES => Ok(names),
        _ => Err(format!("are more than {MAX_NAMES}")),
    }
}
