//! `policy.json` of containers/image, which says whether images of a registry must be signed.

use std::path::{Path, PathBuf};

use serde_json::{Map, Value};

use super::HostUser;
use crate::host::HostRoot;

/// After the user's own file, the first one that exists applies. Podman 6 and later read the
/// second.
const DIRECTORIES: [&str; 2] = ["/etc/containers", "/usr/share/containers"];
const CRIO_SETTINGS: &str = "/etc/crio/crio.conf";
/// The policy that CRI-O's packages name, and the default directory of the policies of namespaces.
const CRIO_POLICY: &str = "/etc/crio/policy.json";
const CRIO_POLICIES: &str = "/etc/crio/policies";

/// The signatures that images must have, in rising order of difficulty.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Signatures {
    None,
    /// Sigstore's, which a registry can hold beside the image.
    Sigstore,
    /// Kept on a server of their own, which is found by the address that the image came from.
    Elsewhere,
}

#[derive(Debug)]
pub(super) struct SignaturePolicy {
    pub(super) file: PathBuf,
    rules: Map<String, Value>,
}

impl SignaturePolicy {
    /// The policies that apply to any user. Programs pull nothing with an invalid one, so these are
    /// ignored.
    pub(super) fn read(host: &HostRoot, users: &[HostUser]) -> Vec<Self> {
        let mut files: Vec<_> = users.iter().filter_map(|user| file(host, user)).collect();
        files.extend(files_of_crio(host));
        files.sort();
        files.dedup();
        let policies = files.into_iter().map(|file| {
            let text = host.text(&file).unwrap_or_default();
            let parsed: Value = serde_json::from_str(&text).unwrap_or_default();
            let docker = parsed["transports"]["docker"].as_object();
            let mut rules = Map::from_iter([(String::new(), parsed["default"].clone())]);
            rules.extend(docker.cloned().unwrap_or_default());
            Self { file, rules }
        });
        policies.collect()
    }

    /// The most that any image of this registry must have.
    pub(super) fn signatures(&self, registry: &str) -> Signatures {
        let rules = self.rules.iter();
        let of_all = rules
            .clone()
            .filter(|(scope, _)| is_of_all(scope, registry));
        // A rule for the registry itself takes precedence over patterns.
        let of_all = of_all.max_by_key(|(scope, _)| (*scope == registry, scope.len()));
        let inside = rules.filter(|(scope, _)| {
            let rest = scope.strip_prefix(registry);
            rest.is_some_and(|rest| rest.starts_with('/'))
        });
        let rules = of_all.into_iter().chain(inside);
        let rules = rules.flat_map(|(_, rules)| rules.as_array().into_iter().flatten());
        let required = rules.map(|rule| match rule["type"].as_str() {
            None | Some("insecureAcceptAnything" | "reject") => Signatures::None,
            Some("sigstoreSigned") => Signatures::Sigstore,
            Some(_) => Signatures::Elsewhere,
        });
        required.max().unwrap_or(Signatures::None)
    }
}

/// CRI-O's own policies: those that any of its settings files name, and the usual ones.
fn files_of_crio(host: &HostRoot) -> Vec<PathBuf> {
    let inside = |directory: PathBuf| {
        host.list(&directory)
            .into_iter()
            .map(move |name| directory.join(name))
    };
    let settings = inside(format!("{CRIO_SETTINGS}.d").into()).chain([CRIO_SETTINGS.into()]);
    let settings: Vec<toml::Table> = settings
        .filter_map(|file| host.text(file)?.parse().ok())
        .collect();
    let named = |key: &'static str, usual: &str| {
        let values = settings
            .iter()
            .filter_map(move |file| file.get("crio")?.get("image")?.get(key)?.as_str());
        values
            .map(PathBuf::from)
            .filter(|path| path.is_absolute())
            .chain([PathBuf::from(usual)])
    };
    let of_namespaces = named("signature_policy_dir", CRIO_POLICIES).flat_map(inside);
    let of_namespaces =
        of_namespaces.filter(|file| file.extension().is_some_and(|it| it == "json"));
    named("signature_policy", CRIO_POLICY)
        .chain(of_namespaces)
        .collect()
}

fn file(host: &HostRoot, user: &HostUser) -> Option<PathBuf> {
    let directories = user
        .settings
        .as_deref()
        .into_iter()
        .chain(DIRECTORIES.map(Path::new));
    let mut files = directories.map(|directory| directory.join("policy.json"));
    files.find(|file| host.exists(file))
}

/// Whether a rule applies to all images of a registry.
fn is_of_all(scope: &str, registry: &str) -> bool {
    let host = registry.split(':').next().unwrap_or(registry);
    match scope.strip_prefix('*') {
        Some(domain) => host.ends_with(domain),
        None => scope.is_empty() || scope == registry,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn policy(rules: &Value) -> SignaturePolicy {
        SignaturePolicy {
            file: PathBuf::new(),
            rules: rules.as_object().unwrap().clone(),
        }
    }

    #[test]
    fn registries_with_signed_images_are_known() {
        let any = json!([{"type": "insecureAcceptAnything"}]);
        let signed = json!([{"type": "signedBy", "keyType": "GPGKeys", "keyPath": "/a"}]);
        let some = policy(&json!({
            "": any, "a.example": signed, "b.example/team": signed, "*.c.example": signed, "d.c.example": any
        }));
        let names = [
            "a.example",
            "b.example",
            "x.c.example:5000",
            "d.c.example",
            "e.example",
        ];
        assert_eq!(
            names.map(|name| some.signatures(name) != Signatures::None),
            [true, true, true, false, false]
        );
        let all = policy(&json!({"": signed, "a.example": any, "b.example": [{"type": "reject"}]}));
        let names = ["a.example", "b.example", "c.example"];
        assert_eq!(
            names.map(|name| all.signatures(name) != Signatures::None),
            [false, false, true]
        );
    }
}
