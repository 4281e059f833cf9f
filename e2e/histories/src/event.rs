//! The events of a history, and how a failure prints them.

use std::fmt;
use std::time::Duration;

/// Has `public_registry`, as Docker Hub does.
pub(super) const HUB: &str = "hub.test";
pub(super) const COMPANY: &str = "company.test";
pub(super) const REGISTRIES: [&str; 2] = [HUB, COMPANY];
/// The settings of the [liar](Member::Liar) lead it here. This registry never fails, and has no
/// private repositories.
pub(super) const FOREIGN: &str = "foreign.test";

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
    /// Its manifest names a base layer that its repository lacks. A runtime that has the layer can
    /// pull it.
    Forged,
    /// Only the [`FOREIGN`] registry has it.
    Foreign,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DrawnName {
    Tag(DrawnTag),
    Digest(DrawnImage),
}

#[derive(Debug, Clone, Copy)]
pub(super) struct DrawnPull {
    pub(super) node: DrawnNode,
    pub(super) name: DrawnName,
    pub(super) login: Login,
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
    pub(super) setup: RuntimeSetup,
}

/// For which registries a runtime's settings list the mirror's plain address. All list its first
/// entry, and then the registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RuntimeSetup {
    /// Each registry has its own directory. Docker needs `--held-tags` for that.
    Named,
    /// containerd has a directory for the [`HUB`], which is built in. The chart's sidecar writes
    /// another while its registry fails.
    Sidecar,
    /// Docker without `--held-tags`.
    FirstEntryOnly,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Member {
    Mirror(DrawnNode),
    Seed(usize),
    /// A mirror that takes the [`FOREIGN`] registry for one of the others.
    Liar,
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
    /// It reaches the other members, and the registries fail for it alone. Its runtime has a route
    /// of its own.
    WithoutRoute(RouteFault),
    /// Its process has ended, as during an upgrade. Its runtime goes on pulling.
    Stopped,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RouteFault {
    Unreachable,
    /// As when a proxy is down.
    Refused,
    /// The registries respond to its address with 403.
    Forbidden,
    /// The same with 429.
    Limited,
    /// It restarts with a `url` that names a cache, which responds with 503.
    FailingCache,
    HangingCache,
}

impl RouteFault {
    pub(super) fn is_of_cache(self) -> bool {
        matches!(self, Self::FailingCache | Self::HangingCache)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Login {
    Anonymous,
    /// An account that may read every repository.
    Member,
    /// An account that may read only public repositories.
    Stranger,
    /// An account on whose token the registry fails with 500.
    Malformed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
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
    /// Each response takes this long, also a challenge or a token.
    Slow(Duration),
    /// The registry checks access at once, and then takes this long for a manifest.
    SlowManifests(Duration),
}

impl OutageKind {
    pub(super) fn is_slow(self) -> bool {
        matches!(self, Self::Slow(_) | Self::SlowManifests(_))
    }

    pub(super) fn hangs(self) -> bool {
        matches!(
            self,
            Self::Hangs | Self::TokenServiceHangs | Self::StorageHangs | Self::RepositoriesHang
        )
    }

    pub(super) fn refuses_all(self) -> bool {
        matches!(self, Self::RefusesEveryone | Self::DatabaseFails)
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
    /// The member restarts with its certificate and last configuration, and its manager never
    /// responds.
    LoseManager(Member),
    Disturb(Vec<Member>, Disturbance),
    /// All disturbances end.
    Recover,
    /// The [liar](Member::Liar) pulls a foreign image under this tag. It joins before its first
    /// lie.
    Lie(DrawnTag),
    Pull(DrawnPull),
    /// The registries fail as the pull begins, and are back after this time.
    PullInBriefFailure(DrawnPull, Outage, Duration),
    /// The node must have evicted content by now.
    StoreOverflows(DrawnNode),
    /// The clocks jump, and the nodes then do what has become due.
    TimePasses(Duration),
    /// All nodes pull a tag at once, and the outage begins after this many requests.
    RolloutIntoOutage {
        tag: DrawnTag,
        requests: usize,
        outage: Outage,
    },
    OutageBegins(Outage),
    OutageEnds,
    /// The manager's forecast is made, and the node then checks it while both registries respond
    /// with 503.
    Forecast(DrawnNode),
    /// The node's clients ask for every name that a direct pull would not get.
    Check(DrawnNode),
}

impl DrawnRepository {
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
        match self {
            Self::Tag(tag) => tag.repository,
            Self::Digest(image) => image.repository(),
        }
    }
}

impl DrawnPull {
    /// A workload has a login only if its repository was created as private.
    pub(super) fn of_workload(node: DrawnNode, name: DrawnName) -> Self {
        let login = match name.repository().access {
            Access::Public => Login::Anonymous,
            Access::Listed | Access::Unlisted => Login::Member,
        };
        Self { node, name, login }
    }
}

impl DrawnNode {
    pub(super) fn has_containerd(self) -> bool {
        self.runtime != RuntimeKind::Docker
    }

    /// Whether the runtime lists the plain address for the registry only once the sidecar has
    /// learned of a failure.
    pub(super) fn needs_sidecar(self, registry: &str) -> bool {
        self.setup == RuntimeSetup::Sidecar && registry != HUB
    }
}

impl Member {
    pub(super) fn is(self, node: DrawnNode) -> bool {
        self == Self::Mirror(node)
    }
}

impl Withdrawal {
    pub(super) fn covers(self, name: DrawnName, image: DrawnImage) -> bool {
        match self {
            Self::DeleteTag(tag) => name == DrawnName::Tag(tag),
            Self::DeleteImage(deleted) => image == deleted,
            Self::MakePrivate(repository) => name.repository() == repository,
        }
    }

    pub(super) fn deletes(self) -> bool {
        !matches!(self, Self::MakePrivate(_))
    }
}

impl DrawnTag {
    pub(super) fn name(self) -> String {
        format!("v{}", self.number)
    }
}

impl DrawnImage {
    pub(super) fn by_tag(self) -> DrawnName {
        DrawnName::Tag(self.tag)
    }

    pub(super) fn by_digest(self) -> DrawnName {
        DrawnName::Digest(self)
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
        match self {
            Self::Tag(tag) => tag.fmt(out),
            Self::Digest(image) => write!(out, "{}@({image})", image.repository()),
        }
    }
}

impl fmt::Display for DrawnImage {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind {
            ImageKind::Foreign => out.write_str("the foreign image"),
            _ => write!(out, "image {}", self.number),
        }
    }
}

impl fmt::Display for DrawnPull {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} pulls {} {}", self.node, self.name, self.login)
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
            Self::Liar => out.write_str("liar"),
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

pub(super) fn list<T: fmt::Display>(items: impl IntoIterator<Item = T>) -> String {
    Vec::from_iter(items.into_iter().map(|it| it.to_string())).join(", ")
}

fn failures([hub, company]: Outage) -> String {
    format!("{HUB} {hub:?}, {COMPANY} {company:?}")
}

impl AgingEvent {
    /// The repository that alone is affected by this event, and the base layer if it is about one
    /// image.
    pub(super) fn subject(&self) -> Option<(DrawnRepository, Option<usize>)> {
        match *self {
            Self::Push(image) | Self::Withdraw(Withdrawal::DeleteImage(image)) => {
                Some((image.repository(), Some(image.base)))
            }
            Self::Pull(pull) => Some((pull.name.repository(), None)),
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
            Self::Push(image) => {
                let DrawnImage {
                    tag, base, kind, ..
                } = image;
                write!(out, "push {image} as {tag} ({kind:?}, base {base})")
            }
            Self::Withdraw(Withdrawal::DeleteTag(tag)) => write!(out, "delete the tag {tag}"),
            Self::Withdraw(Withdrawal::DeleteImage(image)) => {
                write!(out, "delete {}", image.by_digest())
            }
            Self::Withdraw(Withdrawal::MakePrivate(repository)) => {
                write!(out, "make {repository} private")
            }
            Self::Join(node, images) => {
                write!(
                    out,
                    "{node} joins with {:?}, {:?}",
                    node.runtime, node.setup
                )?;
                images.iter().try_for_each(|it| write!(out, ", {}", it.tag))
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
            Self::Disturb(members, how) => write!(out, "{}: {how:?}", list(members)),
            Self::Recover => write!(out, "all members recover"),
            Self::Lie(tag) => write!(out, "the liar pulls the foreign image as {tag}"),
            Self::Pull(pull) => pull.fmt(out),
            Self::PullInBriefFailure(pull, outage, lasts) => {
                write!(out, "{pull}; for {lasts:?}: {}", failures(*outage))
            }
            Self::StoreOverflows(node) => write!(out, "the store of {node} overflows"),
            Self::TimePasses(time) => match time.as_secs() / 60 {
                minutes if minutes % 60 == 0 => write!(out, "{} h pass", minutes / 60),
                minutes => write!(out, "{minutes} min pass"),
            },
            Self::RolloutIntoOutage {
                tag,
                requests,
                outage,
            } => write!(
                out,
                "all nodes pull {tag}; after {requests} requests, outage: {}",
                failures(*outage)
            ),
            Self::OutageBegins(outage) => write!(out, "outage: {}", failures(*outage)),
            Self::OutageEnds => write!(out, "the outage ends"),
            Self::Forecast(node) => write!(out, "{node} checks the forecast"),
            Self::Check(node) => write!(out, "check {node}"),
        }
    }
}
