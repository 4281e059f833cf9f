//! The HTTP client for the collector, with the certificates that the variables name. The library
//! reads none of them.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use darner_service::pem;
use darner_service::telemetry::with_causes;
use darner_service::trust::ListedCertVerifier;
use reqwest::blocking::{Client, ClientBuilder};
use rustls::ClientConfig;
use rustls::client::WebPkiServerVerifier;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::sign::SingleCertAndKey;

use super::variables::TraceVariables;

type AnyError = Box<dyn std::error::Error>;

/// Fails if a file cannot be used: spans must not go to a collector that the operator does not
/// trust.
pub(super) fn build(variables: &TraceVariables, timeout: Duration) -> Result<Client, String> {
    let builder = with_certificates(Client::builder().timeout(timeout), variables);
    let builder = builder.map_err(|error| error.to_string())?;
    // A blocking client cannot be built on a thread of the async runtime.
    let built = std::thread::spawn(|| builder.build()).join();
    let built = built.map_err(|_| "the HTTP client cannot be created")?;
    built.map_err(|error| with_causes(&error))
}

fn with_certificates(
    builder: ClientBuilder,
    variables: &TraceVariables,
) -> Result<ClientBuilder, AnyError> {
    let endpoint = variables.otlp("ENDPOINT");
    if !endpoint.is_some_and(|(_, url)| url.to_ascii_lowercase().starts_with("https:")) {
        return Ok(builder);
    }
    let trusted = read(variables, "CERTIFICATE", verifier)?;
    let chain = read(variables, "CLIENT_CERTIFICATE", |text| {
        pem::certificates(text)?;
        Ok(text.to_owned())
    })?;
    if chain.is_some() != variables.otlp("CLIENT_KEY").is_some() {
        return Err("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE and OTEL_EXPORTER_OTLP_CLIENT_KEY go together: set both or none".into());
    }
    let chain = chain.unwrap_or_default();
    let identity = read(variables, "CLIENT_KEY", |key| {
        Ok((pem::certified_key(&chain, key)?, format!("{chain}{key}")))
    })?;
    let Some(trusted) = trusted else {
        return Ok(match identity {
            Some((_, both)) => builder.identity(reqwest::Identity::from_pem(both.as_bytes())?),
            None => builder,
        });
    };
    let config = ClientConfig::builder_with_provider(default_provider().into())
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(trusted));
    Ok(builder.tls_backend_preconfigured(match identity {
        Some((key, _)) => config.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key))),
        None => config.with_no_client_auth(),
    }))
}

fn verifier(text: &str) -> Result<ListedCertVerifier, AnyError> {
    let listed = pem::certificates(text)?;
    let roots = pem::authorities(&listed)?.into();
    let chains =
        WebPkiServerVerifier::builder_with_provider(roots, default_provider().into()).build()?;
    Ok(ListedCertVerifier { chains, listed })
}

/// Parses the file that an option names. Errors do not quote the variable, which may hold a key by
/// mistake.
fn read<T>(
    variables: &TraceVariables,
    key: &str,
    parse: impl FnOnce(&str) -> Result<T, AnyError>,
) -> Result<Option<T>, String> {
    let Some((name, path)) = variables.otlp(key) else {
        return Ok(None);
    };
    let text = pem::read(Path::new(path)).map_err(AnyError::from);
    let parsed = text.and_then(|text| parse(&text));
    parsed
        .map(Some)
        .map_err(|error| format!("the file in {name} {error}"))
}
