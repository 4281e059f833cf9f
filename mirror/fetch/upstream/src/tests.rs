//! Tests of the client against scripted servers.

mod auth;
mod blobs;
mod certificates;
mod faults;
mod files;
mod forwarding;
mod hub;
mod large_blobs;
mod logins;
mod manifests;
mod mirrors;
mod outages;
mod probes;
mod replaced;
mod wildcards;

use std::ops::Range;
use std::sync::LazyLock;
use std::time::Duration;

use bytes::Bytes;
use darner_mock::{MockRequest, MockResponse, MockServer};
use darner_proto::digest::Digest;
use darner_proto::name::{Reference, RepositoryName};
use darner_service_settings::{Credentials, UpstreamSettings};
use http::HeaderValue;
use http::{HeaderMap, Method};

use super::*;

/// A secret that must not appear in any error or log.
const CANARY: &str = "canary-5ecre7";

struct Client {
    upstreams: Upstreams,
    metrics: MetricsRegistry,
    upstream: Upstream,
}

fn settings(url: String) -> UpstreamSettings {
    UpstreamSettings::new("r.example".parse().unwrap(), url, 4)
}

fn credentials() -> Option<Credentials> {
    static FILE: LazyLock<tempfile::TempPath> = LazyLock::new(|| file(CANARY));
    Some(Credentials {
        username: "operator".to_owned(),
        password_file: FILE.to_path_buf(),
    })
}

fn file(text: &str) -> tempfile::TempPath {
    let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
    std::fs::write(&path, text).unwrap();
    path
}

fn client(settings: UpstreamSettings) -> Client {
    let metrics = MetricsRegistry::default();
    let name = settings.name.single_registry().unwrap();
    let upstreams = Upstreams::new(&[settings], &metrics, &ProcessShutdown::default()).unwrap();
    let upstream = upstreams.get(&name).unwrap();
    Client {
        upstreams,
        metrics,
        upstream,
    }
}

/// A client of `registry` without credentials.
fn plain(registry: &MockServer) -> Upstream {
    client(settings(registry.url())).upstream
}

/// A client of `registry` with the operator's credentials.
fn configured(registry: &MockServer) -> Upstream {
    let settings = UpstreamSettings {
        credentials: credentials(),
        ..settings(registry.url())
    };
    client(settings).upstream
}

fn repository() -> RepositoryName {
    "team/app".parse().unwrap()
}

fn tag() -> Reference {
    "latest".parse().unwrap()
}

/// An error and everything below it, as logs could show it.
fn everything(error: &UpstreamError) -> String {
    let mut text = format!("{error:?} {error}");
    let mut cause = std::error::Error::source(error);
    while let Some(error) = cause {
        text = format!("{text} {error:?} {error}");
        cause = error.source();
    }
    text
}

impl Client {
    fn exposition(&self) -> String {
        let mut text = String::new();
        self.metrics
            .register(|registry| prometheus_client::encoding::text::encode(&mut text, registry))
            .unwrap();
        text
    }
}

fn answer(status: u16, headers: &[(&str, &str)], body: impl Into<Bytes>) -> MockResponse {
    let mut response = MockResponse::new(status, body);
    for (name, value) in headers {
        let name: http::HeaderName = name.parse().unwrap();
        response.headers.append(name, value.parse().unwrap());
    }
    response
}

pub(crate) fn registry_without_server() -> Arc<Endpoint> {
    client(settings("http://127.0.0.1:9".to_owned()))
        .upstream
        .inner
        .registry
        .clone()
}

fn blob_of_client(digest: Digest) -> RegistryRequest {
    RegistryRequest::get(&repository(), RequestedObject::Blob(digest))
        .authorized(Some(HeaderValue::from_static("Bearer t")), None)
}
