//! A fake API server with a certificate of its own authority, for the token of one pod.

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use http::{Method, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use super::KubernetesApi;

const TOKEN: &str = "token-of-the-pod";
pub(crate) const NAMESPACE: &str = "mirrors";

/// A request that the API server received.
#[derive(Debug)]
pub(crate) struct FakeApiRequest {
    pub(crate) method: Method,
    /// Without `/`.
    pub(crate) path: String,
    pub(crate) query: String,
    pub(crate) body: Value,
}

/// The server as a pod sees it.
pub(crate) struct FakeApi {
    pub(crate) api: KubernetesApi,
    /// The pod's service account.
    pub(crate) account: TempDir,
}

pub(crate) type FakeResponse = Response<Full<Bytes>>;

pub(crate) fn response(status: u16, body: String) -> FakeResponse {
    let mut response = Response::new(Full::new(Bytes::from(body)));
    *response.status_mut() = StatusCode::from_u16(status).expect("a status");
    response
}

/// An error about the object `name`, as the API server writes it.
pub(crate) fn failure(code: u16, reason: &str, name: &str) -> (u16, String) {
    let status = json!({
        "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
        "message": reason, "reason": reason, "details": { "name": name }, "code": code,
    });
    (code, status.to_string())
}

/// The response of API Priority and Fairness, which is plain text.
pub(crate) fn throttled(seconds: u32) -> FakeResponse {
    let mut response = response(429, "Too many requests".to_owned());
    let headers = response.headers_mut();
    headers.insert(header::RETRY_AFTER, seconds.into());
    response
}

/// Serves the status and body of `answer` to requests with the pod's token.
pub(crate) async fn serve(
    answer: impl Fn(FakeApiRequest) -> (u16, String) + Send + Sync + 'static,
) -> FakeApi {
    serve_responses(move |request| {
        let (status, body) = answer(request);
        response(status, body)
    })
    .await
}

pub(crate) async fn serve_responses(
    answer: impl Fn(FakeApiRequest) -> FakeResponse + Send + Sync + 'static,
) -> FakeApi {
    let answer = Arc::new(answer);
    let authority_key = KeyPair::generate().expect("a key");
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority = params.self_signed(&authority_key).expect("signs");
    let issuer = rcgen::Issuer::new(params, authority_key);
    let key = KeyPair::generate().expect("a key");
    let params = CertificateParams::new(["localhost".to_owned()]).expect("a name");
    let certificate = params.signed_by(&key, &issuer).expect("signs");
    let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key.serialize_der()));
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_no_client_auth()
        .with_single_cert(vec![certificate.der().clone()], key)
        .expect("its key");
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let port = listener.local_addr().expect("bound").port();
    let shutdown = darner_service::shutdown::ProcessShutdown::default();
    let spawning = shutdown.clone();
    shutdown.spawn(async move {
        while let Ok((tcp, _)) = listener.accept().await {
            let (acceptor, answer) = (acceptor.clone(), answer.clone());
            spawning.spawn(async move {
                let Ok(tls) = acceptor.accept(tcp).await else {
                    return;
                };
                let service = service_fn(async |request| {
                    let (status, body) = failure(401, "Unauthorized", "");
                    let parsed = parse_authorized(request).await;
                    Ok::<_, Infallible>(parsed.map_or_else(|| response(status, body), &*answer))
                });
                let server = hyper::server::conn::http1::Builder::new();
                let _ = server.serve_connection(TokioIo::new(tls), service).await;
            });
        }
    });
    let account = tempfile::tempdir().expect("a directory");
    for (name, text) in [
        ("token", TOKEN),
        ("ca.crt", &authority.pem()),
        ("namespace", NAMESPACE),
    ] {
        std::fs::write(account.path().join(name), text).expect("written");
    }
    let api = KubernetesApi {
        url: format!("https://localhost:{port}"),
        account: account.path().to_owned(),
    };
    FakeApi { api, account }
}

/// None without the pod's token.
async fn parse_authorized(request: http::Request<Incoming>) -> Option<FakeApiRequest> {
    let authorization = request.headers().get(header::AUTHORIZATION)?;
    if authorization != &format!("Bearer {TOKEN}") {
        return None;
    }
    let (parts, body) = request.into_parts();
    let body = body.collect().await.ok()?.to_bytes();
    Some(FakeApiRequest {
        method: parts.method,
        path: parts.uri.path().trim_start_matches('/').to_owned(),
        query: parts.uri.query().unwrap_or_default().to_owned(),
        body: serde_json::from_slice(&body).unwrap_or_default(),
    })
}
