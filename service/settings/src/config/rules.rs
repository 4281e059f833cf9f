//! Rules that involve several settings.

use darner_proto::gossip::{MAX_LABEL_BYTES, labels_fit};
use darner_proto::id::Role;
use darner_proto::name::{DOCKER_HUB, RegistryName};
use darner_proto_reports::outage::scope::MAX_PATTERNS;
use darner_service::member_files::has_joined;
use darner_service::secret::Secret;
use darner_service::text_file::TextFileError;

use super::ProcessCommand;
use super::read::SettingsReader;
use super::upstreams::authorities_in;
use crate::join_token::JoinToken;
use crate::{IdentitySettings, Settings};

const INSECURE: &str = "identity.insecure";
const TOKEN: &str = "identity.token_file";

/// Notes a fault for each rule that `settings` break.
pub(super) fn check(command: ProcessCommand, settings: &Settings, reader: &SettingsReader) {
    default_upstream_is_known(settings, reader);
    logins_are_safe(command, settings, reader);
    outage_settings_have_effect(settings, reader);
    plain_text_is_explicit(command, settings, reader);
    has_an_identity(command, settings, reader);
    listed_tokens(command, settings, reader);
    wildcard_has_advertise(command, settings, reader);
    one_database(settings, reader);
    one_identity(settings, reader);
    one_end_of_a_relay(settings, reader);
    pods_have_networks(settings, reader);
    labels_fit_gossip(command, settings, reader);
}

/// An operator sets these in a hurry, and must not wait for a setting that does nothing.
fn outage_settings_have_effect(settings: &Settings, reader: &SettingsReader) {
    let patterns = &settings.registry.open_in_outage;
    if patterns.len() > MAX_PATTERNS {
        let message = format!("has more than {MAX_PATTERNS} patterns: join them with *");
        reader.fault_of("registry.open_in_outage", message);
    }
    if !patterns.is_empty() && settings.store.private_capacity == Some(0) {
        let message = "needs a store for private content: remove [store] private_capacity = 0";
        reader.fault_of("registry.open_in_outage", message.to_owned());
    }
    for name in &settings.registry.assume_down {
        if name.clone().without_alias() != *name {
            let message = format!("{name} is another name of {DOCKER_HUB}: write {DOCKER_HUB}");
            reader.fault_of("registry.assume_down", message);
        }
    }
}

fn one_database(settings: &Settings, reader: &SettingsReader) {
    let manager = &settings.manager;
    if manager.database.is_some() && manager.postgres_url.is_some() {
        let message = "and [manager] database are both set: a manager has one database".to_owned();
        reader.fault_of("manager.postgres_url_file", message);
    }
}

fn one_end_of_a_relay(settings: &Settings, reader: &SettingsReader) {
    let relay = &settings.relay;
    let (setting, message) = match (relay.listen, &relay.address, &relay.key_file) {
        (Some(_), Some(_), _) => (
            "relay.address",
            "and [relay] listen are both set: a mirror is either a relay or part of a site",
        ),
        (Some(_), _, None) | (_, Some(_), None) if !reader.is_bad("relay.key_file") => (
            "relay.key_file",
            "must be set: make a key with `openssl rand -hex 32`, and give it to the relay and its site",
        ),
        // A relay's file is empty once all its sites are revoked.
        (_, Some(_), Some(file)) if matches!(Secret::read(file), Err(TextFileError::Empty)) => (
            "relay.key_file",
            "is empty: copy this site's key from the relay's file",
        ),
        _ => return,
    };
    reader.fault_of(setting, message.to_owned());
}

fn pods_have_networks(settings: &Settings, reader: &SettingsReader) {
    let pods = &settings.pods;
    if pods.listen.is_some() && pods.networks.is_empty() && !reader.is_bad("pods.networks") {
        let message =
            "must name the networks that may use [pods] listen, such as [\"10.244.0.0/16\"]";
        reader.fault_of("pods.networks", message.to_owned());
    }
}

