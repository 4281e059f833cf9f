//! The target nodes of a job.
//!
//! If no node has the labels, a command is refused, but a schedule or webhook still brings the
//! image to the seeds.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::str::FromStr;

use darner_proto::id::{Host, HostId, Role};
use darner_proto::invalid::Invalid;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TargetNodes {
    Seeds,
    /// Every seed and every mirror.
    Nodes,
    /// Every seed, and the mirrors with all of these labels.
    Labels(Vec<(String, String)>),
    /// Every seed, and these nodes.
    Names(BTreeSet<HostId>),
}

/// The labels of Kubernetes' Node objects, by node.
pub(super) type NodeObjectLabels = HashMap<String, BTreeMap<String, String>>;

impl TargetNodes {
    /// Parses names that are separated by commas.
    pub(super) fn named(text: &str) -> Option<Self> {
        let names = text.split(',').map(|name| name.trim().parse().ok());
        names.collect::<Option<_>>().map(Self::Names)
    }

    /// Whether this host is a target.
    pub(super) fn includes(&self, host: &Host, objects: &NodeObjectLabels) -> bool {
        host.role == Role::Seed || (*self != Self::Seeds && self.matches(host, objects))
    }

    /// Whether the host is named, or has all labels. Its own take precedence over those of its Node
    /// object.
    pub(super) fn matches(&self, host: &Host, objects: &NodeObjectLabels) -> bool {
        let labels = match self {
            Self::Seeds | Self::Nodes => return true,
            Self::Names(names) => return names.contains(&host.id),
            Self::Labels(labels) => labels,
        };
        let object = objects.get(host.id.as_str());
        labels
            .iter()
            .all(|(key, value)| host.labels.get(key).or_else(|| object?.get(key)) == Some(value))
    }
}

fn label(text: &str) -> Option<(String, String)> {
    let (key, value) = text.trim_start().split_once('=')?;
    (!key.is_empty()).then(|| (key.to_owned(), value.to_owned()))
}

impl FromStr for TargetNodes {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        // `label=zone=a` says the same as `zone=a`.
        let named = text
            .strip_prefix("label=")
            .filter(|rest| rest.contains('='));
        let text = named.unwrap_or(text);
        match (text, label(text)) {
            ("seeds", _) => Ok(Self::Seeds),
            ("nodes", _) => Ok(Self::Nodes),
            (_, Some(whole)) if text.len() <= MAX_TO => {
                // The value of a single label may contain a comma.
                let several: Option<_> = text.split(',').map(label).collect();
                Ok(Self::Labels(several.unwrap_or_else(|| vec![whole])))
            }
            _ => Err(Self::Err::new(
                "to",
                "is not seeds, nodes or labels such as zone=a; a single preheat also takes names of nodes",
            )),
        }
    }
}

/// Maximum length of all labels together.
const MAX_TO: usize = 512;

impl fmt::Display for TargetNodes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Seeds => f.write_str("seeds"),
            Self::Nodes => f.write_str("nodes"),
            Self::Names(names) => {
                f.write_str(&Vec::from_iter(names.iter().map(HostId::as_str)).join(","))
            }
            Self::Labels(labels) => {
                let pairs = labels.iter().map(|(key, value)| format!("{key}={value}"));
                f.write_str(&pairs.collect::<Vec<_>>().join(","))
            }
        }
    }
}
