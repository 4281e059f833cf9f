//! All settings of a process, validated, with their defaults.
//!
//! One type serves all roles, so that one file can describe a whole cluster, and any role finds a
//! mistake in it. [`crate::config`] reads the settings; this module describes what they mean.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use darner_proto::id::{HostId, Role};
use darner_proto::name::RegistryName;
use darner_proto::pattern::RegistryPattern;
use ipnet::IpNet;

use crate::cloud::CloudVariables;
use crate::kubernetes::KubernetesAccount;
use crate::secret::Secret;

/// The hub's clients name a branch in the request for each file, and the hub limits such requests.
const HUB_TAG_TTL: Duration = Duration::from_secs(60);
const TAG_STALE: Duration = Duration::from_secs(24 * 60 * 60);

/// Everything that can be set.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Directory for all state; created with mode 0700. Default: `"/var/lib/darner"` if root runs a single
    /// role, else `darner` in `$XDG_STATE_HOME` or `~/.local/state`.
    pub data_dir: PathBuf,
    /// This process among others.
    pub node: NodeSettings,
    /// The mirror role.
    pub mirror: MirrorSettings,
    /// The front end for container runtimes.
    pub registry: RegistrySettings,
    /// Registries that content comes from, configured ones first, then those known by default.
    pub upstreams: Vec<UpstreamSettings>,
    /// What happens to requests for files at certain URLs.
    pub routes: Vec<RouteSettings>,
    /// Images and models that nodes should always have.
    pub pins: Vec<PinSettings>,
    /// The forward proxy.
    pub proxy: ProxySettings,
    /// Models for programs of other machines.
    pub models: ModelsSettings,
    /// Public images for programs in pods and containers.
    pub pods: PodsSettings,
    /// The link between a relay and its sites.
    pub relay: RelaySettings,
    /// The listener other peers fetch pieces from.
    pub pieces: PiecesSettings,
    /// The scheduler role, and where schedulers are.
    pub scheduler: SchedulerSettings,
    /// The manager role, and where the manager is.
    pub manager: ManagerSettings,
    /// Login with OpenID Connect, if it is set up.
    pub oidc: Option<OidcSettings>,
    /// What the process does with the Kubernetes API.
    pub kubernetes: KubernetesSettings,
    /// Membership without servers.
    pub gossip: GossipSettings,
    /// The container runtimes that pull through this mirror.
    pub runtimes: RuntimesSettings,
    /// The content store.
    pub store: StoreSettings,
    /// How much of the network the mirror may take.
    pub limits: LimitsSettings,
    /// Health and metrics.
    pub admin: AdminSettings,
    /// How processes authenticate each other.
    pub identity: IdentitySettings,
    /// How the process ends.
    pub shutdown: ShutdownSettings,
    /// What is logged.
    pub log: LogSettings,
}

/// `[node]`
#[derive(Debug, Clone)]
pub struct NodeSettings {
    /// Name of this node, unique in the cluster. Default: the host's name.
    pub id: HostId,
    /// Where the node is, such as `{ zone = "a", rack = "b" }`. Nodes prefer parents nearby.
    pub labels: BTreeMap<String, String>,
}

/// `[mirror]`
#[derive(Debug, Clone)]
pub struct MirrorSettings {
    /// `mirror` or `seed`. Seeds read upstream for the other nodes. Default: `"mirror"`; in `darner up`
    /// `"seed"`.
    pub role: Role,
    /// A seed's share of the upstream reads, relative to the other seeds. Default: `100`.
    pub weight: u32,
    /// Kubernetes DaemonSet of this mirror, `name` or `namespace/name`. A mirror that ends after it was deleted
    /// removes its files from the data directory, except imported images. The pod's service account must be allowed to get
    /// and watch it.
    pub daemon_set: Option<String>,
}

