//! The events of a history, and how a failure prints them.

use std::fmt;
use std::time::Duration;

/// Has `public_registry`, as Docker Hub does.
pub(super) const HUB: &str = "hub.test";
pub(super) const COMPANY: &str = "company.test";
pub(super) const REGISTRIES: [&str; 2] = [HUB, COMPANY];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Topology {
    OneSeed,
    TwoSeeds,
    WithoutSeeds,
    WithoutServers,
}

impl Topology {
    pub(super) fn seeds(self) -> Vec<Member> {
        let count = match self {
            Self::OneSeed => 1,
            Self::TwoSeeds => 2,
            Self::WithoutSeeds | Self::WithoutServers => 0,
        };
        (1..=count).map(Member::Seed).collect()
    }
}

/// Which nodes have `open_in_outage`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Opening {
    Everywhere,
    Nowhere,
    /// The mirrors with odd numbers.
    OnSomeNodes,
}

impl Opening {
    pub(super) const PATTERN: &'static str = "*/listed-*";

    pub(super) fn covers(self, member: Member) -> bool {
        let is_odd = matches!(member, Member::Mirror(node) if node.number % 2 == 1);
        self == Self::Everywhere || self == Self::OnSomeNodes && is_odd
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DrawnRepository {
    pub(super) registry: &'static str,
    pub(super) number: usize,
    pub(super) access: Access,
}

/// What a repository is when it is created.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Access {
    Public,
    /// It is private, and [`Opening::PATTERN`] covers it.
    Listed,
    Unlisted,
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
    pub(super) kind: ImageKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ImageKind {
    Ordinary,
    /// It takes a quarter of a small store, and the runtime removes it right after the pull.
    Filler,
    /// Its manifest names a base layer that its repository lacks. A runtime that has the layer can pull it.
    Forged,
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

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Member {
    Mirror(DrawnNode),
    Seed(usize),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Disturbance {
    /// It lacks CPU time, and responds up to this much later.
    Slow(Duration),
    Frozen,
    /// It reaches the registries, and no other member.
    Partitioned,
    /// It restarts with a certificate that has expired, and its manager is missing.
    Expired,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Login {
    Anonymous,
    /// An account that may read every repository.
    Member,
    /// An account that may read only public repositories.
    Stranger,
    /// A token on which the registry fails with 500.
    Malformed,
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
    /// As in Harbor: `/v2/` and tokens work, and each repository gets 401 with an empty challenge.
    DatabaseFails,
    /// The registry still checks access, and then responds with 502.
    StorageFails,
    StorageHangs,
    /// Only `/v2/` and the token service respond, as when the check of access waits for a database.
    RepositoriesHang,
    /// A firewall answers every path with 403.
    RefusesAddresses,
    ExpiredCertificate,
    UntrustedCertificate,
}

impl OutageKind {
    pub(super) fn hangs(self) -> bool {
        matches!(
            self,
            Self::Hangs | Self::TokenServiceHangs | Self::StorageHangs | Self::RepositoriesHang
        )
    }

    pub(super) fn is_down(self) -> bool {
        !matches!(
            self,
            Self::Limits
                | Self::RefusesEveryone
                | Self::RefusesAddresses
                | Self::UntrustedCertificate
        )
    }

    pub(super) fn checks_access(self) -> bool {
        matches!(self, Self::StorageFails | Self::StorageHangs)
    }
}

/// The failure of each of the [`REGISTRIES`].
pub(super) type Outage = [OutageKind; 2];

#[derive(Debug, Clone)]
pub(super) enum AgingEvent {
    Push(DrawnImage),
    Withdraw(Withdrawal),
    /// A node joins. Its runtime may have pulled images before the mirror was installed.
    Join(DrawnNode, Vec<DrawnImage>),
    Leave(DrawnNode),
    Restart(Vec<Member>),
    RestartScheduler,
    /// The seed's process is killed, and another one starts at a new address.
    ReplaceSeed {
        number: usize,
        keeps_store: bool,
    },
    /// The member restarts with its certificate and last configuration, and its manager never responds.
    LoseManager(Member),
    Disturb(Member, Disturbance),
    Recover(Member),
    Pull(DrawnNode, DrawnName, Login),
    RefusedPull(DrawnNode, DrawnName, Login),
    /// The node must have evicted content by now.
    StoreOverflows(DrawnNode),
    /// The clocks jump, and the nodes then do what has become due.
    TimePasses(Duration),
    /// The nodes pull a tag at once, and the outage begins after this many requests.
    RolloutIntoOutage {
        nodes: Vec<DrawnNode>,
        image: DrawnImage,
        requests: usize,
        outage: Outage,
    },
    OutageBegins(Outage),
    OutageEnds,
    /// The manager's forecast is made, and the node then checks it while both registries respond with 503.
    Forecast(DrawnNode),
    /// The node's clients ask for every name for which the model expects something.
    Check(DrawnNode),
    /// The clients of a node that has no peers ask for what it has pulled, and for what it must withhold.
    CheckAlone(DrawnNode),
}

impl DrawnRepository {
    /// What its workloads pull with.
    pub(super) fn login(self) -> Login {
        match self.access {
            Access::Public => Login::Anonymous,
            Access::Listed | Access::Unlisted => Login::Member,
        }
    }

    pub(super) fn name(self) -> String {
        let kind = match self.access {
            Access::Public => "team",
            Access::Listed => "listed",
            Access::Unlisted => "secret",
        };
        format!("{kind}-{}/app", self.number)
    }
}

impl DrawnName {
    pub(super) fn repository(self) -> DrawnRepository {
        self.image.repository()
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

impl fmt::Display for Member {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Mirror(node) => node.fmt(out),
            Self::Seed(number) => write!(out, "seed-{number}"),
        }
    }
}

impl fmt::Display for Login {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::Anonymous => "anonymously",
            Self::Member => "as a member",
            Self::Stranger => "as a stranger",
            Self::Malformed => "with a malformed token",
        })
    }
}

fn list<T: fmt::Display>(items: impl IntoIterator<Item = T>) -> String {
    Vec::from_iter(items.into_iter().map(|it| it.to_string())).join(", ")
}

fn failures([hub, company]: Outage) -> String {
    format!("{HUB} {hub:?}, {COMPANY} {company:?}")
}

impl AgingEvent {
    /// The repository that alone is affected by this event, and the base layer if it is about one image.
    pub(super) fn subject(&self) -> Option<(DrawnRepository, Option<usize>)> {
        match *self {
            Self::Push(image)
            | Self::Withdraw(Withdrawal::DeleteImage(image))
            | Self::Pull(_, DrawnName { image, .. }, _)
            | Self::RefusedPull(_, DrawnName { image, .. }, _) => {
                Some((image.repository(), Some(image.base)))
            }
            Self::Withdraw(
                Withdrawal::DeleteTag(DrawnTag { repository, .. })
                | Withdrawal::MakePrivate(repository),
            ) => Some((repository, None)),
            _ => None,
        }
    }
}

impl fmt::Display for AgingEvent {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Push(image) => match (image.by_tag(), image.base, image.kind) {
                (name, base, ImageKind::Ordinary) => write!(out, "push {name} on base {base}"),
                (name, base, ImageKind::Forged) => write!(out, "push {name} without base {base}"),
                (name, _, ImageKind::Filler) => write!(out, "push filler {name}"),
            },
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
            Self::Restart(members) => write!(out, "restart {}", list(members)),
            Self::RestartScheduler => write!(out, "restart the scheduler"),
            Self::ReplaceSeed {
                number,
                keeps_store,
            } => {
                let with = if *keeps_store { "with" } else { "without" };
                write!(
                    out,
                    "{} is replaced, {with} its store",
                    Member::Seed(*number)
                )
            }
            Self::LoseManager(member) => write!(out, "{member} restarts without its manager"),
            Self::Disturb(member, how) => write!(out, "{member} is {how:?}"),
            Self::Recover(member) => write!(out, "{member} recovers"),
            Self::Pull(node, name, login) => write!(out, "{node} pulls {name} {login}"),
            Self::RefusedPull(node, name, login) => write!(out, "{node} is refused {name} {login}"),
            Self::StoreOverflows(node) => write!(out, "the store of {node} overflows"),
            Self::TimePasses(time) => match time.as_secs() / 60 {
                minutes if minutes % 60 == 0 => write!(out, "{} h pass", minutes / 60),
                minutes => write!(out, "{minutes} min pass"),
            },
            Self::RolloutIntoOutage {
                nodes,
                image,
                requests,
                outage,
            } => write!(
                out,
                "{} pull {}; after {requests} requests, outage: {}",
                list(nodes),
                image.by_tag(),
                failures(*outage)
            ),
            Self::OutageBegins(outage) => write!(out, "outage: {}", failures(*outage)),
            Self::OutageEnds => write!(out, "the outage ends"),
            Self::Forecast(node) => write!(out, "{node} checks the forecast"),
            Self::Check(node) => write!(out, "check {node}"),
            Self::CheckAlone(node) => write!(out, "check {node} alone"),
        }
    }
}
