//! Look-ups with a real store, real upstream requests, and other nodes.

mod fresh;
mod lists;
mod now;
mod outage;
mod refused;
mod removed;
mod renewed;
mod trust;
mod withdrawn;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::post;
use darner_mirror_peer_client::{InventoryCallbacks, Schedulers};
use darner_mirror_store::StoreOptions;
use darner_mock::{MANIFEST, MockRegistry};
use darner_proto::id::{Host, Role};
use darner_proto::name::{Reference, Repository};
use darner_proto::peer::{
    PATH_PREFIX, ResolveMode, ResolveReply, ResolveRequest, ResolveTarget, Resolved,
};
use darner_proto::wire;
use darner_proto_reports::outage::choice::{ClaimSource, TagGap, TagTrust, choose_tag};
use darner_proto_reports::outage::claims::ClaimQuestion;
use darner_service::metrics::MetricsRegistry;
use darner_service::shutdown::ProcessShutdown;
use darner_service_directory::ClusterView;
use darner_service_identity::{IdentityMetrics, ProcessIdentity};
use darner_service_settings::UpstreamSettings;
use prost::Message as _;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::timeout;

pub(crate) use super::background_budget as budget;
use super::*;

const MINUTE: Duration = Duration::from_secs(60);

/// A node with a resolver that other nodes can ask.
struct ResolverTestNode {
    host: Host,
    resolver: Resolver,
    store: ContentStore,
    shutdown: ProcessShutdown,
    membership: watch::Sender<Arc<ClusterView>>,
    _directory: tempfile::TempDir,
}

impl ResolverTestNode {
    async fn start(name: &str, fake: &MockRegistry, tag_ttl: Duration, seeds: &[Host]) -> Self {
        Self::start_as((name, Role::Seed), fake, tag_ttl, seeds).await
    }

    async fn start_as(
        who: (&str, Role),
        fake: &MockRegistry,
        tag_ttl: Duration,
        seeds: &[Host],
    ) -> Self {
        Self::start_with(who, settings_for(fake, tag_ttl), seeds).await
    }

    async fn start_with(
        (name, role): (&str, Role),
        upstream: UpstreamSettings,
        seeds: &[Host],
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let host = Host {
            id: name.parse().unwrap(),
            address: listener.local_addr().unwrap().to_string(),
            role,
            labels: Default::default(),
            signing_key: None,
            upload_slots: 1,
        };
        let (metrics, shutdown) = (MetricsRegistry::default(), ProcessShutdown::default());
        let directory = tempfile::tempdir().unwrap();
        let options = StoreOptions::new(directory.path().join("store"), Some(1 << 30));
        let store = {
            let metrics = metrics.clone();
            let opened = tokio::task::spawn_blocking(move || ContentStore::open(options, &metrics));
            opened.await.unwrap().unwrap()
        };
        let upstreams = Upstreams::new(&[upstream], &metrics, &shutdown).unwrap();
        let (membership, members) = watch::channel(Arc::new(ClusterView {
            seeds: seeds.to_vec(),
            ..ClusterView::default()
        }));
        let inventory = InventoryCallbacks {
            keys: Arc::new(Vec::new),
            holds: Arc::new(|_| false),
        };
        let identity = ProcessIdentity::insecure(&IdentityMetrics::default());
        let schedulers = Schedulers {
            named: members,
            keepers: None,
        };
        let (swarm, _leases) =
            SwarmHandle::start(host.clone(), schedulers, inventory, &identity, &shutdown);
        let resolver = Resolver::new(
            &store,
            &upstreams,
            &swarm,
            Peers::new(&host.id, &identity, &shutdown).unwrap(),
            false,
            &shutdown,
        );
        let routes = Router::new()
            .route(&format!("{PATH_PREFIX}/resolve"), post(answer))
            .route(&format!("{PATH_PREFIX}/claims"), post(claims))
            .with_state(resolver.clone());
        let draining = shutdown.clone();
        shutdown.spawn(async move {
            tokio::select! {
                ended = axum::serve(listener, routes) => ended.unwrap(),
                () = draining.draining() => {}
            }
        });
        Self {
            host,
            resolver,
            store,
            shutdown,
            membership,
            _directory: directory,
        }
    }

