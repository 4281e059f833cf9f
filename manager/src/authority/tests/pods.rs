//! Pods that join with their service account tokens, at a mock of the Kubernetes API.

use darner_mock::{MockRequest, MockResponse, MockServer};
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::*;

const NODE: &str = "ip-10-0-0-1";
/// The token of a cluster before Kubernetes 1.30. Any other token is the UID of the Node that it
/// was issued for.
const WITHOUT_UID: &str = "without-uid";
const EXPIRED: &str = "expired";

#[derive(Debug, Clone, Copy)]
enum NodeListing {
    Uid(&'static str),
    Deleted,
    Forbidden,
}

struct MockCluster {
    node: Arc<Mutex<NodeListing>>,
    server: MockServer,
    account: tempfile::TempDir,
    database: TestDatabase,
}

fn respond(request: &MockRequest, node: NodeListing) -> (u16, Value) {
    if request.path.ends_with("/tokenreviews") {
        let review: Value = serde_json::from_slice(&request.body).unwrap();
        let token = review["spec"]["token"].as_str().unwrap();
        let mut extra = json!({
            "authentication.kubernetes.io/pod-name": ["darner-mirror-x"],
            "authentication.kubernetes.io/pod-uid": ["1"],
        });
        if token != WITHOUT_UID {
            extra["authentication.kubernetes.io/node-uid"] = json!([token]);
        }
        let status = match token {
            EXPIRED => {
                json!({"user": {}, "error": "[invalid bearer token, service account token has expired]"})
            }
            _ => json!({"authenticated": true, "audiences": ["darner"], "user": {"extra": extra}}),
        };
        return (201, json!({"spec": {}, "status": status}));
    }
    if request.path.ends_with("/pods/darner-mirror-x") {
        let owner = json!({"apiVersion": "apps/v1", "kind": "DaemonSet", "name": "darner-mirror", "uid": "0", "controller": true});
        let metadata = json!({"uid": "1", "ownerReferences": [owner]});
        return (
            200,
            json!({"metadata": metadata, "spec": {"containers": [], "nodeName": NODE}}),
        );
    }
    let is_named = request.parameter("fieldSelector") == Some(format!("metadata.name={NODE}"));
    let items = match node {
        NodeListing::Uid(uid) if is_named => json!([{"metadata": {"name": NODE, "uid": uid}}]),
        NodeListing::Forbidden => {
            return (
                403,
                json!({"kind": "Status", "status": "Failure", "reason": "Forbidden", "code": 403}),
            );
        }
        _ => json!([]),
    };
    (200, json!({"metadata": {}, "items": items}))
}

impl MockCluster {
    fn start(node: NodeListing) -> Self {
        let node = Arc::new(Mutex::new(node));
        let listed = node.clone();
        let server = MockServer::start(move |request| {
            let (status, body) = respond(request, *listed.lock());
            MockResponse::typed(status, "application/json", body.to_string())
        });
        let account = tempfile::tempdir().unwrap();
        for name in ["token", "namespace"] {
            std::fs::write(account.path().join(name), "darner").unwrap();
        }
        Self {
            node,
            server,
            account,
            database: TestDatabase::file(),
        }
    }

    /// Each call is a restart of the manager.
    async fn manager(&self) -> Authority {
        let mut settings = settings(&[]);
        settings.kubernetes.ca_config_map = Some("darner-ca".to_owned());
        settings.kubernetes.mirror_daemon_set = Some("darner-mirror".to_owned());
        settings.gossip.kubernetes_api = self.server.url();
        settings.gossip.kubernetes_account = self.account.path().to_owned();
        let opened = Authority::open(self.database.open().await, &settings).await;
        opened.unwrap()
    }

    async fn join(&self, token: &str) -> Result<Peer, ClusterAuthorityError> {
        let (manager, (_, request)) = (self.manager().await, request().unwrap());
        let issued = manager
            .join_pod(token, &id(NODE), Role::Mirror, &request)
            .await?;
        Ok(Peer::of(&issued.chain[0]).unwrap())
    }

