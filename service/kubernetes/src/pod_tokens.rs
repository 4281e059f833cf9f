//! Finds out which member a pod may become, from its bound service account token.
//!
//! The API server says which pod the token is bound to. That pod's owner gives the role, since roles may share a service account. A
//! mirror gets the name of its node, and a seed or scheduler that of its pod. A kubelet can change neither.

use darner_proto::id::Role;
use darner_service::settings::Settings;
use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec};
use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use kube::api::PostParams;

use super::{KubernetesApi, KubernetesError, call};

/// The API server takes no token with this audience, so the manager cannot act as the pod.
const AUDIENCE: &str = "darner";
const POD_NAME: &str = "authentication.kubernetes.io/pod-name";
const POD_UID: &str = "authentication.kubernetes.io/pod-uid";

#[derive(Debug)]
pub struct PodTokens {
    api: KubernetesApi,
    /// The workload of each role: `name`, or `namespace/name`.
    workloads: Vec<(Role, String)>,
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

    /// The only id under which the token's pod may join in `role`; `None` if it is no pod of that role.
    pub async fn id_of(&self, token: &str, role: Role) -> Result<Option<String>, KubernetesError> {
        let Some((_, workload)) = self.workloads.iter().find(|it| it.0 == role) else {
            return Ok(None);
        };
        let Some((name, uid)) = self.bound_pod(token).await? else {
            return Ok(None);
        };
        let (pods, workload) = self.api.locate::<Pod>(workload)?;
        match call("get pods", pods.get(&name)).await {
            Ok(pod) if pod.metadata.uid == Some(uid) => Ok(id_in(pod, role, workload)),
            Ok(_) | Err(KubernetesError::NotFound) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// The name and the uid of the pod of a valid token.
    async fn bound_pod(&self, token: &str) -> Result<Option<(String, String)>, KubernetesError> {
        let review = TokenReview {
            spec: TokenReviewSpec {
                audiences: Some(vec![AUDIENCE.to_owned()]),
                token: Some(token.to_owned()),
            },
            ..TokenReview::default()
        };
        let (reviews, options) = (Api::all(self.api.client()?), PostParams::default());
        let review = call("create tokenreviews", reviews.create(&options, &review)).await?;
        let status = review.status.unwrap_or_default();
        // An authenticator that knows no audiences accepts a token for the API server, and then names none.
        let is_valid = status.authenticated == Some(true)
            && status.audiences.iter().flatten().any(|it| it == AUDIENCE);
        let mut extra = status
            .user
            .filter(|_| is_valid)
            .and_then(|it| it.extra)
            .unwrap_or_default();
        let mut take = |key| extra.remove(key)?.pop();
        Ok(take(POD_NAME).zip(take(POD_UID)))
    }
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

    #[tokio::test]
    async fn a_pod_gets_only_its_own_role_and_name() {
        let fake = serve(|request| {
            let (audience, uid) = match request.body["spec"]["token"].as_str() {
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
            let user = json!({"extra": {POD_NAME: ["darner-mirror-x"], POD_UID: [uid]}});
            (201, json!({"spec": {}, "status": {"authenticated": true, "audiences": [audience], "user": user}}).to_string())
        })
        .await;
        let workloads =
            [Role::Mirror, Role::Seed, Role::Scheduler].map(|it| (it, format!("darner-{it}")));
        let tokens = PodTokens {
            api: fake.api.clone(),
            workloads: workloads.into(),
        };
        for (token, role, id) in [
            ("of-the-pod", Role::Mirror, Some("node-1")),
            ("of-the-pod", Role::Seed, None),
            ("of-the-pod", Role::Scheduler, None),
            ("of-a-namesake", Role::Mirror, None),
            ("for-the-api", Role::Mirror, None),
        ] {
            assert_eq!(
                tokens.id_of(token, role).await.unwrap().as_deref(),
                id,
                "{token} as {role}"
            );
        }
    }
}
