//! The failed connections that have cost clients a pull. They are the node's problem, until the
//! host answers.
//!
//! Other failures are not: a mirror may have no way to a registry by design, because seeds or a
//! cache read for it.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::HostContact;
use super::failure::ConnectCause;
use crate::{Upstream, Upstreams};

const MAX_REPORTED: usize = 32;
/// With more, the remedy would not fit into a report to the manager.
const MAX_NAMED: usize = 3;

/// The newest first. Clones share the list.
#[derive(Debug, Clone, Default)]
pub(crate) struct ReportedHosts(Arc<Mutex<VecDeque<ReportedHost>>>);

#[derive(Debug)]
struct ReportedHost {
    contact: Weak<HostContact>,
    /// With its registry, if that has another name.
    name: String,
}

impl Upstreams {
    /// Notes that a client was refused because `upstream` cannot be reached. `is_real` says that
    /// the client has shown that the registry exists. Returns the cause and its remedy; `None` if
    /// no connection has failed.
    pub fn report_refusal(&self, upstream: &Upstream, is_real: bool) -> Option<String> {
        let contact = upstream.contacts().failing()?;
        let (cause, was_reached) = contact.failure()?;
        let name = match (contact.url.authority(), upstream.name().as_str()) {
            (host, registry) if host == registry => host.to_owned(),
            (host, registry) => format!("{host} for {registry}"),
        };
        let text = cause.explain(&name, was_reached);
        // An unknown name may be a user's typing error.
        let is_reported = is_real
            || cause != ConnectCause::UnknownName
            || upstream.contacts().responded_at().is_some()
            || self.table().registries.contains_key(upstream.name())
            || contact.state.lock().is_reported(Instant::now());
        if is_reported {
            contact.state.lock().report(Instant::now());
            contact.keep_probing();
            let (mut reported, weak) = (self.reported.0.lock(), Arc::downgrade(&contact));
            if !reported.iter().any(|other| other.contact.ptr_eq(&weak)) {
                reported.push_front(ReportedHost {
                    contact: weak,
                    name,
                });
                reported.truncate(MAX_REPORTED);
            }
        }
        Some(text)
    }

    /// The check for the node's health.
    pub fn watch_connections(&self) -> impl Fn() -> Option<String> + Send + Sync + 'static {
        let reported = self.reported.clone();
        move || reported.describe()
    }
}

impl ReportedHosts {
    /// One sentence and one remedy for each cause.
    fn describe(&self) -> Option<String> {
        let current = |host: &ReportedHost| {
            let contact = host.contact.upgrade()?;
            let is_reported = contact.state.lock().is_reported(Instant::now());
            Some((
                contact.failure().filter(|_| is_reported)?,
                host.name.clone(),
            ))
        };
        let mut left: Vec<_> = self.0.lock().iter().filter_map(current).collect();
        let mut texts = Vec::new();
        while let Some(&((cause, was_reached), _)) = left.first() {
            let alike = left.extract_if(.., |(failure, _)| *failure == (cause, was_reached));
            let mut hosts: Vec<_> = alike.map(|(_, name)| name).collect();
            hosts.sort();
            hosts.dedup();
            let hosts = match hosts.len().saturating_sub(MAX_NAMED) {
                0 => hosts.join(", "),
                more => format!("{} and {more} more", hosts[..MAX_NAMED].join(", ")),
            };
            texts.push(cause.explain(&hosts, was_reached));
        }
        (!texts.is_empty()).then(|| texts.join(". "))
    }
}
