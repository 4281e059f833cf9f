//! Finds out which member a pod may become, from its bound service account token.
//!
//! The API server says which pod the token is bound to. That pod's owner gives the role, since
//! roles may share a service account. A mirror gets the name of its node, and a seed or scheduler
//! that of its pod. A kubelet can change neither.
//!
//! From Kubernetes 1.30 on, a token also has the UID of the pod's Node. The API server does not
//! check that this Node still exists.

use darner_proto::id::Role;
use darner_service_settings::Settings;
use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec, TokenReviewStatus};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::Api;
use kube::api::{ListParams, PostParams};

use super::{KubernetesApi, KubernetesError, call};

/// The API server takes no token with this audience, so the manager cannot act as the pod.
const AUDIENCE: &str = "darner";
const POD_NAME: &str = "authentication.kubernetes.io/pod-name";
const POD_UID: &str = "authentication.kubernetes.io/pod-uid";
const NODE_UID: &str = "authentication.kubernetes.io/node-uid";

#[derive(Debug)]
pub struct PodTokens {
    api: KubernetesApi,
    /// The workload of each role: `name`, or `namespace/name`.
    workloads: Vec<(Role, String)>,
}

/// The member that a pod may become.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodMember {
    pub id: String,
    /// The UID of a mirror's Node, when the token was issued.
    pub node_uid: Option<String>,
}

/// Why a token admits no member.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PodTokenFault {
    /// With the TokenReview's `status.error`.
    #[error("the TokenReview has failed: {0}")]
    Review(String),
    #[error("the token is not for the audience {AUDIENCE}")]
    OtherAudience,
    #[error("the token is bound to no pod")]
    Unbound,
    #[error("the token's pod {0} is not in the namespace of this role's workload")]
    NoSuchPod(String),
    #[error("the token's pod does not belong to this role's workload")]
    OtherWorkload,
}

struct BoundPod {
    name: String,
    uid: String,
    node_uid: Option<String>,
}

impl PodTokens {
    /// `None` unless the manager publishes its CA for pods.
    pub fn of(settings: &Settings) -> Option<Self> {
        let named = &settings.kubernetes;
        named.ca_config_map.as_ref()?;
        let workloads = [
            (Role::Mirror, &named.mirror_daemon_set),
            (Role::Seed, &named.seed_stateful_set),
            (Role::Scheduler, &named.scheduler_deployment),
        ];
        let workloads = workloads
            .into_iter()
            .filter_map(|(role, name)| Some((role, name.clone()?)));
        Some(Self {
            api: KubernetesApi::of(&settings.gossip),
            workloads: workloads.collect(),
        })
    }

    /// The only member that the token's pod may become in `role`.
    pub async fn member_of(
        &self,
        token: &str,
        role: Role,
    ) -> Result<Result<PodMember, PodTokenFault>, KubernetesError> {
        let Some((_, workload)) = self.workloads.iter().find(|it| it.0 == role) else {
            return Ok(Err(PodTokenFault::OtherWorkload));
        };
        let bound = match bound_pod(self.review(token).await?) {
            Ok(bound) => bound,
            Err(fault) => return Ok(Err(fault)),
        };
        let (pods, workload) = self.api.locate::<Pod>(workload)?;
        let pod = match call("get pods", pods.get(&bound.name)).await {
            Ok(pod) if pod.metadata.uid == Some(bound.uid) => pod,
            Ok(_) | Err(KubernetesError::NotFound) => {
                return Ok(Err(PodTokenFault::NoSuchPod(bound.name)));
            }
            Err(error) => return Err(error),
        };
        let node_uid = bound.node_uid.filter(|_| role == Role::Mirror);
        let member = id_in(pod, role, workload).map(|id| PodMember { id, node_uid });
        Ok(member.ok_or(PodTokenFault::OtherWorkload))
    }

    /// The UID of the Node that has this name now. The chart lets the manager list nodes, but not
    /// get them.
    pub async fn node_uid(&self, name: &str) -> Result<Option<String>, KubernetesError> {
        let nodes = Api::<Node>::all(self.api.client()?);
        let named = ListParams::default().fields(&format!("metadata.name={name}"));
        let found = call("list nodes", nodes.list(&named)).await?;
        Ok(found.into_iter().find_map(|node| node.metadata.uid))
    }

    async fn review(&self, token: &str) -> Result<TokenReviewStatus, KubernetesError> {
        let review = TokenReview {
            spec: TokenReviewSpec {
                audiences: Some(vec![AUDIENCE.to_owned()]),
                token: Some(token.to_owned()),
            },
            ..TokenReview::default()
        };
        let (reviews, options) = (Api::all(self.api.client()?), PostParams::default());
        let review = call("create tokenreviews", reviews.create(&options, &review)).await?;
        Ok(review.status.unwrap_or_default())
    }
}