/// `[registry]`
#[derive(Debug, Clone)]
pub struct RegistrySettings {
    /// Address at which container runtimes reach the mirror. Default: `"127.0.0.1:7420"`.
    pub listen: SocketAddr,
    /// Registry for requests that do not name one. Default: `"docker.io"`.
    pub default_upstream: RegistryName,
    /// Also mirrors registries that are neither built in nor have an `[[upstream]]`, if `listen` is a loopback address.
    /// They may be in a private network; a seed then leaves them to the mirrors, until an operator preheats from them. Default: `true`.
    pub unnamed_registries: bool,
    /// A client gets headers or an error within this time. Default: `"10s"`.
    pub first_byte_timeout: Duration,
    /// Requests in progress at once; more wait. A response that is sent from a file does not count. Default:
    /// `512`.
    pub max_requests: usize,
    /// Serves TLS, with a certificate of an authority that the mirror creates in `registry-tls` in the data
    /// directory. `darner setup --tls` makes the runtimes trust it. Loopback addresses accept plain HTTP too.
    /// Default: `false`.
    pub tls: bool,
    /// Registries whose users may log in at the mirror's own address, as Podman, CRI-O, Skopeo and Buildah
    /// do. If this is set, `/v2/` asks every client for a token; clients without credentials get an anonymous
    /// one. Needs `tls` unless `listen` is a loopback address.
    pub logins: Vec<RegistryName>,
}

impl RegistrySettings {
    /// A seed also reads such registries for mirrors, wherever it listens for clients.
    pub fn serves_unnamed(&self, role: Role) -> bool {
        self.unnamed_registries && (self.listen.ip().is_loopback() || role == Role::Seed)
    }
}

/// `[[upstream]]`: a registry. Those that are built in need no entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpstreamSettings {
    /// Name of the registry as clients write it, such as `docker.io`. `*` stands for one label, at the
    /// beginning for one or more: `*.dkr.ecr.us-east-1.amazonaws.com`. At least two labels follow the last
    /// `*`. The entry then applies to each matching registry without a more specific entry, at `https://` and
    /// its own name. `*` alone stands for every registry that clients name.
    pub name: RegistryPattern,
    /// For a name with `*`: its registries may be in private networks. A registry that is named in full
    /// always may. Default: only those of ECR, Artifact Registry and ACR may.
    pub private: Option<bool>,
    // Valid, and without a trailing slash.
    /// Address of the registry: `https://host[:port][/prefix]`, or `http://`. `/v2/` is added to the path
    /// unless the path contains it, as in `https://harbor.example/v2/hubproxy`. Not for a name with `*`.
    /// Default: that of a built-in registry; required for others.
    pub url: String,
    /// Other registries with the same content, tried in this order before `url`; at most four. One that fails
    /// is skipped for a while. Clients' credentials are never sent to them.
    pub mirrors: Vec<String>,
    /// Address of the registry's token service if that is on another host, such as `https://gitlab.example`.
    /// The mirror's own credentials are sent there too.
    /// Public images and clients' logins need no such setting. Default: that of a built-in registry.
    pub token_service: Option<String>,
    /// File with the certificate authorities to trust instead of the system's (PEM).
    pub ca_file: Option<PathBuf>,
    /// Client certificate for this registry (PEM); needs `client_key_file`. No other host gets it.
    pub client_cert_file: Option<PathBuf>,
    /// Key of `client_cert_file` (PEM).
    pub client_key_file: Option<PathBuf>,
    /// For reading public content; they never replace a client's own right to read.
    pub credentials: Option<Credentials>,
    /// File with credentials by host, as Docker's `config.json` or Kubernetes' `.dockerconfigjson`; it may
    /// name credential helpers. Read again whenever credentials are needed.
    pub credentials_file: Option<PathBuf>,
    /// Program that returns credentials, without `docker-credential-` in front, such as `ecr-login`.
    pub credential_helper: Option<String>,
    /// Takes credentials for ECR, Artifact Registry or ACR from the identity of this pod or machine in its cloud.
    /// Not for a name with `*`. Default: `false`.
    pub cloud_identity: Option<CloudVariables>,
    /// Private repositories that every client of this node may read, with the credentials of this entry, such
    /// as `["team/app", "shared/*"]`; `*` stands for any text. For `huggingface.co` they are models, such as
    /// `team/model`, and `datasets/team/data`. Not for a name with `*`.
    pub open_repositories: Vec<String>,
    /// Private content of this registry stays on the node that read it, so every node reads it from the registry.
    /// Default: `false`.
    pub keep_private_on_node: bool,
    /// Has no effect: no credential of a client leaves its node. Default: `false`.
    pub seeds_see_passwords: bool,
    /// How long the registry's answer for a tag is cached. With `"0s"` a pull sees every push that has ended
    /// before it. That a tag does not exist is never cached. Default: `"0s"`; for `huggingface.co` `"60s"`.
    pub tag_ttl: Duration,
    /// How long a tag is served, with a `Warning` header, while the registry is unreachable; at most a
    /// year. Public content is served by digest as long, and for at least a day. Default: `"24h"`.
    pub tag_stale: Duration,
    /// How long public content is served, with a `Warning` header, after the registry last had it; at most a
    /// year. Only content that the cluster holds. Not for registries that answer 404 for private content.
    /// Default: `"0s"`.
    pub keep_removed: Duration,
    /// The registry always has public content, and shows every account the same public images. So one anonymous
    /// check of a tag stands for all clients. If the registry refuses all anonymous requests, it counts as
    /// unreachable, and public images do not become private. Default: `false`; for `docker.io` `true`.
    pub public_registry: bool,
    /// The most connections to this registry and its storage at once. Large layers get five eighths of them, and use
    /// several only if that is faster. Default: `64`; for a seed `128`.
    pub max_connections: usize,
    /// The registry is unreachable if none of its addresses accepts a TCP connection within this time. The name
    /// look-up and TLS have time of their own. Default: `"3s"`.
    pub connect_timeout: Duration,
}