    async fn tag(&self, repository: &str, tag: &str) -> ResolveReply {
        let reference = Reference::Tag(tag.parse().unwrap());
        self.resolver
            .manifest(&repository_named(repository), &reference)
            .await
    }

    async fn set_owners(&self, owners: &[Host]) {
        self.membership
            .send_modify(|view| Arc::make_mut(view).seeds = owners.to_vec());
        let mut known = self.resolver.nodes.swarm.watch_owners();
        let are_known = known.wait_for(|it| it.len() == owners.len());
        timeout(MINUTE / 4, are_known).await.unwrap().unwrap();
    }

    /// The digest of `v1` that this node vouches for.
    fn vouched(&self, name: &str) -> Option<Digest> {
        let claims = self.resolver.nodes.own_claims(&question(name));
        let claims = Vec::from_iter(claims.into_iter().map(|it| (ClaimSource::Own, it)));
        Some(choose_tag(&claims, TagTrust::default()).ok()?.digest)
    }

    async fn until_vouched(&self, name: &str, digest: Option<Digest>) {
        let is_vouched = async {
            while self.vouched(name) != digest {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(MINUTE / 4, is_vouched).await.unwrap();
    }

    /// The record of `v1` that the search finds at this node, its owners and the `holders`.
    async fn chosen(&self, name: &str, holders: &[Host]) -> Result<ClaimedRecord, TagGap> {
        let claims = self
            .resolver
            .search_tag(&question(name), holders.to_vec())
            .await;
        choose_tag(&claims, TagTrust::default())
    }

    /// What the cluster holds for a client of this node. The only tag is `v1`.
    async fn covered(&self, name: &str, target: &ResolveTarget) -> Option<PublicContent> {
        let digest = match digest_of(target) {
            Some(digest) => *digest,
            None => self.chosen(name, &[]).await.ok()?.digest,
        };
        self.resolver
            .held(&repository_named(name), &target.by_digest(digest))
            .await
    }

    /// As [`Self::covered`], after a look-up that must fail.
    async fn in_outage(&self, name: &str, target: &ResolveTarget) -> Option<PublicContent> {
        let answer = self
            .resolver
            .look_up(&repository_named(name), target, Asker::Client, &budget())
            .await;
        assert!(answer.failure().is_some(), "{answer:?}");
        self.covered(name, target).await
    }

    /// What this node gives another from its own records. The only tag is `v1`.
    async fn held(&self, name: &str, target: ResolveTarget) -> ResolveReply {
        let target = match (digest_of(&target), self.vouched(name)) {
            (None, Some(digest)) => target.by_digest(digest),
            _ => target,
        };
        let request = ResolveRequest {
            repository: repository_named(name),
            target,
            mode: ResolveMode::Held,
            backoff: Duration::ZERO,
            attempts: None,
        };
        self.resolver.answer(request).await
    }
}

/// Look-ups, with answers that can be compared.
impl Resolver {
    async fn manifest(&self, repository: &Repository, reference: &Reference) -> ResolveReply {
        let target = ResolveTarget::Manifest(reference.clone());
        self.look_up(repository, &target, Asker::Client, &budget())
            .await
            .into()
    }

    async fn blob(&self, repository: &Repository, digest: &Digest) -> ResolveReply {
        let target = ResolveTarget::Blob(*digest);
        self.look_up(repository, &target, Asker::Client, &budget())
            .await
            .into()
    }
}

async fn answer(State(resolver): State<Resolver>, body: Bytes) -> axum::response::Response {
    let request = wire::ResolveRequest::decode(body).unwrap();
    let reply = resolver.answer(request.try_into().unwrap()).await;
    axum::response::IntoResponse::into_response(crate::senders::resolve_response(
        &resolver.nodes.records.store,
        &reply,
    ))
}

async fn claims(State(resolver): State<Resolver>, body: Bytes) -> Vec<u8> {
    let (arrived_ms, question) = (now_ms(), wire::ClaimQuestion::decode(body).unwrap());
    let (claims, declined) = resolver.answer_claims(&question.try_into().unwrap()).await;
    wire::Claims {
        declined,
        ..darner_proto_reports::outage::claims::claims_to_wire(&claims, arrived_ms)
    }
    .encode_to_vec()
}

fn question(repository: &str) -> ClaimQuestion {
    ClaimQuestion::new(&repository_named(repository), &"v1".parse().unwrap())
}

fn repository_named(repository: &str) -> Repository {
    Repository {
        registry: "reg.test".parse().unwrap(),
        name: repository.parse().unwrap(),
    }
}

fn found(reply: ResolveReply) -> Resolved {
    match reply {
        ResolveReply::Found(found) => found,
        other => panic!("{other:?}"),
    }
}

fn v1() -> ResolveTarget {
    ResolveTarget::Manifest("v1".parse().unwrap())
}

/// A mirror's settings for this registry.
pub(crate) fn settings_for(registry: &MockRegistry, tag_ttl: Duration) -> UpstreamSettings {
    let url = registry.server.url();
    UpstreamSettings {
        tag_ttl,
        ..UpstreamSettings::new("reg.test".parse().unwrap(), url, 16)
    }
}

#[tokio::test]
async fn a_pull_costs_one_head_and_one_get_and_the_next_nothing() {
    let fake = MockRegistry::start();
    let image = fake.image("a/b", 1000);
    let node = ResolverTestNode::start("me", &fake, MINUTE, &[]).await;
    for _ in 0..2 {
        let tag = found(node.tag("a/b", "v1").await);
        assert_eq!(
            (tag.digest, tag.media_type.as_str()),
            (image.manifest, MANIFEST)
        );
        assert!(image.manifest.matches(&tag.content) && !tag.stale);
        assert!(tag.age_ms < 5000 && tag.public_ms > 590_000);
        let by_digest = Reference::Digest(image.manifest);
        let by_digest = found(
            node.resolver
                .manifest(&repository_named("a/b"), &by_digest)
                .await,
        );
        assert_eq!(by_digest.content, tag.content);
        let layer = found(
            node.resolver
                .blob(&repository_named("a/b"), &image.layer)
                .await,
        );
        assert_eq!(layer.size, 1000);
    }
    assert_eq!(fake.asked("HEAD "), 1);
    assert_eq!(fake.asked("GET "), 1);
}

#[tokio::test]
async fn concurrent_look_ups_are_coalesced() {
    let fake = MockRegistry::start();
    let image = fake.image("a", 1000);
    let node = ResolverTestNode::start("me", &fake, MINUTE, &[]).await;
    let asks = (0..100).map(|_| node.tag("a", "v1"));
    for reply in futures_util::future::join_all(asks).await {
        assert_eq!(found(reply).digest, image.manifest);
    }
    assert_eq!((fake.asked("HEAD "), fake.asked("GET ")), (1, 1));
}

#[tokio::test]
async fn private_content_is_neither_resolved_nor_recorded() {
    let fake = MockRegistry::start();
    let image = fake.image("a", 1000);
    fake.make_private("a");
    let node = ResolverTestNode::start("me", &fake, MINUTE, &[]).await;
    assert_eq!(node.tag("a", "v1").await, ResolveReply::NotPublic);
    let blob = node
        .resolver
        .blob(&repository_named("a"), &image.layer)
        .await;
    assert_eq!(blob, ResolveReply::NotPublic);
    for target in [v1(), ResolveTarget::Blob(image.layer)] {
        let held = node.held("a", target).await;
        assert!(matches!(held, ResolveReply::Unavailable { .. }), "{held:?}");
    }
}

#[tokio::test]
async fn repository_that_turns_private_is_refused_at_the_next_look_up() {
    let fake = MockRegistry::start();
    fake.image("a", 1000);
    let node = ResolverTestNode::start("me", &fake, Duration::ZERO, &[]).await;
    found(node.tag("a", "v1").await);
    fake.make_private("a");
    assert_eq!(node.tag("a", "v1").await, ResolveReply::NotPublic);
    let held = node.held("a", v1()).await;
    assert!(matches!(held, ResolveReply::Unavailable { .. }), "{held:?}");
}

#[tokio::test]
async fn content_of_one_repository_is_not_answered_for_another() {
    let fake = MockRegistry::start();
    let image = fake.image("a", 1000);
    fake.image("other", 10);
    let node = ResolverTestNode::start("me", &fake, MINUTE, &[]).await;
    found(node.tag("a", "v1").await);
    found(node.tag("other", "v1").await);
    let reference = Reference::Digest(image.manifest);
    let reply = node
        .resolver
        .manifest(&repository_named("other"), &reference)
        .await;
    assert_eq!(reply, ResolveReply::NotFound);
    let reply = node
        .resolver
        .blob(&repository_named("other"), &image.layer)
        .await;
    assert_eq!(reply, ResolveReply::NotFound);
}

#[tokio::test]
async fn old_registries_and_old_manifests_are_understood() {
    let fake = MockRegistry::start();
    fake.hide_digests();
    let layer = fake.put("a", "application/octet-stream", b"layer");
    let schema1 = format!(r#"{{"schemaVersion":1,"fsLayers":[{{"blobSum":"{layer}"}}]}}"#);
    let media_type = "application/vnd.docker.distribution.manifest.v1+prettyjws";
    let digest = fake.put("a", media_type, schema1.as_bytes());
    fake.tag("a", "v1", digest);
    let node = ResolverTestNode::start("me", &fake, MINUTE, &[]).await;
    let tag = found(node.tag("a", "v1").await);
    assert_eq!((tag.digest, tag.content), (digest, schema1.into_bytes()));
    for _ in 0..2 {
        let blob = found(node.resolver.blob(&repository_named("a"), &layer).await);
        assert_eq!(blob.size, 5);
    }
    assert_eq!(fake.asked("HEAD /v2/a/blobs/"), 1);
}

#[tokio::test]
async fn only_the_owner_asks_upstream_and_all_nodes_cache_the_answer() {
    let fake = MockRegistry::start();
    let image = fake.image("a", 1000);
    let owner = ResolverTestNode::start("owner", &fake, MINUTE, &[]).await;
    let seeds = [owner.host.clone()];
    let mut nodes = Vec::new();
    for n in 0..4 {
        nodes.push(ResolverTestNode::start(&format!("node-{n}"), &fake, MINUTE, &seeds).await);
    }
    let asks = nodes.iter().map(|node| node.tag("a", "v1"));
    for reply in futures_util::future::join_all(asks).await {
        assert_eq!(found(reply).digest, image.manifest);
    }
    assert_eq!((fake.asked("HEAD "), fake.asked("GET ")), (1, 1));
    owner.shutdown.drain();
    fake.fail(Some(StatusCode::BAD_GATEWAY));
    for node in &nodes {
        let tag = found(node.tag("a", "v1").await);
        assert!(!tag.content.is_empty());
        assert_eq!(
            found(node.held("a", ResolveTarget::Blob(image.layer)).await).size,
            1000
        );
    }
}

#[tokio::test]
async fn a_node_whose_owner_is_gone_asks_upstream_itself() {
    let fake = MockRegistry::start();
    let image = fake.image("a", 1000);
    let mut gone = ResolverTestNode::start("gone", &fake, MINUTE, &[])
        .await
        .host;
    let closed = TcpListener::bind("127.0.0.1:0").await.unwrap();
    gone.address = closed.local_addr().unwrap().to_string();
    drop(closed);
    let node = ResolverTestNode::start("me", &fake, MINUTE, &[gone]).await;
    assert_eq!(found(node.tag("a", "v1").await).digest, image.manifest);
}

#[tokio::test]
async fn an_owner_without_upstream_does_not_keep_others_from_it() {
    let fake = MockRegistry::start();
    let image = fake.image("a", 1000);
    let cut_off = MockRegistry::start();
    cut_off.fail(Some(StatusCode::BAD_GATEWAY));
    let owner = ResolverTestNode::start("owner", &cut_off, MINUTE, &[]).await;
    let node =
        ResolverTestNode::start("me", &fake, MINUTE, std::slice::from_ref(&owner.host)).await;
    assert_eq!(found(node.tag("a", "v1").await).digest, image.manifest);
}

#[tokio::test]
async fn forwarded_tag_keeps_its_age() {
    let fake = MockRegistry::start();
    fake.image("a", 1000);
    let owner = ResolverTestNode::start("owner", &fake, MINUTE, &[]).await;
    let (repository, tag) = (repository_named("a"), "v1".parse().unwrap());
    let record = TagRecord {
        digest: found(owner.tag("a", "v1").await).digest,
        checked_ms: now_ms() - 30_000,
    };
    owner.store.set_tag(&repository, &tag, &record).unwrap();
    let node =
        ResolverTestNode::start("me", &fake, MINUTE, std::slice::from_ref(&owner.host)).await;
    let resolved = found(node.tag("a", "v1").await);
    assert!(resolved.age_ms >= 30_000);
    // The response's way to this node does not count.
    assert!(node.store.tag(&repository, &tag).unwrap().checked_ms <= record.checked_ms + 5000);
}

#[tokio::test]
async fn a_verdict_that_ran_out_is_renewed_by_one_request() {
    let fake = MockRegistry::start();
    let image = fake.image("a", 1000);
    let node = ResolverTestNode::start("me", &fake, MINUTE, &[]).await;
    found(node.tag("a", "v1").await);
    let eleven_minutes_ago = now_ms() - 11 * 60_000;
    node.store
        .set_public(&repository_named("a"), eleven_minutes_ago)
        .unwrap();
    for _ in 0..2 {
        let layer = found(
            node.resolver
                .blob(&repository_named("a"), &image.layer)
                .await,
        );
        assert_eq!((layer.size, layer.stale), (1000, false));
        let by_digest = Reference::Digest(image.manifest);
        found(
            node.resolver
                .manifest(&repository_named("a"), &by_digest)
                .await,
        );
    }
    assert_eq!(fake.asked("HEAD /v2/a/blobs/"), 1);
    assert_eq!((fake.asked("HEAD "), fake.asked("GET ")), (2, 1));
}

#[tokio::test]
async fn the_newest_record_of_the_owners_is_chosen_and_their_content_is_cached() {
    let fake = MockRegistry::start();
    let image = fake.image("a", 1000);
    let older = ResolverTestNode::start("older", &fake, MINUTE, &[]).await;
    found(older.tag("a", "v1").await);
    let old_record = darner_mirror_store::TagRecord {
        digest: image.manifest,
        checked_ms: now_ms() - 7_200_000,
    };
    let v1_tag = "v1".parse().unwrap();
    older
        .store
        .set_tag(&repository_named("a"), &v1_tag, &old_record)
        .unwrap();
    let moved = fake.put("a", MANIFEST, br#"{"schemaVersion":2}"#);
    fake.tag("a", "v1", moved);
    let younger = ResolverTestNode::start("younger", &fake, MINUTE, &[]).await;
    found(younger.tag("a", "v1").await);
    fake.fail(Some(StatusCode::BAD_GATEWAY));

    let owners = [older.host.clone(), younger.host.clone()];
    let node = ResolverTestNode::start("me", &fake, MINUTE, &owners).await;
    assert_eq!(
        node.covered("a", &v1()).await.map(|it| it.digest),
        Some(moved)
    );
    found(node.held("a", v1().by_digest(moved)).await);
    let layer = node.covered("a", &ResolveTarget::Blob(image.layer)).await;
    assert_eq!(layer.map(|found| found.size), Some(1000));
    let kept = found(
        node.resolver
            .blob(&repository_named("a"), &image.layer)
            .await,
    );
    assert_eq!(kept.size, 1000);
}

#[tokio::test]
async fn the_only_holder_may_answer_late() {
    let fake = MockRegistry::start();
    let image = fake.image("a", 10);
    let holder = ResolverTestNode::start("holder", &fake, MINUTE, &[]).await;
    found(holder.tag("a", "v1").await);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let busy = Host {
        address: listener.local_addr().unwrap().to_string(),
        ..holder.host.clone()
    };
    let answer_late = async |resolver: State<Resolver>, body: Bytes| {
        tokio::time::sleep(darner_proto::timeouts::HELD_RECORD * 6 / 5).await;
        claims(resolver, body).await
    };
    let routes = Router::new()
        .route(&format!("{PATH_PREFIX}/claims"), post(answer_late))
        .with_state(holder.resolver.clone());
    let node = ResolverTestNode::start("me", &fake, MINUTE, &[]).await;
    let holders = [busy];
    let found = tokio::select! {
        found = node.chosen("a", &holders) => found,
        ended = axum::serve(listener, routes) => panic!("{ended:?}"),
    };
    assert_eq!(found.map(|found| found.digest), Ok(image.manifest));
}

#[tokio::test]
async fn each_node_keeps_to_the_retry_after_that_it_has_got() {
    let fake = MockRegistry::with_quirk(|_, _| {
        darner_mock::MockResponse::refusal(429).with("retry-after", "60")
    });
    let owner = ResolverTestNode::start("owner", &fake, MINUTE, &[]).await;
    let node =
        ResolverTestNode::start("node", &fake, MINUTE, std::slice::from_ref(&owner.host)).await;
    for _ in 0..3 {
        let reply = node.tag("a", "v1").await;
        assert!(
            matches!(reply, ResolveReply::Unavailable { .. }),
            "{reply:?}"
        );
    }
    // After the owner's rate limit, the node's budget has one attempt for a check of its own.
    assert_eq!((fake.asked("HEAD"), fake.asked("GET")), (2, 1));
}

#[tokio::test]
async fn the_rate_limit_that_an_older_node_reports_stops_no_request() {
    let fake = MockRegistry::start();
    fake.image("a", 1000);
    let owner = ResolverTestNode::start("owner", &fake, MINUTE, &[]).await;
    let request = ResolveRequest {
        repository: repository_named("a"),
        target: v1(),
        mode: ResolveMode::Owner,
        backoff: Duration::from_secs(20),
        attempts: None,
    };
    assert!(!found(owner.resolver.answer(request).await).stale);
}

#[tokio::test]
async fn records_from_the_future_are_replaced() {
    let fake = MockRegistry::start();
    let image = fake.image("a", 1000);
    let node = ResolverTestNode::start("me", &fake, MINUTE, &[]).await;
    found(node.tag("a", "v1").await);
    let ahead = now_ms() + 3 * 3_600_000;
    node.store
        .set_public(&repository_named("a"), ahead)
        .unwrap();
    let record = darner_mirror_store::TagRecord {
        digest: image.manifest,
        checked_ms: ahead,
    };
    let tag = "v1".parse().unwrap();
    node.store
        .set_tag(&repository_named("a"), &tag, &record)
        .unwrap();
    found(node.tag("a", "v1").await);
    let request_count = fake.asked("");
    found(node.tag("a", "v1").await);
    found(
        node.resolver
            .blob(&repository_named("a"), &image.layer)
            .await,
    );
    assert_eq!(fake.asked(""), request_count);
    fake.fail(Some(StatusCode::SERVICE_UNAVAILABLE));
    found(node.tag("a", "v1").await);
}