fn bound_pod(status: TokenReviewStatus) -> Result<BoundPod, PodTokenFault> {
    if status.authenticated != Some(true) {
        let error = status.error.filter(|it| !it.is_empty());
        let error = error.unwrap_or_else(|| "the API server gives no reason".to_owned());
        return Err(PodTokenFault::Review(error));
    }
    // An authenticator that knows no audiences accepts a token for the API server, and then names
    // none.
    if !status.audiences.iter().flatten().any(|it| it == AUDIENCE) {
        return Err(PodTokenFault::OtherAudience);
    }
    let mut extra = status.user.and_then(|it| it.extra).unwrap_or_default();
    let mut take = |key| extra.remove(key)?.pop();
    Ok(BoundPod {
        name: take(POD_NAME).ok_or(PodTokenFault::Unbound)?,
        uid: take(POD_UID).ok_or(PodTokenFault::Unbound)?,
        node_uid: take(NODE_UID),
    })
}

fn id_in(pod: Pod, role: Role, workload: &str) -> Option<String> {
    let owner = pod
        .metadata
        .owner_references?
        .into_iter()
        .find(|it| it.controller == Some(true))?;
    // A Deployment's ReplicaSet has a hash after its name.
    let deployment = owner.name.rsplit_once('-').map(|it| it.0);
    match (role, owner.kind.as_str()) {
        (Role::Mirror, "DaemonSet") if owner.name == workload => pod.spec?.node_name,
        (Role::Seed, "StatefulSet") if owner.name == workload => pod.metadata.name,
        (Role::Scheduler, "ReplicaSet") if deployment == Some(workload) => pod.metadata.name,
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::testing::{failure, serve};

    const EXPIRED: &str = "[invalid bearer token, service account token has expired]";

    #[tokio::test]
    async fn a_pod_gets_only_its_own_role_and_name() {
        let fake = serve(|request| {
            let (audience, uid) = match request.body["spec"]["token"].as_str() {
                Some("expired") => {
                    let status = json!({"user": {}, "error": EXPIRED});
                    return (201, json!({"spec": {}, "status": status}).to_string());
                }
                Some("of-the-pod") => (AUDIENCE, "1"),
                Some("of-a-namesake") => (AUDIENCE, "2"),
                Some(_) => ("https://kubernetes.default.svc", "1"),
                None if request.path == "api/v1/namespaces/mirrors/pods/darner-mirror-x" => {
                    let owner = json!({"apiVersion": "apps/v1", "kind": "DaemonSet", "name": "darner-mirror", "uid": "0", "controller": true});
                    let metadata = json!({"name": "darner-mirror-x", "uid": "1", "ownerReferences": [owner]});
                    return (200, json!({"metadata": metadata, "spec": {"containers": [], "nodeName": "node-1"}}).to_string());
                }
                None => return failure(404, "NotFound", "pod"),
            };
            let user = json!({"extra": {POD_NAME: ["darner-mirror-x"], POD_UID: [uid], NODE_UID: ["7"]}});
            (201, json!({"spec": {}, "status": {"authenticated": true, "audiences": [audience], "user": user}}).to_string())
        })
        .await;
        let workloads =
            [Role::Mirror, Role::Seed, Role::Scheduler].map(|it| (it, format!("darner-{it}")));
        let tokens = PodTokens {
            api: fake.api.clone(),
            workloads: workloads.into(),
        };
        let mirror = PodMember {
            id: "node-1".to_owned(),
            node_uid: Some("7".to_owned()),
        };
        let namesake = PodTokenFault::NoSuchPod("darner-mirror-x".to_owned());
        for (token, role, member) in [
            ("of-the-pod", Role::Mirror, Ok(mirror)),
            ("of-the-pod", Role::Seed, Err(PodTokenFault::OtherWorkload)),
            (
                "of-the-pod",
                Role::Scheduler,
                Err(PodTokenFault::OtherWorkload),
            ),
            ("of-a-namesake", Role::Mirror, Err(namesake)),
            (
                "for-the-api",
                Role::Mirror,
                Err(PodTokenFault::OtherAudience),
            ),
            (
                "expired",
                Role::Mirror,
                Err(PodTokenFault::Review(EXPIRED.to_owned())),
            ),
        ] {
            let found = tokens.member_of(token, role).await.unwrap();
            assert_eq!(found, member, "{token} as {role}");
        }
    }
}