/// A user name and password for an upstream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Credentials {
    /// User name for this registry; needs `password_file`.
    pub username: String,
    /// File with the password; white space at its end is ignored. Read again whenever the password is needed.
    pub password_file: PathBuf,
}

/// `[[route]]`: what happens to requests for files at certain URLs. The first route that matches applies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouteSettings {
    /// Host as written in the URL: `files.example.com`, `*.example.com` for the hosts below it, an IP
    /// address, or `*`. With `:port` this port, else 80 and 443.
    pub host: RouteHost,
    /// Path of the URL; `*` matches anything. Default: `"*"`.
    pub path: String,
    /// `swarm`: read once for the whole cluster. `straight`: forwarded to the host, not shared. `refuse`:
    /// refused.
    pub to: RouteTo,
    /// Query parameters that do not identify the file, such as a signature; `*` at the end matches anything.
    /// URLs that differ only in them are the same file. The host must still accept each client's own URL.
    /// Default: the signatures of well-known storage services.
    pub ignore_query: Vec<String>,
    /// The host may be in a private network or on this machine. Default: `false`.
    pub private: bool,
    /// File with the certificate authorities to trust instead of the system's (PEM).
    pub ca_file: Option<PathBuf>,
}

/// The hosts that a route is about.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouteHost {
    /// As it stands in a URL; with `*.` in front, or `*` alone.
    pub name: String,
    /// At this port only.
    pub port: Option<u16>,
}

/// `[[route]] to`
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RouteTo {
    /// Read once for the whole cluster.
    Swarm,
    /// Passed on.
    Straight,
    /// Refused.
    Refuse,
}

/// `[[pin]]`: for the manager, images and models that nodes should always have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PinSettings {
    /// Name of the pin: letters, digits and `._@-`.
    pub name: String,
    /// Images such as `debian:12`, and models such as `hf://team/model`; at least one.
    pub images: Vec<String>,
    /// `seeds`, `nodes`, or labels such as `zone=a,gpu=true` for the seeds and the mirrors that have all of them.
    /// Default: `"nodes"`.
    pub to: String,
    /// Platform to pick from an index; not with `unpack`. Default: each node's own.
    pub platform: Option<String>,
    /// The nodes' container runtimes pull the images too. Default: `false`.
    pub unpack: bool,
    /// With `unpack` on Kubernetes: the namespace of the pods that pull.
    pub namespace: Option<String>,
    /// Pull secrets of these pods.
    pub pull_secrets: Vec<String>,
    /// Service account of these pods.
    pub service_account: Option<String>,
    /// How often a node checks whether a tag has moved. Default: `"5m"`.
    pub check_every: Duration,
}

