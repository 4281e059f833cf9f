//! Why an image would not pull, in words and with one remedy. Pure.

use darner_api::outage::OutageCause;

use super::NameForecast;

/// Finer than the API's [`OutageCause`], whose values scripts compare. [`Obstacle::explain`]
/// describes each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Obstacle {
    Blocked,
    Bypassed,
    Expired,
    HolderDown,
    KeptOnNode,
    LayersMissing,
    NeverAnswered,
    NodesSilent,
    NoScheduler,
    NotHeld,
    NotListed,
    PartlyPreloaded,
    PartNotListed,
    /// Every node has the image from its machine image, as a new one would. It gets no verdict.
    Preloaded,
    RuntimeBypasses,
    RuntimeHasOwnLogin,
    RuntimeNeedsDirectory,
    RuntimeNeedsFlag,
    RuntimeUnknown,
    SettingsDiffer,
    Superseded,
    UnknownToSeeds,
    Unnamed,
    Unvouched,
    Withdrawn,
}

impl Obstacle {
    /// Whether one more node may have what is missing.
    pub(super) fn is_lack(self) -> bool {
        use OutageCause::{LayersMissing, PartNotListed, Unconfirmed, Unvouched};
        [LayersMissing, PartNotListed, Unconfirmed, Unvouched].contains(&self.cause())
    }

    pub(super) fn cause(self) -> OutageCause {
        match self {
            Self::Blocked => OutageCause::Blocked,
            Self::Bypassed | Self::LayersMissing | Self::NotHeld => OutageCause::LayersMissing,
            Self::Expired | Self::NeverAnswered | Self::UnknownToSeeds => OutageCause::Unconfirmed,
            Self::HolderDown => OutageCause::HolderDown,
            Self::KeptOnNode => OutageCause::KeptOnNode,
            Self::NodesSilent => OutageCause::NodesSilent,
            Self::NoScheduler => OutageCause::NoScheduler,
            Self::NotListed | Self::PartlyPreloaded | Self::Preloaded => OutageCause::NotListed,
            Self::PartNotListed => OutageCause::PartNotListed,
            Self::RuntimeBypasses
            | Self::RuntimeHasOwnLogin
            | Self::RuntimeNeedsDirectory
            | Self::RuntimeNeedsFlag => OutageCause::RuntimeSettings,
            Self::RuntimeUnknown => OutageCause::RuntimeUnknown,
            Self::SettingsDiffer => OutageCause::PartlyListed,
            Self::Superseded => OutageCause::Disputed,
            Self::Unnamed => OutageCause::Unnamed,
            Self::Unvouched => OutageCause::Unvouched,
            Self::Withdrawn => OutageCause::Withdrawn,
        }
    }

    /// The reason and the remedy.
    pub(super) fn explain(self, found: &NameForecast) -> (String, String) {
        let repository = found
            .repository
            .as_ref()
            .map_or_else(String::new, |it| it.to_string());
        let (nodes, to, copying) = if found.has_seeds {
            ("mirrors and seeds", " --to seeds", "seeds")
        } else {
            ("mirrors", "", "mirrors")
        };
        let list = &*format!(
            "add \"{repository}\" to [registry] open_in_outage (the chart's openInOutage) on all {nodes}, or without a restart to the ConfigMap darner-outage or to /etc/darner-outage on those hosts"
        );
        let mut preheat = format!("run darner preheat {}{to}", found.text);
        if found.is_private {
            preheat = format!("give the {copying} credentials for the registry, and {preheat}");
        }
        let preheat = &*preheat;
        let registry = repository.split('/').next().unwrap_or_default();
        let node = found.runtime_node.as_ref().map_or("", |it| it.as_str());
        let assume =
            format!("deploy it by digest, or add {registry} to assume_down during an outage");
        let (why, remedy) = match self {
            Self::Blocked => (
                "the cluster's rules block it",
                "deploy another image, or remove the block",
            ),
            Self::Bypassed => (
                "a runtime has pulled it past its mirror, and no mirror has it under that name",
                "run darner pulls --outcome bypassed, which says why",
            ),
            Self::Expired => (
                "the registry has not confirmed it, or not recently enough for tag_stale or a build pod's image",
                "pull it again on any node, or raise tag_stale",
            ),
            Self::HolderDown => (
                "it depends on a node that is down",
                "start the node that darner nodes shows as down or away, or pull the image on another",
            ),
            Self::KeptOnNode => (
                "nodes do not share its registry's private images",
                "remove keep_private_on_node and [identity] insecure, and keep a private store",
            ),
            Self::LayersMissing => ("layers are discarded or evicted", preheat),
            Self::NeverAnswered => (
                "the registry has never answered the mirrors that hold it",
                "give the mirrors a route to the registry, such as the runtime's proxy",
            ),
            Self::NodesSilent => ("some nodes have not reported", "see the warning about them"),
            Self::NoScheduler => (
                "its cluster has no scheduler that names holders",
                "start a scheduler, or turn on gossip",
            ),
            Self::NotHeld => (
                "the tag has moved to an image that no node holds",
                "pull it again on any node",
            ),
            Self::NotListed => ("private and not listed", list),
            Self::PartlyPreloaded | Self::Preloaded => (
                "only some nodes have built or preloaded it, and no registry has sent it",
                "if other nodes need it, put it into their machine image, or pull it on any node",
            ),
            Self::PartNotListed => (
                "the nodes have a layer of it only from an image that is not listed, such as one with the same base",
                preheat,
            ),
            Self::RuntimeBypasses => (
                &*format!("a runtime on {node} does not pull from {registry} through its mirror"),
                &*format!(
                    "run darner setup --registry {registry} there, or darner doctor, which says why"
                ),
            ),
            Self::RuntimeHasOwnLogin => (
                &*format!(
                    "a runtime on {node} resolves tags at {registry} itself, with its own login"
                ),
                "deploy it by digest; for containerd, use imagePullSecrets instead of a login in its config; \
                 for Docker and Podman, see darner setup --same-for-all",
            ),
            Self::RuntimeNeedsDirectory => (
                &*format!(
                    "containerd on {node} has no hosts.toml for {registry} that gives it held tags"
                ),
                &*format!("run darner setup --registry {registry} there; or {assume}"),
            ),
            Self::RuntimeNeedsFlag => (
                &*format!("Docker, Podman or CRI-O on {node} gets no held tags"),
                &*format!("run darner setup --held-tags there; or {assume}"),
            ),
            Self::RuntimeUnknown => (
                &*format!(
                    "the mirror on {node} cannot read its runtime's settings, so it cannot tell whether that gets held tags"
                ),
                &*format!(
                    "check that they list the mirror's plain address after {registry}; or {assume}"
                ),
            ),
            Self::SettingsDiffer => (
                "only some mirrors have the settings with which it would pull",
                "give all mirrors the same open_in_outage, assume_down and tags_only_from_seeds",
            ),
            Self::Superseded => (
                "the nodes know different images under the tag",
                "pull it on two nodes while the registry works, or deploy it by digest",
            ),
            Self::UnknownToSeeds => (
                "no seed knows the tag, and the mirrors have tags_only_from_seeds",
                preheat,
            ),
            Self::Unnamed => (
                "built, loaded or pulled without the mirror, which knows no name",
                "nothing for a node's own builds; a mirror learns the names of all such images when it next starts",
            ),
            Self::Unvouched => ("only one mirror knows the tag", list),
            Self::Withdrawn => (
                "the registry has deleted or refused the image that the nodes hold",
                "deploy an image that the registry has",
            ),
        };
        (why.to_owned(), remedy.to_owned())
    }
}
