//! The events of a history, and how a failure prints them.

use std::collections::BTreeMap;
use std::fmt;

/// Has `public_registry`, as Docker Hub does.
pub(super) const HUB: &str = "hub.test";
pub(super) const COMPANY: &str = "company.test";
pub(super) const REGISTRIES: [&str; 2] = [HUB, COMPANY];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Topology {
    WithSeed,
    WithoutSeeds,
    WithoutServers,
}

/// Which nodes have `open_in_outage`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Opening {
    Everywhere,
    Nowhere,
    /// Those with odd numbers.
    OnSomeNodes,
}

impl Opening {
    pub(super) const PATTERN: &'static str = "*/listed-*";

    pub(super) fn covers(self, node: DrawnNode) -> bool {
        self == Self::Everywhere || self == Self::OnSomeNodes && node.number % 2 == 1
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DrawnRepository {
    pub(super) registry: &'static str,
    pub(super) number: usize,
    /// It is private from the start, and [`Opening::PATTERN`] covers it.
    pub(super) is_listed: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DrawnTag {
    pub(super) repository: DrawnRepository,
    pub(super) number: usize,
}

/// An image with a base layer and a layer of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DrawnImage {
    pub(super) tag: DrawnTag,
    pub(super) number: usize,
    /// Images with the same number share their base layer.
    pub(super) base: usize,
    /// The image takes a quarter of a small store, and the runtime removes it right after the pull.
    pub(super) is_filler: bool,
}

/// An image's tag or digest, which is expected to resolve to that image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DrawnName {
    pub(super) image: DrawnImage,
    pub(super) is_digest: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RuntimeKind {
    /// Its content folder has whole images.
    Containerd,
    /// Its content folder has only manifests and configs, and its mirror has a small store.
    DiscardingContainerd,
    /// Its mirror has no content folder to read.
    Docker,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DrawnNode {
    pub(super) number: usize,
    pub(super) runtime: RuntimeKind,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Withdrawal {
    DeleteTag(DrawnTag),
    DeleteImage(DrawnImage),
    MakePrivate(DrawnRepository),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OutageKind {
    RefusesConnections,
    Unavailable,
    Hangs,
    Limits,
    /// A gateway answers every path with a plain 404.
    NoRoute,
    /// The registry accepts no token. That is an outage only with `public_registry`.
    RefusesEveryone,
    TokenServiceFails,
    TokenServiceHangs,
}

impl OutageKind {
    pub(super) fn is_down(self) -> bool {
        !matches!(self, Self::Limits | Self::RefusesEveryone)
    }
}

/// What an anonymous client gets for a name in an outage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Expectation {
    Served,
    /// No mirror that pulled the image is left. The seed may have all of its blobs.
    ServedIfSeedStores,
    Withheld,
}

/// What the nodes ask of the registries after the clocks have moved.
#[derive(Debug, Clone)]
pub(super) struct RenewalRound {
    pub(super) due: Vec<DrawnTag>,
    /// For manifests. The cost is not checked for a repository that is missing here.
    pub(super) max_heads: BTreeMap<DrawnRepository, usize>,
}

pub(super) type NodeExpectations = (DrawnNode, Vec<(DrawnName, Expectation)>);

#[derive(Debug, Clone)]
pub(super) enum AgingEvent {
    Push(DrawnImage),
    Withdraw(Withdrawal),
    /// A node joins. Its runtime may have pulled images before the mirror was installed.
    Join(DrawnNode, Vec<DrawnImage>),
    Leave(DrawnNode),
    Restart(DrawnNode),
    RestartSeed,
    /// A seed with an empty disk takes the place of the old one.
    ReplaceSeed,
    Pull(DrawnNode, DrawnName),
    PullWithLogin(DrawnNode, DrawnName),
    RefusedPull(DrawnNode, DrawnName),
    RefusedPullWithLogin(DrawnNode, DrawnName),
    /// The node must have evicted content by now.
    StoreOverflows(DrawnNode),
    /// Long enough for every name to be due for renewal.
    HoursPass(u64, RenewalRound),
    /// Cached answers and tokens expire, and every node looks for due names.
    AnHourPasses,
    /// `darner images --outage` runs, and the node then checks it while both registries respond with 503.
    Forecast(DrawnNode, Vec<(DrawnName, Expectation)>),
    /// The failure of each of the [`REGISTRIES`], from now on.
    Outage([OutageKind; 2]),
    HoursPassInOutage(u64),
    Check(Vec<NodeExpectations>),
}

impl DrawnRepository {
    pub(super) fn name(self) -> String {
        let kind = if self.is_listed { "listed" } else { "team" };
        format!("{kind}-{}/app", self.number)
    }
}

impl DrawnTag {
    pub(super) fn name(self) -> String {
        format!("v{}", self.number)
    }
}

impl DrawnImage {
    pub(super) fn by_tag(self) -> DrawnName {
        DrawnName {
            image: self,
            is_digest: false,
        }
    }

    pub(super) fn by_digest(self) -> DrawnName {
        DrawnName {
            image: self,
            is_digest: true,
        }
    }

    pub(super) fn repository(self) -> DrawnRepository {
        self.tag.repository
    }
}

impl fmt::Display for DrawnRepository {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}/{}", self.registry, self.name())
    }
}

impl fmt::Display for DrawnTag {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}:{}", self.repository, self.name())
    }
}

