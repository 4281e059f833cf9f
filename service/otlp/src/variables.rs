//! Reads the `OTEL_*` variables by OpenTelemetry's specification: an empty one is unset, the case
//! of an enum does not matter, and an invalid one is ignored with a warning. The library keeps few
//! of these rules, so it only reads the endpoint itself.

use std::collections::{BTreeMap, HashMap};
use std::ops::RangeInclusive;
use std::time::Duration;

use http::{HeaderName, HeaderValue};
use opentelemetry::KeyValue;
use opentelemetry_sdk::trace::{BatchConfig, BatchConfigBuilder, Sampler, SpanLimits};

/// The range that the specification asks for.
const INTEGERS: RangeInclusive<u32> = 0..=i32::MAX as u32;
/// The queue is allocated at the start.
const QUEUE_SIZES: RangeInclusive<u32> = 1..=1 << 20;
const PROTOCOL: &str = "http/protobuf";
const UNSUPPORTED: [&str; 4] = [
    "OTEL_ATTRIBUTE_VALUE_LENGTH_LIMIT",
    "OTEL_SPAN_ATTRIBUTE_VALUE_LENGTH_LIMIT",
    "OTEL_CONFIG_FILE",
    "OTEL_EXPERIMENTAL_CONFIG_FILE",
];

/// It has no `Debug`, because headers hold credentials.
pub(super) struct TraceVariables {
    values: BTreeMap<String, String>,
    /// About the variables that have been read so far. They quote no values.
    pub(super) warnings: Vec<String>,
}

impl TraceVariables {
    pub(super) fn new(variables: impl IntoIterator<Item = (String, String)>) -> Self {
        let values = variables
            .into_iter()
            .map(|(name, value)| (name, value.trim().to_owned()));
        Self {
            values: values.filter(|(_, value)| !value.is_empty()).collect(),
            warnings: Vec::new(),
        }
    }

    /// The name and value of an option of the exporter.
    pub(super) fn otlp(&self, key: &str) -> Option<(&String, &String)> {
        otlp_names(key)
            .iter()
            .find_map(|name| self.values.get_key_value(name))
    }

    /// Whether the variables ask for traces. Fails if they ask for traces that this program cannot
    /// send.
    pub(super) fn is_wanted(&mut self) -> Result<bool, String> {
        if self.choice("OTEL_SDK_DISABLED", &["true", "false"]) == Some("true") {
            return Ok(false);
        }
        let exporters = self.choices(
            "OTEL_TRACES_EXPORTER",
            &["otlp", "none", "zipkin", "console", "logging"],
        );
        match exporters[..] {
            [] if self.otlp("ENDPOINT").is_none() => return Ok(false),
            ["none"] => return Ok(false),
            [_, ..] if !exporters.contains(&"otlp") => {
                return Err(
                    "OTEL_TRACES_EXPORTER lacks otlp, the only supported exporter".to_owned(),
                );
            }
            _ => {}
        }
        match self.otlp_choice("PROTOCOL", &[PROTOCOL, "http/json", "grpc"]) {
            Some((name, "grpc")) => {
                return Err(format!(
                    "{name} is grpc, but only {PROTOCOL} is supported; set it to that, and use the collector's HTTP port (usually 4318)"
                ));
            }
            Some((name, "http/json")) => self.ignore(&name, "spans are sent as protobuf"),
            _ => {}
        }
        if let Some((name, "gzip")) = self.otlp_choice("COMPRESSION", &["none", "gzip"]) {
            self.ignore(&name, "spans are sent uncompressed");
        }
        for name in UNSUPPORTED {
            if self.values.contains_key(name) {
                self.ignore(name, "it is not supported");
            }
        }
        Ok(true)
    }

    /// Whether `traceparent` is read and sent.
    pub(super) fn propagates(&mut self) -> bool {
        let chosen = self.choices("OTEL_PROPAGATORS", &["tracecontext", "baggage", "none"]);
        chosen.is_empty() || chosen.contains(&"tracecontext")
    }

