use darner_api::outage::OutageCause::*;
use darner_proto::holdings::HeldBlobMask;
use darner_proto::id::Role;
use darner_proto::outage::report::StandingKind::{Imported, Private, Public};
use darner_proto::outage::report::{
    ImageStanding, PlatformStanding, RepositoryStanding, StandingKind, TagStanding,
};

use super::*;

const NOW_MS: u64 = 1_000_000_000;
const APP: &str = "r.test/team/app:v1";

/// A node's whole copy of an image with two blobs. A higher version was confirmed later.
fn holding(name: &str, kind: StandingKind, version: u64) -> RepositoryStanding {
    let (name, digest) = (
        name.parse::<ImageName>().unwrap(),
        Digest::sha256(format!("{name}{version}").as_bytes()),
    );
    let platform = PlatformStanding {
        digest,
        blobs: 2,
        held: HeldBlobMask::default(),
        open: HeldBlobMask::default(),
    };
    RepositoryStanding {
        public_ms: if kind == Public { 100 } else { 0 },
        tags: vec![TagStanding {
            tag: name.reference.to_string().parse().unwrap(),
            digest,
            confirmed_ms: version,
            until_ms: u64::MAX,
            is_blocked: false,
            hides_public: false,
        }],
        images: vec![ImageStanding {
            digest,
            is_open: true,
            is_linked: true,
            is_blocked: false,
            is_in_use: true,
            is_preloaded: false,
            platforms: vec![platform],
        }],
        ..RepositoryStanding::new(name.repository, kind)
    }
}

fn with_blobs(
    mut standing: RepositoryStanding,
    held: [bool; 2],
    open: [bool; 2],
) -> RepositoryStanding {
    let platform = &mut standing.images[0].platforms[0];
    (platform.held, platform.open) = (HeldBlobMask::of(held), HeldBlobMask::of(open));
    standing
}

fn withdrawal(kind: StandingKind, at_ms: u64) -> RepositoryStanding {
    let name: ImageName = APP.parse().unwrap();
    RepositoryStanding {
        withdrawn: vec![(name.reference, at_ms)],
        ..RepositoryStanding::new(name.repository, kind)
    }
}

fn node(
    id: &str,
    pattern: Option<&str>,
    repositories: impl Into<Vec<RepositoryStanding>>,
) -> ForecastNode {
    ForecastNode {
        key: MemberKey {
            role: if id.starts_with("seed") {
                Role::Seed
            } else {
                Role::Mirror
            },
            id: id.parse().unwrap(),
        },
        cluster: "default".to_owned(),
        has_scheduler: true,
        report: Some(Arc::new(OutageReport {
            open_in_outage: pattern.map(|it| it.parse().unwrap()).into_iter().collect(),
            repositories: repositories.into(),
            takes_tags_from_mirrors: true,
            ..OutageReport::default()
        })),
    }
}

fn trusting_only_seeds(mut node: ForecastNode) -> ForecastNode {
    Arc::make_mut(node.report.as_mut().unwrap()).takes_tags_from_mirrors = false;
    node
}

fn silent(id: &str) -> ForecastNode {
    ForecastNode {
        report: None,
        ..node(id, None, [])
    }
}

fn question(nodes: impl Into<Vec<ForecastNode>>) -> ForecastQuestion {
    ForecastQuestion {
        nodes: nodes.into(),
        bypassed: Vec::new(),
        name: None,
        visibility: Visibility::All,
        mirror_image: None,
        now_ms: NOW_MS,
    }
}

/// Why [`APP`] would not pull.
fn cause(nodes: impl Into<Vec<ForecastNode>>) -> Option<OutageCause> {
    forecast(&question(nodes))
        .items
        .iter()
        .find(|it| it.image == APP)
        .unwrap()
        .cause
}

fn warning_kinds(forecast: &OutageForecast) -> Vec<&str> {
    forecast.warnings.iter().map(|it| &*it.kind).collect()
}