impl PinSettings {
    pub const CHECK_EVERY: Duration = Duration::from_secs(5 * 60);
}

/// `[proxy]`
#[derive(Debug, Clone)]
pub struct ProxySettings {
    /// Address of the forward proxy for programs of this machine, such as `127.0.0.1:7425`. Only a loopback
    /// address.
    pub listen: Option<SocketAddr>,
    /// With it, HTTPS to the hosts in its name constraints is intercepted.
    pub authority: Option<ProxyAuthority>,
}

/// The keys `ca_certificate` and `ca_key` of `[proxy]`, which go together.
#[derive(Debug, Clone)]
pub struct ProxyAuthority {
    /// Certificate of an authority of your own (PEM) that the programs of this machine trust. HTTPS to the
    /// hosts in its name constraints is intercepted, so that content can be shared. Without it all HTTPS is
    /// tunnelled.
    pub ca_certificate: PathBuf,
    /// Key of `ca_certificate` (PEM).
    pub ca_key: PathBuf,
}

/// `[models]`: models and datasets of the Hugging Face Hub. Programs of the mirror's own host read them at
/// `[registry] listen`, below `/hf`.
#[derive(Debug, Clone, Default)]
pub struct ModelsSettings {
    /// Address at which pods and other hosts read them too, below `/hf`, such as `0.0.0.0:7426`. Nothing else is
    /// served there. It uses plain HTTP, and clients send their tokens for the hub.
    pub listen: Option<SocketAddr>,
}

/// `[pods]`: public images of named registries for Docker, BuildKit and kind in pods or containers, which cannot reach
/// their host's loopback address.
#[derive(Debug, Clone, Default)]
pub struct PodsSettings {
    /// Address at which they pull, such as `0.0.0.0:7428`. It uses plain HTTP, takes no credentials, and serves neither
    /// open repositories nor imports.
    pub listen: Option<SocketAddr>,
    /// The networks whose clients are served there, such as `["10.244.0.0/16"]`. `listen` needs at least one.
    pub networks: Vec<IpNet>,
}

/// `[relay]`: a relay is a mirror near the registries. Sites behind slow links read layers through it, and get only what
/// has changed since an earlier image.
#[derive(Debug, Clone, Default)]
pub struct RelaySettings {
    /// Makes this mirror a relay: the address to which sites connect, such as `0.0.0.0:7427`.
    pub listen: Option<SocketAddr>,
    /// Makes this mirror part of a site: `host:port` of its relay.
    pub address: Option<String>,
    /// File with a key of 64 hexadecimal digits, as `openssl rand -hex 32` prints. At the relay it has the keys of all sites, one on each
    /// line, each followed by its site's name or by nothing. Changes apply without a restart.
    pub key_file: Option<PathBuf>,
}

/// `[pieces]`
#[derive(Debug, Clone)]
pub struct PiecesSettings {
    /// Address at which other nodes fetch pieces. Default: `"[::]:7421"`; in `darner up` `"127.0.0.1:7421"`.
    pub listen: SocketAddr,
    /// `host:port` at which other nodes reach `listen`. Required with a wildcard address and no manager. Default:
    /// the address of `listen`; for a wildcard, the one from which this host reaches the manager.
    pub advertise: Option<String>,
    /// Pieces sent to other nodes at once. Default: `16`.
    pub upload_slots: u32,
}

/// `[scheduler]`
#[derive(Debug, Clone)]
pub struct SchedulerSettings {
    /// Address at which nodes reach the scheduler. Default: `"[::]:7422"`; in `darner up` `"127.0.0.1:7422"`.
    pub listen: SocketAddr,
    /// `host:port` at which nodes reach `listen`. Default: as for `[pieces] advertise`.
    pub advertise: Option<String>,
    /// URLs of the schedulers, such as `["https://10.0.0.3:7422"]`, for a mirror without a manager.
    pub addresses: Vec<String>,
    /// For this long after its start a scheduler grants no upstream reads, so that nodes can announce what
    /// they hold. Default: `"2s"`; in `darner up` `"0s"`, since its only node is in the same process.
    pub settle: Duration,
}

