//! Registries that change while the process runs.

use darner_proto::rules::Login;
use darner_service_settings::UpstreamSettings;

use super::super::metrics::UpstreamRequestKind;
use super::*;
use crate::failures::RateLimitClass;

const MANIFEST: &str = r#"{"layers":[]}"#;

fn basic() -> MockServer {
    MockServer::start(|seen| match seen.header("authorization") {
        "" => answer(401, &[("www-authenticate", "Basic realm=\"r\"")], ""),
        _ => answer(200, &[("content-type", "application/x")], MANIFEST),
    })
}

fn name() -> RegistryName {
    settings(String::new()).name.single_registry().unwrap()
}

async fn ask(upstreams: &Upstreams) -> Result<FetchedManifest, UpstreamError> {
    let upstream = upstreams.get(&name()).expect("configured");
    let (repository, tag) = (repository(), tag());
    let request = upstream.manifest(&repository, &tag, Access::Configured);
    request.await
}

#[tokio::test]
async fn clones_follow_and_a_login_is_shown_to_the_registry_alone() {
    let (first, second, mirror) = (basic(), basic(), basic());
    let upstreams = client(settings(first.url())).upstreams;
    let clone = upstreams.clone();
    assert!(ask(&clone).await.is_err(), "it has nothing to show");
    let setup = UpstreamSetup {
        is_unnamed: false,
        is_of_user: false,
        settings: UpstreamSettings {
            mirrors: vec![mirror.url()],
            ..settings(second.url())
        },
        ca: None,
        login: Some(Login {
            username: "operator".to_owned(),
            password: CANARY.to_owned(),
        }),
    };
    assert!(!format!("{setup:?}").contains(CANARY));
    assert!(upstreams.replace(vec![setup]).is_empty());
    assert_eq!(ask(&clone).await.unwrap().bytes, MANIFEST);
    let seen = second.seen();
    let credential = seen.last().expect("asked").header("authorization");
    // "operator:canary-5ecre7"
    assert_eq!(credential, "Basic b3BlcmF0b3I6Y2FuYXJ5LTVlY3JlNw==");
    let at_mirror = mirror.seen();
    assert!(!at_mirror.is_empty());
    assert!(
        at_mirror
            .iter()
            .all(|seen| seen.header("authorization").is_empty())
    );
    let gone = upstreams.replace(Vec::new());
    assert!(gone.is_empty() && clone.get(&name()).is_none());
}

#[tokio::test]
async fn an_unchanged_registry_keeps_its_rate_limit_state() {
    let registry = basic();
    let upstreams = client(settings(registry.url())).upstreams;
    let upstream = || upstreams.get(&name()).expect("configured");
    let declared = upstream();
    let transport = &declared.inner.registry.transport;
    let manifests = RateLimitClass {
        kind: UpstreamRequestKind::Manifest,
        is_head: false,
        is_background: false,
        account: Access::Anonymous,
    };
    transport
        .failures
        .record_limit(repository().as_str(), manifests, Duration::from_secs(30));
    upstreams.replace(vec![UpstreamSetup::from(&settings(registry.url()))]);
    assert!(
        upstream()
            .inner
            .registry
            .transport
            .failures
            .check_limit(repository().as_str(), manifests)
            .is_err()
    );
    let changed = UpstreamSettings {
        tag_ttl: Duration::from_secs(7),
        ..settings(registry.url())
    };
    upstreams.replace(vec![UpstreamSetup::from(&changed)]);
    assert_eq!(upstream().tag_ttl(), Duration::from_secs(7));
}

#[tokio::test]
async fn a_registry_that_cannot_be_set_up_is_left_out_and_the_others_are_not() {
    let registry = basic();
    let upstreams = client(settings(registry.url())).upstreams;
    let bad = UpstreamSetup {
        is_unnamed: false,
        is_of_user: false,
        settings: UpstreamSettings::new("bad.example".parse().unwrap(), "https://bad.example", 4),
        ca: Some("-----BEGIN CERTIFICATE-----\n".into()),
        login: None,
    };
    let faults = upstreams.replace(vec![bad, UpstreamSetup::from(&settings(registry.url()))]);
    assert_eq!(faults.len(), 1);
    assert!(
        faults[0].to_string().contains("bad.example"),
        "{}",
        faults[0]
    );
    assert!(upstreams.get(&name()).is_some());
    assert!(upstreams.get(&"bad.example".parse().unwrap()).is_none());
}

#[tokio::test]
async fn file_routes_follow_replaced_registries() {
    let upstreams = client(settings("http://10.7.7.7".to_owned())).upstreams;
    let files = upstreams.files().clone();
    let url: Url = "http://10.8.8.8/file".parse().unwrap();
    assert!(
        files.check(&url).is_err(),
        "an address of a private network"
    );
    upstreams.replace(vec![UpstreamSetup::from(&settings(
        "http://10.8.8.8".to_owned(),
    ))]);
    assert!(files.check(&url).is_ok());
}
