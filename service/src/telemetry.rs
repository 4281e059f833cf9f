//! Logging to standard error: lines of text on a terminal, else one JSON object per line. Panics
//! are logged too.
//!
//! The names `timestamp`, `level`, `target` and `message` are stable; the fields of an event are
//! beside them. Callers must not log credentials.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::error::Error;
use std::io;
use std::panic::PanicHookInfo;

use rustls::CertificateError;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::{EnvFilter, FilterExt as _, ParseError, filter_fn};
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use tracing_subscriber::fmt::{FormatFields, MakeWriter};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::{SubscriberInitExt as _, TryInitError};
use tracing_subscriber::{Layer, Registry};

use crate::clock::system_time;
use crate::printable::printable;

#[derive(Debug, thiserror::Error)]
pub enum TelemetryError {
    #[error("[log] filter {filter:?} cannot be used")]
    Filter {
        /// The filter, as given.
        filter: String,
        #[source]
        source: ParseError,
    },
    #[error("logging was started before")]
    Started(#[source] TryInitError),
}

/// An error with its causes, in one line. A cause that the error quotes itself is not repeated.
pub fn with_causes(error: &(dyn Error + 'static)) -> String {
    let causes = std::iter::successors(error.source(), |error| (*error).source());
    let mut text = error.to_string();
    for cause in causes.map(ToString::to_string) {
        if !text.ends_with(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    if let Some(
        CertificateError::Expired
        | CertificateError::ExpiredContext { .. }
        | CertificateError::NotValidYet
        | CertificateError::NotValidYetContext { .. },
    ) = certificate_error(error)
    {
        let now = humantime::format_rfc3339_seconds(system_time());
        text = format!("{text}; if the clock of this machine is wrong, set it: it says {now}");
    }
    text
}

/// Why TLS refused the other side's certificate, if that is the cause of `error`.
pub fn certificate_error<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a CertificateError> {
    // The `source` of an I/O error skips the error that it wraps.
    let next = |error: &&'a (dyn Error + 'static)| match error.downcast_ref::<io::Error>() {
        Some(error) => error.get_ref().map(|inner| inner as _),
        None => (*error).source(),
    };
    std::iter::successors(Some(error), next).find_map(|error| match error.downcast_ref()? {
        rustls::Error::InvalidCertificate(refusal) => Some(refusal),
        _ => None,
    })
}

/// `[log] format`
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum LogFormat {
    /// For people when standard error is a terminal, else JSON.
    #[default]
    Auto,
    /// Lines for people.
    Human,
    /// One JSON object on each line.
    Json,
}

/// Starts logging to standard error.
///
/// # Errors
/// The filter is not valid, or logging was started before.
pub fn start(filter: &str, format: LogFormat) -> Result<(), TelemetryError> {
    start_to(
        filter,
        format,
        io::IsTerminal::is_terminal(&io::stderr()),
        io::stderr,
    )
}

/// Starts logging to `writer`; `terminal` says whether that is a terminal.
///
/// # Errors
/// As [`start`].
pub fn start_to<W>(
    filter: &str,
    format: LogFormat,
    terminal: bool,
    writer: W,
) -> Result<(), TelemetryError>
where
    W: for<'writer> MakeWriter<'writer> + Send + Sync + 'static,
{
    let filter = EnvFilter::builder()
        .parse(filter)
        .map_err(|source| TelemetryError::Filter {
            filter: filter.to_owned(),
            source,
        })?;
    // The Kubernetes client logs responses that it cannot parse, which may hold Secrets. Its
    // callers log its errors.
    let filter = filter.and(filter_fn(|event| {
        !event.target().starts_with("kube_client")
    }));
    tracing_subscriber::registry()
        .with(layer(format, terminal, writer).with_filter(filter))
        .try_init()
        .map_err(TelemetryError::Started)?;
    std::panic::set_hook(Box::new(log_panic));
    Ok(())
}

fn layer<W>(format: LogFormat, terminal: bool, writer: W) -> Box<dyn Layer<Registry> + Send + Sync>
where
    W: for<'writer> MakeWriter<'writer> + Send + Sync + 'static,
{
    let layer = tracing_subscriber::fmt::layer().with_writer(writer);
    let human = match format {
        LogFormat::Auto => terminal,
        LogFormat::Human => true,
        LogFormat::Json => false,
    };
    match (human, terminal) {
        // In colour, unless NO_COLOR is set.
        (true, true) => layer.fmt_fields(PrintableFields).boxed(),
        (true, false) => layer.fmt_fields(PrintableFields).with_ansi(false).boxed(),
        (false, _) => layer
            .json()
            .flatten_event(true)
            .with_current_span(true)
            .with_span_list(false)
            .boxed(),
    }
}

/// The fields of a line for people. Their values may come from other machines.
struct PrintableFields;

impl<'writer> FormatFields<'writer> for PrintableFields {
    fn format_fields<R: RecordFields>(
        &self,
        mut writer: Writer<'writer>,
        fields: R,
    ) -> std::fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&printable(&text))
    }
}

fn log_panic(panic: &PanicHookInfo<'_>) {
    let location = panic.location().map(ToString::to_string);
    let thread = std::thread::current();
    // Only captured if RUST_BACKTRACE is set.
    let backtrace = Backtrace::capture();
    let backtrace = match backtrace.status() {
        BacktraceStatus::Captured => Some(backtrace.to_string()),
        _ => None,
    };
    tracing::error!(
        panic = panic.payload_as_str().unwrap_or("(not text)"),
        location,
        thread = thread.name(),
        backtrace,
        "panic"
    );
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;
    use std::sync::Arc;

    use super::*;

    #[test]
    fn only_a_certificate_out_of_its_time_raises_doubts_about_the_clock() {
        let message = |refusal| {
            let tls = io::Error::other(rustls::Error::InvalidCertificate(refusal));
            with_causes(&io::Error::other(tls))
        };
        assert!(message(CertificateError::Expired).contains("clock"));
        assert!(!message(CertificateError::UnknownIssuer).contains("clock"));
        assert!(!with_causes(&io::Error::other("certificate expired")).contains("clock"));
    }

    #[derive(Clone, Default)]
    struct CapturedLogOutput(Arc<Mutex<Vec<u8>>>);

    impl io::Write for CapturedLogOutput {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().extend_from_slice(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn logged(format: LogFormat, terminal: bool, log: impl FnOnce()) -> String {
        let written = CapturedLogOutput::default();
        let make = {
            let written = written.clone();
            move || written.clone()
        };
        let subscriber = tracing_subscriber::registry().with(layer(format, terminal, make));
        tracing::subscriber::with_default(subscriber, log);
        let bytes = written.0.lock().clone();
        String::from_utf8(bytes).unwrap()
    }

    #[test]
    fn an_error_is_shown_with_its_causes() {
        let source = EnvFilter::builder().parse("=no=level=").unwrap_err();
        let cause = source.to_string();
        let filter = "=no=level=".to_owned();
        let error = TelemetryError::Filter { filter, source };
        assert_eq!(with_causes(&error), format!("{error}: {cause}"));
    }

    #[test]
    fn a_quoted_cause_is_not_repeated() {
        #[derive(Debug, thiserror::Error)]
        #[error("nothing came: {0}")]
        struct Nothing(#[source] io::Error);

        let error = Nothing(io::Error::other("it takes too long"));
        assert_eq!(with_causes(&error), "nothing came: it takes too long");
    }

    #[test]
    fn json_has_the_stable_names_and_the_fields_beside_them() {
        let text = logged(LogFormat::Auto, false, || {
            tracing::info!(what = "registry", address = %"127.0.0.1:1", "listening");
        });
        let line: serde_json::Value = serde_json::from_str(text.trim_end()).unwrap();
        assert_eq!(line["message"], "listening");
        assert_eq!(line["level"], "INFO");
        assert_eq!(line["what"], "registry");
        assert_eq!(line["address"], "127.0.0.1:1");
        assert!(line["timestamp"].as_str().unwrap().ends_with('Z'));
        assert!(line["target"].as_str().unwrap().contains("telemetry"));
    }

    #[test]
    fn a_field_cannot_begin_a_line_or_control_the_terminal() {
        let log = || tracing::warn!(error = %"a\u{1b}[2J\nforged", "failed");
        let text = logged(LogFormat::Human, true, log);
        assert!(
            text.contains("forged") && text.lines().count() == 1,
            "{text:?}"
        );
        assert!(!text.contains("\u{1b}[2J"), "{text:?}");
    }

    #[test]
    fn a_line_for_people_has_no_escapes_away_from_a_terminal() {
        let text = logged(LogFormat::Human, false, || tracing::warn!("careful"));
        assert!(text.contains("WARN") && text.contains("careful"), "{text}");
        assert!(!text.contains('\u{1b}'), "{text:?}");
        assert_eq!(text.lines().count(), 1);
    }

    #[test]
    fn a_panic_is_one_line_of_the_log() {
        let before = std::panic::take_hook();
        let text = logged(LogFormat::Json, false, || {
            std::panic::set_hook(Box::new(log_panic));
            let _ = std::panic::catch_unwind(|| panic!("no such thing: {}", 7));
        });
        std::panic::set_hook(before);
        let line: serde_json::Value = serde_json::from_str(text.trim_end()).unwrap();
        assert_eq!(line["message"], "panic");
        assert_eq!(line["level"], "ERROR");
        assert_eq!(line["panic"], "no such thing: 7");
        assert!(line["location"].as_str().unwrap().contains("telemetry.rs"));
    }
}
