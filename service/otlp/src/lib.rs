//! Sends spans to a collector with OTLP over HTTP, as the standard `OTEL_*` variables say.
//!
//! A problem with traces is a warning and never stops the process: platforms set these variables
//! for every pod, whatever the pod supports.
//!
//! It sends only uncompressed protobuf, and propagates only `tracecontext`. By default it follows
//! the client's sampling decision, and otherwise traces every request. Pulls never wait for the
//! collector.

mod client;
mod recorder;
#[cfg(test)]
mod tests;
mod variables;

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use opentelemetry::KeyValue;
use opentelemetry::trace::TracerProvider as _;
use opentelemetry_otlp::{WithExportConfig as _, WithHttpConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::resource::TelemetryResourceDetector;
use opentelemetry_sdk::trace::{BatchSpanProcessor, SdkTracerProvider, SpanData, SpanExporter};

use recorder::SdkRecorder;
use variables::TraceVariables;

/// How long a stopping process waits for the collector to take the last spans.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

static PROVIDER: OnceLock<SdkTracerProvider> = OnceLock::new();

/// Turns traces on if the environment asks for them. `service` and `instance` name this process
/// unless the environment does.
pub fn start(service: &str, instance: &str) {
    let mut variables = environment();
    let provider = provider(&mut variables, service, instance);
    if let Ok(Some(provider)) = &provider {
        install(provider.clone(), variables.propagates());
        tracing::info!("exporting traces");
    }
    for warning in variables.warnings {
        tracing::warn!("{warning}");
    }
    if let Err(problem) = provider {
        tracing::warn!(problem, "traces are off");
    }
}

fn environment() -> TraceVariables {
    let variables = std::env::vars_os();
    TraceVariables::new(
        variables.filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        }),
    )
}

/// `None` if the variables ask for no traces.
fn provider(
    variables: &mut TraceVariables,
    service: &str,
    instance: &str,
) -> Result<Option<SdkTracerProvider>, String> {
    if !variables.is_wanted()? {
        return Ok(None);
    }
    let timeout = variables.timeout();
    let otlp = opentelemetry_otlp::SpanExporter::builder()
        .with_http()
        .with_http_client(client::build(variables, timeout)?)
        .with_headers(variables.headers())
        .with_timeout(timeout)
        .build();
    let exporter = LoggedExporter {
        otlp: otlp.map_err(|error| without_urls(&error.to_string()))?,
        is_failing: AtomicBool::new(false),
    };
    // Later attributes replace earlier ones.
    let resource = Resource::builder_empty()
        .with_attributes([
            KeyValue::new("service.name", service.to_owned()),
            KeyValue::new("service.instance.id", instance.to_owned()),
            KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
        ])
        .with_detector(Box::new(TelemetryResourceDetector))
        .with_attributes(variables.attributes());
    let batches = BatchSpanProcessor::builder(exporter).with_batch_config(variables.batches());
    let provider = SdkTracerProvider::builder()
        .with_resource(resource.build())
        .with_sampler(variables.sampler())
        .with_span_limits(variables.limits())
        .with_span_processor(batches.build());
    Ok(Some(provider.build()))
}

fn install(provider: SdkTracerProvider, propagates: bool) {
    let tracer = PROVIDER.get_or_init(|| provider).tracer("darner");
    darner_service::traces::recorder::install(SdkRecorder { tracer, propagates });
}

/// Sends the spans that are still queued. Later spans are dropped.
pub async fn finish() {
    if let Some(provider) = PROVIDER.get() {
        // The exporter logs its own failures.
        let flush = || provider.shutdown_with_timeout(FLUSH_TIMEOUT);
        let _ = tokio::task::spawn_blocking(flush).await;
    }
}

/// The library's messages quote the collector's URL, which may contain a password.
fn without_urls(message: &str) -> String {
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
                "dropping spans: the collector does not accept them; check that OTEL_EXPORTER_OTLP_ENDPOINT is its HTTP port (usually 4318), and for https the certificates"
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
