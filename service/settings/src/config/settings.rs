//! All settings of a process, validated, with their defaults.
//!
//! One type serves all roles, so that one file can describe a whole cluster, and any role finds a
//! mistake in it. Each setting is declared once, in the form that `declare.rs` explains; its
//! comment is its text on the reference page. Rules that involve several settings are in
//! `rules.rs`.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use darner_proto::id::{DEFAULT_WEIGHT, HostId, MAX_WEIGHT, Role, parse_address};
use darner_proto::name::RegistryName;
use darner_proto::oci::ImageName;
use darner_proto_reports::outage::scope::RepositoryPattern;
use darner_service::kubernetes::KubernetesAccount;
use darner_service::secret::Secret;
use humantime::format_duration;
use ipnet::IpNet;

use super::SettingKind::{Address, List, Number, Path, Rate, Size, Table, Text};
use super::declare::{defaults, settings};
use super::read::Section;
use super::routes::MAX_ROUTES;
use super::{ProcessCommand, Sources, oidc, parse, upstreams};

pub use super::oidc::OidcSettings;
pub use super::routes::{RouteHost, RouteSettings, RouteTo};
pub use super::upstreams::{Credentials, UpstreamSettings};
pub use darner_service::telemetry::LogFormat;

/// The default of `[registry] max_requests`.
pub const MAX_REQUESTS: u32 = 512;
const MIRROR_ADMIN_PORT: u16 = 7430;

pub type BytesPerSecond = u64;

