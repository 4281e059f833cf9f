//! A mock registry that demands tokens, as Docker Hub does, and has every kind of outage.

use std::collections::HashSet;
use std::sync::Arc;

use anyhow::Result;
use darner_e2e::{machine, wait};
use darner_mock::{InjectedFault, MockRequest, MockResponse, MockServer, RegistryContent};
use parking_lot::Mutex;
use tokio::net::TcpListener;

use super::event::{DrawnRepository, OutageKind};

/// Also opens private repositories.
pub(super) const MEMBER_TOKEN: &str = "token-of-a-member";
const ANONYMOUS_TOKEN: &str = "token-of-anybody";
const TOKEN_PATH: &str = "/token";

pub(super) struct FailingRegistry {
    pub(super) content: RegistryContent,
    server: MockServer,
    state: Arc<Mutex<FailingState>>,
}

#[derive(Default)]
struct FailingState {
    private: HashSet<String>,
    outage: Option<OutageKind>,
    requests: Vec<MockRequest>,
}

impl FailingRegistry {
    pub(super) async fn start() -> Result<Self> {
        let (content, state) = (RegistryContent::default(), Arc::default());
        Ok(Self {
            server: serve(machine::listener().await?, &content, &state),
            content,
            state,
        })
    }

    pub(super) fn url(&self) -> String {
        self.server.url()
    }

    pub(super) fn make_private(&self, repository: DrawnRepository) {
        self.state.lock().private.insert(repository.name());
    }

    pub(super) fn is_private(&self, repository: DrawnRepository) -> bool {
        self.state.lock().private.contains(&repository.name())
    }

    /// The requests since the last [`FailingRegistry::forget_requests`].
    pub(super) fn requests(&self) -> Vec<MockRequest> {
        self.state.lock().requests.clone()
    }

    pub(super) fn forget_requests(&self) {
        self.state.lock().requests.clear();
    }

    /// Also closes all connections, so that no request hangs on from the last kind of outage.
    pub(super) async fn fail(&mut self, kind: OutageKind) -> Result<()> {
        self.state.lock().outage = Some(kind);
        self.server.stop().await;
        if kind != OutageKind::RefusesConnections {
            let bind = async || TcpListener::bind(self.server.address()).await.ok();
            let listener = wait::until("the registry's port", bind).await?;
            self.server = serve(listener, &self.content, &self.state);
        }
        Ok(())
    }
}

fn serve(
    listener: TcpListener,
    content: &RegistryContent,
    state: &Arc<Mutex<FailingState>>,
) -> MockServer {
    let (content, state) = (content.clone(), state.clone());
    MockServer::serve(listener, move |request| {
        let mut state = state.lock();
        let response = state.respond(&content, &request);
        state.requests.push(request);
        std::future::ready(response)
    })
}

impl FailingState {
    fn respond(&self, content: &RegistryContent, request: &MockRequest) -> MockResponse {
        let silence = || MockResponse::new(200, "").with_fault(Some(InjectedFault::Silent));
        match (self.outage, request.path == TOKEN_PATH) {
            (Some(OutageKind::Unavailable | OutageKind::RefusesConnections), _)
            | (Some(OutageKind::TokenServiceFails), true) => MockResponse::refusal(503),
            (Some(OutageKind::Hangs), _) | (Some(OutageKind::TokenServiceHangs), true) => silence(),
            (Some(OutageKind::NoRoute), _) => {
                MockResponse::typed(404, "text/plain", "404 page not found\n")
            }
            (_, true) => {
                let token = format!(r#"{{"token":"{ANONYMOUS_TOKEN}","expires_in":300}}"#);
                MockResponse::typed(200, "application/json", token)
            }
            (None, false) if self.admits(request) => content.respond(request),
            (Some(OutageKind::Limits), false) if repository_of(request).is_some() => {
                MockResponse::refusal(429)
            }
            (_, false) => challenge(request),
        }
    }

    fn admits(&self, request: &MockRequest) -> bool {
        let is_private = repository_of(request).is_some_and(|it| self.private.contains(it));
        let token = request.header("authorization").strip_prefix("Bearer ");
        token == Some(MEMBER_TOKEN) || token == Some(ANONYMOUS_TOKEN) && !is_private
    }
}

pub(super) fn repository_of(request: &MockRequest) -> Option<&str> {
    let path = request.path.strip_prefix("/v2/")?;
    let parts = path.split_once("/manifests/");
    Some(parts.or_else(|| path.split_once("/blobs/"))?.0)
}

fn challenge(request: &MockRequest) -> MockResponse {
    let host = request.header("host");
    let scope = repository_of(request).map(|it| format!(r#",scope="repository:{it}:pull""#));
    let scope = scope.unwrap_or_default();
    let challenge = format!(r#"Bearer realm="http://{host}{TOKEN_PATH}",service="aged"{scope}"#);
    MockResponse::refusal(401).with("www-authenticate", challenge)
}
