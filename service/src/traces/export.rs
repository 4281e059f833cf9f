//! Sends spans to a collector with OTLP over HTTP, as the standard `OTEL_*` variables say.
//!
//! A problem with traces is a warning and never stops the process: platforms set these variables for every pod,
//! whatever the pod supports.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use opentelemetry::KeyValue;
use opentelemetry::trace::TracerProvider as _;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::resource::{EnvResourceDetector, TelemetryResourceDetector};
use opentelemetry_sdk::trace::{SdkTracerProvider, SpanData, SpanExporter};

use super::TRACER;

/// How long a stopping process waits for the collector to take the last spans.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
const PROTOCOL: &str = "http/protobuf";

static PROVIDER: OnceLock<SdkTracerProvider> = OnceLock::new();

/// Turns traces on if the environment asks for them. `service` and `instance` name this process unless the environment
/// does.
pub fn start(service: &str, instance: &str) {
    let exporter = match is_wanted(variable) {
        Ok(false) => return,
        Ok(true) => opentelemetry_otlp::SpanExporter::builder()
            .with_http()
            .build()
            .map_err(|error| without_urls(&error.to_string())),
        Err(problem) => Err(problem),
    };
    let exporter = match exporter {
        Ok(otlp) => LoggedExporter {
            otlp,
            is_failing: AtomicBool::new(false),
        },
        Err(problem) => return tracing::warn!(problem, "traces are off"),
    };
    let name = variable("OTEL_SERVICE_NAME").map(|name| KeyValue::new("service.name", name));
    // Later attributes replace earlier ones.
    let resource = Resource::builder_empty()
        .with_attributes([
            KeyValue::new("service.name", service.to_owned()),
            KeyValue::new("service.instance.id", instance.to_owned()),
            KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
        ])
        .with_detector(Box::new(TelemetryResourceDetector))
        .with_detector(Box::new(EnvResourceDetector::new()))
        .with_attributes(name);
    let provider = SdkTracerProvider::builder()
        .with_resource(resource.build())
        .with_batch_exporter(exporter);
    install(provider.build());
    tracing::info!("exporting traces");
}

pub(super) fn install(provider: SdkTracerProvider) {
    TRACER.get_or_init(|| PROVIDER.get_or_init(|| provider).tracer("darner"));
}

/// Sends the spans that are still queued. Later spans are dropped.
pub async fn finish() {
    if let Some(provider) = PROVIDER.get() {
        // The exporter logs its own failures.
        let flush = || provider.shutdown_with_timeout(FLUSH_TIMEOUT);
        let _ = tokio::task::spawn_blocking(flush).await;
    }
}

/// An empty variable counts as unset, as the specification says.
#[expect(
    clippy::disallowed_methods,
    reason = "these are OpenTelemetry's variables, and its library reads them too"
)]
fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Whether the variables ask for traces. Fails if they ask for traces that this program cannot send.
pub(super) fn is_wanted(variable: impl Fn(&str) -> Option<String>) -> Result<bool, String> {
    let otlp = |key: &str| {
        let names = ["TRACES_", ""].map(|signal| format!("OTEL_EXPORTER_OTLP_{signal}{key}"));
        let mut names = names.into_iter();
        names.find_map(|name| variable(&name).map(|value| (name, value)))
    };
    let lowercase = |name| variable(name).map(|value| value.to_lowercase());
    if lowercase("OTEL_SDK_DISABLED").is_some_and(|value| value == "true") {
        return Ok(false);
    }
    match lowercase("OTEL_TRACES_EXPORTER").as_deref() {
        None if otlp("ENDPOINT").is_none() => return Ok(false),
        Some("none") => return Ok(false),
        Some(list) if !list.split(',').any(|name| name.trim() == "otlp") => {
            return Err(format!(
                "OTEL_TRACES_EXPORTER is {list:?}, but only otlp is supported; set it to otlp"
            ));
        }
        None | Some(_) => {}
    }
    if let Some((name, protocol)) = otlp("PROTOCOL").filter(|(_, value)| value != PROTOCOL) {
        return Err(format!(
            "{name} is {protocol:?}, but only {PROTOCOL} is supported; set it to that, and use the collector's HTTP port (usually 4318)"
        ));
    }
    if let Some((name, _)) = otlp("COMPRESSION").filter(|(_, value)| value != "none") {
        return Err(format!(
            "{name} is set, but compression is not supported; unset it"
        ));
    }
    Ok(true)
}

/// The library's messages quote the collector's URL, which may contain a password.
pub(super) fn without_urls(message: &str) -> String {
    let words = message.split(' ');
    let words = words.map(|word| if word.contains("://") { "<URL>" } else { word });
    words.collect::<Vec<_>>().join(" ")
}

/// Logs the first failure of each series, and the recovery.
#[derive(Debug)]
struct LoggedExporter {
    otlp: opentelemetry_otlp::SpanExporter,
    is_failing: AtomicBool,
}

impl SpanExporter for LoggedExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let result = self.otlp.export(batch).await;
        let was_failing = self.is_failing.swap(result.is_err(), Ordering::Relaxed);
        match &result {
            Err(error) if !was_failing => tracing::warn!(
                error = without_urls(&error.to_string()),
                "dropping spans: the collector does not accept them; check that OTEL_EXPORTER_OTLP_ENDPOINT is its HTTP port (usually 4318)"
            ),
            Ok(()) if was_failing => tracing::info!("the collector accepts spans again"),
            _ => {}
        }
        result
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.otlp.shutdown_with_timeout(timeout)
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.otlp.set_resource(resource);
    }
}
