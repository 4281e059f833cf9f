//! Reads each section, and fills in the defaults.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use darner_proto::id::{DEFAULT_WEIGHT, HostId, MAX_WEIGHT, Role, parse_address};
use darner_proto::name::RegistryName;

use super::read::{Section, SettingsReader};
use super::value::SettingsTable;
use super::{ProcessCommand, Sources, oidc, parse, pins, routes, upstreams};
use crate::settings::{
    AdminSettings, GossipSettings, IdentityFiles, IdentitySettings, KubernetesSettings,
    LimitsSettings, LogSettings, ManagerSettings, MirrorSettings, ModelsSettings, NodeSettings,
    PiecesSettings, PodsSettings, ProxyAuthority, ProxySettings, RegistrySettings, RelaySettings,
    RuntimesSettings, SchedulerSettings, Settings, ShutdownSettings, StoreSettings,
};

const REGISTRY_PORT: u16 = 7420;
const PIECES_PORT: u16 = 7421;
const SCHEDULER_PORT: u16 = 7422;
const MANAGER_PORT: u16 = 7423;
const API_PORT: u16 = 7424;
const MIRROR_ADMIN_PORT: u16 = 7430;
const SCHEDULER_ADMIN_PORT: u16 = 7431;
const MANAGER_ADMIN_PORT: u16 = 7432;
const CONTROLLER_ADMIN_PORT: u16 = 7433;

/// The Kubernetes API and the service account, as pods find them.
const KUBERNETES_API: &str = "https://kubernetes.default.svc:443";
const KUBERNETES_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// Long enough for a new node to pull Darner's image and to join.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);

const SYSTEM_DATA_DIR: &str = "/var/lib/darner";
const DEFAULT_UPSTREAM: &str = "docker.io";
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(10);
/// The default of `[registry] max_requests`.
pub const MAX_REQUESTS: u32 = 512;
/// Disks corrupt data over years, not days.
const SCRUB_EVERY: Duration = Duration::from_secs(7 * 24 * 3600);
/// A disk that reads 500 MB/s reads two terabytes within a day.
const SCRUB_SHARE: u32 = 5;
const UPLOAD_SLOTS: u32 = 16;
/// Nodes survive days without a manager, and a stolen certificate expires soon.
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(7 * 24 * 3600);
/// Long enough for all nodes to reconnect and announce what they hold.
const SETTLE: Duration = Duration::from_secs(2);

/// `None` if a setting without a usable default is wrong. Faults are noted in `reader`.
pub(super) fn read(
    command: ProcessCommand,
    sources: &Sources,
    table: SettingsTable,
    reader: &SettingsReader,
) -> Option<Settings> {
    let mut top = reader.top(table);
    let data_dir = top.read("data_dir", parse::path);
    let data_dir = data_dir.or_else(|| default_data_dir(command, sources, reader));
    let node = node(top.section("node"), sources, reader);
    let mirror = mirror(top.section("mirror"), command);
    let registry = registry(top.section("registry"));
    let upstreams = upstreams::read(top.take("upstream"), mirror.role, sources, reader);
    let routes = routes::read(top.take("route"), reader);
    let pins = pins::read(top.take("pin"), reader);
    let proxy = proxy(top.section("proxy"), sources.file.as_deref(), reader);
    let models = models(top.section("models"));
    let pods = pods(top.section("pods"));
    let relay = relay(top.section("relay"));
    let pieces = pieces(top.section("pieces"), command);
    let scheduler = scheduler(top.section("scheduler"), command);
    let manager = manager(top.section("manager"), command);
    let oidc = oidc::read(top.section("oidc"), sources.file.as_deref(), reader);
    let kubernetes = kubernetes(top.section("kubernetes"));
    let gossip = gossip(top.section("gossip"), sources);
    let runtimes = runtimes(top.section("runtimes"));
    let store = store(top.section("store"));
    let limits = limits(top.section("limits"));
    let admin = admin(top.section("admin"), command);
    let identity = identity(top.section("identity"), sources.file.as_deref(), reader);
    let shutdown = shutdown(top.section("shutdown"));
    let log = log(top.section("log"));
    top.close();
    Some(Settings {
        data_dir: data_dir?,
        node: node?,
        mirror,
        registry: registry?,
        upstreams,
        routes,
        pins,
        proxy,
        models,
        pods,
        relay,
        pieces,
        scheduler,
        manager,
        oidc,
        kubernetes,
        gossip,
        runtimes,
        store,
        limits,
        admin,
        identity,
        shutdown,
        log,
    })
}

