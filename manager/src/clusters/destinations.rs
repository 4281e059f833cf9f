//! Where the rules send clients' credentials, so that the audit log can name each change. In the
//! line with the whole document, a new host is easily missed. Pure.

use darner_api::clusters::NodeRules;
use darner_proto::pattern::RegistryPattern;
use darner_service_settings::config::known_url;

use crate::sort;

/// An action and a sentence for each registry whose credentials go elsewhere with the rules
/// `after`.
pub(super) fn changes(before: &NodeRules, after: &NodeRules) -> Vec<(&'static str, String)> {
    let rules = before.upstreams.iter().chain(&after.upstreams);
    let names = sort::distinct(rules.map(|rule| rule.registry.as_str()));
    let changes = names.into_iter().filter_map(|name| {
        let (from, to) = (destination(before, name), destination(after, name));
        (from != to)
            .then(|| format!("clients' credentials for {name} go to {to}, instead of {from}"))
    });
    changes.map(|it| ("cluster.credentials", it)).collect()
}

/// The URL of a registry or pattern, and its token service.
fn destination(rules: &NodeRules, name: &str) -> String {
    let rule = rules.upstreams.iter().find(|rule| rule.registry == name);
    let given = |url: &Option<String>| {
        let url = url.as_deref()?.trim_end_matches('/');
        (!url.is_empty()).then(|| url.to_owned())
    };
    let built_in = || {
        let name: RegistryPattern = name.parse().ok()?;
        name.single_registry().and(known_url(&name))
    };
    let url = rule.and_then(|rule| given(&rule.url)).or_else(built_in);
    let url = url.unwrap_or_else(|| format!("https://{name}"));
    match rule.and_then(|rule| given(&rule.token_service)) {
        Some(service) => format!("{url} and {service}"),
        None => url,
    }
}