    async fn admits(&self, token: &str) -> bool {
        match self.join(token).await {
            Ok(_) => true,
            Err(ClusterAuthorityError::Refused(
                AuthorityRefusal::NodeRevoked | AuthorityRefusal::KubernetesNodeRevoked,
            )) => false,
            Err(other) => panic!("{other:?}"),
        }
    }

    async fn revoke(&self) {
        let manager = self.manager().await;
        manager.revoke_unlisted(&id(NODE), "test").await.unwrap();
    }

    fn set_node(&self, node: NodeListing) {
        *self.node.lock() = node;
    }
}

#[tokio::test]
async fn a_later_machine_joins_under_a_revoked_name() {
    for at_revocation in [NodeListing::Uid("stolen"), NodeListing::Deleted] {
        let cluster = MockCluster::start(NodeListing::Uid("stolen"));
        let stolen = cluster.join("stolen").await.unwrap();
        cluster.set_node(at_revocation);
        cluster.revoke().await;
        assert!(!cluster.admits("stolen").await);

        cluster.set_node(NodeListing::Uid("later"));
        let later = cluster.join("later").await.unwrap();
        let trust = cluster.manager().await.trust().await.unwrap();
        assert!(trust.is_revoked(&stolen.id, stolen.not_before));
        assert!(!trust.is_revoked(&later.id, later.not_before));
        assert!(!cluster.admits("stolen").await && !cluster.admits(WITHOUT_UID).await);

        cluster.revoke().await;
        assert!(!cluster.admits("later").await && !cluster.admits("stolen").await);
    }
}

#[tokio::test]
async fn a_revocation_is_for_the_node_that_the_machine_has_registered_last() {
    let cluster = MockCluster::start(NodeListing::Uid("first"));
    cluster.join("first").await.unwrap();
    cluster.set_node(NodeListing::Uid("second"));
    cluster.revoke().await;
    assert!(!cluster.admits("second").await && !cluster.admits("first").await);
    let refusal = cluster.join("second").await.unwrap_err().to_string();
    assert!(refusal.contains("delete the Node"), "{refusal}");
}

#[tokio::test]
async fn a_revocation_without_permission_to_list_nodes_is_for_the_name() {
    let cluster = MockCluster::start(NodeListing::Uid("first"));
    cluster.revoke().await;
    cluster.set_node(NodeListing::Forbidden);
    cluster.revoke().await;
    cluster.set_node(NodeListing::Uid("second"));
    assert!(!cluster.admits("second").await);
}

#[tokio::test]
async fn a_revocation_of_0_7_0_is_for_the_name_until_it_is_repeated() {
    let cluster = MockCluster::start(NodeListing::Uid("stolen"));
    let document = json!({"authorities": [], "tokens": {}, "revoked": {NODE: now_seconds()}, "joined": {}, "unlisted": true});
    let database = cluster.database.open().await;
    let (revision, _) = stored::read(&database).await.unwrap();
    let replaced = stored::replace(&database, revision, document.to_string(), None).await;
    assert!(replaced.unwrap());
    assert!(!cluster.admits("stolen").await);
    cluster.revoke().await;
    assert!(!cluster.admits("stolen").await);
    cluster.set_node(NodeListing::Uid("later"));
    assert!(cluster.admits("later").await);
}

#[test]
fn a_standing_token_admits_no_later_machine() {
    let mut state = AuthorityState::default();
    state.revoke(50, &id(NODE)).unwrap();
    state.limit_revocation(&id(NODE), Some("stolen".to_owned()));
    assert_eq!(
        state.admit(&id(NODE), None),
        Err(AuthorityRefusal::NodeRevoked)
    );
    state.prune(u64::MAX);
    assert!(state.revoked_nodes.is_empty());
}

#[tokio::test]
async fn the_error_for_the_log_says_why_a_token_review_has_failed() {
    let error = MockCluster::start(NodeListing::Deleted)
        .join(EXPIRED)
        .await
        .unwrap_err();
    assert!(error.to_string().contains("token has expired"), "{error}");
}
