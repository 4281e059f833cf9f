use super::*;

fn registry() -> (PerRegistryMetrics, impl Fn() -> UpstreamFigures) {
    let metrics = MetricsRegistry::default();
    let all = UpstreamMetrics::new(&metrics);
    let _never_contacted = all.of(&"a.test".parse().unwrap());
    let counts = all.of(&"r.test".parse().unwrap());
    (counts, move || metrics.figures().upstreams.remove(0))
}

#[test]
fn figures_sum_up_the_series_of_a_registry() {
    let (counts, figures) = registry();
    for status in [None, Some(StatusCode::BAD_GATEWAY), Some(StatusCode::OK)] {
        counts.request(&Method::GET, UpstreamRequestKind::Blob, status);
    }
    counts.bytes(UpstreamRequestKind::Blob).inc_by(7);
    counts.bytes(UpstreamRequestKind::Token).inc_by(2);
    let expected = UpstreamFigures {
        requests: 3,
        failed_requests: 2,
        bytes: 9,
        successes: 0,
        ..UpstreamFigures::new("r.test".parse().unwrap())
    };
    assert_eq!(figures(), expected);
}

#[test]
fn missing_and_private_images_do_not_replace_the_last_error() {
    let (counts, figures) = registry();
    let name = "r.test".parse().unwrap();
    for status in [503, 404, 401] {
        let status = StatusCode::from_u16(status).unwrap();
        counts.failed_read(&name, UpstreamFault::Status(status));
    }
    let message = || figures().last_error.unwrap().message;
    assert_eq!(
        message(),
        "registry r.test answered 503 Service Unavailable"
    );
    assert_eq!(figures().errors, 1);
    counts.failed_read(&name, UpstreamFault::Refused);
    assert!(message().contains("refuses the credentials"));
}

#[test]
fn a_registry_of_a_pattern_can_fail_only_after_it_has_answered() {
    let metrics = MetricsRegistry::default();
    let counts = UpstreamMetrics::new(&metrics).of(&RegistryPattern::all());
    for errors in [0, 1] {
        let fault = UpstreamFault::Status(StatusCode::BAD_GATEWAY);
        counts.failed_read(&"r.test".parse().unwrap(), fault);
        assert_eq!(metrics.figures().upstreams[0].errors, errors);
        counts.request(
            &Method::GET,
            UpstreamRequestKind::Blob,
            Some(StatusCode::OK),
        );
    }
}

#[test]
fn a_quota_is_not_reported_after_its_reset_or_its_window() {
    let (counts, figures) = registry();
    let (hour, past) = (Some(Duration::from_secs(3600)), Some(Duration::ZERO));
    for (reset, window, is_reported) in [
        (hour, None, true),
        (None, hour, true),
        (past, hour, false),
        (None, past, false),
    ] {
        counts.quota(&RateLimitQuota {
            limit: Some(100),
            remaining: Some(0),
            reset,
            window,
        });
        let figures = figures();
        assert_eq!(figures.remaining.is_some(), is_reported);
        assert_eq!(figures.resets_at.is_some(), reset == hour);
        assert_eq!(figures.limit, Some(100));
    }
}

fn respond(counts: &PerRegistryMetrics, kind: UpstreamRequestKind, status: u16) {
    let status = StatusCode::from_u16(status).unwrap();
    counts.request(&Method::GET, kind, Some(status));
    counts.responded(kind, "/v2/app/manifests/v1", status);
    if status.is_server_error() {
        counts.failed_read(&"r.test".parse().unwrap(), UpstreamFault::Status(status));
    }
}

#[test]
fn neither_another_host_nor_the_token_service_hides_a_registry_that_fails() {
    let metrics = MetricsRegistry::default();
    let all = UpstreamMetrics::new(&metrics);
    let host = |name: &str| all.of_host(&RegistryPattern::all(), &name.parse().unwrap());
    let is_failing = || {
        let series = r#"darner_upstream_failing{registry="bad.test"} 1"#;
        let is_exported = metrics.encode().unwrap().contains(series);
        assert_eq!(all.problem().is_some(), is_exported);
        is_exported
    };
    for expected in [false, true] {
        respond(&host("bad.test"), UpstreamRequestKind::Manifest, 401);
        respond(&host("bad.test"), UpstreamRequestKind::Token, 200);
        respond(&host("bad.test"), UpstreamRequestKind::Manifest, 503);
        respond(&host("good.test"), UpstreamRequestKind::Manifest, 200);
        host("bad.test").responded(UpstreamRequestKind::Manifest, "/v2/", StatusCode::OK);
        assert_eq!(is_failing(), expected);
    }
    assert!(
        all.problem()
            .unwrap()
            .starts_with("bad.test: the last 2 reads failed")
    );
    respond(&host("bad.test"), UpstreamRequestKind::Manifest, 404);
    assert!(!is_failing());
}

#[test]
fn hosts_beyond_the_limit_count_under_their_pattern_and_displace_no_setting() {
    let metrics = MetricsRegistry::default();
    let all = UpstreamMetrics::new(&metrics);
    for number in 0..MAX_NAMED_HOSTS + 5 {
        let name = format!("r{number}.test").parse().unwrap();
        respond(
            &all.of_host(&RegistryPattern::all(), &name),
            UpstreamRequestKind::Blob,
            200,
        );
    }
    respond(
        &all.of(&"z.test".parse().unwrap()),
        UpstreamRequestKind::Blob,
        200,
    );
    let upstreams = metrics.figures().upstreams;
    let counted = Vec::from_iter(
        upstreams
            .iter()
            .map(|it| (it.registry.as_str(), it.requests)),
    );
    assert_eq!(counted[..3], [("*", 5), ("z.test", 1), ("r0.test", 1)]);
    assert_eq!(counted.len(), MAX_NAMED_HOSTS + 2);
}
