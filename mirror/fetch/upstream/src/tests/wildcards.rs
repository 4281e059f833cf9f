//! Registries that a pattern covers.

use darner_service_settings::UpstreamSettings;

use super::clients::GuardedConnectionPool;
use super::dial::{DialGuard, Zone};
use super::*;

fn name(text: &str) -> RegistryName {
    text.parse().unwrap()
}

fn covering(patterns: &[&str]) -> Client {
    let like = |pattern: &&str| UpstreamSettings {
        tag_ttl: Duration::from_secs(pattern.len() as u64),
        ..UpstreamSettings::new(pattern.parse().unwrap(), "https://*", 4)
    };
    let patterns = patterns.iter().map(like);
    let own = settings("http://10.0.0.1/v2/project".to_owned());
    let all: Vec<_> = [own].into_iter().chain(patterns).collect();
    let metrics = MetricsRegistry::default();
    let upstreams = Upstreams::new(&all, &metrics, &ProcessShutdown::default()).unwrap();
    let upstream = upstreams.get(&name("r.example")).unwrap();
    Client {
        upstreams,
        metrics,
        upstream,
    }
}

#[test]
fn the_closest_name_counts_and_the_host_is_the_registry() {
    let Client { upstreams, .. } =
        covering(&["*.example.test", "*.b.example.test", "*.*.r.example"]);
    for (registry, set_by) in [
        ("a.example.test", "*.example.test"),
        ("b.example.test", "*.example.test"),
        ("a.b.example.test", "*.b.example.test"),
        ("x.a.b.example.test", "*.b.example.test"),
    ] {
        let name = name(registry);
        let upstream = upstreams.get(&name).expect(registry);
        assert_eq!(
            upstream.tag_ttl().as_secs(),
            set_by.len() as u64,
            "{registry}"
        );
        let api = format!("https://{registry}/v2/");
        assert_eq!(
            upstream.inner.registry.transport.origin.ping().as_str(),
            api
        );
        let url = format!("{api}a/manifests/b").parse().unwrap();
        assert_eq!(upstreams.registry_at(&url), Some(name));
    }
    for stranger in ["example.test", "a.example.test:22", "a.r.example"] {
        let name = name(stranger);
        assert!(!upstreams.has(&name) && upstreams.get(&name).is_none());
    }
    let own = upstreams.get(&name("r.example")).unwrap();
    assert_eq!(
        own.inner.registry.transport.origin.ping().as_str(),
        "http://10.0.0.1/v2/"
    );
}

#[test]
fn a_pattern_bounds_its_clients_and_metric_labels() {
    let client = covering(&["*.example.test"]);
    let get = |at: usize| {
        let name = name(&format!("r{at}.example.test"));
        client.upstreams.get(&name).unwrap().inner
    };
    let first = get(0);
    assert!(Arc::ptr_eq(&first, &get(0)), "what it has learnt is kept");
    for at in 1..1000 {
        let inner = get(at);
        inner.to_error(UpstreamFault::Full);
        if at < 500 {
            assert!(Arc::ptr_eq(&first, &get(0)), "it is in use");
        }
    }
    assert_eq!(Arc::strong_count(&first), 1);
    let exposition = client.exposition();
    let counted = exposition
        .lines()
        .filter(|line| line.contains("upstream_errors_total{"));
    let counted: Vec<_> = counted.collect();
    assert!(
        matches!(&counted[..], [one] if one.contains("registry=\"*.example.test\"")),
        "{counted:?}"
    );
}

#[tokio::test]
async fn a_name_with_a_private_address_is_refused_with_advice() {
    let client = covering(&[]);
    let inside = settings("https://localhost:1".to_owned());
    let setup = UpstreamSetup::from(&inside);
    let pool = GuardedConnectionPool::new(&setup, DialGuard::within(Zone::Public), true).unwrap();
    let factory = &client.upstreams.factory;
    let inner = factory
        .inner(
            &name("r.example"),
            setup,
            Some(&pool),
            factory.metrics.of(&inside.name),
        )
        .unwrap();
    let refused = inner.registry.transport.ping(None).await.unwrap_err();
    assert!(refused.to_string().contains("private = true"), "{refused}");
}
