//! All settings of a process, validated, with their defaults.
//!
//! One type serves all roles, so that one file can describe a whole cluster, and any role finds a
//! mistake in it. Each setting is declared once, in the form that `declare.rs` explains; its comment is its
//! text on the reference page. Rules that involve several settings are in `rules.rs`.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use darner_proto::id::{DEFAULT_WEIGHT, HostId, MAX_WEIGHT, Role, parse_address};
use darner_proto::name::RegistryName;
use humantime::format_duration;
use ipnet::IpNet;

use super::SettingKind::{Address, List, Number, Path, Rate, Size, Table, Text};
use super::declare::{defaults, settings};
use super::read::Section;
use super::routes::MAX_ROUTES;
use super::{ProcessCommand, Sources, oidc, parse, upstreams};
use crate::kubernetes::KubernetesAccount;
use crate::secret::Secret;

pub use super::oidc::OidcSettings;
pub use super::parse::LogFormat;
pub use super::routes::{RouteHost, RouteSettings, RouteTo};
pub use super::upstreams::{Credentials, UpstreamSettings};

/// The default of `[registry] max_requests`.
pub const MAX_REQUESTS: u32 = 512;
const MIRROR_ADMIN_PORT: u16 = 7430;

pub type BytesPerSecond = u64;

settings! {
    /// Everything that can be set.
    struct Settings {
        /// Directory for all state; created with mode 0700. Default: `"/var/lib/darner"` if root runs a single role,
        /// else `darner` in `$XDG_STATE_HOME` or `~/.local/state`.
        data_dir: PathBuf = path().or_else(default_data_dir),
        node: NodeSettings = section(NodeSettings::read),
        mirror: MirrorSettings = section(MirrorSettings::read),
        registry: RegistrySettings = section(RegistrySettings::read),
        /// A registry. Those that are built in need no entry.
        upstreams as upstream: Vec<UpstreamSettings> = with(|key| upstreams::read(key, mirror.as_ref()?.role)),
        /// What happens to requests for files at certain URLs. The first route that matches applies.
        routes as route: Vec<RouteSettings> = sections(MAX_ROUTES, RouteSettings::read),
        /// For the manager, images and models that nodes should always have.
        pins as pin: Vec<PinSettings> = sections(usize::MAX, PinSettings::read),
        proxy: ProxySettings = section(ProxySettings::read),
        /// Models and datasets of the Hugging Face Hub. Programs of the mirror's own host read them at `[registry]
        /// listen`, below `/hf`.
        models: ModelsSettings = section(ModelsSettings::read),
        /// Public images of named registries for Docker, BuildKit and kind in pods or containers, which cannot reach
        /// their host's loopback address.
        pods: PodsSettings = section(PodsSettings::read),
        /// A relay is a mirror near the registries. Sites behind slow links read layers through it, and get only what
        /// has changed since an earlier image.
        relay: RelaySettings = section(RelaySettings::read),
        pieces: PiecesSettings = section(PiecesSettings::read),
        scheduler: SchedulerSettings = section(SchedulerSettings::read),
        manager: ManagerSettings = section(ManagerSettings::read),
        /// Users log in to the console with OpenID Connect. At each login a user gets the highest role for which one of
        /// their groups is listed; users without a listed group are refused.
        oidc: Option<OidcSettings> = section(|section| Some(oidc::read(section))),
        /// For a process in a pod. The Helm chart sets these, and grants the rights that they need.
        kubernetes: KubernetesSettings = section(KubernetesSettings::read),
        /// Mirrors find each other and act as schedulers, instead of schedulers or while none can be reached.
        gossip: GossipSettings = section(GossipSettings::read),
        /// The container runtimes that pull through this mirror. One that does not is named, with what to do, in the
        /// log, at `/readyz`, in `darner status`, on the console, and in Kubernetes in an event of the node.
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
        /// Name of this node, unique in the cluster. Default: the host's name.
        id: HostId = value(Text, parse::named).or_else(default_id),
        /// Where the node is, such as `{ zone = "a", rack = "b" }`. Nodes prefer parents nearby.
        labels: BTreeMap<String, String> = value(Table, parse::labels).or_empty(),
    }

    /// `[mirror]`
    struct MirrorSettings {
        /// `mirror` or `seed`. Seeds read upstream for the other nodes.
        role: Role = value(Text, parse::mirror_role).or_with_up("mirror", "seed"),
        /// A seed's share of the upstream reads, relative to the other seeds.
        weight: u32 = number(1..=MAX_WEIGHT).or(DEFAULT_WEIGHT),
        /// Kubernetes DaemonSet of this mirror, `name` or `namespace/name`. A mirror that ends after it was deleted
        /// removes its files from the data directory, except imported images. The pod's service account must be allowed
        /// to get and watch it.
        daemon_set: Option<String> = value(Text, parse::kubernetes_daemon_set).optional(),
    }

    /// `[registry]`
    struct RegistrySettings {
        /// Address at which container runtimes reach the mirror.
        listen: SocketAddr = value(Address, parse::socket).or("127.0.0.1:7420"),
        /// Registry for requests that do not name one.
        default_upstream: RegistryName = value(Text, parse::named).or("docker.io"),
        /// Also mirrors registries that are neither built in nor have an `[[upstream]]`, if `listen` is a loopback
        /// address. They may be in a private network; a seed then leaves them to the mirrors, until an operator
        /// preheats from them.
        unnamed_registries: bool = boolean().or(true),
        /// A client gets headers or an error within this time.
        first_byte_timeout: Duration = time(parse::nonzero_duration).or("10s"),
        /// Requests in progress at once; more wait. A response that is sent from a file does not count.
        max_requests: usize = number(1..=65_536).or(MAX_REQUESTS),
        /// Serves TLS, with a certificate of an authority that the mirror creates in `registry-tls` in the data
        /// directory. `darner setup --tls` makes the runtimes trust it. Loopback addresses accept plain HTTP too.
        tls: bool = boolean().or(false),
        /// Registries whose users may log in at the mirror's own address, as Podman, CRI-O, Skopeo and Buildah do. If
        /// this is set, `/v2/` asks every client for a token; clients without credentials get an anonymous one. Needs
        /// `tls` unless `listen` is a loopback address.
        logins: Vec<RegistryName> = value(List, parse::names).or_empty(),
    }

    /// `[[pin]]`. The manager checks the values, as it does for its API.
    #[derive(PartialEq, Eq)]
    struct PinSettings {
        /// Name of the pin: letters, digits and `._@-`.
        name: String = value(Text, parse::string).required(),
        /// Images such as `debian:12`, and models such as `hf://team/model`; at least one.
        images: Vec<String> = value(List, parse::strings).required(),
        /// `seeds`, `nodes`, or labels such as `zone=a,gpu=true` for the seeds and the mirrors that have all of them.
        to: String = value(Text, parse::string).or("nodes"),
        /// Platform to pick from an index; not with `unpack`. Default: each node's own.
        platform: Option<String> = value(Text, parse::string).optional(),
        /// The nodes' container runtimes pull the images too.
        unpack: bool = boolean().or(false),
        /// With `unpack` on Kubernetes: the namespace of the pods that pull.
        namespace: Option<String> = value(Text, parse::string).optional(),
        /// Pull secrets of these pods.
        pull_secrets: Vec<String> = value(List, parse::strings).or_empty(),
        /// Service account of these pods.
        service_account: Option<String> = value(Text, parse::string).optional(),
        /// How often a node checks whether a tag has moved.
        check_every: Duration = time(parse::nonzero_duration).or(format_duration(Self::CHECK_EVERY)),
    }

    /// `[proxy]`
    struct ProxySettings {
        /// Address of the forward proxy for programs of this machine, such as `127.0.0.1:7425`. Only a loopback
        /// address.
        listen: Option<SocketAddr> = value(Address, parse::loopback).optional(),
        /// With it, HTTPS to the hosts in its name constraints is intercepted.
        authority: Option<ProxyAuthority> = group(proxy_authority),
    }

    /// The keys `ca_certificate` and `ca_key` of `[proxy]`, which go together.
    struct ProxyAuthority {
        /// Certificate of an authority of your own (PEM) that the programs of this machine trust. HTTPS to the hosts in
        /// its name constraints is intercepted, so that content can be shared. Without it all HTTPS is tunnelled.
        ca_certificate: PathBuf = path().part(),
        /// Key of `ca_certificate` (PEM).
        ca_key: PathBuf = path().part(),
    }

    /// `[models]`
    struct ModelsSettings {
        /// Address at which pods and other hosts read them too, below `/hf`, such as `0.0.0.0:7426`. Nothing else is
        /// served there. It uses plain HTTP, and clients send their tokens for the hub.
        listen: Option<SocketAddr> = value(Address, parse::socket).optional(),
    }

    /// `[pods]`
    struct PodsSettings {
        /// Address at which they pull, such as `0.0.0.0:7428`. It uses plain HTTP, takes no credentials, and serves
        /// neither open repositories nor imports.
        listen: Option<SocketAddr> = value(Address, parse::socket).optional(),
        /// The networks whose clients are served there, such as `["10.244.0.0/16"]`. `listen` needs at least one.
        networks: Vec<IpNet> = value(List, parse::networks).or_empty(),
    }

    /// `[relay]`
    struct RelaySettings {
        /// Makes this mirror a relay: the address to which sites connect, such as `0.0.0.0:7427`.
        listen: Option<SocketAddr> = value(Address, parse::socket).optional(),
        /// Makes this mirror part of a site: `host:port` of its relay.
        address: Option<String> = value(Text, parse::advertised).optional(),
        /// File with a key of 64 hexadecimal digits, as `openssl rand -hex 32` prints. At the relay it has the keys of
        /// all sites, one on each line, each followed by its site's name or by nothing. Changes apply without a
        /// restart.
        key_file: Option<PathBuf> = value(Path, parse::relay_keys).optional(),
    }

    /// `[pieces]`
    struct PiecesSettings {
        /// Address at which other nodes fetch pieces.
        listen: SocketAddr = value(Address, parse::socket).or_with_up("[::]:7421", "127.0.0.1:7421"),
        /// `host:port` at which other nodes reach `listen`. Required with a wildcard address and no manager. Default:
        /// the address of `listen`; for a wildcard, the one from which this host reaches the manager.
        advertise: Option<String> = value(Text, parse::advertised).optional(),
        /// Pieces sent to other nodes at once.
        upload_slots: u32 = number(1..=1024).or(16),
    }

    /// `[scheduler]`
    struct SchedulerSettings {
        /// Address at which nodes reach the scheduler.
        listen: SocketAddr = value(Address, parse::socket).or_with_up("[::]:7422", "127.0.0.1:7422"),
        /// `host:port` at which nodes reach `listen`. Default: as for `[pieces] advertise`.
        advertise: Option<String> = value(Text, parse::advertised).optional(),
        /// URLs of the schedulers, such as `["https://10.0.0.3:7422"]`, for a mirror without a manager.
        addresses: Vec<String> = value(List, parse::addresses).or_empty(),
        // Long enough for all nodes to reconnect. The only node of `darner up` is in the same process.
        /// For this long after its start a scheduler grants no upstream reads, so that nodes can announce what they
        /// hold.
        settle: Duration = time(parse::duration).or_with_up("2s", "0s"),
    }

    /// `[manager]`
    struct ManagerSettings {
        /// Address at which nodes and schedulers reach the manager (gRPC).
        listen: SocketAddr = value(Address, parse::socket).or_with_up("[::]:7423", "127.0.0.1:7423"),
        /// Address of the REST API and the console. One that other hosts can reach needs `api_certificate`.
        api_listen: SocketAddr = value(Address, parse::socket).or("127.0.0.1:7424"),
        /// Certificate chain of the API (PEM), for HTTPS; needs `api_key`. Read again when it changes. Without it the
        /// API uses plain HTTP.
        api_certificate: Option<PathBuf> = path().optional(),
        /// Key of `api_certificate` (PEM).
        api_key: Option<PathBuf> = path().optional(),
        /// URL of the manager, such as `https://10.0.0.2:7423`, for mirrors and schedulers. A manager puts it in the
        /// join commands that it prints.
        address: Option<String> = value(Text, parse::process_address).optional(),
        /// SQLite file. Default: the file `manager.db` in the data directory.
        database: Option<PathBuf> = path().optional(),
        // Nodes survive days without a manager, and a stolen certificate expires soon.
        /// Lifetime of the certificates that this manager issues. They are renewed after a third of it.
        certificate_lifetime: Duration = time(parse::lifetime).or("7days"),
        /// File with join tokens, one on each line, that any number of processes may use at any time. For orchestrators
        /// that cannot request a token. Read again every 5 seconds.
        join_tokens_file: Option<PathBuf> = path().optional(),
        /// Kubernetes Secret with such tokens, `name` or `namespace/name`. The manager creates it, and any of the keys
        /// `mirror`, `seed` and `scheduler` that is missing, each with a token for that role. It looks every 5 seconds:
        /// if a key is deleted, its token stops working and a new one is made. The pod's service account needs the
        /// rights to get, create and patch `secrets`.
        join_tokens_secret: Option<String> = value(Text, parse::kubernetes_secret).optional(),
        /// File with a password of at least 12 characters. A manager without accounts creates the administrator `admin`
        /// with it, and prints no setup link. It changes no existing account.
        admin_password as admin_password_file: Option<Secret> = value(Path, parse::secret).optional(),
        /// File with 64 hexadecimal digits, as `openssl rand -hex 32` prints. With this key the manager encrypts
        /// secrets in its database: the key of the certificate authority, secrets of webhooks, passwords of registries.
        /// Without it nothing is encrypted, and passwords of registries are refused.
        seal_key as seal_key_file: Option<Secret> = value(Path, parse::seal_key).optional(),
        /// File with the URL of a PostgreSQL database to use instead of SQLite:
        /// `postgres://user:password@host/database`. Of several hosts, `one:5432,other:5432`, the manager uses the
        /// first that accepts writes, also after a failover. Several managers may share it. `?sslmode=verify-full` at
        /// its end turns on TLS and checks the certificate.
        postgres_url as postgres_url_file: Option<Secret> = value(Path, parse::postgres_url).optional(),
    }

    /// `[kubernetes]`
    struct KubernetesSettings {
        /// For a mirror or seed: its Node. The labels `zone` and `region` come from that, unless `[node] labels` has
        /// them. A mirror also reports images that the Node pulls without it.
        node: Option<String> = value(Text, |item| Ok(parse::named::<HostId>(item)?.to_string())).optional(),
        /// For the manager: jobs and pins also select nodes by the labels of their Node.
        node_labels: bool = boolean().or(false),
        /// For the manager: the DaemonSet of all mirrors, `name` or `namespace/name`. An absent mirror that it no
        /// longer wants has left for good.
        mirror_daemon_set: Option<String> = value(Text, parse::kubernetes_daemon_set).optional(),
        /// For the manager: the same for the StatefulSet of the seeds.
        seed_stateful_set: Option<String> = value(Text, parse::kubernetes_stateful_set).optional(),
        /// For the manager: namespaces in which jobs may create the pods that unpack images. The first is for jobs that
        /// name none.
        unpack_namespaces: Vec<String> = value(List, parse::kubernetes_namespaces).or_empty(),
        /// For the manager or the controller: unpacks the new images of annotated workloads ahead of their pods.
        follow_rollouts: bool = boolean().or(false),
        /// Watches the pods, quotas and disruption budgets of all namespaces, to keep unpacking out of their way.
        watch_all_namespaces: bool = boolean().or(false),
        /// The service account, as `namespace/name`, of the pods that unpack a rollout's image without a pull secret.
        /// Default: the workload's own.
        rollouts_account: Option<KubernetesAccount> = value(Text, parse::kubernetes_account).optional(),
        /// A ClusterRole that owns the pods of rollouts, so that they are deleted with it. Default: their Node owns
        /// them.
        rollouts_role: Option<String> = value(Text, parse::kubernetes_role).optional(),
        /// The same for the pods of jobs and pins: a Role in each of `unpack_namespaces`.
        unpack_role: Option<String> = value(Text, parse::kubernetes_role).optional(),
        /// Further labels of the pods that unpack images.
        pod_labels: BTreeMap<String, String> = value(Table, parse::labels).or_empty(),
        /// The processors that each of these pods requests, such as `"10m"`.
        pod_cpu: Option<String> = value(Text, parse::kubernetes_quantity).optional(),
        /// The memory that each requests, such as `"32Mi"`.
        pod_memory: Option<String> = value(Text, parse::kubernetes_quantity).optional(),
        /// For the controller: the key of a taint that it removes from a node when the node's mirror is ready. The
        /// manager unpacks nothing on a node that has it.
        startup_taint: Option<String> = value(Text, parse::taint_key).optional(),
        // Long enough for a new node to pull Darner's image and to join.
        /// The taint is removed from a ready node after this time, whatever the state of its mirror.
        startup_timeout: Duration = time(parse::nonzero_duration).or("2m"),
        /// The port of the mirrors' `[admin] listen`, where the controller checks them, and where they report the room
        /// on their nodes.
        mirror_admin_port: u32 = number(1..=65_535).or(MIRROR_ADMIN_PORT),
    }

    /// `[gossip]`
    struct GossipSettings {
        /// Whether this mirror takes part. It then listens at `[scheduler] listen` too.
        enabled: bool = boolean().or(false),
        /// `host:port` of the pieces listeners of some mirrors, to begin with. A name may have many addresses, as that
        /// of a headless service has.
        join: Vec<String> = value(List, parse::advertised_list).or_empty(),
        /// Kubernetes service of the mirrors, `service` or `namespace/service`: its EndpointSlices name mirrors to
        /// begin with. The pod's service account must be allowed to list `endpointslices` of `discovery.k8s.io`.
        kubernetes_service: Option<String> = value(Text, parse::kubernetes_service).optional(),
        /// URL of the Kubernetes API, here and for Secrets and events. Default: from `KUBERNETES_SERVICE_HOST` and
        /// `KUBERNETES_SERVICE_PORT`, else `"https://kubernetes.default.svc"`.
        kubernetes_api: String = value(Text, parse::process_address).or_else(default_kubernetes_api),
        /// Directory with `token`, `ca.crt` and `namespace` of the pod's service account.
        kubernetes_account: PathBuf = path().or("/var/run/secrets/kubernetes.io/serviceaccount"),
    }

    /// `[runtimes]`
    struct RuntimesSettings {
        /// For a mirror in a pod: the directory where the node's `/etc/containerd` is mounted at the same path, such as
        /// `/host` for `/host/etc/containerd`. The mirror then checks that the node's runtime pulls through it. A
        /// service account with the rights to get `nodes` and create `events` helps. Default: none; only what `darner
        /// setup` wrote on this host is checked, and by a mirror that root runs written again if it is removed.
        host_root: Option<PathBuf> = path().optional(),
        /// Socket of `darner unpacker`, which has the runtime pull for `darner preheat --unpack`.
        unpacker: PathBuf = path().or(crate::unpacker::SOCKET),
        /// Socket of `darner fast-unpack`, which unpacks layers for containerd while they download. The chart's
        /// `fastUnpack.enabled` and `darner setup --fast-unpack` set it.
        fast_unpack: Option<PathBuf> = path().optional(),
    }

    /// `[store]`
    struct StoreSettings {
        /// Disk space for public and private content together. Default: half of the free space, where content of the
        /// store counts as free; at most 100 GiB.
        capacity: Option<u64> = reading(Size, parse::size).optional(),
        /// Separate disk space for private content, which leaves all of `capacity` to public content; `0` stores no
        /// private content.
        private_capacity: Option<u64> = reading(Size, parse::size_or_zero).optional(),
        /// Percent of the disk to keep free for other programs. The stores evict everything for it, imports and files
        /// with a TTL last. Default: 20 on a disk of the kubelet or of `runtime_content`, and for a mirror in a pod;
        /// elsewhere about 5, and imports and files with a TTL stay. Imported images may take 4.5 points of it.
        keep_free: Option<u32> = value(Number, |item| parse::percent(item, 0..=90)).optional(),
        // Disks corrupt data over years, not days.
        /// How often all content is read again and compared with its digest. Corrupt content is quarantined and fetched
        /// again. `"0s"` turns this off.
        scrub_every: Duration = time(parse::long_duration).or("7days"),
        // A disk that reads 500 MB/s reads two terabytes within a day.
        /// Most time to spend on that, in percent.
        scrub_share: u32 = number(1..=100).or(5),
        /// Content folder of the container runtime on this node, such as
        /// `"/var/lib/containerd/io.containerd.content.v1.content"`. Other nodes get images from there, and the store
        /// keeps no second copy of them. Reading is enough.
        runtime_content: Option<PathBuf> = path().optional(),
    }

    /// `[limits]`
    #[derive(Default)]
    struct LimitsSettings {
        /// Pieces sent to other nodes. Default: no limit.
        upload: Option<BytesPerSecond> = reading(Rate, parse::rate).optional(),
        /// Everything received, from other nodes and from registries. Default: no limit.
        download: Option<BytesPerSecond> = reading(Rate, parse::rate).optional(),
        /// Everything received from registries. Default: no limit.
        upstream: Option<BytesPerSecond> = reading(Rate, parse::rate).optional(),
    }

    /// `[admin]`
    struct AdminSettings {
        /// Address of health checks and metrics. Default: at 127.0.0.1, port 7430 for a mirror, 7431 for a scheduler,
        /// 7432 for a manager, 7433 for a controller.
        listen: SocketAddr = value(Address, parse::socket).or_else(default_admin_address),
    }

    /// `[identity]`
    struct IdentitySettings {
        /// Processes talk in plain text and do not authenticate each other, instead of using mutual TLS. Only for
        /// networks that you trust.
        insecure: bool = boolean().or(false),
        /// File with a join token, for which the manager issues the first certificate. `darner manager token create`
        /// makes one.
        token_file: Option<PathBuf> = path().optional(),
        /// A certificate that the operator provides and renews.
        files: Option<IdentityFiles> = group(identity_files),
        /// The same key as [`IdentityFiles::ca`], which a joining process uses without the other two.
        ca: Option<PathBuf> = path().optional(),
        /// File with 64 hexadecimal digits, as `openssl rand -hex 32` prints, the same for all processes of a cluster
        /// without a manager. A process that has them is a member and issues its own certificate.
        cluster_key as cluster_key_file: Option<Secret> = value(Path, parse::seal_key).optional(),
        /// Kubernetes Secret with these digits in its key `cluster.key`, `name` or `namespace/name`, instead of
        /// `cluster_key_file`. The first process creates it. The pod's service account needs the rights to get, create
        /// and patch `secrets`.
        cluster_key_secret: Option<String> = value(Text, parse::kubernetes_secret).optional(),
    }

    /// The keys `certificate`, `key` and `ca` of `[identity]`, which go together.
    struct IdentityFiles {
        /// Certificate chain (PEM) that you issue and renew yourself; needs `key` and `ca`. Its only URI name is
        /// `spiffe://<trust domain>/darner/<role>/<node id>`.
        certificate: PathBuf = path().part(),
        /// Key of `certificate` (PEM).
        key: PathBuf = path().part(),
        /// Certificate authorities to trust (PEM): those of `certificate`, or the manager's while joining.
        ca: PathBuf = path().part(),
    }

    /// `[shutdown]`
    struct ShutdownSettings {
        // As long as Kubernetes gives a container.
        /// How long requests in progress, and the hand-over of imported images, may go on after the process was asked
        /// to stop.
        grace: Duration = time(parse::duration).or("30s"),
    }

    /// `[log]`
    struct LogSettings {
        /// What is logged, such as `info` or `info,darner_mirror=debug`; also read from `DARNER_LOG`. With
        /// `info,access=debug` a mirror logs every request.
        filter: String = reading(Text, parse::log_filter).or("info"),
        /// `human` (lines of text), `json` (an object on each line), or `auto`: `human` on a terminal, else `json`.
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

/// The address that Kubernetes gives every pod. It needs no DNS, and the API server's certificate is valid for it.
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