    pub(super) fn sampler(&mut self) -> Sampler {
        let known = [
            "parentbased_always_on",
            "parentbased_always_off",
            "parentbased_traceidratio",
            "always_on",
            "always_off",
            "traceidratio",
        ];
        let name = self
            .choice("OTEL_TRACES_SAMPLER", &known)
            .unwrap_or(known[0]);
        let of_roots = name.strip_prefix("parentbased_");
        let sampler = match of_roots.unwrap_or(name) {
            "always_on" => Sampler::AlwaysOn,
            "always_off" => Sampler::AlwaysOff,
            _ => {
                let ratio = self.read("OTEL_TRACES_SAMPLER_ARG", "a number from 0 to 1", |text| {
                    text.parse::<f64>()
                        .ok()
                        .filter(|it| (0.0..=1.0).contains(it))
                });
                Sampler::TraceIdRatioBased(ratio.unwrap_or(1.0))
            }
        };
        match of_roots {
            Some(_) => Sampler::ParentBased(Box::new(sampler)),
            None => sampler,
        }
    }

    /// The attributes of the process. Later ones replace earlier ones.
    pub(super) fn attributes(&mut self) -> Vec<KeyValue> {
        let listed = self.read(
            "OTEL_RESOURCE_ATTRIBUTES",
            "key=value,… with percent-encoding",
            |text| {
                let decoded = |(key, value)| Some(KeyValue::new(decode(key)?, decode(value)?));
                pairs(text)?
                    .into_iter()
                    .map(decoded)
                    .collect::<Option<Vec<_>>>()
            },
        );
        let name = self.values.get("OTEL_SERVICE_NAME");
        let name = name.map(|name| KeyValue::new("service.name", name.clone()));
        listed.into_iter().flatten().chain(name).collect()
    }

    /// The library decodes their values.
    pub(super) fn headers(&mut self) -> HashMap<String, String> {
        let Some((name, text)) = self.otlp("HEADERS") else {
            return HashMap::new();
        };
        let header = |item: &str| {
            let (key, value) = pair(item)?;
            let is_valid =
                HeaderName::try_from(key).is_ok() && HeaderValue::try_from(value).is_ok();
            is_valid.then(|| (key.to_owned(), value.to_owned()))
        };
        let headers: Vec<_> = items(text).map(header).collect();
        if headers.contains(&None) {
            self.ignore(&format!("a part of {name}"), "write name=value,…");
        }
        headers.into_iter().flatten().collect()
    }

    /// The time for one export. Two variables limit it, and in both 0 stands for no limit.
    pub(super) fn timeout(&mut self) -> Duration {
        let exporter = otlp_names("TIMEOUT")
            .iter()
            .find_map(|name| self.number(name, INTEGERS));
        let processor = self.number("OTEL_BSP_EXPORT_TIMEOUT", INTEGERS);
        let limits = [exporter.unwrap_or(10_000), processor.unwrap_or(30_000)];
        let least = limits.into_iter().filter(|limit| *limit > 0).min();
        Duration::from_millis(least.unwrap_or(*INTEGERS.end()).into())
    }

    pub(super) fn batches(&mut self) -> BatchConfig {
        let delay = self
            .number("OTEL_BSP_SCHEDULE_DELAY", INTEGERS)
            .unwrap_or(5000);
        let queue = self
            .number("OTEL_BSP_MAX_QUEUE_SIZE", QUEUE_SIZES)
            .unwrap_or(2048);
        let batch = self
            .number("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", QUEUE_SIZES)
            .unwrap_or(512);
        BatchConfigBuilder::default()
            // Without a delay the exporter's thread would spin.
            .with_scheduled_delay(Duration::from_millis(delay.max(1).into()))
            .with_max_queue_size(queue as usize)
            .with_max_export_batch_size(batch.min(queue) as usize)
            .build()
    }

    /// Spans here have no events, and their links have no attributes.
    pub(super) fn limits(&mut self) -> SpanLimits {
        let default = SpanLimits::default();
        let names = [
            "OTEL_SPAN_ATTRIBUTE_COUNT_LIMIT",
            "OTEL_ATTRIBUTE_COUNT_LIMIT",
        ];
        let attributes = names.iter().find_map(|name| self.number(name, INTEGERS));
        let links = self.number("OTEL_SPAN_LINK_COUNT_LIMIT", INTEGERS);
        SpanLimits {
            max_attributes_per_span: attributes.unwrap_or(default.max_attributes_per_span),
            max_links_per_span: links.unwrap_or(default.max_links_per_span),
            ..default
        }
    }

