//! Decides whether a Kubernetes node's runtime uses its mirror. Pure.
//!
//! The runtime's settings give an early guess, where they can be read. What the node does overrules
//! that guess both ways: a request of the runtime ends a warning about all registries, and an image
//! that came without any request begins one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use darner_mirror_registry_api::RuntimeRequests;
use darner_proto::name::RegistryName;
use darner_setup::NodeBypass;

/// Registries that a message lists by name.
const MAX_NAMED: usize = 4;
/// A guess is reported once it has lasted so long, since files are replaced in several steps.
const SETTLING_TIME: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct NodeEvidence {
    /// What the settings say against the use of the mirror, and since when.
    guess: Option<(NodeBypass, SystemTime)>,
    /// Whether the settings have ever looked right for registries without a directory of their own.
    was_right: bool,
    /// For each registry with new images: the earliest time at which the last of their pulls can
    /// have begun.
    pub(super) pulls: BTreeMap<RegistryName, SystemTime>,
    /// Registries of the node's images that the mirror does not serve.
    pub(super) unserved: BTreeSet<RegistryName>,
    /// The warning if the pod lacks the directories of the node's runtime. No request of the
    /// runtime ends it.
    pub(super) unmounted: Option<String>,
    pub(super) advice: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum RuntimeVerdict {
    /// The node's startup taint waits for another verdict.
    Unchecked,
    Used,
    Bypassed(String),
}

/// What the node's behaviour has made of the guess.
enum GuessState<'a> {
    /// The settings say nothing against the use of the mirror.
    Absent,
    /// The runtime has asked the mirror since, and has pulled nothing without it.
    Refuted,
    /// Younger than [`SETTLING_TIME`].
    Settling,
    Settled(&'a NodeBypass),
}

impl NodeEvidence {
    pub(super) fn set_guess(&mut self, guess: Option<NodeBypass>, now: SystemTime) {
        self.was_right |= guess.as_ref().is_none_or(|it| it.is_partial);
        if self.guess.as_ref().map(|(known, _)| known) != guess.as_ref() {
            self.guess = guess.map(|guess| (guess, now));
        }
    }

    pub(super) fn runtime(&self, requests: &RuntimeRequests, now: SystemTime) -> RuntimeVerdict {
        if let Some(warning) = &self.unmounted {
            return RuntimeVerdict::Bypassed(warning.clone());
        }
        let is_silent_since = |time: SystemTime| requests.last() < Some(time);
        let missed: Vec<_> = self.missed(requests).collect();
        let has_bypassed = missed.iter().any(|(_, time)| is_silent_since(*time));
        let guess = match &self.guess {
            None => GuessState::Absent,
            Some((guess, _)) if guess.is_partial => GuessState::Absent,
            Some((_, since)) if !has_bypassed && !is_silent_since(*since) => GuessState::Refuted,
            Some((_, since)) if now < *since + SETTLING_TIME => GuessState::Settling,
            Some((guess, _)) => GuessState::Settled(guess),
        };
        match guess {
            GuessState::Settled(guess) => RuntimeVerdict::Bypassed(guess.to_string()),
            _ if has_bypassed => RuntimeVerdict::Bypassed(format!(
                "the node has pulled images of {} without asking the mirror. {}",
                some_of(missed.iter().map(|(registry, _)| *registry)),
                self.advice
            )),
            GuessState::Refuted => RuntimeVerdict::Used,
            _ if self.was_right => RuntimeVerdict::Used,
            _ => RuntimeVerdict::Unchecked,
        }
    }

    /// The registries whose own `hosts.toml` lacks the mirror. No request says anything against
    /// that, and waiting would not change it, so the startup taint ignores them.
    pub(super) fn own_files(&self, now: SystemTime) -> Option<String> {
        let (guess, since) = self.guess.as_ref()?;
        (guess.is_partial && now >= *since + SETTLING_TIME).then(|| guess.to_string())
    }

    /// The single registries whose images do not come through the mirror, and what to do.
    pub(super) fn registries(&self, requests: &RuntimeRequests) -> Option<String> {
        if !self.unserved.is_empty() {
            return Some(format!(
                "images of {} are not mirrored. Add an [[upstream]] for each, or an entry in the chart's upstreams",
                some_of(&self.unserved)
            ));
        }
        let missed = self.missed(requests);
        let missed = missed.filter(|(_, time)| requests.last() >= Some(*time));
        let names = some_of(missed.map(|(registry, _)| registry));
        (!names.is_empty()).then(|| {
            format!(
                "the node asks the mirror for other images, but not for those of {names}. {}",
                self.advice
            )
        })
    }

    fn missed(
        &self,
        requests: &RuntimeRequests,
    ) -> impl Iterator<Item = (&RegistryName, SystemTime)> {
        let pulls = self.pulls.iter().map(|(registry, time)| (registry, *time));
        pulls.filter(|(registry, time)| {
            !self.unserved.contains(registry) && requests.last_for(registry) < Some(*time)
        })
    }
}

fn some_of<'a>(registries: impl IntoIterator<Item = &'a RegistryName>) -> String {
    let mut names = registries.into_iter().map(RegistryName::as_str);
    let named = Vec::from_iter(names.by_ref().take(MAX_NAMED)).join(", ");
    match names.count() {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

#[cfg(test)]
mod tests {
    use super::RuntimeVerdict::{Bypassed, Unchecked, Used};
    use super::*;

    fn at(seconds: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
    }

    fn guessing(is_partial: bool) -> NodeEvidence {
        let mut evidence = NodeEvidence::default();
        let guess = NodeBypass {
            found: "found".to_owned(),
            advice: "advice".to_owned(),
            is_partial,
        };
        evidence.set_guess(Some(guess), at(10));
        evidence
    }

    #[test]
    fn a_later_request_overrules_a_guess_about_all_registries() {
        let (evidence, requests) = (guessing(false), RuntimeRequests::default());
        requests.insert(None, at(9));
        assert_eq!(evidence.runtime(&requests, at(11)), Unchecked);
        assert!(matches!(evidence.runtime(&requests, at(20)), Bypassed(_)));
        requests.insert(None, at(21));
        assert_eq!(evidence.runtime(&requests, at(21)), Used);
        assert_eq!(evidence.own_files(at(21)), None);
    }

    #[test]
    fn a_registrys_own_file_is_reported_but_keeps_no_taint() {
        let evidence = guessing(true);
        assert_eq!(evidence.runtime(&RuntimeRequests::default(), at(10)), Used);
        assert!(
            evidence
                .own_files(at(20))
                .is_some_and(|it| it.contains("found"))
        );
    }

    #[test]
    fn an_image_without_a_request_is_reported_until_its_registry_is_asked_for() {
        let (mut evidence, requests) = (NodeEvidence::default(), RuntimeRequests::default());
        let quay: RegistryName = "quay.io".parse().unwrap();
        evidence.set_guess(None, at(0));
        requests.insert(Some(quay.clone()), at(5));
        evidence.pulls.insert(quay.clone(), at(10));
        let verdict = evidence.runtime(&requests, at(20));
        assert!(matches!(verdict, Bypassed(text) if text.contains("quay.io")));
        assert_eq!(evidence.registries(&requests), None);

        requests.insert("ghcr.io".parse().ok(), at(30));
        assert_eq!(evidence.runtime(&requests, at(30)), Used);
        assert!(evidence.registries(&requests).unwrap().contains("quay.io"));
        requests.insert(Some(quay), at(40));
        assert_eq!(evidence.registries(&requests), None);
    }
}
