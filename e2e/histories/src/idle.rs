//! Limits what a round of renewals costs the registries. The limits depend on the names, and not on
//! the number of nodes.

use std::collections::BTreeSet;

use darner_mock::MockRequest;

use crate::check::Violation;
use crate::event::{Access, REGISTRIES};
use crate::model::ClusterModel;
use crate::registry::Registries;

/// For each tag and each digest that the cluster has pulled.
const HEADS_PER_NAME: usize = 2;

/// Judges the requests since [`Registries::forget_requests`].
pub(super) fn check_requests(model: &ClusterModel, registries: &Registries) -> Vec<Violation> {
    let (mut violations, mut refused) = (Vec::new(), Vec::new());
    for repository in BTreeSet::from_iter(model.pushed.keys().map(|it| it.repository)) {
        let names = model.pulled.iter();
        let names = Vec::from_iter(names.filter(|it| it.0.repository() == repository));
        // The foreign registry lacks the names, so the liar takes them for withdrawn.
        let is_lied_about = model.lied_about == Some(repository.registry);
        let has_withdrawal = is_lied_about
            || names
                .iter()
                .any(|(name, all)| all.iter().any(|it| model.is_withdrawn(**name, it.image)));
        let mut requests = registries.requests_about(repository);
        requests.retain(|it| it.is_manifest() || repository.access != Access::Public);
        let limit = match repository.access {
            // A refusal is repeated before it counts, and checked with a `GET`, by the seeds and
            // then by two mirrors. The liar adds the digest of its foreign image.
            Access::Public if has_withdrawal => {
                5 * HEADS_PER_NAME * (names.len() + usize::from(is_lied_about))
            }
            Access::Public => HEADS_PER_NAME * names.len(),
            // A repository from before the install may have turned public. Two mirrors ask too if
            // the seeds are refused, and an owner that reaches no scheduler repeats its request,
            // since the name may be held.
            Access::Listed | Access::Unlisted => 4 * HEADS_PER_NAME,
        };
        let limit = limit + registries.probes(repository.registry);
        let paths = Vec::from_iter(
            requests
                .iter()
                .map(|it| format!("{} {}", it.method, it.path)),
        );
        if paths.len() > limit || !has_withdrawal && !requests.iter().all(MockRequest::is_head) {
            let text = format!("renewals may cost {limit} HEADs, but have sent {paths:?}");
            violations.push(Violation::in_repository(repository, text));
        }
        if has_withdrawal || model.is_private(repository) {
            refused.extend(paths);
        }
    }
    let probes: usize = REGISTRIES.iter().map(|it| registries.probes(it)).sum();
    if probes > refused.len() {
        let text = format!("the refusals of {refused:?} have caused {probes} probes");
        violations.push(Violation::of_cluster(text));
    }
    violations
}
