//! The registries that have a directory of their own only because they fail. Pure.
//!
//! The mirror lists a registry while it has held tags to give for it. The sidecar runs as root and
//! the mirror does not, so the list is untrusted: only valid names count, and their number is
//! bounded.

use std::collections::BTreeMap;
use std::time::Duration;

use darner_proto::name::RegistryName;
use tokio::time::Instant;

pub const MAX_FAILING_REGISTRIES: usize = 256;
/// A registry that has just returned often fails again, and without its directory a pull would then
/// need a second attempt.
const LINGERING_TIME: Duration = Duration::from_mins(5);

/// Each with the time at which the mirror last listed it.
#[derive(Debug, Default)]
pub struct FailingRegistries(BTreeMap<RegistryName, Instant>);

impl FailingRegistries {
    /// Takes the mirror's list, or `None` if it has not answered. Returns whether [`Self::names`]
    /// has changed.
    pub fn update(&mut self, listed: Option<&[String]>, now: Instant) -> bool {
        let Some(listed) = listed else {
            // The outage may go on, and a mirror that restarts has forgotten it.
            self.0.values_mut().for_each(|at| *at = now);
            return false;
        };
        let before = self.names();
        let names = listed
            .iter()
            .filter_map(|name| name.parse::<RegistryName>().ok());
        self.0
            .extend(names.take(MAX_FAILING_REGISTRIES).map(|name| (name, now)));
        let mut newest_first = Vec::from_iter(std::mem::take(&mut self.0));
        newest_first.retain(|(_, at)| now < *at + LINGERING_TIME);
        newest_first.sort_by_key(|(_, at)| std::cmp::Reverse(*at));
        newest_first.truncate(MAX_FAILING_REGISTRIES);
        self.0.extend(newest_first);
        self.names() != before
    }

    pub fn names(&self) -> Vec<RegistryName> {
        self.0.keys().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(names: &[&str]) -> Vec<String> {
        names.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn a_registry_stays_for_five_minutes_in_which_the_mirror_answers_without_it() {
        let (mut failing, start) = (FailingRegistries::default(), Instant::now());
        for (second, listed, expected) in [
            (0, Some(&[][..]), &[][..]),
            (10, Some(&["a.test"]), &["a.test"]),
            (100, Some(&["a.test", "b.test"]), &["a.test", "b.test"]),
            (200, Some(&["b.test"]), &["a.test", "b.test"]),
            (399, Some(&[]), &["a.test", "b.test"]),
            (400, Some(&[]), &["b.test"]),
            (9000, None, &["b.test"]),
            (9299, Some(&[]), &["b.test"]),
            (9300, Some(&[]), &[]),
        ] {
            let before = failing.names();
            let now = start + Duration::from_secs(second);
            let has_changed = failing.update(listed.map(texts).as_deref(), now);
            let names = failing.names();
            assert_eq!(
                Vec::from_iter(names.iter().map(RegistryName::as_str)),
                expected,
                "{second}"
            );
            assert_eq!(has_changed, names != before, "{second}");
        }
    }

    #[test]
    fn only_names_of_registries_count() {
        let mut failing = FailingRegistries::default();
        let invalid = texts(&[
            "",
            ".",
            "..",
            "../a",
            "/etc",
            "_default",
            "*",
            "a\"]\n[host",
            "https://a.test",
        ]);
        assert!(!failing.update(Some(&invalid), Instant::now()));
        let mixed = [invalid, texts(&["a.test:5000"])].concat();
        failing.update(Some(&mixed), Instant::now());
        assert_eq!(
            failing.names(),
            ["a.test:5000".parse::<RegistryName>().unwrap()]
        );
    }

    #[test]
    fn beyond_the_limit_the_longest_unlisted_registries_give_way() {
        let (mut failing, start) = (FailingRegistries::default(), Instant::now());
        let many = Vec::from_iter((0..1000).map(|it| format!("r{it}.test")));
        failing.update(Some(&many), start);
        assert_eq!(failing.names().len(), MAX_FAILING_REGISTRIES);
        failing.update(Some(&texts(&["z.test"])), start + Duration::from_secs(1));
        assert_eq!(failing.names().len(), MAX_FAILING_REGISTRIES);
        assert!(failing.names().contains(&"z.test".parse().unwrap()));
    }
}