fn one_identity(settings: &Settings, reader: &SettingsReader) {
    let identity = &settings.identity;
    let others = [
        (identity.insecure, "insecure"),
        (identity.files.is_some(), "certificate"),
        (identity.token_file.is_some(), "token_file"),
        (identity.pod_token_file.is_some(), "pod_token_file"),
        (
            identity.cluster_key.is_some() && identity.cluster_key_secret.is_some(),
            "cluster_key_secret",
        ),
    ];
    for (is_set, other) in others {
        if is_set && identity.has_cluster_key() {
            let message =
                format!("and [identity] {other} are both set: a process has one identity");
            reader.fault_of(cluster_key(identity), message);
        }
    }
}

/// The setting that gives the cluster key.
fn cluster_key(identity: &IdentitySettings) -> &'static str {
    match identity.cluster_key {
        Some(_) => "identity.cluster_key_file",
        None => "identity.cluster_key_secret",
    }
}

/// Gossip packets carry the labels of a member, so they have to fit.
fn labels_fit_gossip(command: ProcessCommand, settings: &Settings, reader: &SettingsReader) {
    let gossips = command == ProcessCommand::Mirror && settings.gossip.enabled;
    if gossips && !labels_fit(&settings.node.labels) {
        let message =
            format!("are longer than {MAX_LABEL_BYTES} bytes, more than [gossip] can carry");
        reader.fault_of("node.labels", message);
    }
}

fn is_known(settings: &Settings, name: &RegistryName) -> bool {
    let mut entries = settings.upstreams.iter();
    entries.any(|entry| entry.name.covers(name)) || crate::cloud::is_registry(name.as_str())
}

fn default_upstream_is_known(settings: &Settings, reader: &SettingsReader) {
    let name = &settings.registry.default_upstream;
    if is_known(settings, name) || reader.is_bad("upstream.name") || reader.is_bad("upstream.url") {
        return;
    }
    let name = name.as_str();
    let message = format!("{name:?} is not known: it needs an [[upstream]] with name = {name:?}");
    reader.fault_of("registry.default_upstream", message);
}

/// Clients may only send passwords where they cannot be intercepted, and only for known registries.
/// With a manager, its rules may add registries later; the mirror reports those that are missing
/// then.
fn logins_are_safe(command: ProcessCommand, settings: &Settings, reader: &SettingsReader) {
    let registry = &settings.registry;
    let has_manager = command == ProcessCommand::Up || settings.manager.address.is_some();
    let may_be_known = |name: &RegistryName| has_manager || is_known(settings, name);
    for name in registry.logins.iter().filter(|name| !may_be_known(name)) {
        let name = name.as_str();
        let message = format!("{name:?} is not known: it needs an [[upstream]] of that name");
        reader.fault_of("registry.logins", message);
    }
    let is_exposed = !registry.tls && !registry.listen.ip().is_loopback();
    if !registry.logins.is_empty() && is_exposed {
        let message = "asks for passwords where others can listen: set [registry] tls = true, or \
                       listen to an address of this machine alone"
            .to_owned();
        reader.fault_of("registry.logins", message);
    }
}

/// Plain text has to be chosen explicitly.
fn plain_text_is_explicit(command: ProcessCommand, settings: &Settings, reader: &SettingsReader) {
    if reader.is_bad(INSECURE) {
        return;
    }
    let insecure = settings.identity.insecure;
    let api = settings.manager.api_listen;
    let manages = matches!(command, ProcessCommand::Up | ProcessCommand::Manager);
    let manager = &settings.manager;
    if manager.api_certificate.is_some() != manager.api_key.is_some() {
        let message = "api_certificate and api_key go together: set both or neither".to_owned();
        reader.fault_of("manager.api_certificate", message);
    }
    let plain = manager.api_certificate.is_none() && !reader.is_bad("manager.api_certificate");
    if manages && plain && !insecure && !api.ip().is_loopback() {
        let message = format!(
            "{api} can be reached from other hosts, in plain text: set [manager] api_certificate and api_key, or on a network you trust [identity] insecure = true"
        );
        reader.fault_of("manager.api_listen", message);
    }
    if command == ProcessCommand::Up {
        return;
    }
    let manager = settings.manager.address.iter();
    let manager = manager.map(|url| ("manager.address", url));
    let schedulers = settings.scheduler.addresses.iter();
    let schedulers = schedulers.map(|url| ("scheduler.addresses", url));
    for (setting, url) in manager.chain(schedulers) {
        let message = match (insecure, url.starts_with("https://")) {
            (false, false) => {
                "is http://, plain text: write https://, or on a network you trust set [identity] insecure = true"
            }
            (true, true) => {
                "is https://, and [identity] insecure = true means plain text: write http://, or leave insecure out"
            }
            _ => continue,
        };
        reader.fault_of(setting, message.to_owned());
    }
}