/// `[manager]`
#[derive(Debug, Clone)]
pub struct ManagerSettings {
    /// Address at which nodes and schedulers reach the manager (gRPC). Default: `"[::]:7423"`; in `darner up`
    /// `"127.0.0.1:7423"`.
    pub listen: SocketAddr,
    /// Address of the REST API and the console. One that other hosts can reach needs `api_certificate`.
    /// Default: `"127.0.0.1:7424"`.
    pub api_listen: SocketAddr,
    /// Certificate chain of the API (PEM), for HTTPS; needs `api_key`. Read again when it changes. Without it
    /// the API uses plain HTTP.
    pub api_certificate: Option<PathBuf>,
    /// Key of `api_certificate` (PEM).
    pub api_key: Option<PathBuf>,
    /// URL of the manager, such as `https://10.0.0.2:7423`, for mirrors and schedulers. A manager puts it
    /// in the join commands that it prints.
    pub address: Option<String>,
    /// SQLite file. Default: the file `manager.db` in the data directory.
    pub database: Option<PathBuf>,
    /// Lifetime of the certificates that this manager issues. They are renewed after a third of it. Default:
    /// `"7days"`.
    pub certificate_lifetime: Duration,
    /// File with join tokens, one on each line, that any number of processes may use at any time. For
    /// orchestrators that cannot request a token. Read again every 5 seconds.
    pub join_tokens_file: Option<PathBuf>,
    /// Kubernetes Secret with such tokens, `name` or `namespace/name`. The manager creates it, and any of the
    /// keys `mirror`, `seed` and `scheduler` that is missing, each with a token for that role. It looks every
    /// 5 seconds: if a key is deleted, its token stops working and a new one is made. The pod's service
    /// account needs the rights to get, create and patch `secrets`.
    pub join_tokens_secret: Option<String>,
    /// File with a password of at least 12 characters. A manager without accounts creates the administrator
    /// `admin` with it, and prints no setup link. It changes no existing account.
    pub admin_password: Option<Secret>,
    /// File with 64 hexadecimal digits, as `openssl rand -hex 32` prints. With this key the manager encrypts
    /// secrets in its database: the key of the certificate authority, secrets of webhooks, passwords of
    /// registries. Without it nothing is encrypted, and passwords of registries are refused.
    pub seal_key: Option<Secret>,
    /// File with the URL of a PostgreSQL database to use instead of SQLite:
    /// `postgres://user:password@host/database`. Of several hosts, `one:5432,other:5432`, the manager uses
    /// the first that accepts writes, also after a failover. Several managers may share it. `?sslmode=verify-full` at its
    /// end turns on TLS and checks the certificate.
    pub postgres_url: Option<Secret>,
}

/// `[oidc]`: users log in to the console with OpenID Connect. At each login a user gets the highest role for
/// which one of their groups is listed; users without a listed group are refused.
#[derive(Debug, Clone)]
pub struct OidcSettings {
    /// The provider, exactly as in `iss` of its tokens.
    pub issuer: String,
    /// Client id of this manager at the provider.
    pub client_id: String,
    /// File with the client secret, if the provider has issued one.
    pub client_secret: Option<Secret>,
    /// Address of the console for browsers, such as `https://darner.example`. Allow `/oidc/callback` there at
    /// the provider.
    pub public_url: String,
    /// Scopes to request; some providers need another one for groups. Default: `["openid", "profile",
    /// "email"]`.
    pub scopes: Vec<String>,
    /// Claim with the name of the account. Default: `"preferred_username"`.
    pub name_claim: String,
    /// Claim with the list of groups. Default: `"groups"`.
    pub groups_claim: String,
    /// Groups whose members are administrators.
    pub admin_groups: Vec<String>,
    /// Groups whose members are operators.
    pub operator_groups: Vec<String>,
    /// Groups whose members are viewers; `*` for all users of the provider.
    pub viewer_groups: Vec<String>,
}

