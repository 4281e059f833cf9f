//! Checks what would prevent a mirror from starting or degrade it, without writing anything.

use std::path::PathBuf;

use darner_mirror_files::proxy::check_authority;
use darner_mirror_store::ContentStore;
use darner_service::access::check_directory;
use darner_service::metrics::MetricsRegistry;
use darner_service::shutdown::ProcessShutdown;
use darner_service_identity::local::{DIRECTORY, LocalTlsServer};
use darner_service_identity::signer::stored_signer;
use darner_service_settings::Settings;
use darner_service_settings::config::StartFault;

use super::{options, upstreams};
use crate::runtime::folder::RuntimeFolder;

/// The problems in this host's files and directories with which [`super::MirrorServer::bind`] would
/// fail.
pub fn start_faults(settings: &Settings) -> Vec<StartFault> {
    let Settings {
        data_dir, registry, ..
    } = settings;
    let stores = [data_dir.join("store")]
        .into_iter()
        .chain(private_store(settings));
    let stores = stores.flat_map(|path| {
        [
            StartFault::of("data_dir", check_directory(&path)),
            StartFault::of("data_dir", ContentStore::check_format(&path)),
        ]
    });
    let signer = stored_signer(data_dir, settings.node.id.clone());
    let upstreams = upstreams(
        settings,
        None,
        &MetricsRegistry::default(),
        &ProcessShutdown::default(),
    );
    let local = if registry.tls {
        LocalTlsServer::check(&data_dir.join(DIRECTORY), registry.listen.ip())
    } else {
        Ok(())
    };
    let faults = stores.chain([
        StartFault::of("data_dir", signer),
        StartFault::of("upstream", upstreams),
        StartFault::of("registry.tls", local),
        StartFault::of("proxy.ca_certificate", check_authority(&settings.proxy)),
    ]);
    faults.flatten().collect()
}

fn private_store(settings: &Settings) -> Option<PathBuf> {
    let is_kept = settings.store.private_capacity != Some(0);
    is_kept.then(|| settings.data_dir.join("private"))
}

/// The problems with which a mirror would start, and report itself as degraded.
pub fn start_warnings(settings: &Settings) -> Vec<String> {
    let store = options(settings, settings.data_dir.join("store"), None);
    let disk = ContentStore::check_disk(&store, private_store(settings).as_deref());
    let disk = disk.map(|error| error.to_string());
    let folder = settings.store.runtime_content.as_deref();
    let folder = folder.and_then(|path| RuntimeFolder::new(path).check().err());
    let folder = folder.map(|error| error.to_string());
    disk.into_iter().chain(folder).collect()
}