settings! {
    /// Everything that can be set.
    struct Settings {
        /// Holds all state; created with mode 0700. Default: `"/var/lib/darner"` if root runs a
        /// single role, else `darner` in `$XDG_STATE_HOME` or `~/.local/state`.
        data_dir: PathBuf = path().or_else(default_data_dir),
        node: NodeSettings = section(NodeSettings::read),
        mirror: MirrorSettings = section(MirrorSettings::read),
        registry: RegistrySettings = section(RegistrySettings::read),
        /// One entry per registry; optional for built-in ones.
        upstreams as upstream: Vec<UpstreamSettings> = with(|key| upstreams::read(key, mirror.as_ref()?.role)),
        /// Handles requests for files by URL. The first matching route applies.
        routes as route: Vec<RouteSettings> = sections(MAX_ROUTES, RouteSettings::read),
        /// Images and models that the manager keeps on nodes.
        pins as pin: Vec<PinSettings> = sections(usize::MAX, PinSettings::read),
        proxy: ProxySettings = section(ProxySettings::read),
        /// Hugging Face models and datasets. Local clients read them under `/hf` at
        /// `[registry] listen`.
        models: ModelsSettings = section(ModelsSettings::read),
        /// Serves public images of named registries to Docker, BuildKit and kind in containers,
        /// which cannot reach the host's loopback.
        pods: PodsSettings = section(PodsSettings::read),
        /// A relay is a mirror near the registries. Edge sites pull through it, and receive only
        /// deltas from earlier images.
        relay: RelaySettings = section(RelaySettings::read),
        pieces: PiecesSettings = section(PiecesSettings::read),
        scheduler: SchedulerSettings = section(SchedulerSettings::read),
        manager: ManagerSettings = section(ManagerSettings::read),
        /// Console login with OpenID Connect. Each login grants the highest role of the user's
        /// groups. Users without a listed group are refused.
        oidc: Option<OidcSettings> = section(|section| Some(oidc::read(section))),
        /// The Helm chart sets these and grants their RBAC permissions.
        kubernetes: KubernetesSettings = section(KubernetesSettings::read),
        /// Mirrors discover each other, and act as schedulers while none is reachable.
        gossip: GossipSettings = section(GossipSettings::read),
        /// A container runtime that bypasses the mirror is reported in the log, `/readyz`,
        /// `darner status`, the console and a Node event.
        runtimes: RuntimesSettings = section(RuntimesSettings::read),
        store: StoreSettings = section(StoreSettings::read),
        limits: LimitsSettings = section(LimitsSettings::read),
        admin: AdminSettings = section(AdminSettings::read),
        /// How processes authenticate each other.
        identity: IdentitySettings = section(IdentitySettings::read),
        shutdown: ShutdownSettings = section(ShutdownSettings::read),
        log: LogSettings = section(LogSettings::read),
    }

    /// `[node]`
    struct NodeSettings {
        /// Node name, unique in the cluster. Default: the hostname.
        id: HostId = value(Text, parse::named).or_else(default_id),
        /// Topology, such as `zone` and `rack`. Nodes prefer nearby peers.
        labels: BTreeMap<String, String> = value(Table, parse::labels).or_empty(),
    }

    /// `[mirror]`
    struct MirrorSettings {
        /// `mirror` or `seed`. Seeds read registries for other nodes.
        role: Role = value(Text, parse::mirror_role).or_with_up("mirror", "seed"),
        /// A seed's relative share of upstream reads.
        weight: u32 = number(1..=MAX_WEIGHT).or(DEFAULT_WEIGHT),
        /// This mirror's DaemonSet, `[namespace/]name`. Once that is deleted, the mirror removes
        /// its data on exit, except imported images. RBAC: get and watch it.
        daemon_set: Option<String> = value(Text, parse::kubernetes_daemon_set).optional(),
    }

    /// `[registry]`
    struct RegistrySettings {
        /// Listener for container runtimes.
        listen: SocketAddr = value(Address, parse::socket).or("127.0.0.1:7420"),
        /// Registry for requests that name none.
        default_upstream: RegistryName = value(Text, parse::named).or("docker.io"),
        /// Also mirrors registries that are neither built in nor configured, if `listen` is
        /// loopback. Seeds leave those in private networks to the mirrors until an operator
        /// preheats from them.
        unnamed_registries: bool = boolean().or(true),
        /// Deadline for response headers or an error. For a name that the cluster holds, the
        /// registry has 25 seconds.
        first_byte_timeout: Duration = time(parse::nonzero_duration).or("10s"),
        /// Concurrent requests; more wait. Responses sent from files do not count.
        max_requests: usize = number(1..=65_536).or(MAX_REQUESTS),
        /// Serves TLS with a CA generated in `registry-tls` in `data_dir`, which `darner setup`
        /// makes runtimes trust. Loopback also accepts plain HTTP. Default: true if `listen` is
        /// loopback.
        tls: bool = boolean().or_else(|_| listen.as_ref().map(|it| it.ip().is_loopback())),
        /// Registries whose users may log in at the mirror, as Podman, CRI-O, Skopeo and Buildah
        /// do. `/v2/` then requires a token, which may be anonymous. Needs `tls` unless `listen` is
        /// loopback.
        logins: Vec<RegistryName> = value(List, parse::names).or_empty(),
        /// Private repositories that every client may pull from the cluster while their registry is
        /// down: `["harbor.example/team/*"]`, or `["*"]`. Set it on all mirrors and seeds.
        open_in_outage: Vec<RepositoryPattern> = value(List, parse::names).or_empty(),
        /// Registries that count as down without a probe. Their 401 is a failure, so held public
        /// images and those of `open_in_outage` are served. The node is degraded while this is set.
        assume_down: Vec<RegistryName> = value(List, parse::names).or_empty(),
        /// A directory with the optional files `open_in_outage` and `assume_down`, which add
        /// entries to those settings without a restart.
        outage_directory: PathBuf = path().or("/etc/darner-outage"),
        /// Where seeds read a registry, takes its public tags only from them, even while it is
        /// down. Then compromised mirrors cannot forge or withhold a tag, and a tag that no seed
        /// knows fails in an outage. Set it on all mirrors and seeds.
        tags_only_from_seeds: bool = boolean().or(false),
    }

    /// `[[pin]]`. The manager checks the values, as it does for its API.
    #[derive(PartialEq, Eq)]
    struct PinSettings {
        /// Letters, digits and `._@-`.
        name: String = value(Text, parse::string).required(),
        /// At least one image (`debian:12`) or model (`hf://team/model`).
        images: Vec<String> = value(List, parse::strings).required(),
        /// `seeds`, `nodes`, or labels such as `zone=a,gpu=true` for the seeds and matching
        /// mirrors.
        to: String = value(Text, parse::string).or("nodes"),
        /// Platform to pick from an index; not with `unpack`. Default: each node's own.
        platform: Option<String> = value(Text, parse::string).optional(),
        /// Also pre-pulls into the container runtimes.
        unpack: bool = boolean().or(false),
        /// Kubernetes namespace of the pre-pull pods.
        namespace: Option<String> = value(Text, parse::string).optional(),
        /// Their imagePullSecrets.
        pull_secrets: Vec<String> = value(List, parse::strings).or_empty(),
        /// Their service account.
        service_account: Option<String> = value(Text, parse::string).optional(),
        /// How often nodes resolve tags again.
        check_every: Duration = time(parse::nonzero_duration).or(format_duration(Self::CHECK_EVERY)),
    }

    /// `[proxy]`
    struct ProxySettings {
        /// Loopback listener of the forward proxy, such as `127.0.0.1:7425`.
        listen: Option<SocketAddr> = value(Address, parse::loopback).optional(),
        /// With it, HTTPS to the hosts in its name constraints is intercepted.
        authority: Option<ProxyAuthority> = group(proxy_authority),
    }

    /// The keys `ca_certificate` and `ca_key` of `[proxy]`, which go together.
    struct ProxyAuthority {
        /// Your CA certificate, which local clients trust. HTTPS to hosts in its name constraints
        /// is intercepted and shared; other HTTPS is tunnelled.
        ca_certificate: PathBuf = path().part(),
        /// Key of `ca_certificate`.
        ca_key: PathBuf = path().part(),
    }

    /// `[models]`
    struct ModelsSettings {
        /// Serves only `/hf` to pods and other hosts, such as `0.0.0.0:7426`. Clients send their
        /// Hub tokens over plain HTTP.
        listen: Option<SocketAddr> = value(Address, parse::socket).optional(),
    }

    /// `[pods]`
    struct PodsSettings {
        /// Plain HTTP listener, such as `0.0.0.0:7428`. It takes no credentials, and serves neither
        /// open repositories nor imports.
        listen: Option<SocketAddr> = value(Address, parse::socket).optional(),
        /// Allowed client CIDRs, such as `["10.244.0.0/16"]`; required with `listen`.
        networks: Vec<IpNet> = value(List, parse::networks).or_empty(),
    }

    /// `[relay]`
    struct RelaySettings {
        /// On a relay: listener for sites, such as `0.0.0.0:7427`.
        listen: Option<SocketAddr> = value(Address, parse::socket).optional(),
        /// At a site: the relay's `host:port`.
        address: Option<String> = value(Text, parse::advertised).optional(),
        /// The site's hex key. The relay lists all keys, one per line, optionally followed by the
        /// site's name. Reloaded on change.
        key_file: Option<PathBuf> = value(Path, parse::relay_keys).optional(),
    }

    /// `[pieces]`
    struct PiecesSettings {
        /// P2P listener.
        listen: SocketAddr = value(Address, parse::socket).or_with_up("[::]:7421", "127.0.0.1:7421"),
        /// `host:port` that peers connect to. Required with a wildcard address and no manager.
        /// Default: same as `listen`; for a wildcard, the local address of the connection to the
        /// manager.
        advertise: Option<String> = value(Text, parse::advertised).optional(),
        /// Concurrent piece uploads.
        upload_slots: u32 = number(1..=1024).or(16),
    }

    /// `[scheduler]`
    struct SchedulerSettings {
        /// Listener for nodes.
        listen: SocketAddr = value(Address, parse::socket).or_with_up("[::]:7422", "127.0.0.1:7422"),
        /// `host:port` that nodes connect to. Default: as for `[pieces] advertise`.
        advertise: Option<String> = value(Text, parse::advertised).optional(),
        /// Scheduler URLs for a mirror without a manager: `["https://10.0.0.3:7422"]`.
        addresses: Vec<String> = value(List, parse::addresses).or_empty(),
        // Long enough for all nodes to reconnect. The only node of `darner up` is in the same
        // process.
        /// Startup delay before granting upstream reads, while nodes announce their content.
        settle: Duration = time(parse::duration).or_with_up("2s", "0s"),
    }

    /// `[manager]`
    struct ManagerSettings {
        /// gRPC listener for nodes and schedulers.
        listen: SocketAddr = value(Address, parse::socket).or_with_up("[::]:7423", "127.0.0.1:7423"),
        /// Listener of the REST API and console. Needs `api_certificate` unless it is loopback.
        api_listen: SocketAddr = value(Address, parse::socket).or("127.0.0.1:7424"),
        /// Certificate chain that enables HTTPS; needs `api_key`. Reloaded on change.
        api_certificate: Option<PathBuf> = path().optional(),
        /// Key of `api_certificate`.
        api_key: Option<PathBuf> = path().optional(),
        /// Manager URL for mirrors, schedulers and printed join commands, such as
        /// `https://10.0.0.2:7423`.
        address: Option<String> = value(Text, parse::process_address).optional(),
        /// SQLite file. Default: the data directory's `manager.db`.
        database: Option<PathBuf> = path().optional(),
        // Nodes survive days without a manager, and a stolen certificate expires soon.
        /// Issued certificates are renewed after a third of this.
        certificate_lifetime: Duration = time(parse::lifetime).or("7days"),
        /// Reusable join tokens without expiry, one per line, for orchestrators. Reread every 5
        /// seconds.
        join_tokens_file: Option<PathBuf> = path().optional(),
        /// Kubernetes Secret, `[namespace/]name`, that the manager creates with such tokens as
        /// `mirror`, `seed` and `scheduler`. Deleting a key revokes and replaces its token within 5
        /// seconds. RBAC: get, create and patch `secrets`.
        join_tokens_secret: Option<String> = value(Text, parse::kubernetes_secret).optional(),
        /// Kubernetes Secret with join tokens that stay valid while a pod of
        /// `[kubernetes] mirror_daemon_set` mounts it. The manager then revokes them.
        retired_tokens_secret: Option<String> = value(Text, parse::kubernetes_secret).optional(),
        /// At least 12 characters. Only a manager without accounts uses it, to create `admin`
        /// instead of printing a setup link.
        admin_password as admin_password_file: Option<Secret> = value(Path, parse::secret).optional(),
        /// Hex key that encrypts the CA key, webhook secrets and registry passwords in the
        /// database. Without it nothing is encrypted, and registry passwords are refused.
        seal_key as seal_key_file: Option<Secret> = value(Path, parse::seal_key).optional(),
        /// Holds `postgres://user:password@host/database`, which replaces SQLite and allows manager
        /// replicas. With `one:5432,other:5432` the manager uses the first writable host, also
        /// after failover. Append `?sslmode=verify-full` for verified TLS.
        postgres_url as postgres_url_file: Option<Secret> = value(Path, parse::postgres_url).optional(),
    }

    /// `[kubernetes]`
    struct KubernetesSettings {
        /// A mirror's or seed's Node, which supplies default `zone` and `region` labels. A mirror
        /// also reports the Node's pulls that bypass it.
        node: Option<String> = value(Text, |item| Ok(parse::named::<HostId>(item)?.to_string())).optional(),
        /// Manager: jobs and pins also select by Node labels.
        node_labels: bool = boolean().or(false),
        /// Manager: reads how long pods waited for images from the kubelets' events.
        pull_events: bool = boolean().or(false),
        /// Manager: the mirrors' DaemonSet, `[namespace/]name`. Absent mirrors that it no longer
        /// schedules have left permanently, and its pending pods are reported.
        mirror_daemon_set: Option<String> = value(Text, parse::kubernetes_daemon_set).optional(),
        /// Manager: the same for seeds.
        seed_stateful_set: Option<String> = value(Text, parse::kubernetes_stateful_set).optional(),
        /// Manager: the schedulers' Deployment.
        scheduler_deployment: Option<String> = value(Text, parse::kubernetes_deployment).optional(),
        /// ConfigMap, `[namespace/]name`, in which the manager publishes the CA certificates. It
        /// then admits the pods of mirrors, seeds and schedulers by their service account tokens.
        ca_config_map: Option<String> = value(Text, parse::kubernetes_config_map).optional(),
        /// Manager: the mirrors' image. `darner images --outage` warns if new nodes need its
        /// registry.
        mirror_image: Option<ImageName> = value(Text, parse::named).optional(),
        /// Manager: namespaces allowed for jobs' pre-pull pods. The first is the default.
        unpack_namespaces: Vec<String> = value(List, parse::kubernetes_namespaces).or_empty(),
        /// Manager or controller: pre-pulls new images of annotated workloads.
        follow_rollouts: bool = boolean().or(false),
        /// Watches all pods, quotas and disruption budgets, so pre-pulls avoid disturbing them.
        watch_all_namespaces: bool = boolean().or(false),
        /// Service account, `namespace/name`, for rollouts' pre-pull pods without imagePullSecrets.
        /// Default: the workload's own.
        rollouts_account: Option<KubernetesAccount> = value(Text, parse::kubernetes_account).optional(),
        /// ClusterRole that owns rollouts' pre-pull pods, for garbage collection. Default: their
        /// Node owns them.
        rollouts_role: Option<String> = value(Text, parse::kubernetes_role).optional(),
        /// The same for jobs and pins: a Role in each of `unpack_namespaces`.
        unpack_role: Option<String> = value(Text, parse::kubernetes_role).optional(),
        /// Extra labels of pre-pull pods.
        pod_labels: BTreeMap<String, String> = value(Table, parse::labels).or_empty(),
        /// Their CPU request, such as `"10m"`.
        pod_cpu: Option<String> = value(Text, parse::kubernetes_quantity).optional(),
        /// Their memory request, such as `"32Mi"`.
        pod_memory: Option<String> = value(Text, parse::kubernetes_quantity).optional(),
        /// Taint key that the controller removes once a node's mirror is ready. Until then the
        /// manager pre-pulls nothing there.
        startup_taint: Option<String> = value(Text, parse::taint_key).optional(),
        // Long enough for a new node to pull Darner's image and to join.
        /// A ready node loses the taint after this time regardless.
        startup_timeout: Duration = time(parse::nonzero_duration).or("2m"),
        /// The mirrors' `[admin] listen` port, for checks of readiness and free space.
        mirror_admin_port: u32 = number(1..=65_535).or(MIRROR_ADMIN_PORT),
    }

    /// `[gossip]`
    struct GossipSettings {
        /// Joins the gossip, and also listens at `[scheduler] listen`.
        enabled: bool = boolean().or(false),
        /// `host:port` of initial peers' P2P listeners. Names may resolve to many addresses.
        join: Vec<String> = value(List, parse::advertised_list).or_empty(),
        /// Service, `[namespace/]name`, whose endpoints are initial peers. RBAC: list
        /// `endpointslices.discovery.k8s.io`.
        kubernetes_service: Option<String> = value(Text, parse::kubernetes_service).optional(),
        /// API server URL, also for Secrets and events. Default: from `KUBERNETES_SERVICE_HOST` and
        /// `KUBERNETES_SERVICE_PORT`, else `"https://kubernetes.default.svc"`.
        kubernetes_api: String = value(Text, parse::process_address).or_else(default_kubernetes_api),
        /// Directory with the service account's `token`, `ca.crt` and `namespace`.
        kubernetes_account: PathBuf = path().or("/var/run/secrets/kubernetes.io/serviceaccount"),
    }

    /// `[runtimes]`
    struct RuntimesSettings {
        /// Lets a pod check its node's runtime: `/host` if `/etc/containerd` is mounted at
        /// `/host/etc/containerd`. Optional RBAC: get `nodes`, create `events`. If unset, the
        /// mirror checks only what `darner setup` wrote, and as root restores it if removed.
        host_root: Option<PathBuf> = path().optional(),
        /// Socket of `darner unpacker`, for `darner preheat --unpack`.
        unpacker: PathBuf = path().or(darner_service::pre_pull_unpacker::SOCKET),
        /// Socket of `darner fast-unpack`, which unpacks containerd's layers during download. Set
        /// by the chart's `fastUnpack.enabled` and `darner setup --fast-unpack`.
        fast_unpack: Option<PathBuf> = path().optional(),
    }

    /// `[store]`
    struct StoreSettings {
        /// Disk space for public and private content. Default: half the free space, counting the
        /// store as free; at most 100 GiB.
        capacity: Option<u64> = reading(Size, parse::size).optional(),
        /// Separate space for private content, outside `capacity`; `0` stores none.
        private_capacity: Option<u64> = reading(Size, parse::size_or_zero).optional(),
        /// Percentage of the disk kept free by eviction. Imports and files with a TTL are evicted
        /// last, and not at all for the default reserve of 5 %. With 20, imports stay until only
        /// 15.5 % is free. Default: 20 for mirror pods and on the disk of the kubelet or
        /// `runtime_content`; else about 5.
        keep_free: Option<u32> = value(Number, |item| parse::percent(item, 0..=90)).optional(),
        // Disks corrupt data over years, not days.
        /// How often all digests are verified; `"0s"` never. Corrupt content is quarantined and
        /// fetched again.
        scrub_every: Duration = time(parse::long_duration).or("7days"),
        // A disk that reads 500 MB/s reads two terabytes within a day.
        /// Maximum percentage of time spent scrubbing.
        scrub_share: u32 = number(1..=100).or(5),
        /// The runtime's content directory, such as
        /// `"/var/lib/containerd/io.containerd.content.v1.content"`. Peers are served from it, and
        /// the store keeps no second copy. Read access suffices.
        runtime_content: Option<PathBuf> = path().optional(),
    }

    /// `[limits]`
    #[derive(Default)]
    struct LimitsSettings {
        /// Bandwidth to peers. Default: unlimited.
        upload: Option<BytesPerSecond> = reading(Rate, parse::rate).optional(),
        /// Bandwidth from peers and registries. Default: unlimited.
        download: Option<BytesPerSecond> = reading(Rate, parse::rate).optional(),
        /// Bandwidth from registries. Default: unlimited.
        upstream: Option<BytesPerSecond> = reading(Rate, parse::rate).optional(),
    }

    /// `[admin]`
    struct AdminSettings {
        /// Listener for health checks and metrics. Default: 127.0.0.1, port 7430 (mirror), 7431
        /// (scheduler), 7432 (manager) or 7433 (controller).
        listen: SocketAddr = value(Address, parse::socket).or_else(default_admin_address),
    }

    /// `[identity]`
    struct IdentitySettings {
        /// Replaces mutual TLS with unauthenticated plain text. Only for trusted networks.
        insecure: bool = boolean().or(false),
        /// Join token for the first certificate, from `darner manager token create`.
        token_file: Option<PathBuf> = path().optional(),
        /// A pod's service account token with the audience `darner`, in place of `token_file`. The
        /// process first verifies the manager with `[kubernetes] ca_config_map` or `ca`.
        pod_token_file: Option<PathBuf> = path().optional(),
        /// A certificate that the operator provides and renews.
        files: Option<IdentityFiles> = group(identity_files),
        /// The same key as [`IdentityFiles::ca`], which a joining process uses without the other
        /// two.
        ca: Option<PathBuf> = path().optional(),
        /// Hex key shared by a cluster without a manager. Any process with it is a member and
        /// issues its own certificate.
        cluster_key as cluster_key_file: Option<Secret> = value(Path, parse::seal_key).optional(),
        /// Alternatively a Kubernetes Secret, `[namespace/]name`, holding it as `cluster.key`. The
        /// first process creates it. RBAC: get, create and patch `secrets`.
        cluster_key_secret: Option<String> = value(Text, parse::kubernetes_secret).optional(),
    }

    /// The keys `certificate`, `key` and `ca` of `[identity]`, which go together.
    struct IdentityFiles {
        /// Certificate chain that you issue and renew; needs `key` and `ca`. Its only URI SAN is
        /// `spiffe://<trust domain>/darner/<role>/<node id>`.
        certificate: PathBuf = path().part(),
        /// Key of `certificate`.
        key: PathBuf = path().part(),
        /// Trusted CAs: those of `certificate`, or the manager's while joining.
        ca: PathBuf = path().part(),
    }

    /// `[shutdown]`
    struct ShutdownSettings {
        // As long as Kubernetes gives a container.
        /// Time to drain requests and hand over imported images.
        grace: Duration = time(parse::duration).or("30s"),
    }

    /// `[log]`
    struct LogSettings {
        /// Such as `info,darner_mirror=debug`; also read from `DARNER_LOG`. `info,access=debug`
        /// logs every request to a mirror.
        filter: String = reading(Text, parse::log_filter).or("info"),
        /// `human`, `json` (one object per line), or `auto`: `human` on a terminal, else `json`.
        format: LogFormat = value(Text, parse::log_format).or("auto"),
    }
}