/// `[kubernetes]`: for a process in a pod. The Helm chart sets these, and grants the rights that they need.
#[derive(Debug, Clone)]
pub struct KubernetesSettings {
    /// For a mirror or seed: its Node. The labels `zone` and `region` come from that, unless `[node] labels` has them.
    /// A mirror also reports images that the Node pulls without it.
    pub node: Option<String>,
    /// For the manager: jobs and pins also select nodes by the labels of their Node. Default: `false`.
    pub node_labels: bool,
    /// For the manager: the DaemonSet of all mirrors, `name` or `namespace/name`. An absent mirror that it no longer
    /// wants has left for good.
    pub mirror_daemon_set: Option<String>,
    /// For the manager: the same for the StatefulSet of the seeds.
    pub seed_stateful_set: Option<String>,
    /// For the manager: namespaces in which jobs may create the pods that unpack images. The first is for jobs
    /// that name none.
    pub unpack_namespaces: Vec<String>,
    /// For the manager or the controller: unpacks the new images of annotated workloads ahead of their pods.
    /// Default: `false`.
    pub follow_rollouts: bool,
    /// Watches the pods, quotas and disruption budgets of all namespaces, to keep unpacking out of their way. Default: `false`.
    pub watch_all_namespaces: bool,
    /// The service account, as `namespace/name`, of the pods that unpack a rollout's image without a pull secret. Default: the
    /// workload's own.
    pub rollouts_account: Option<KubernetesAccount>,
    /// A ClusterRole that owns the pods of rollouts, so that they are deleted with it. Default: their Node owns them.
    pub rollouts_role: Option<String>,
    /// The same for the pods of jobs and pins: a Role in each of `unpack_namespaces`.
    pub unpack_role: Option<String>,
    /// Further labels of the pods that unpack images.
    pub pod_labels: BTreeMap<String, String>,
    /// The processors that each of these pods requests, such as `"10m"`. Default: none.
    pub pod_cpu: Option<String>,
    /// The memory that each requests, such as `"32Mi"`. Default: none.
    pub pod_memory: Option<String>,
    /// For the controller: the key of a taint that it removes from a node when the node's mirror is ready. The manager
    /// unpacks nothing on a node that has it.
    pub startup_taint: Option<String>,
    /// The taint is removed from a ready node after this time, whatever the state of its mirror. Default: `"2m"`.
    pub startup_timeout: Duration,
    /// The port of the mirrors' `[admin] listen`, where the controller checks them, and where they report the room on their nodes. Default: `7430`.
    pub mirror_admin_port: u32,
}

/// `[gossip]`: mirrors find each other and act as schedulers, instead of schedulers or while none can be
/// reached.
#[derive(Debug, Clone, Default)]
pub struct GossipSettings {
    /// Whether this mirror takes part. It then listens at `[scheduler] listen` too. Default: `false`.
    pub enabled: bool,
    /// `host:port` of the pieces listeners of some mirrors, to begin with. A name may have many addresses, as
    /// that of a headless service has.
    pub join: Vec<String>,
    /// Kubernetes service of the mirrors, `service` or `namespace/service`: its EndpointSlices name mirrors
    /// to begin with. The pod's service account must be allowed to list `endpointslices` of
    /// `discovery.k8s.io`.
    pub kubernetes_service: Option<String>,
    /// URL of the Kubernetes API, here and for Secrets and events. Default: from `KUBERNETES_SERVICE_HOST` and
    /// `KUBERNETES_SERVICE_PORT`, else `"https://kubernetes.default.svc"`.
    pub kubernetes_api: String,
    /// Directory with `token`, `ca.crt` and `namespace` of the pod's service account. Default:
    /// `"/var/run/secrets/kubernetes.io/serviceaccount"`.
    pub kubernetes_account: PathBuf,
}

