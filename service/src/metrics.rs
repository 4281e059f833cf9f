//! The metrics of the process: all of them in the Prometheus text format, and some as a node's
//! [`Figures`].

use std::fmt;
use std::sync::Arc;

use darner_proto_reports::figures::Figures;
use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::encoding::text::encode_registry;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Metric, Registry};

mod classic;
pub mod new_series;
mod process;

/// Declares a struct of metrics. A field is `name: Type = ("metric_name", "help")`, with the
/// initial value as a third part if the type has no default. A field without a name and help is no
/// metric.
///
/// `registered` creates the struct and registers its metrics. Nothing exports those of `default`.
#[macro_export]
macro_rules! metrics {
    (@value) => { Default::default() };
    (@value $value:expr) => { $value };
    ($(#[$meta:meta])* $vis:vis struct $name:ident {
        $($(#[$doc:meta])* $field_vis:vis $field:ident: $type:ty $(= ($metric:literal, $help:literal $(, $value:expr)?))?,)*
    }) => {
        $(#[$meta])* $vis struct $name { $($(#[$doc])* $field_vis $field: $type,)* }

        impl Default for $name {
            fn default() -> Self {
                Self { $($field: $crate::metrics!(@value $($($value)?)?),)* }
            }
        }

        impl $name {
            $vis fn registered(metrics: &$crate::metrics::MetricsRegistry) -> Self {
                let new = Self::default();
                metrics.register(|registry| { $($(registry.register($metric, $help, new.$field.clone());)?)* });
                new
            }
        }
    };
}

/// Clones share the metrics. Their names begin with `darner_`.
#[derive(Debug, Clone)]
pub struct MetricsRegistry {
    registry: Arc<Mutex<Registry>>,
    /// Standard metrics of a process, under the names that all Prometheus clients use.
    process: Arc<Mutex<Registry>>,
    readers: Arc<Mutex<Vec<FiguresReader>>>,
    updaters: Arc<Mutex<Vec<GaugeUpdater>>>,
}

struct GaugeUpdater(Box<dyn Fn() + Send>);

impl fmt::Debug for GaugeUpdater {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("GaugeUpdater")
    }
}

/// Copies the current values of one part's metrics into the figures.
struct FiguresReader(Box<dyn Fn(&mut Figures) + Send>);

impl fmt::Debug for FiguresReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FiguresReader")
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct BuildLabels {
    version: &'static str,
    revision: &'static str,
}

impl Default for MetricsRegistry {
    fn default() -> Self {
        let mut process = Registry::default();
        process.register_collector(Box::new(process::ProcessCollector));
        let metrics = Self {
            registry: Arc::new(Mutex::new(Registry::with_prefix("darner"))),
            process: Arc::new(Mutex::new(process)),
            readers: Arc::default(),
            updaters: Arc::default(),
        };
        let build: Family<BuildLabels, Gauge> =
            metrics.add("build_info", "Version and revision of this build");
        let labels = BuildLabels {
            version: crate::version::NUMBER,
            revision: crate::version::commit().unwrap_or("unknown"),
        };
        build.get_or_create(&labels).set(1);
        metrics
    }
}

impl MetricsRegistry {
    /// Registers a single metric. [`metrics!`](crate::metrics!) declares several. Clones of `M`
    /// must share their values.
    pub fn add<M: Metric + Clone + Default>(&self, name: &str, help: &str) -> M {
        let metric = M::default();
        self.register(|registry| registry.register(name, help, metric.clone()));
        metric
    }

    pub fn register<T>(&self, add: impl FnOnce(&mut Registry) -> T) -> T {
        add(&mut self.registry.lock())
    }

    /// Has `update` set gauges whose values are derived from other state. No scrape sees an update
    /// that is half done.
    pub fn before_each_scrape(&self, update: impl Fn() + Send + 'static) {
        self.updaters.lock().push(GaugeUpdater(Box::new(update)));
    }

    /// Has `read` fill in its part of [`MetricsRegistry::figures`] from `metrics`, whose clones
    /// must share their values.
    pub fn add_figures<M: Clone + Send + 'static>(&self, metrics: &M, read: fn(&M, &mut Figures)) {
        let metrics = metrics.clone();
        let reader = FiguresReader(Box::new(move |figures| read(&metrics, figures)));
        self.readers.lock().push(reader);
    }

    /// The current values of the metrics that a node reports to the manager.
    pub fn figures(&self) -> Figures {
        let mut figures = Figures::default();
        for FiguresReader(read) in self.readers.lock().iter() {
            read(&mut figures);
        }
        figures
    }

    /// All metrics in the format of [`MetricsRegistry::CONTENT_TYPE`].
    ///
    /// # Errors
    /// A metric cannot be encoded.
    pub fn encode(&self) -> Result<String, fmt::Error> {
        let updaters = self.updaters.lock();
        updaters.iter().for_each(|GaugeUpdater(update)| update());
        let mut open_metrics = String::new();
        encode_registry(&mut open_metrics, &self.registry.lock())?;
        encode_registry(&mut open_metrics, &self.process.lock())?;
        Ok(classic::from_open_metrics(&open_metrics))
    }

    /// The classic text format, which all versions of Prometheus and `promtool` read.
    pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";
}
