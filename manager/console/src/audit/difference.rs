//! What a line of the audit log has changed, in words. Pure.

use std::collections::{BTreeMap, HashSet};

use darner_api::clusters::ClusterSettings;
use darner_manager::database::audit::AuditLine;
use darner_manager::sort;
use darner_service_settings::values::show_rate;
use serde_json::{Value, json};

/// The values of a cluster's settings by their dotted names. A list has several.
type SettingValues = BTreeMap<String, Vec<String>>;

/// Lines of text for `line`, given the detail of its object's previous line.
pub(super) fn describe(line: &AuditLine, before: Option<&str>) -> Vec<String> {
    // A cluster starts with the default settings.
    if line.action.starts_with("cluster.")
        && let Some(changes) = cluster_changes(before.unwrap_or("{}"), &line.detail)
    {
        return changes;
    }
    match before.filter(|before| *before != line.detail) {
        Some(before) => vec![
            format!("before: {before}"),
            format!("after: {}", line.detail),
        ],
        None => vec![line.detail.clone()],
    }
}

/// `None` unless both texts are settings.
fn cluster_changes(before: &str, after: &str) -> Option<Vec<String>> {
    let (before, after) = (values_of(before)?, values_of(after)?);
    let names = sort::distinct(before.keys().chain(after.keys()));
    let changes = names.into_iter().filter_map(|name| {
        let [old, new] = [&before, &after].map(|it| it.get(name).map_or(&[][..], Vec::as_slice));
        (old != new).then(|| format!("{name}: {}", change(old, new)))
    });
    let mut changes: Vec<_> = changes.collect();
    if changes.is_empty() {
        changes.push("no setting differs; passwords are not logged".to_owned());
    }
    Some(changes)
}

fn change(old: &[String], new: &[String]) -> String {
    match (only_in(old, new).as_str(), only_in(new, old).as_str()) {
        ("", "") => format!("{} → {}", old.join(", "), new.join(", ")),
        ("", added) => format!("added {added}"),
        (removed, "") => format!("removed {removed}"),
        (removed, added) => format!("{removed} → {added}"),
    }
}

fn only_in(list: &[String], other: &[String]) -> String {
    let other: HashSet<_> = other.iter().collect();
    let own = list.iter().filter(|value| !other.contains(value));
    own.map(String::as_str).collect::<Vec<_>>().join(", ")
}

fn values_of(document: &str) -> Option<SettingValues> {
    let settings: ClusterSettings = serde_json::from_str(document).ok()?;
    let mut values = SettingValues::new();
    add_values("", &json!(settings), &mut values);
    Some(values)
}

fn add_values(name: &str, value: &Value, values: &mut SettingValues) {
    let text = match value {
        Value::Null => return,
        Value::Object(fields) => {
            for (key, value) in fields {
                add_values(
                    format!("{name}.{key}").trim_start_matches('.'),
                    value,
                    values,
                );
            }
            return;
        }
        Value::Array(items) => {
            for item in items {
                // Rules for registries are compared by name, wherever they are in the list.
                let mut item = item.clone();
                match item
                    .as_object_mut()
                    .and_then(|rule| rule.remove("registry"))
                {
                    Some(registry) => {
                        add_values(name, &registry, values);
                        add_values(&format!("{name}[{registry}]"), &item, values);
                    }
                    None => add_values(name, &item, values),
                }
            }
            return;
        }
        Value::String(text) if !text.is_empty() => text.clone(),
        other => match other.as_u64() {
            Some(rate) if name.starts_with("rules.limits.") => show_rate(rate),
            _ => other.to_string(),
        },
    };
    values.entry(name.to_owned()).or_default().push(text);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_differs_is_named() {
        let rule = |name, url| json!({ "registry": name, "url": url });
        let before = json!({ "rules": { "blocked": ["a", "b"], "upstreams": [rule("x", "1"), rule("y", "2")] } });
        let after = json!({ "position": 0, "rules": { "blocked": ["a", "c", "b"], "upstreams": [rule("y", "3")] } });
        assert_eq!(
            cluster_changes(&before.to_string(), &after.to_string()).unwrap(),
            [
                "rules.blocked: added c",
                "rules.upstreams: removed x",
                r#"rules.upstreams["x"].url: removed 1"#,
                r#"rules.upstreams["y"].url: 2 → 3"#,
            ]
        );
        assert_eq!(cluster_changes("{}", "{ no document"), None);
    }
}