fn node(
    mut section: Section<'_>,
    sources: &Sources,
    reader: &SettingsReader,
) -> Option<NodeSettings> {
    let id = section.read("id", parse::named);
    let id = id.or_else(|| default_id(sources, reader));
    let labels = section.read("labels", parse::labels).unwrap_or_default();
    section.close();
    Some(NodeSettings { id: id?, labels })
}

fn mirror(mut section: Section<'_>, command: ProcessCommand) -> MirrorSettings {
    let role = section.read("role", parse::mirror_role);
    let weight = section.read("weight", |item| parse::count(item, 1..=MAX_WEIGHT));
    let daemon_set = section.read("daemon_set", parse::kubernetes_daemon_set);
    section.close();
    MirrorSettings {
        daemon_set,
        weight: weight.unwrap_or(DEFAULT_WEIGHT),
        role: role.unwrap_or(match command {
            ProcessCommand::Up => Role::Seed,
            _ => Role::Mirror,
        }),
    }
}

fn registry(mut section: Section<'_>) -> Option<RegistrySettings> {
    let listen = section.read("listen", parse::socket);
    let default_upstream: Option<RegistryName> = section.read("default_upstream", parse::named);
    let unnamed_registries = section.read("unnamed_registries", parse::boolean);
    let first_byte_timeout = section.read_typed("first_byte_timeout", parse::nonzero_duration);
    let max_requests = section.read("max_requests", |item| parse::count(item, 1..=65_536));
    let tls = section.read("tls", parse::boolean);
    let logins = section.read("logins", parse::names);
    section.close();
    Some(RegistrySettings {
        listen: listen.unwrap_or(local(REGISTRY_PORT)),
        default_upstream: default_upstream.or_else(|| DEFAULT_UPSTREAM.parse().ok())?,
        unnamed_registries: unnamed_registries.unwrap_or(true),
        first_byte_timeout: first_byte_timeout.unwrap_or(FIRST_BYTE_TIMEOUT),
        max_requests: max_requests.unwrap_or(MAX_REQUESTS) as usize,
        tls: tls.unwrap_or(false),
        logins: logins.unwrap_or_default(),
    })
}

fn proxy(mut section: Section<'_>, file: Option<&Path>, reader: &SettingsReader) -> ProxySettings {
    let listen = section.read("listen", parse::loopback);
    let certificate = section.read("ca_certificate", parse::path);
    let key = section.read("ca_key", parse::path);
    section.close();
    let authority = match (certificate, key) {
        (Some(ca_certificate), Some(ca_key)) => Some(ProxyAuthority {
            ca_certificate,
            ca_key,
        }),
        (None, None) => None,
        _ => {
            let message = "ca_certificate and ca_key go together: set both or none";
            reader.fault_of("proxy.ca_certificate", file, message.to_owned());
            None
        }
    };
    ProxySettings { listen, authority }
}

fn pieces(mut section: Section<'_>, command: ProcessCommand) -> PiecesSettings {
    let listen = section.read("listen", parse::socket);
    let advertise = section.read("advertise", parse::advertised);
    let upload_slots = section.read("upload_slots", |item| parse::count(item, 1..=1024));
    section.close();
    PiecesSettings {
        listen: listen.unwrap_or(internal(command, PIECES_PORT)),
        advertise,
        upload_slots: upload_slots.unwrap_or(UPLOAD_SLOTS),
    }
}

