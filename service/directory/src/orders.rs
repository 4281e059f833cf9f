//! The orders of the manager to this host, and the reports that go back with its keep-alives.

use std::sync::{Arc, OnceLock};

use darner_proto::wire;
use darner_proto_reports::figures::Figures;
use darner_proto_reports::preheat::{MAX_ORDERS, MAX_PINS, Order, OrderReport};
use darner_proto_reports::removal::{MAX_REMOVALS, Removal};
use darner_proto_reports::shortcoming::{self, Shortcoming};
use darner_service::health::ProcessHealth;
use tokio::sync::watch;

/// Holds the latest state, not a queue: all orders of the last response, and the last report on
/// each. Clones share it.
#[derive(Debug, Clone)]
pub struct Orders {
    orders: Arc<watch::Sender<Arc<Vec<Order>>>>,
    pins: Arc<watch::Sender<Vec<String>>>,
    reports: Arc<watch::Sender<Vec<OrderReport>>>,
    figures: ReportSource<Option<Figures>>,
    shortcomings: ReportSource<Vec<Shortcoming>>,
    removals: Arc<watch::Sender<Arc<Vec<Removal>>>>,
    removed: Arc<watch::Sender<u64>>,
}

/// Reads what keep-alives report of this host, once it is set.
struct ReportSource<T>(Arc<OnceLock<Box<dyn Fn() -> T + Send + Sync>>>);

impl<T> ReportSource<T> {
    fn set(&self, read: impl Fn() -> T + Send + Sync + 'static) {
        let _ = self.0.set(Box::new(read));
    }

    fn read(&self) -> Option<T> {
        self.0.get().map(|read| read())
    }
}

impl<T> Clone for ReportSource<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> Default for ReportSource<T> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<T> std::fmt::Debug for ReportSource<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ReportSource")
    }
}

impl Default for Orders {
    fn default() -> Self {
        Self {
            orders: Arc::new(watch::Sender::new(Arc::default())),
            pins: Arc::new(watch::Sender::new(Vec::new())),
            reports: Arc::new(watch::Sender::new(Vec::new())),
            figures: ReportSource::default(),
            shortcomings: ReportSource::default(),
            removals: Arc::new(watch::Sender::new(Arc::default())),
            removed: Arc::new(watch::Sender::new(0)),
        }
    }
}

impl Orders {
    /// All orders of this host, and every change of them.
    pub fn watch(&self) -> watch::Receiver<Arc<Vec<Order>>> {
        self.orders.subscribe()
    }

    /// The pins that select this host, as the job in their orders' ids, and every change of them.
    pub fn pins(&self) -> watch::Receiver<Vec<String>> {
        self.pins.subscribe()
    }

    pub(super) fn set_pins(&self, mut pins: Vec<String>) {
        pins.truncate(MAX_PINS);
        self.pins
            .send_if_modified(|known| std::mem::replace(known, pins) != *known);
    }

    /// Replaces the reports on all orders, which the next keep-alive sends.
    pub fn set_reports(&self, reports: Vec<OrderReport>) {
        self.reports.send_replace(reports);
    }

    /// Sends what `read` returns with every keep-alive. Only the first call has an effect.
    pub fn count(&self, read: impl Fn() -> Option<Figures> + Send + Sync + 'static) {
        self.figures.set(read);
    }

    /// Sends the shortcomings that `health` finds with every keep-alive. Only the first call has an
    /// effect.
    pub fn report_health(&self, health: &ProcessHealth) {
        self.shortcomings.set(health.shortcomings());
    }

    /// The images to remove, in order, and every change of them.
    pub fn removals(&self) -> watch::Receiver<Arc<Vec<Removal>>> {
        self.removals.subscribe()
    }

    /// Notes that all removals up to this number are done, which the next keep-alive reports.
    pub fn removed(&self, number: u64) {
        self.removed.send_replace(number);
    }

    pub(super) fn last_removed(&self) -> u64 {
        *self.removed.borrow()
    }

    /// A removal that is not understood stops the ones after it too: they have to be done in order.
    pub(super) fn remove(&self, removals: Vec<wire::Removal>) {
        let removals = removals.into_iter().take(MAX_REMOVALS);
        let understood = removals.map_while(|removal| match Removal::try_from(removal) {
            Ok(removal) => Some(removal),
            Err(error) => {
                tracing::warn!(%error, "a removal from the manager is not understood");
                None
            }
        });
        let removals: Vec<_> = understood.collect();
        if !removals.is_empty() {
            self.removals.send_replace(Arc::new(removals));
        }
    }

    pub(super) fn figures(&self) -> Option<wire::Figures> {
        let figures = self.figures.read()??;
        Some((&figures).into())
    }

    pub(super) fn shortcomings(&self) -> Vec<wire::Shortcoming> {
        shortcoming::to_wire(self.shortcomings.read().unwrap_or_default())
    }

    pub(super) fn reports(&self) -> Vec<wire::OrderReport> {
        self.reports.borrow().iter().map(Into::into).collect()
    }

    pub(super) fn any(&self) -> bool {
        !self.orders.borrow().is_empty()
    }

    /// Skips orders that are not understood: a later manager may send other kinds.
    pub(super) fn set_orders(&self, orders: Vec<wire::Order>) {
        let orders = orders.into_iter().take(MAX_ORDERS);
        let orders = orders.filter_map(|order| match Order::try_from(order) {
            Ok(order) => Some(order),
            Err(error) => {
                tracing::warn!(%error, "an order from the manager is not understood");
                None
            }
        });
        let orders: Vec<_> = orders.collect();
        self.orders.send_if_modified(|given| {
            let changed = **given != orders;
            if changed {
                *given = Arc::new(orders);
            }
            changed
        });
    }
}
