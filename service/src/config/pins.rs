//! `[[pin]]`: images and models that nodes should always have. The manager checks the values, as it does for its API.

use super::fault::SettingOrigin;
use super::parse;
use super::read::{Section, SettingsReader};
use super::upstreams::list;
use super::value::SettingItem;
use crate::settings::PinSettings;

pub(super) fn read(item: Option<SettingItem>, reader: &SettingsReader) -> Vec<PinSettings> {
    // Makes its keys known, for suggestions.
    pin(Section::absent("pin", reader), reader);
    let given = item.into_iter().flat_map(|item| list("pin", item, reader));
    given
        .filter_map(|item| pin(reader.section("pin", item)?, reader))
        .collect()
}

fn pin(mut section: Section<'_>, reader: &SettingsReader) -> Option<PinSettings> {
    let name = section.read("name", text);
    let images = section.read("images", texts);
    let to = section.read("to", text);
    let platform = section.read("platform", text);
    let unpack = section.read("unpack", parse::boolean);
    let namespace = section.read("namespace", text);
    let pull_secrets = section.read("pull_secrets", texts);
    let service_account = section.read("service_account", text);
    let check_every = section.read_typed("check_every", parse::nonzero_duration);
    for (setting, is_read) in [
        ("pin.name", name.is_some()),
        ("pin.images", images.is_some()),
    ] {
        if !is_read && !reader.is_bad(setting) && section.origin != SettingOrigin::Default {
            reader.fault(&section.origin, setting, "is missing".to_owned());
        }
    }
    section.close();
    Some(PinSettings {
        name: name?,
        images: images?,
        to: to.unwrap_or_else(|| "nodes".to_owned()),
        platform,
        unpack: unpack.unwrap_or(false),
        namespace,
        pull_secrets: pull_secrets.unwrap_or_default(),
        service_account,
        check_every: check_every.unwrap_or(PinSettings::CHECK_EVERY),
    })
}

fn text(item: &SettingItem) -> Result<String, String> {
    parse::text(item).map(str::to_owned)
}

fn texts(item: &SettingItem) -> Result<Vec<String>, String> {
    Ok(parse::words(item)?.into_iter().map(str::to_owned).collect())
}