fn scheduler(mut section: Section<'_>, command: ProcessCommand) -> SchedulerSettings {
    let listen = section.read("listen", parse::socket);
    let advertise = section.read("advertise", parse::advertised);
    let addresses = section.read("addresses", parse::addresses);
    let settle = section.read_typed("settle", parse::duration);
    section.close();
    SchedulerSettings {
        listen: listen.unwrap_or(internal(command, SCHEDULER_PORT)),
        advertise,
        addresses: addresses.unwrap_or_default(),
        settle: settle.unwrap_or(match command {
            ProcessCommand::Up => Duration::ZERO,
            _ => SETTLE,
        }),
    }
}

fn manager(mut section: Section<'_>, command: ProcessCommand) -> ManagerSettings {
    let listen = section.read("listen", parse::socket);
    let api_listen = section.read("api_listen", parse::socket);
    let api_certificate = section.read("api_certificate", parse::path);
    let api_key = section.read("api_key", parse::path);
    let address = section.read("address", parse::process_address);
    let database = section.read("database", parse::path);
    let lifetime = section.read_typed("certificate_lifetime", parse::lifetime);
    let join_tokens_file = section.read("join_tokens_file", parse::path);
    let join_tokens_secret = section.read("join_tokens_secret", parse::kubernetes_secret);
    let admin_password = section.read("admin_password_file", parse::secret);
    let seal_key = section.read("seal_key_file", parse::seal_key);
    let postgres_url = section.read("postgres_url_file", parse::postgres_url);
    section.close();
    ManagerSettings {
        listen: listen.unwrap_or(internal(command, MANAGER_PORT)),
        api_listen: api_listen.unwrap_or(local(API_PORT)),
        api_certificate,
        api_key,
        address,
        database,
        certificate_lifetime: lifetime.unwrap_or(CERTIFICATE_LIFETIME),
        join_tokens_file,
        join_tokens_secret,
        admin_password,
        seal_key,
        postgres_url,
    }
}

fn kubernetes(mut section: Section<'_>) -> KubernetesSettings {
    let node: Option<HostId> = section.read("node", parse::named);
    let node_labels = section.read("node_labels", parse::boolean);
    let mirror_daemon_set = section.read("mirror_daemon_set", parse::kubernetes_daemon_set);
    let seed_stateful_set = section.read("seed_stateful_set", parse::kubernetes_stateful_set);
    let unpack_namespaces = section.read("unpack_namespaces", parse::kubernetes_namespaces);
    let follow_rollouts = section.read("follow_rollouts", parse::boolean);
    let watch_all_namespaces = section.read("watch_all_namespaces", parse::boolean);
    let rollouts_account = section.read("rollouts_account", parse::kubernetes_account);
    let rollouts_role = section.read("rollouts_role", parse::kubernetes_role);
    let unpack_role = section.read("unpack_role", parse::kubernetes_role);
    let pod_labels = section.read("pod_labels", parse::labels);
    let pod_cpu = section.read("pod_cpu", parse::kubernetes_quantity);
    let pod_memory = section.read("pod_memory", parse::kubernetes_quantity);
    let startup_taint = section.read("startup_taint", parse::taint_key);
    let startup_timeout = section.read_typed("startup_timeout", parse::nonzero_duration);
    let port = section.read("mirror_admin_port", |item| parse::count(item, 1..=65_535));
    section.close();
    KubernetesSettings {
        node: node.map(|node| node.to_string()),
        node_labels: node_labels.unwrap_or(false),
        mirror_daemon_set,
        seed_stateful_set,
        unpack_namespaces: unpack_namespaces.unwrap_or_default(),
        follow_rollouts: follow_rollouts.unwrap_or(false),
        watch_all_namespaces: watch_all_namespaces.unwrap_or(false),
        rollouts_account,
        rollouts_role,
        unpack_role,
        pod_labels: pod_labels.unwrap_or_default(),
        pod_cpu,
        pod_memory,
        startup_taint,
        startup_timeout: startup_timeout.unwrap_or(STARTUP_TIMEOUT),
        mirror_admin_port: port.unwrap_or(MIRROR_ADMIN_PORT.into()),
    }
}