impl RegistrySettings {
    /// A seed also reads such registries for mirrors, wherever it listens for clients.
    pub fn serves_unnamed(&self, role: Role) -> bool {
        self.unnamed_registries && (self.listen.ip().is_loopback() || role == Role::Seed)
    }
}

impl PinSettings {
    pub const CHECK_EVERY: Duration = Duration::from_secs(5 * 60);
}

impl IdentitySettings {
    /// Whether this process is a member by a key that all members share.
    pub fn has_cluster_key(&self) -> bool {
        self.cluster_key.is_some() || self.cluster_key_secret.is_some()
    }
}

impl Default for LogSettings {
    fn default() -> Self {
        defaults(&[], Self::read)
    }
}

fn proxy_authority(section: &Section<'_>) -> Option<ProxyAuthority> {
    let message = "ca_certificate and ca_key go together: set both or none";
    ProxyAuthority::read(section)
        .or_else(|| refuse_incomplete(section, ["proxy.ca_certificate", "proxy.ca_key"], message))
}

fn identity_files(section: &Section<'_>) -> Option<IdentityFiles> {
    let message = "certificate, key and ca go together: set all three or none";
    IdentityFiles::read(section)
        .or_else(|| refuse_incomplete(section, ["identity.certificate", "identity.key"], message))
}

