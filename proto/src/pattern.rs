//! Patterns with `*` wildcards. In host names a `*` stands for whole labels.

use std::fmt;
use std::str::FromStr;

use crate::invalid::Invalid;
use crate::name::{DOCKER_HUB, DOCKER_HUB_ALIASES, RegistryName};

/// A pattern must end in at least this many labels: names below them belong to one organisation.
const MIN_LITERAL_LABELS: usize = 2;

/// Matches every registry.
const MATCH_ALL: &str = "*";

/// One registry, all that match a pattern such as `*.dkr.ecr.us-east-1.amazonaws.com`, or every
/// registry.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct RegistryPattern(String);

impl RegistryPattern {
    /// The pattern for every registry.
    pub fn all() -> Self {
        Self(MATCH_ALL.to_owned())
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The registry, unless this is a pattern for several.
    pub fn single_registry(&self) -> Option<RegistryName> {
        self.0.parse().ok()
    }

    /// Refuses another name of Docker Hub: nodes translate those before they look for a registry's
    /// settings.
    pub fn check_is_used(&self) -> Result<(), Invalid> {
        if DOCKER_HUB_ALIASES.contains(&self.as_str()) {
            let why = format!("{self} is another name of {DOCKER_HUB}: write {DOCKER_HUB}");
            return Err(Invalid::new("registry", why));
        }
        Ok(())
    }

    pub fn matches_all(&self) -> bool {
        self.0 == MATCH_ALL
    }

    pub fn covers(&self, name: &RegistryName) -> bool {
        is_host_like(&self.0, name.as_str())
    }

    /// The number of labels without wildcard: of several patterns that cover a name, the highest
    /// wins.
    pub fn specificity(&self) -> usize {
        self.0.split('.').filter(|label| *label != "*").count()
    }
}

impl From<RegistryName> for RegistryPattern {
    fn from(name: RegistryName) -> Self {
        Self(name.as_str().to_owned())
    }
}

impl fmt::Display for RegistryPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl FromStr for RegistryPattern {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        if text == MATCH_ALL {
            return Ok(Self(text.to_owned()));
        }
        let bad = |why: &str| Err(Invalid::new("registry name", why));
        let labels = || text.split('.');
        if labels().any(|label| label.len() > 1 && label.contains('*')) {
            return bad("has a * that stands for part of a label, not for a whole one");
        }
        let one: Vec<_> = labels().map(|label| label.replace('*', "a")).collect();
        let one = one.join(".").parse::<RegistryName>()?;
        if !text.contains('*') {
            return Ok(one.into());
        }
        let whole = labels().rev().take_while(|label| *label != "*");
        if whole.count() < MIN_LITERAL_LABELS {
            return bad(
                "covers hosts of many organisations: after the last * it needs at least two labels, as in \"*.example.com\"; \"*\" alone is for every registry",
            );
        }
        // Names of hosts never end in a number.
        if labels()
            .next_back()
            .is_some_and(|label| label.starts_with(|first: char| first.is_ascii_digit()))
        {
            return bad("covers IP addresses, which must be written in full");
        }
        Ok(Self(text.to_ascii_lowercase()))
    }
}

/// Whether `pattern` matches `host`. A `*` stands for one label; at the beginning for one or more.
/// Within a label it stands for a part of that label.
pub fn is_host_like(pattern: &str, host: &str) -> bool {
    let (wanted, labels): (Vec<_>, Vec<_>) =
        (pattern.split('.').collect(), host.split('.').collect());
    let Some(more) = labels.len().checked_sub(wanted.len()) else {
        return false;
    };
    let mut pairs = wanted.iter().zip(&labels[more..]);
    (more == 0 || wanted[0] == "*") && pairs.all(|(wanted, label)| is_like(wanted, label))
}

/// Whether `pattern` matches `text`. A `*` stands for any text.
pub fn is_like(pattern: &str, text: &str) -> bool {
    let mut parts = pattern.split('*');
    let first = parts.next().unwrap_or_default();
    let Some(mut rest) = text.strip_prefix(first) else {
        return false;
    };
    let mut parts: Vec<_> = parts.collect();
    let Some(last) = parts.pop() else {
        return rest.is_empty();
    };
    for part in parts {
        match rest.find(part) {
            Some(at) => rest = &rest[at + part.len()..],
            None => return false,
        }
    }
    rest.ends_with(last)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_pattern_covers_registries_below_a_domain() {
        let covers = |pattern: &str, name: &str| {
            let pattern: RegistryPattern = pattern.parse().expect(pattern);
            pattern.covers(&name.parse().unwrap())
        };
        for (pattern, covered, not) in [
            (
                "*.dkr.ecr.us-east-1.amazonaws.com",
                &[
                    "1.dkr.ecr.us-east-1.amazonaws.com",
                    "a.b.dkr.ecr.us-east-1.amazonaws.com",
                ][..],
                &[
                    "dkr.ecr.us-east-1.amazonaws.com",
                    "1.dkr.ecr.us-east-2.amazonaws.com",
                    "1.dkr.ecr.us-east-1.amazonaws.com.evil.test",
                    "1xdkr.ecr.us-east-1.amazonaws.com",
                    "1.dkr.ecr.us-east-1.amazonaws.com:22",
                ][..],
            ),
            (
                "*.dkr.ecr.*.amazonaws.com",
                &["1.dkr.ecr.eu-west-1.amazonaws.com"],
                &["1.dkr.ecr.evil.s3.amazonaws.com", "1.dkr.ecr.amazonaws.com"],
            ),
            (
                "*.r.test:5000",
                &["a.r.test:5000"],
                &["a.r.test", "r.test:5000"],
            ),
            ("r.test", &["r.test"], &["a.r.test", "r.test:443"]),
            ("*", &["r.test", "a.b.r.test:5000", "10.0.0.1:5000"], &[]),
        ] {
            assert!(
                covered.iter().all(|name| covers(pattern, name)),
                "{pattern}"
            );
            assert!(!not.iter().any(|name| covers(pattern, name)), "{pattern}");
        }
    }

    #[test]
    fn a_pattern_must_not_match_arbitrary_hosts() {
        for bad in [
            "*.*",
            "*.com",
            "*.com:443",
            "a.*",
            "*.a.*.com",
            "*a.r.test",
            "**.r.test",
            "*.0.0.1",
            "*.r.test:0",
            ".r.test",
            "*.r..test",
            "",
        ] {
            assert!(bad.parse::<RegistryPattern>().is_err(), "{bad}");
        }
        let specificity = |text: &str| text.parse::<RegistryPattern>().unwrap().specificity();
        assert!(specificity("*.b.r.test") > specificity("*.r.test"));
        assert!(specificity("a.b.r.test") > specificity("*.b.r.test"));
        assert!(specificity("*.r.test") > specificity("*"));
    }

    proptest! {
        #[test]
        fn stars_stand_for_anything(parts in prop::collection::vec("[a-c/]{0,4}", 1..5), fill in prop::collection::vec("[a-c/]{0,4}", 5)) {
            let pattern = parts.join("*");
            let mut text = parts[0].clone();
            for (part, fill) in parts[1..].iter().zip(&fill) {
                text.push_str(fill);
                text.push_str(part);
            }
            prop_assert!(is_like(&pattern, &text));
        }

        #[test]
        fn a_pattern_without_wildcards_matches_only_itself(pattern in "[a-c]{0,4}", text in "[a-c]{0,4}") {
            prop_assert_eq!(is_like(&pattern, &text), pattern == text);
        }
    }
}