#[test]
fn a_private_image_needs_the_setting_on_a_holder_and_on_all_mirrors() {
    let (all, image) = (Some("*"), || [holding(APP, Private, 1)]);
    assert_eq!(
        cause([node("a", all, image()), node("seed", None, [])]),
        None
    );
    assert_eq!(
        cause([node("a", Some("r.test/bank/*"), image())]),
        Some(NotListed)
    );
    assert_eq!(
        cause([node("a", all, image()), node("b", None, [])]),
        Some(PartlyListed)
    );
    assert_eq!(
        cause([node("a", all, []), node("seed", None, image())]),
        Some(NotListed)
    );
    let kept = RepositoryStanding {
        is_kept_on_node: true,
        ..holding(APP, Private, 1)
    };
    assert_eq!(cause([node("a", all, [kept])]), Some(KeptOnNode));
}

#[test]
fn layers_add_up_over_nodes_and_a_proof_elsewhere_opens_only_a_public_one() {
    for (kind, expected) in [(Public, None), (Private, Some(PartNotListed))] {
        let part = |id, held, open| {
            node(
                id,
                Some("*"),
                [with_blobs(holding(APP, kind, 1), held, open)],
            )
        };
        let (first, second) = ([true, false], [false, true]);
        assert_eq!(cause([part("a", first, first)]), Some(LayersMissing));
        assert_eq!(
            cause([part("a", first, first), part("b", second, second)]),
            None
        );
        assert_eq!(
            cause([part("a", [true; 2], first), part("b", first, [true; 2])]),
            expected
        );
    }
}

#[test]
fn a_tag_is_judged_by_its_newest_whole_image() {
    for kind in [Public, Private] {
        let older = holding(APP, kind, 1);
        let newer = with_blobs(holding(APP, kind, 2), [true, false], [true, false]);
        let digest = older.images[0].digest.to_string();
        let nodes = [node("a", Some("*"), [older]), node("b", Some("*"), [newer])];
        let forecast = forecast(&question(nodes.clone()));
        let items = Vec::from_iter(
            forecast
                .items
                .iter()
                .map(|it| (it.image == APP, it.digest == digest, it.cause)),
        );
        assert_eq!(
            items,
            [(true, true, None), (false, false, Some(LayersMissing))]
        );
        assert_eq!(cause(nodes.map(trusting_only_seeds)), Some(LayersMissing));
    }
}

#[test]
fn an_image_that_has_bypassed_the_mirrors_counts_unless_they_hold_it() {
    let bypassed = [APP, "r.test/team/other:v1"].map(|name| BypassedImage {
        name: name.parse().unwrap(),
        is_private: true,
    });
    let forecast = forecast(&ForecastQuestion {
        bypassed: bypassed.into(),
        ..question([node("a", None, [holding(APP, Public, 1)])])
    });
    assert_eq!(forecast.summary, "1 of 2 images would still pull");
    assert!(
        forecast.items[1]
            .why
            .as_ref()
            .unwrap()
            .contains("past its mirror")
    );
}

#[test]
fn a_registry_that_has_never_answered_the_holder_opens_nothing() {
    let unanswered = RepositoryStanding {
        is_never_answered: true,
        ..holding(APP, Private, 1)
    };
    let forecast = forecast(&question([node("a", Some("*"), [unanswered])]));
    assert_eq!(forecast.verdict, OutageVerdict::No);
    assert!(
        forecast.items[0]
            .why
            .as_ref()
            .unwrap()
            .contains("never answered")
    );
}

#[test]
fn a_tag_that_has_become_public_is_judged_by_its_public_image() {
    for (hides_public, expected) in [(false, Some(LayersMissing)), (true, None)] {
        let mut private = holding(APP, Private, 1);
        private.tags[0].hides_public = hides_public;
        let public = with_blobs(holding(APP, Public, 2), [true, false], [true, false]);
        let nodes = [
            node("a", Some("*"), [private]),
            node("b", Some("*"), [public]),
        ];
        assert_eq!(cause(nodes), expected);
    }
}