/// For a group that has no value: notes a fault if one of its `settings` has one.
fn refuse_incomplete<T>(section: &Section<'_>, settings: [&str; 2], message: &str) -> Option<T> {
    if settings.iter().any(|it| section.reader.is_valid(it)) {
        section.reader.fault_of(settings[0], message.to_owned());
    }
    None
}

fn default_admin_address(section: &Section<'_>) -> Option<SocketAddr> {
    let port = match section.reader.command {
        ProcessCommand::Mirror | ProcessCommand::Up => MIRROR_ADMIN_PORT,
        ProcessCommand::Scheduler => 7431,
        ProcessCommand::Manager => 7432,
        ProcessCommand::Controller => 7433,
    };
    Some((Ipv4Addr::LOCALHOST, port).into())
}

fn default_kubernetes_api(section: &Section<'_>) -> Option<String> {
    pod_api(&section.reader.sources).or(Some("https://kubernetes.default.svc:443".to_owned()))
}

/// The address that Kubernetes gives every pod. It needs no DNS, and the API server's certificate
/// is valid for it.
fn pod_api(sources: &Sources) -> Option<String> {
    let host = sources.variable("KUBERNETES_SERVICE_HOST")?.to_str()?;
    let port = sources.variable("KUBERNETES_SERVICE_PORT")?.to_str()?;
    let address = if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    };
    Some(format!("https://{}", parse_address(address).ok()?))
}