/// `[runtimes]`: the container runtimes that pull through this mirror. One that does not is named, with what to
/// do, in the log, at `/readyz`, in `darner status`, on the console, and in Kubernetes in an event of the node.
#[derive(Debug, Clone, Default)]
pub struct RuntimesSettings {
    /// For a mirror in a pod: the directory where the node's `/etc/containerd` is mounted at the same path, such
    /// as `/host` for `/host/etc/containerd`. The mirror then checks that the node's runtime pulls through it.
    /// A service account with the rights to get `nodes` and create `events` helps. Default: none; only what
    /// `darner setup` wrote on this host is checked, and by a mirror that root runs written again if it is removed.
    pub host_root: Option<PathBuf>,
    /// Socket of `darner unpacker`, which has the runtime pull for `darner preheat --unpack`. Default:
    /// `"/run/darner-unpacker/socket"`.
    pub unpacker: PathBuf,
    /// Socket of `darner fast-unpack`, which unpacks layers for containerd while they download. The chart's
    /// `fastUnpack.enabled` and `darner setup --fast-unpack` set it. Default: none.
    pub fast_unpack: Option<PathBuf>,
}

/// `[store]`
#[derive(Debug, Clone)]
pub struct StoreSettings {
    /// Disk space for public and private content together. Default: half of the free space, where content of the store counts as
    /// free; at most 100 GiB.
    pub capacity: Option<u64>,
    /// Separate disk space for private content, which leaves all of `capacity` to public content; `0` stores no private
    /// content. Default: none.
    pub private_capacity: Option<u64>,
    /// Percent of the disk to keep free for other programs. The stores evict everything for it, imports and files with a TTL last.
    /// Default: 20 on a disk of the kubelet or of `runtime_content`, and for a mirror in a pod; elsewhere about 5, and
    /// imports and files with a TTL stay. Imported images may take 4.5 points of it.
    pub keep_free: Option<u32>,
    /// How often all content is read again and compared with its digest. Corrupt content is quarantined and
    /// fetched again. `"0s"` turns this off. Default: `"7days"`.
    pub scrub_every: Duration,
    /// Most time to spend on that, in percent. Default: `5`.
    pub scrub_share: u32,
    /// Content folder of the container runtime on this node, such as
    /// `"/var/lib/containerd/io.containerd.content.v1.content"`. Other nodes get images from there, and the store keeps
    /// no second copy of them. Reading is enough. Default: none.
    pub runtime_content: Option<PathBuf>,
}

pub type BytesPerSecond = u64;

/// `[limits]`
#[derive(Debug, Clone, Default)]
pub struct LimitsSettings {
    /// Pieces sent to other nodes. Default: no limit.
    pub upload: Option<BytesPerSecond>,
    /// Everything received, from other nodes and from registries. Default: no limit.
    pub download: Option<BytesPerSecond>,
    /// Everything received from registries. Default: no limit.
    pub upstream: Option<BytesPerSecond>,
}

/// `[admin]`
#[derive(Debug, Clone)]
pub struct AdminSettings {
    /// Address of health checks and metrics. Default: at 127.0.0.1, port 7430 for a mirror, 7431 for a
    /// scheduler, 7432 for a manager, 7433 for a controller.
    pub listen: SocketAddr,
}

/// `[identity]`: how processes authenticate each other.
#[derive(Debug, Clone)]
pub struct IdentitySettings {
    /// Processes talk in plain text and do not authenticate each other, instead of using mutual TLS. Only for
    /// networks that you trust. Default: `false`.
    pub insecure: bool,
    /// File with a join token, for which the manager issues the first certificate. `darner manager token
    /// create` makes one.
    pub token_file: Option<PathBuf>,
    /// Certificate authorities to trust (PEM): those of `certificate`, or the manager's while joining.
    pub ca: Option<PathBuf>,
    /// File with 64 hexadecimal digits, as `openssl rand -hex 32` prints, the same for all processes of a
    /// cluster without a manager. A process that has them is a member and issues its own certificate.
    pub cluster_key: Option<Secret>,
    /// Kubernetes Secret with these digits in its key `cluster.key`, `name` or `namespace/name`, instead of
    /// `cluster_key_file`. The first process creates it. The pod's service account needs the rights to get,
    /// create and patch `secrets`.
    pub cluster_key_secret: Option<String>,
    /// A certificate that the operator provides and renews.
    pub files: Option<IdentityFiles>,
}