#[test]
fn a_public_tag_needs_a_valid_record_at_a_seed_if_only_seeds_are_trusted() {
    let holder = || node("a", None, [holding(APP, Public, 1)]);
    assert_eq!(cause([holder(), node("seed", None, [])]), None);
    let (mirror, seed) = (
        || trusting_only_seeds(holder()),
        |standing| node("seed", None, [standing]),
    );
    assert_eq!(cause([mirror(), seed(holding(APP, Public, 1))]), None);
    assert_eq!(
        cause([mirror(), seed(holding("r.test/other:1", Public, 1))]),
        Some(Unconfirmed)
    );
    assert_eq!(
        cause([mirror(), node("seed", None, [])]),
        Some(SeedsMayDecline)
    );
    let mut expired = holding(APP, Public, 1);
    expired.tags[0].until_ms = NOW_MS;
    assert_eq!(cause([mirror(), seed(expired)]), Some(Unconfirmed));
    let declined = RepositoryStanding {
        seeds_decline: true,
        ..holding(APP, Public, 1)
    };
    assert_eq!(
        cause([node("a", None, [declined]), node("seed", None, [])]),
        None
    );
    assert_eq!(
        cause([
            node("a", None, [holding(APP, Imported, 1)]),
            node("seed", None, [])
        ]),
        None
    );
}

#[test]
fn a_later_withdrawal_on_any_node_wins_and_a_public_one_is_warned_of() {
    for kind in [Public, Private] {
        let nodes = |at_ms| {
            [
                node("a", Some("*"), [holding(APP, kind, 5)]),
                node("b", Some("*"), [withdrawal(kind, at_ms)]),
            ]
        };
        assert_eq!((cause(nodes(4)), cause(nodes(6))), (None, Some(Withdrawn)));
        assert_eq!(
            warning_kinds(&forecast(&question(nodes(6)))) == ["deleted"],
            kind == Public
        );
    }
    let refused = RepositoryStanding {
        refused_ms: 101,
        ..withdrawal(Public, 0)
    };
    assert_eq!(
        cause([
            node("a", None, [holding(APP, Public, 5)]),
            node("b", None, [refused])
        ]),
        Some(Withdrawn)
    );
}

#[test]
fn a_silent_node_with_a_say_makes_the_verdict_unknown() {
    let public = |id| node(id, None, [holding(APP, Public, 1)]);
    assert_eq!(cause([public("a"), silent("b")]), Some(NodesSilent));
    assert_eq!(
        cause([public("seed-1"), silent("seed-2")]),
        Some(NodesSilent)
    );
    assert_eq!(
        cause([
            node("a", Some("*"), [holding(APP, Private, 1)]),
            silent("b")
        ]),
        Some(NodesSilent)
    );
    assert_eq!(
        cause([ForecastNode {
            has_scheduler: false,
            ..public("a")
        }]),
        Some(NoScheduler)
    );
    let mut truncated = node("b", None, []);
    Arc::make_mut(truncated.report.as_mut().unwrap()).is_truncated = true;
    assert_eq!(cause([public("a"), truncated]), Some(NodesSilent));

    let beside_old_mirror = forecast(&question([public("seed"), silent("b")]));
    assert_eq!(
        (beside_old_mirror.pullable, beside_old_mirror.verdict),
        (1, OutageVerdict::Unknown)
    );
    assert_eq!(
        warning_kinds(&beside_old_mirror),
        ["one_holder", "nodes_silent"]
    );
}

#[test]
fn gossip_finds_holders_in_place_of_a_scheduler() {
    let mut holder = node("a", None, [holding(APP, Public, 1)]);
    holder.has_scheduler = false;
    Arc::make_mut(holder.report.as_mut().unwrap()).has_gossip = true;
    assert_eq!(cause([holder]), None);
}

#[test]
fn an_image_that_all_nodes_have_from_no_registry_has_no_verdict() {
    const PAUSE: &str = "r.test/pause:v1";
    let mut pause = holding(PAUSE, Private, 1);
    (pause.images[0].is_preloaded, pause.images[0].is_linked) = (true, false);
    let with =
        |id, pause: &RepositoryStanding| node(id, None, [holding(APP, Public, 1), pause.clone()]);
    let everywhere = forecast(&question([with("a", &pause), with("b", &pause)]));
    assert_eq!(
        (everywhere.verdict, everywhere.images),
        (OutageVerdict::Yes, 1)
    );
    assert_eq!(everywhere.preloaded, [PAUSE]);

    let refused = RepositoryStanding {
        refused_ms: 1,
        ..pause.clone()
    };
    for other in [node("b", None, []), with("b", &refused)] {
        let partly = forecast(&question([with("a", &pause), other]));
        assert_eq!(
            (partly.verdict, partly.preloaded.len()),
            (OutageVerdict::No, 0)
        );
    }
}