    fn ignore(&mut self, name: &str, why: &str) {
        self.warnings.push(format!("{name} is ignored: {why}"));
    }

    fn read<T>(
        &mut self,
        name: &str,
        expected: &str,
        parse: impl FnOnce(&str) -> Option<T>,
    ) -> Option<T> {
        let value = parse(self.values.get(name)?);
        if value.is_none() {
            self.ignore(name, &format!("write {expected}"));
        }
        value
    }

    fn number(&mut self, name: &str, range: RangeInclusive<u32>) -> Option<u32> {
        let expected = format!(
            "a whole number from {} to {}; times are in milliseconds",
            range.start(),
            range.end()
        );
        self.read(name, &expected, |text| {
            text.parse().ok().filter(|it| range.contains(it))
        })
    }

    fn choice(&mut self, name: &str, known: &[&'static str]) -> Option<&'static str> {
        self.read(name, &known.join(" or "), |text| find(known, text))
    }

    fn otlp_choice(&mut self, key: &str, known: &[&'static str]) -> Option<(String, &'static str)> {
        let mut names = otlp_names(key).into_iter();
        names.find_map(|name| self.choice(&name, known).map(|value| (name, value)))
    }

    fn choices(&mut self, name: &str, known: &[&'static str]) -> Vec<&'static str> {
        let text = self.values.get(name).map_or("", String::as_str);
        let chosen: Vec<_> = items(text).map(|item| find(known, item)).collect();
        if chosen.contains(&None) {
            self.ignore(
                &format!("a part of {name}"),
                &format!("write {} or none", known[0]),
            );
        }
        chosen.into_iter().flatten().collect()
    }
}

/// The variable for traces comes before that for all signals.
fn otlp_names(key: &str) -> [String; 2] {
    ["TRACES_", ""].map(|signal| format!("OTEL_EXPORTER_OTLP_{signal}{key}"))
}

fn find(known: &[&'static str], text: &str) -> Option<&'static str> {
    known
        .iter()
        .copied()
        .find(|it| it.eq_ignore_ascii_case(text))
}

fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',')
        .map(str::trim)
        .filter(|item| !item.is_empty())
}

fn pair(item: &str) -> Option<(&str, &str)> {
    let (key, value) = item.split_once('=').filter(|(key, _)| !key.is_empty())?;
    Some((key.trim(), value.trim()))
}

fn pairs(list: &str) -> Option<Vec<(&str, &str)>> {
    items(list).map(pair).collect()
}

/// Strict percent-decoding: the specification discards a list with an error, where decoders of URLs
/// go on.
fn decode(text: &str) -> Option<String> {
    let mut parts = text.split('%');
    let mut bytes = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (code, rest) = part
            .split_at_checked(2)
            .filter(|_| !part.starts_with('+'))?;
        bytes.push(u8::from_str_radix(code, 16).ok()?);
        bytes.extend(rest.bytes());
    }
    String::from_utf8(bytes).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `_KEY` stands for `OTEL_EXPORTER_OTLP_KEY`, and `KEY` for `OTEL_KEY`.
    fn variables(environment: &str) -> TraceVariables {
        let latest: BTreeMap<_, _> = environment.split(' ').filter_map(pair).collect();
        TraceVariables::new(latest.into_iter().map(|(key, value)| {
            let exporter = if key.starts_with('_') {
                "EXPORTER_OTLP"
            } else {
                ""
            };
            (format!("OTEL_{exporter}{key}"), value.to_owned())
        }))
    }

    /// All that is read, and the warnings.
    fn read(environment: &str) -> (String, String) {
        let mut it = variables(&format!("_ENDPOINT=a {environment}"));
        let switches = format!("on={:?} propagates={}", it.is_wanted(), it.propagates());
        let attributes = it.attributes().into_iter();
        let attributes: Vec<_> = attributes
            .map(|it| format!("{}={}", it.key, it.value))
            .collect();
        let rest = (
            it.sampler(),
            it.timeout(),
            it.headers(),
            it.batches(),
            it.limits(),
        );
        (
            format!("{switches} {attributes:?} {rest:?}"),
            it.warnings.concat(),
        )
    }

    #[test]
    fn valid_variables_have_their_specified_meaning() {
        for (environment, expected) in [
            (
                "",
                "on=Ok(true) propagates=true [] (ParentBased(AlwaysOn), 10s",
            ),
            ("_ENDPOINT= _PROTOCOL=grpc", "on=Ok(false)"),
            ("_ENDPOINT= _TRACES_ENDPOINT=a", "on=Ok(true)"),
            ("_ENDPOINT= TRACES_EXPORTER=OTLP", "on=Ok(true)"),
            ("TRACES_EXPORTER=none", "on=Ok(false)"),
            ("TRACES_EXPORTER=zipkin", "Err(\"OTEL_TRACES_EXPORTER"),
            ("SDK_DISABLED=TRUE", "on=Ok(false)"),
            ("_PROTOCOL=gRPC", "Err(\"OTEL_EXPORTER_OTLP_PROTOCOL"),
            (
                "_PROTOCOL=grpc _TRACES_PROTOCOL=HTTP/PROTOBUF",
                "on=Ok(true)",
            ),
            ("_COMPRESSION=None", "on=Ok(true)"),
            ("PROPAGATORS=none", "propagates=false"),
            ("TRACES_SAMPLER=ALWAYS_OFF", " (AlwaysOff,"),
            (
                "TRACES_SAMPLER=parentbased_traceidratio TRACES_SAMPLER_ARG=0.01",
                "ParentBased(TraceIdRatioBased(0.01))",
            ),
            (
                "RESOURCE_ATTRIBUTES=team=red%2Cblue+",
                "[\"team=red,blue+\"]",
            ),
            (
                "RESOURCE_ATTRIBUTES=service.name=a SERVICE_NAME=b",
                "service.name=b\"]",
            ),
            ("_TRACES_HEADERS= _HEADERS=a=b=", "{\"a\": \"b=\"}"),
            ("_TIMEOUT=1 _TRACES_TIMEOUT=0", " 30s, {}"),
            ("BSP_EXPORT_TIMEOUT=250", " 250ms, {}"),
            ("BSP_MAX_QUEUE_SIZE=7", "max_export_batch_size: 7"),
            ("ATTRIBUTE_COUNT_LIMIT=3", "max_attributes_per_span: 3"),
        ] {
            let (read, warnings) = read(environment);
            assert!(read.contains(expected), "{environment}: {read}");
            assert_eq!(warnings, "", "{environment}");
        }
    }

    #[test]
    fn an_invalid_variable_is_ignored_with_a_warning() {
        let before = "TRACES_SAMPLER=parentbased_traceidratio";
        for (before, variable) in [
            ("", "SDK_DISABLED=1"),
            ("", "TRACES_EXPORTER=pigeon"),
            ("", "_PROTOCOL=pigeon"),
            ("", "_COMPRESSION=brotli"),
            ("", "PROPAGATORS=b3"),
            ("", "TRACES_SAMPLER=sometimes"),
            (before, "TRACES_SAMPLER_ARG=1%"),
            (before, "TRACES_SAMPLER_ARG=-1"),
            ("", "RESOURCE_ATTRIBUTES=a=b,c=100%"),
            ("", "_HEADERS=authorization:canary"),
            ("_TIMEOUT=5", "_TRACES_TIMEOUT=10s"),
            ("", "BSP_MAX_QUEUE_SIZE=0"),
        ] {
            let (with, warnings) = read(&format!("{before} {variable}"));
            assert_eq!(with, read(before).0, "{variable}");
            let name = pair(variable).unwrap().0;
            assert!(
                warnings.contains(name) && !warnings.contains("canary"),
                "{variable}: {warnings}"
            );
        }
    }

    #[test]
    fn mutated_lists_are_read_or_have_a_warning() {
        darner_mutate::each_text("trace-variables", &["a=b%2Cc, d = %C3%A9"], |text| {
            let names = ["OTEL_RESOURCE_ATTRIBUTES", "OTEL_EXPORTER_OTLP_HEADERS"];
            let mut it = TraceVariables::new(names.map(|name| (name.to_owned(), text.to_owned())));
            let count = items(text).count();
            assert_eq!(it.attributes().len() == count, it.warnings.is_empty());
            assert!(it.headers().len() <= count);
        });
    }
}