fn gossip(mut section: Section<'_>, sources: &Sources) -> GossipSettings {
    let enabled = section.read("enabled", parse::boolean);
    let join = section.read("join", parse::advertised_list);
    let service = section.read("kubernetes_service", parse::kubernetes_service);
    let api = section.read("kubernetes_api", parse::process_address);
    let account = section.read("kubernetes_account", parse::path);
    section.close();
    GossipSettings {
        enabled: enabled.unwrap_or(false),
        join: join.unwrap_or_default(),
        kubernetes_service: service,
        kubernetes_api: api
            .or_else(|| pod_api(sources))
            .unwrap_or(KUBERNETES_API.to_owned()),
        kubernetes_account: account.unwrap_or(KUBERNETES_ACCOUNT.into()),
    }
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

fn runtimes(mut section: Section<'_>) -> RuntimesSettings {
    let host_root = section.read("host_root", parse::path);
    let unpacker = section.read("unpacker", parse::path);
    let fast_unpack = section.read("fast_unpack", parse::path);
    section.close();
    RuntimesSettings {
        host_root,
        unpacker: unpacker.unwrap_or_else(|| crate::unpacker::SOCKET.into()),
        fast_unpack,
    }
}

fn store(mut section: Section<'_>) -> StoreSettings {
    let capacity = section.read_typed("capacity", parse::size);
    let private_capacity = section.read_typed("private_capacity", parse::size_or_zero);
    let keep_free = section.read("keep_free", |item| parse::percent(item, 0..=90));
    let scrub_every = section.read_typed("scrub_every", parse::long_duration);
    let scrub_share = section.read("scrub_share", |item| parse::count(item, 1..=100));
    let runtime_content = section.read("runtime_content", parse::path);
    section.close();
    StoreSettings {
        capacity,
        private_capacity,
        keep_free,
        scrub_every: scrub_every.unwrap_or(SCRUB_EVERY),
        scrub_share: scrub_share.unwrap_or(SCRUB_SHARE),
        runtime_content,
    }
}

fn models(mut section: Section<'_>) -> ModelsSettings {
    let listen = section.read("listen", parse::socket);
    section.close();
    ModelsSettings { listen }
}

fn pods(mut section: Section<'_>) -> PodsSettings {
    let listen = section.read("listen", parse::socket);
    let networks = section.read("networks", parse::networks);
    section.close();
    PodsSettings {
        listen,
        networks: networks.unwrap_or_default(),
    }
}

fn relay(mut section: Section<'_>) -> RelaySettings {
    let listen = section.read("listen", parse::socket);
    let address = section.read("address", parse::advertised);
    let key_file = section.read("key_file", parse::relay_keys);
    section.close();
    RelaySettings {
        listen,
        address,
        key_file,
    }
}

fn limits(mut section: Section<'_>) -> LimitsSettings {
    let upload = section.read_typed("upload", parse::rate);
    let download = section.read_typed("download", parse::rate);
    let upstream = section.read_typed("upstream", parse::rate);
    section.close();
    LimitsSettings {
        upload,
        download,
        upstream,
    }
}

fn admin(mut section: Section<'_>, command: ProcessCommand) -> AdminSettings {
    let listen = section.read("listen", parse::socket);
    section.close();
    let port = match command {
        ProcessCommand::Mirror | ProcessCommand::Up => MIRROR_ADMIN_PORT,
        ProcessCommand::Scheduler => SCHEDULER_ADMIN_PORT,
        ProcessCommand::Manager => MANAGER_ADMIN_PORT,
        ProcessCommand::Controller => CONTROLLER_ADMIN_PORT,
    };
    AdminSettings {
        listen: listen.unwrap_or(local(port)),
    }
}

fn identity(
    mut section: Section<'_>,
    file: Option<&Path>,
    reader: &SettingsReader,
) -> IdentitySettings {
    let insecure = section.read("insecure", parse::boolean);
    let token_file = section.read("token_file", parse::path);
    let certificate = section.read("certificate", parse::path);
    let key = section.read("key", parse::path);
    let ca = section.read("ca", parse::path);
    let cluster_key = section.read("cluster_key_file", parse::seal_key);
    let cluster_key_secret = section.read("cluster_key_secret", parse::kubernetes_secret);
    section.close();
    let files = match (certificate, key, &ca) {
        (Some(certificate), Some(key), Some(ca)) => Some(IdentityFiles {
            certificate,
            key,
            ca: ca.clone(),
        }),
        (None, None, _) => None,
        _ => {
            let message = "certificate, key and ca go together: set all three or none";
            reader.fault_of("identity.certificate", file, message.to_owned());
            None
        }
    };
    IdentitySettings {
        insecure: insecure.unwrap_or(false),
        token_file,
        ca,
        cluster_key,
        cluster_key_secret,
        files,
    }
}

fn shutdown(mut section: Section<'_>) -> ShutdownSettings {
    let grace = section.read_typed("grace", parse::duration);
    section.close();
    ShutdownSettings {
        grace: grace.unwrap_or(ShutdownSettings::default().grace),
    }
}

fn log(mut section: Section<'_>) -> LogSettings {
    let filter = section.read_typed("filter", parse::log_filter);
    let format = section.read("format", parse::log_format);
    section.close();
    let default = LogSettings::default();
    LogSettings {
        filter: filter.unwrap_or(default.filter),
        format: format.unwrap_or(default.format),
    }
}

fn local(port: u16) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), port)
}

