//! Chooses the URL at which Docker's classic image store can verify the mirror.
//!
//! That store accepts any certificate from a mirror in 127.0.0.0/8, and sends it the Docker Hub
//! password. So while the mirror is stopped, any program on its port could supply images. Linux
//! connects `0.0.0.0` to the same port, and there Docker verifies.

use darner_service_identity::local::permits_unspecified_address;

use super::FILE;
use super::settings::DockerSettings;
use crate::checks::proxies::docker_proxy_for;
use crate::host::HostRoot;
use crate::host_list::host_of;
use crate::mirror_entries::outside_loopback;
use crate::options::SetupOptions;

/// The URL for `registry-mirrors`.
///
/// # Errors
/// A warning that says why Docker could not verify the mirror, and what to do.
pub(super) fn mirror_url(
    host: &HostRoot,
    settings: &DockerSettings,
    options: &SetupOptions,
) -> Result<String, String> {
    if options.wants_plain_http {
        return Ok(options.mirror.clone());
    }
    let url = outside_loopback(&options.mirror);
    match obstacle(host, settings, options, &url) {
        None => Ok(url),
        Some(obstacle) => Err(format!(
            "Docker's classic image store does not use the mirror, since it could not tell it from another program on its \
             port: {obstacle}. If you trust every program on this host, pass --no-tls instead"
        )),
    }
}

fn obstacle(
    host: &HostRoot,
    settings: &DockerSettings,
    options: &SetupOptions,
    url: &str,
) -> Option<String> {
    let Some(authority) = &options.ca else {
        return Some(
            "the mirror has no TLS, or has not run yet. Run this again once it runs with TLS"
                .to_owned(),
        );
    };
    let address = host_of(url);
    if settings.is_insecure(address) != Some(false) {
        return Some(format!(
            "Docker accepts any certificate from {address}, which is on loopback or in `insecure-registries`. Let the \
             mirror listen on 127.0.0.1, and keep 0.0.0.0 out of that list in {FILE}"
        ));
    }
    if url == options.mirror {
        return None;
    }
    if !permits_unspecified_address(authority) {
        return Some(format!(
            "the mirror's CA is not valid for {address}, the only local address at which Docker verifies. For a new CA, \
             remove the directory registry-tls in the mirror's data directory (/var/lib/darner), restart the mirror, and run \
             `darner setup`"
        ));
    }
    let origin = docker_proxy_for(host, url)?;
    Some(format!(
        "Docker verifies only at {address}, and would send those requests to the proxy in {origin}. Add 0.0.0.0 to NO_PROXY \
         there, restart Docker, and run this again"
    ))
}

/// The entry of `registry-mirrors` at which Docker would accept any program for the mirror.
pub(crate) fn unverified_entry(host: &HostRoot, mirror: &str) -> Option<String> {
    let settings = DockerSettings::of(host)?;
    let is_unverified = |url: &&String| {
        crate::mirror_entries::is_entry_of(url, mirror)
            && (url.starts_with("http://") || settings.is_insecure(host_of(url)) != Some(false))
    };
    settings.mirrors.iter().find(is_unverified).cloned()
}