#[test]
fn advice_names_seeds_only_where_there_are_some() {
    let half = with_blobs(
        holding("r.test/half:v1", Private, 1),
        [true, false],
        [true, false],
    );
    let images = [
        holding(APP, Public, 1),
        holding("r.test/bank:v1", Private, 1),
        half,
    ];
    let mirror = node("a", Some("r.test/half"), images);
    let text = |nodes: &[ForecastNode]| format!("{:?}", forecast(&question(nodes)));
    assert!(text(&[mirror.clone(), node("seed", None, [])]).contains("seeds"));
    let without = text(&[mirror]);
    assert!(
        without.contains("darner preheat") && !without.contains("seed"),
        "{without}"
    );
}

#[test]
fn another_cluster_covers_no_image() {
    let evicted = with_blobs(holding(APP, Public, 1), [true, false], [true; 2]);
    let other = ForecastNode {
        cluster: "other".to_owned(),
        ..node("b", None, [holding(APP, Public, 1)])
    };
    assert_eq!(
        cause([node("a", None, [evicted]), other]),
        Some(LayersMissing)
    );
}

#[test]
fn a_name_with_a_tag_matches_exactly_and_viewers_get_no_private_name() {
    let images = [
        holding("r.test/team/app:v10", Public, 1),
        holding("s.test:5000/bank:v1", Private, 1),
    ];
    let digest = images[0].images[0].digest;
    let ask = |name: &str, visibility| {
        let mirror_image = "s.test:5000/darner:1".parse().ok();
        forecast(&ForecastQuestion {
            name: Some(name.to_owned()),
            visibility,
            mirror_image,
            ..question([node("a", None, images.clone())])
        })
    };
    for (name, images) in [
        ("app:v1", 0),
        ("app:v10", 1),
        ("pp:v10", 0),
        ("team/app:", 1),
        ("s.test:5000/*", 1),
        ("s.test:5000/bank/*", 0),
        (".test", 2),
        ("s.test:5000", 1),
        (&format!("team/app:x@{digest}"), 1),
    ] {
        assert_eq!(ask(name, Visibility::All).images, images, "{name}");
    }
    assert_eq!(ask("app:v1", Visibility::All).verdict, OutageVerdict::No);
    assert_eq!(warning_kinds(&ask("app", Visibility::All)), ["one_holder"]);
    assert_eq!(warning_kinds(&ask("bank", Visibility::All)), ["own_image"]);
    let of_viewer = ask(".test", Visibility::Public);
    assert_eq!(
        (of_viewer.images, of_viewer.verdict),
        (1, OutageVerdict::Unknown)
    );
    assert_eq!(
        ask("r.test/team/app:v10", Visibility::Public).verdict,
        OutageVerdict::Yes
    );
}

/// Prints the time, for the figure in the manual.
#[test]
#[ignore = "./test extended: needs seconds"]
fn a_thousand_nodes_with_five_thousand_images_get_a_verdict() {
    let images = Vec::from_iter((0..5000).map(|number| {
        let mut image = holding(
            &format!("r.test/team-{}/app:v{number}", number / 5),
            [Public, Private][number / 5 % 2],
            1,
        );
        image.images[0].platforms[0].blobs = 12;
        image
    }));
    let mirrors = (0..1000).map(|at| {
        node(
            &format!("n{at}"),
            Some("*"),
            &images[at * 5 % 4800..][..200],
        )
    });
    let question = question(Vec::from_iter(mirrors.chain([node(
        "seed",
        Some("*"),
        images.clone(),
    )])));
    let began = tokio::time::Instant::now();
    let forecast = forecast(&question);
    println!("the forecast took {:?}", began.elapsed());
    assert_eq!(
        (forecast.pullable, forecast.verdict),
        (5000, OutageVerdict::Yes)
    );
}
