//! Parses notifications of pushes: Harbor's webhooks (its own format and CloudEvents), the
//! notifications of distribution, and GitHub's `package` events. Pure.
//!
//! Of a notification only the repository, tag and digest are used; the operator decides which
//! registry it belongs to. Pushes without a tag (the parts of a multi-platform image) and
//! signatures (tags such as `sha256-….sig`) are skipped, as no client pulls them.

use darner_api::triggers::RegistryKind;
use darner_proto::digest::Digest;
use darner_proto::invalid::Invalid;
use serde_json::Value;

use crate::sort;

/// Maximum number of pushes in one notification; further ones are ignored.
const MAX_PUSHES: usize = 256;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Push {
    /// The repository, without its registry.
    pub repository: String,
    /// The pushed digest, or the tag if the notification has no digest.
    pub reference: String,
}

/// Parses the pushes in a notification.
///
/// # Errors
/// It is not a notification of this kind.
pub fn parse_pushes(kind: RegistryKind, body: &[u8]) -> Result<Vec<Push>, Invalid> {
    let notification: Value = serde_json::from_slice(body)
        .map_err(|error| Invalid::new("body", format!("is not valid JSON: {error}")))?;
    let mut pushes = match kind {
        RegistryKind::Harbor => harbor(&notification),
        RegistryKind::Distribution => distribution(&notification),
        RegistryKind::Github => github(&notification),
    }?;
    sort::by(&mut pushes, Ord::cmp);
    pushes.dedup();
    Ok(pushes)
}

fn harbor(notification: &Value) -> Result<Vec<Push>, Invalid> {
    let kind = text(notification, "/type");
    let data = match kind {
        "PUSH_ARTIFACT" => &notification["event_data"],
        "harbor.artifact.pushed" => &notification["data"],
        "" => return Err(Invalid::new("body", "has no type")),
        _ => return Ok(Vec::new()),
    };
    let repository = text(data, "/repository/repo_full_name");
    let resources = list(data, "/resources")?;
    let pushes = resources.iter().take(MAX_PUSHES);
    let pushes = pushes.filter_map(|one| push(repository, text(one, "/tag"), text(one, "/digest")));
    Ok(pushes.collect())
}

fn distribution(notification: &Value) -> Result<Vec<Push>, Invalid> {
    let events = list(notification, "/events")?.iter().take(MAX_PUSHES);
    let pushes = events.filter(|event| text(event, "/action") == "push");
    let pushes = pushes.filter_map(|event| {
        push(
            text(event, "/target/repository"),
            text(event, "/target/tag"),
            text(event, "/target/digest"),
        )
    });
    Ok(pushes.collect())
}

fn github(notification: &Value) -> Result<Vec<Push>, Invalid> {
    let package = ["package", "registry_package"]
        .into_iter()
        .map(|name| &notification[name])
        .find(|package| package.is_object());
    let Some(package) = package else {
        // GitHub's "ping" event, which tests the connection.
        return if notification["zen"].is_string() {
            Ok(Vec::new())
        } else {
            Err(Invalid::new("body", "has no package"))
        };
    };
    let published = ["published", "updated"].contains(&text(notification, "/action"));
    let kind = text(package, "/package_type");
    if !published || !kind.eq_ignore_ascii_case("container") {
        return Ok(Vec::new());
    }
    let repository = format!("{}/{}", text(package, "/namespace"), text(package, "/name"));
    let metadata = "/package_version/container_metadata";
    let tag = text(package, &format!("{metadata}/tag/name"));
    let digest = text(package, &format!("{metadata}/tag/digest"));
    // Image names are in lower case, whatever the account is called.
    Ok(push(&repository.to_lowercase(), tag, digest)
        .into_iter()
        .collect())
}

/// The push of an image's tag; `None` for anything else.
fn push(repository: &str, tag: &str, digest: &str) -> Option<Push> {
    let is_image = !tag.is_empty() && !tag.starts_with("sha256-") && !tag.starts_with("sha256:");
    if !is_image || repository.is_empty() {
        return None;
    }
    let reference = match digest.parse::<Digest>() {
        Ok(digest) => format!("@{digest}"),
        Err(_) => format!(":{tag}"),
    };
    Some(Push {
        repository: repository.to_owned(),
        reference,
    })
}

fn text<'a>(value: &'a Value, pointer: &str) -> &'a str {
    let found = value.pointer(pointer).and_then(Value::as_str);
    found.unwrap_or_default()
}

