//! The registries' demands for passwords. Container runtimes send a password only when one is
//! demanded, so while a registry is unreachable, the mirror repeats its demand. Otherwise clients
//! with a grant could not use it.

use std::collections::HashMap;

use darner_proto::name::RegistryName;
use http::HeaderValue;
use parking_lot::Mutex;

use super::is_basic;

/// A limit, because a pattern can match any number of registries.
const MAX_REGISTRIES: usize = 1000;

/// The last challenge of each registry.
#[derive(Debug, Default)]
pub struct Challenges(Mutex<HashMap<RegistryName, HeaderValue>>);

impl Challenges {
    /// Remembers a registry's challenge if it demands a password. Its token challenges are not
    /// repeated, since clients would come with a new token, for which there is no grant.
    pub fn record(&self, registry: &RegistryName, challenge: &HeaderValue) {
        if is_basic(challenge) {
            let mut challenges = self.0.lock();
            // Registries in use will send their challenge again.
            if challenges.len() >= MAX_REGISTRIES && !challenges.contains_key(registry) {
                challenges.clear();
            }
            challenges.insert(registry.clone(), challenge.clone());
        }
    }

    /// The registry's demand for a password, if there was one.
    pub fn of(&self, registry: &RegistryName) -> Option<HeaderValue> {
        self.0.lock().get(registry).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remembered_challenges_are_bounded() {
        let challenges = Challenges::default();
        let basic = HeaderValue::from_static("Basic realm=\"r\"");
        for number in 0..=MAX_REGISTRIES {
            let registry: RegistryName = format!("{number}.r.example").parse().unwrap();
            challenges.record(&registry, &basic);
            assert_eq!(challenges.of(&registry), Some(basic.clone()));
        }
        assert!(challenges.0.lock().len() <= MAX_REGISTRIES);
    }
}