impl IdentitySettings {
    /// Whether this process is a member by a key that all members share.
    pub fn has_cluster_key(&self) -> bool {
        self.cluster_key.is_some() || self.cluster_key_secret.is_some()
    }
}

/// The keys `certificate`, `key` and `ca` of `[identity]`, which go together.
#[derive(Debug, Clone)]
pub struct IdentityFiles {
    /// Certificate chain (PEM) that you issue and renew yourself; needs `key` and `ca`. Its only URI name is
    /// `spiffe://<trust domain>/darner/<role>/<node id>`.
    pub certificate: PathBuf,
    /// Key of `certificate` (PEM).
    pub key: PathBuf,
    /// Certificate authorities to trust (PEM).
    pub ca: PathBuf,
}

/// `[shutdown]`
#[derive(Debug, Clone)]
pub struct ShutdownSettings {
    /// How long requests in progress, and the hand-over of imported images, may go on after the process was asked to stop.
    /// Default: `"30s"`, as long as Kubernetes gives a container.
    pub grace: Duration,
}

/// `[log]`
#[derive(Debug, Clone)]
pub struct LogSettings {
    /// What is logged, such as `info` or `info,darner_mirror=debug`; also read from `DARNER_LOG`. With
    /// `info,access=debug` a mirror logs every request. Default: `"info"`.
    pub filter: String,
    /// `human` (lines of text), `json` (an object on each line), or `auto`: `human` on a terminal, else
    /// `json`. Default: `"auto"`.
    pub format: LogFormat,
}

/// `[log] format`
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum LogFormat {
    /// For people when standard error is a terminal, else JSON.
    #[default]
    Auto,
    /// Lines for people.
    Human,
    /// One JSON object on each line.
    Json,
}

/// Whether the registry is known to always have public repositories.
fn is_public_registry(name: &RegistryPattern) -> bool {
    name.as_str() == "docker.io"
}

impl UpstreamSettings {
    /// A registry with nothing set but where it is and how many connections it is sent.
    pub fn new(name: RegistryPattern, url: impl Into<String>, max_connections: usize) -> Self {
        Self {
            public_registry: is_public_registry(&name),
            tag_ttl: match name.as_str() {
                darner_proto::hub::REGISTRY => HUB_TAG_TTL,
                _ => Duration::ZERO,
            },
            name,
            private: None,
            url: url.into(),
            mirrors: Vec::new(),
            token_service: None,
            ca_file: None,
            client_cert_file: None,
            client_key_file: None,
            credentials: None,
            credentials_file: None,
            credential_helper: None,
            cloud_identity: None,
            open_repositories: Vec::new(),
            keep_private_on_node: false,
            seeds_see_passwords: false,
            tag_stale: TAG_STALE,
            keep_removed: Duration::ZERO,
            max_connections,
            connect_timeout: Duration::from_secs(3),
        }
    }

    /// Whether the operator has given it a source of credentials.
    pub fn has_credentials(&self) -> bool {
        self.credentials.is_some()
            || self.credentials_file.is_some()
            || self.credential_helper.is_some()
            || self.cloud_identity.is_some()
    }

    /// The same for one of the registries that it is for.
    #[must_use]
    pub fn of(&self, registry: &RegistryName) -> Self {
        Self {
            name: registry.clone().into(),
            url: match self.name.single_registry() {
                Some(_) => self.url.clone(),
                None => self.url.replace('*', registry.as_str()),
            },
            ..self.clone()
        }
    }
}

impl Default for ShutdownSettings {
    fn default() -> Self {
        Self {
            grace: Duration::from_secs(30),
        }
    }
}

impl Default for LogSettings {
    fn default() -> Self {
        Self {
            filter: "info".to_owned(),
            format: LogFormat::Auto,
        }
    }
}