/// The host name as a host id: in lower case, with invalid characters replaced.
fn default_id(section: &Section<'_>) -> Option<HostId> {
    let reader = section.reader;
    let fits = |letter: char| {
        if letter.is_ascii_alphanumeric() || matches!(letter, '.' | '-' | '_') {
            letter.to_ascii_lowercase()
        } else {
            '-'
        }
    };
    let name = reader
        .sources
        .machine
        .host_name
        .as_deref()
        .unwrap_or_default();
    let id: String = name.chars().map(fits).take(253).collect();
    let id = id.parse().ok();
    if id.is_none() && !reader.is_bad("node.id") {
        let message = "must be set: this host has no name".to_owned();
        reader.fault_of("node.id", message);
    }
    id
}

/// For a user, as in the XDG base directory specification.
fn default_data_dir(section: &Section<'_>) -> Option<PathBuf> {
    let reader = section.reader;
    if reader.sources.machine.root && reader.command != ProcessCommand::Up {
        return Some(PathBuf::from("/var/lib/darner"));
    }
    let state = reader.sources.directory("XDG_STATE_HOME");
    let home = || Some(reader.sources.directory("HOME")?.join(".local/state"));
    let found = state.or_else(home).map(|state| state.join("darner"));
    if found.is_none() && !reader.is_bad("data_dir") {
        let message = "must be set: neither XDG_STATE_HOME nor HOME is".to_owned();
        reader.fault_of("data_dir", message);
    }
    found
}