/// A certificate comes from the manager, for a join token, or from files.
fn has_an_identity(command: ProcessCommand, settings: &Settings, reader: &SettingsReader) {
    let identity = &settings.identity;
    let unclear = [
        INSECURE,
        "identity.certificate",
        "identity.cluster_key_file",
        "identity.cluster_key_secret",
    ];
    if identity.insecure || unclear.iter().any(|key| reader.is_bad(key)) {
        return;
    }
    if command == ProcessCommand::Up && identity.files.is_some() {
        let message = "means nothing to `darner up`, which issues certificates itself";
        reader.fault_of("identity.certificate", message.to_owned());
    }
    if command == ProcessCommand::Up && identity.has_cluster_key() {
        let message = "means nothing to `darner up`, which issues certificates itself";
        reader.fault_of(cluster_key(identity), message.to_owned());
    }
    let joins = matches!(command, ProcessCommand::Mirror | ProcessCommand::Scheduler);
    let alone = identity.files.is_none() && !identity.has_cluster_key();
    if joins && alone && settings.manager.address.is_none() {
        let message = "has nowhere to come from: set token_file to a join token and [manager] address; or certificate, key and ca; or cluster_key_file; or, on a network you trust, insecure = true for plain text";
        reader.fault_of("identity.certificate", message.to_owned());
    } else if joins && alone {
        let member = match command {
            ProcessCommand::Scheduler => Role::Scheduler,
            _ => settings.mirror.role,
        };
        can_join(member, settings, reader);
    }
}

/// A member that has never joined needs a join token.
fn can_join(member: Role, settings: &Settings, reader: &SettingsReader) {
    if has_joined(member, &settings.data_dir) || reader.is_bad(TOKEN) {
        return;
    }
    let token = match &settings.identity.token_file {
        Some(path) => match JoinToken::read(path, member) {
            Ok(_) => Ok(()),
            Err(error) => Err(format!("{} {error}", path.display())),
        },
        None if settings.identity.pod_token_file.is_none() => Err("is missing".to_owned()),
        None if settings.identity.ca.is_none() && settings.kubernetes.ca_config_map.is_none() => {
            let message =
                "needs [kubernetes] ca_config_map or [identity] ca, to verify the manager";
            return reader.fault_of("identity.pod_token_file", message.to_owned());
        }
        None => Ok(()),
    };
    if let Some(Err(why)) = settings.identity.ca.as_deref().map(authorities_in) {
        reader.fault_of("identity.ca", why);
    }
    if let Err(why) = token {
        let directory = settings.data_dir.display();
        let message = format!(
            "{why}; this {member} has no certificate in {directory} yet, and gets one for a join token"
        );
        reader.fault_of(TOKEN, message);
    }
}

fn listed_tokens(command: ProcessCommand, settings: &Settings, reader: &SettingsReader) {
    let manages = matches!(command, ProcessCommand::Up | ProcessCommand::Manager);
    let path = settings.manager.join_tokens_file.as_ref();
    let path = path.filter(|_| manages && !settings.identity.insecure);
    if let Some((path, Err(error))) = path.map(|path| (path, JoinToken::read_list(path))) {
        let message = format!("{} {error}", path.display());
        reader.fault_of("manager.join_tokens_file", message);
    }
}

/// A process that listens on a wildcard address advertises the one from which it reaches its
/// manager, if it has one.
fn wildcard_has_advertise(command: ProcessCommand, settings: &Settings, reader: &SettingsReader) {
    let (setting, listen) = ("pieces.advertise", settings.pieces.listen);
    let has_manager = settings.manager.address.is_some() || reader.is_bad("manager.address");
    let lacks_advertise = listen.ip().is_unspecified() && settings.pieces.advertise.is_none();
    if command == ProcessCommand::Mirror
        && !has_manager
        && lacks_advertise
        && !reader.is_bad(setting)
    {
        let message = format!(
            "must be set to host:port that others reach this one at, since it listens on {listen} and has no manager"
        );
        reader.fault_of(setting, message);
    }
}