/// The default address of listeners for other hosts; `darner up` has none.
fn internal(command: ProcessCommand, port: u16) -> SocketAddr {
    match command {
        ProcessCommand::Up => local(port),
        _ => SocketAddr::new(IpAddr::V6(Ipv6Addr::UNSPECIFIED), port),
    }
}

/// The host name as a host id: in lower case, with invalid characters replaced.
fn default_id(sources: &Sources, reader: &SettingsReader) -> Option<HostId> {
    let fits = |letter: char| {
        if letter.is_ascii_alphanumeric() || matches!(letter, '.' | '-' | '_') {
            letter.to_ascii_lowercase()
        } else {
            '-'
        }
    };
    let name = sources.machine.host_name.as_deref().unwrap_or_default();
    let id: String = name.chars().map(fits).take(253).collect();
    let id = id.parse().ok();
    if id.is_none() && !reader.is_bad("node.id") {
        let message = "must be set: this host has no name".to_owned();
        reader.fault_of("node.id", sources.file.as_deref(), message);
    }
    id
}

/// For a user, as in the XDG base directory specification.
fn default_data_dir(
    command: ProcessCommand,
    sources: &Sources,
    reader: &SettingsReader,
) -> Option<PathBuf> {
    if sources.machine.root && command != ProcessCommand::Up {
        return Some(PathBuf::from(SYSTEM_DATA_DIR));
    }
    let state = sources.directory("XDG_STATE_HOME");
    let home = || Some(sources.directory("HOME")?.join(".local/state"));
    let found = state.or_else(home).map(|state| state.join("darner"));
    if found.is_none() && !reader.is_bad("data_dir") {
        let message = "must be set: neither XDG_STATE_HOME nor HOME is".to_owned();
        reader.fault_of("data_dir", sources.file.as_deref(), message);
    }
    found
}