impl fmt::Display for DrawnName {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let DrawnImage { tag, number, .. } = self.image;
        if self.is_digest {
            write!(out, "{}@(image {number})", tag.repository)
        } else {
            write!(out, "{tag} (image {number})")
        }
    }
}

impl fmt::Display for DrawnNode {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "node-{}", self.number)
    }
}

impl fmt::Display for AgingEvent {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Push(image) if image.is_filler => write!(out, "push filler {}", image.by_tag()),
            Self::Push(image) => write!(out, "push {} on base {}", image.by_tag(), image.base),
            Self::Withdraw(Withdrawal::DeleteTag(tag)) => write!(out, "delete the tag {tag}"),
            Self::Withdraw(Withdrawal::DeleteImage(image)) => {
                write!(out, "delete {}", image.by_digest())
            }
            Self::Withdraw(Withdrawal::MakePrivate(repository)) => {
                write!(out, "make {repository} private")
            }
            Self::Join(node, images) => {
                write!(out, "{node} joins with {:?}", node.runtime)?;
                images
                    .iter()
                    .try_for_each(|it| write!(out, ", {}", it.by_tag()))
            }
            Self::Leave(node) => write!(out, "{node} leaves"),
            Self::Restart(node) => write!(out, "{node} restarts"),
            Self::RestartSeed => write!(out, "the seed restarts"),
            Self::ReplaceSeed => write!(out, "the seed is replaced"),
            Self::Pull(node, name) => write!(out, "{node} pulls {name}"),
            Self::PullWithLogin(node, name) => write!(out, "{node} pulls {name} with a login"),
            Self::RefusedPull(node, name) => write!(out, "{node} is refused {name}"),
            Self::RefusedPullWithLogin(node, name) => {
                write!(out, "{node} is refused {name} with a login")
            }
            Self::HoursPass(hours, _) | Self::HoursPassInOutage(hours) => {
                write!(out, "{hours} hours pass")
            }
            Self::StoreOverflows(node) => write!(out, "the store of {node} overflows"),
            Self::AnHourPasses => write!(out, "an hour passes"),
            Self::Outage([hub, company]) => {
                write!(out, "outage: {HUB} {hub:?}, {COMPANY} {company:?}")
            }
            Self::Forecast(node, _) => write!(out, "{node} checks the forecast"),
            Self::Check(nodes) => {
                let nodes = nodes.iter().map(|(node, names)| {
                    let withheld = names
                        .iter()
                        .filter(|it| it.1 == Expectation::Withheld)
                        .count();
                    format!(
                        "{node} ({} held names, {withheld} withheld)",
                        names.len() - withheld
                    )
                });
                write!(out, "check {}", Vec::from_iter(nodes).join(", "))
            }
        }
    }
}