fn list<'a>(value: &'a Value, pointer: &str) -> Result<&'a [Value], Invalid> {
    let found = value.pointer(pointer).and_then(Value::as_array);
    found
        .map(Vec::as_slice)
        .ok_or_else(|| Invalid::new("body", format!("has no list {pointer}")))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn digest(byte: u8) -> String {
        Digest::sha256(&[byte]).to_string()
    }

    fn parsed_pushes(kind: RegistryKind, body: &Value) -> Vec<(String, String)> {
        let pushes = parse_pushes(kind, body.to_string().as_bytes()).unwrap();
        let named = pushes.into_iter();
        named
            .map(|push| (push.repository, push.reference))
            .collect()
    }

    #[test]
    fn both_harbor_formats_are_parsed() {
        let data = json!({
            "resources": [
                { "digest": digest(1), "tag": "v1", "resource_url": "evil.test/team/app:v1" },
                { "digest": digest(2), "tag": "sha256-ab.sig", "resource_url": "" },
                { "digest": digest(3), "tag": "" },
            ],
            "repository": { "name": "app", "namespace": "team", "repo_full_name": "team/app" }
        });
        let expected = [("team/app".to_owned(), format!("@{}", digest(1)))];
        let own =
            json!({ "type": "PUSH_ARTIFACT", "occur_at": 1, "operator": "a", "event_data": data });
        assert_eq!(parsed_pushes(RegistryKind::Harbor, &own), expected);
        let cloud = json!({ "specversion": "1.0", "type": "harbor.artifact.pushed", "data": data });
        assert_eq!(parsed_pushes(RegistryKind::Harbor, &cloud), expected);
        let pulled = json!({ "type": "PULL_ARTIFACT", "event_data": data });
        assert_eq!(parsed_pushes(RegistryKind::Harbor, &pulled), []);
    }

    #[test]
    fn distribution_notifications_are_parsed() {
        let event = |action: &str, tag: Option<&str>, byte| {
            json!({ "id": "x", "action": action, "target": {
                "repository": "library/debian", "digest": digest(byte), "tag": tag } })
        };
        let envelope = json!({ "events": [
            event("push", None, 1), event("push", Some("12"), 2), event("pull", Some("12"), 3),
            event("push", Some("12"), 2),
        ]});
        let expected = [("library/debian".to_owned(), format!("@{}", digest(2)))];
        assert_eq!(
            parsed_pushes(RegistryKind::Distribution, &envelope),
            expected
        );
    }

    #[test]
    fn github_package_events_are_parsed() {
        let package = json!({
            "name": "App", "namespace": "Octo", "package_type": "CONTAINER",
            "package_version": { "version": digest(9),
                "container_metadata": { "tag": { "name": "v2", "digest": digest(1) } } },
        });
        let expected = [("octo/app".to_owned(), format!("@{}", digest(1)))];
        for name in ["package", "registry_package"] {
            let event = json!({ "action": "published", name: package });
            assert_eq!(parsed_pushes(RegistryKind::Github, &event), expected);
        }
        let other =
            json!({ "action": "published", "package": { "package_type": "npm", "name": "a" } });
        assert_eq!(parsed_pushes(RegistryKind::Github, &other), []);
        assert_eq!(
            parsed_pushes(RegistryKind::Github, &json!({ "zen": "Keep it simple" })),
            []
        );
    }

    #[test]
    fn the_tag_is_used_if_the_digest_is_missing() {
        let body = json!({ "type": "PUSH_ARTIFACT", "event_data": {
            "resources": [{ "tag": "v1" }], "repository": { "repo_full_name": "a" } } });
        assert_eq!(
            parsed_pushes(RegistryKind::Harbor, &body),
            [("a".to_owned(), ":v1".to_owned())]
        );
    }

    fn any_json() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![
            Just(Value::Null),
            any::<i64>().prop_map(Value::from),
            "[a-z:@/-]{0,12}".prop_map(Value::from),
            Just(json!("PUSH_ARTIFACT")),
            Just(json!("push")),
        ];
        let keys = prop::sample::select(vec![
            "type",
            "event_data",
            "resources",
            "repository",
            "repo_full_name",
            "tag",
            "events",
            "action",
            "target",
            "package",
            "package_version",
            "container_metadata",
            "name",
        ]);
        leaf.prop_recursive(5, 64, 4, move |inner| {
            prop_oneof![
                prop::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
                prop::collection::vec((keys.clone(), inner), 0..4).prop_map(|pairs| {
                    Value::Object(pairs.into_iter().map(|(k, v)| (k.to_owned(), v)).collect())
                }),
            ]
        })
    }

    proptest! {
        /// Any input gives a result, and no push without a repository and a reference.
        #[test]
        fn arbitrary_input_is_refused_or_yields_valid_pushes(body in any_json(), bytes: Vec<u8>) {
            for kind in [RegistryKind::Harbor, RegistryKind::Distribution, RegistryKind::Github] {
                let _ = parse_pushes(kind, &bytes);
                for push in parse_pushes(kind, body.to_string().as_bytes()).unwrap_or_default() {
                    prop_assert!(!push.repository.is_empty() && push.reference.len() > 1);
                }
            }
        }
    }
}
