use darner_api::outage::OutageCause::{self, *};
use darner_proto::id::Role;
use darner_proto_reports::holdings::HeldBlobMask;
use darner_proto_reports::outage::report::StandingKind::{Imported, Private, Public};
use darner_proto_reports::outage::report::{
    ImageStanding, OutageReport, PlatformStanding, RepositoryStanding, StandingKind, TagStanding,
};
use darner_proto_reports::outage::runtimes::{RuntimeCover, RuntimeCovers};

use super::*;

const NOW_MS: u64 = 1_000_000_000;
const APP: &str = "r.test/team/app:v1";

/// A node's whole copy of an image with two blobs. A higher version was confirmed later.
pub(super) fn holding(name: &str, kind: StandingKind, version: u64) -> RepositoryStanding {
    let (name, digest) = (
        name.parse::<ImageName>().unwrap(),
        Digest::sha256(format!("{name}{version}").as_bytes()),
    );
    let platform = PlatformStanding {
        digest,
        name: "linux/amd64".to_owned(),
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
            renewed_ms: 0,
            until_ms: u64::MAX,
            vouches: version > 0,
            is_blocked: false,
            hides_public: false,
        }],
        images: vec![ImageStanding {
            digest,
            is_open: true,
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

/// An owner's record, without the image.
fn record(version: u64) -> RepositoryStanding {
    RepositoryStanding {
        images: Vec::new(),
        ..holding(APP, Public, version)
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
        is_up: true,
        has_scheduler: true,
        report: Some(Arc::new(
            OutageReport {
                open_in_outage: pattern.map(|it| it.parse().unwrap()).into_iter().collect(),
                repositories: repositories.into(),
                takes_tags_from_mirrors: true,
                answers_claims: true,
                ..OutageReport::default()
            }
            .into(),
        )),
    }
}

fn reporting(mut node: ForecastNode, change: impl FnOnce(&mut OutageReport)) -> ForecastNode {
    change(&mut Arc::make_mut(node.report.as_mut().unwrap()).head);
    node
}

fn down(node: ForecastNode) -> ForecastNode {
    ForecastNode {
        is_up: false,
        ..node
    }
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
    let closed = RepositoryStanding {
        until_ms: 0,
        ..holding(APP, Private, 1)
    };
    assert_eq!(
        cause([node("a", all, []), node("seed", None, [closed])]),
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
fn a_tag_needs_two_mirrors_or_a_seed_unless_it_is_listed() {
    let holder = |pattern| node("a", pattern, [holding(APP, Public, 1)]);
    let alone = forecast(&question([holder(None)])).items.remove(0);
    assert_eq!(
        (alone.verdict, alone.cause),
        (OutageVerdict::No, Some(Unvouched))
    );
    assert!(
        alone
            .remedy
            .unwrap()
            .contains("\"r.test/team/app\" to [registry] open_in_outage")
    );
    assert_eq!(cause([holder(None), node("b", None, [record(1)])]), None);
    assert_eq!(cause([holder(None), node("seed", None, [record(1)])]), None);
    assert_eq!(cause([holder(Some("r.test/team/*"))]), None);
    let assuming = reporting(holder(None), |it| {
        it.assume_down.push("r.test".parse().unwrap())
    });
    assert_eq!(cause([assuming]), None);

    let (mut on_one_word, mut expired) = (record(1), record(1));
    on_one_word.tags[0].vouches = false;
    expired.tags[0].until_ms = NOW_MS;
    for second in [on_one_word, expired] {
        assert_eq!(
            cause([holder(None), node("seed", None, [second])]),
            Some(Unvouched)
        );
    }
    assert_eq!(cause([node("a", None, [holding(APP, Imported, 1)])]), None);
}

#[test]
fn a_tag_never_steps_back_to_an_earlier_image() {
    let older = |id| node(id, None, [holding(APP, Public, 1)]);
    for (id, expected) in [("c", Disputed), ("seed", LayersMissing)] {
        let nodes = [older("a"), older("b"), node(id, None, [record(2)])];
        let items = forecast(&question(nodes)).items;
        let items = Vec::from_iter(items.iter().map(|it| (it.image == APP, it.cause)));
        assert_eq!(items, [(true, Some(expected)), (false, None)]);
    }
}

#[test]
fn the_newest_private_record_decides_on_one_mirrors_word() {
    let holder = |id, version| node(id, Some("*"), [holding(APP, Private, version)]);
    assert_eq!(
        cause([holder("a", 1), holder("b", 1), holder("c", 2)]),
        None
    );
}

#[test]
fn the_runtime_with_the_least_cover_decides() {
    use RuntimeCover::{Bypassed, HeldTags, NeedsDirectory, NeedsFlag, OwnLogin, Unknown};
    let (unknown, no) = (Some(RuntimeUnknown), Some(RuntimeSettings));
    // The cause for a tag, that for digests and imports, and a part of the tag's remedy.
    for (cover, of_tag, of_others, remedy) in [
        (HeldTags, None, None, ""),
        (Unknown, unknown, None, "assume_down"),
        (NeedsDirectory, no, None, "--registry r.test"),
        (NeedsFlag, no, None, "--held-tags"),
        (OwnLogin, no, None, "by digest"),
        (Bypassed, no, no, "--registry r.test"),
    ] {
        let host = reporting(node("host", None, []), |it| {
            it.runtime_covers = RuntimeCovers::for_all(cover);
        });
        let item = |standing, host: &ForecastNode| {
            let nodes = [
                node("seed", None, [standing]),
                host.clone(),
                node("z", None, []),
            ];
            forecast(&question(nodes)).items.remove(0)
        };
        let tagged = holding(APP, Public, 1);
        let tag = item(tagged.clone(), &host);
        assert_eq!(tag.cause, of_tag, "{cover:?}");
        assert!(tag.why.is_none_or(|it| it.contains(" on host ")));
        assert!(tag.remedy.unwrap_or_default().contains(remedy));

        let assuming = reporting(host.clone(), |it| {
            it.assume_down.push("r.test".parse().unwrap())
        });
        let of_assumed = of_tag.filter(|_| cover >= OwnLogin);
        assert_eq!(item(tagged.clone(), &assuming).cause, of_assumed);
        let untagged = RepositoryStanding {
            tags: Vec::new(),
            ..tagged.clone()
        };
        for other in [
            item(untagged, &host),
            item(holding(APP, Imported, 1), &host),
        ] {
            assert_eq!(other.cause, of_others, "{cover:?}");
        }
        assert_eq!(item(tagged, &down(host)).cause, None);
    }
}

#[test]
fn a_tag_that_has_moved_past_the_mirrors_stays_in_the_list() {
    let mut moved = holding(APP, Public, 1);
    moved.tags[0].digest = darner_proto_reports::outage::choice::unknown_image();
    let tag = forecast(&question([node("a", Some("*"), [moved])]))
        .items
        .remove(0);
    assert_eq!(
        (&*tag.image, &*tag.digest, tag.verdict),
        (APP, "", OutageVerdict::No)
    );
}

#[test]
fn a_name_in_containerd_does_not_replace_a_deleted_public_tag() {
    let named = || node("a", Some("*"), [holding(APP, Private, 0)]);
    let deleted = RepositoryStanding {
        public_ms: 1,
        ..withdrawal(Public, 2)
    };
    assert_eq!(cause([named()]), None);
    assert_eq!(
        cause([named(), node("b", Some("*"), [deleted])]),
        Some(Withdrawn)
    );
}

#[test]
fn a_yes_names_only_the_platforms_that_the_nodes_hold() {
    let platforms = |nodes: &[ForecastNode]| forecast(&question(nodes)).items.remove(0).platforms;
    let (seed, mut arm) = (
        node("seed", None, [holding(APP, Public, 1)]),
        holding(APP, Public, 1),
    );
    let platform = &mut arm.images[0].platforms[0];
    (platform.digest, platform.name) = (Digest::sha256(b"arm"), "linux/arm64".to_owned());
    let beside = |other| platforms(&[seed.clone(), other]);
    assert_eq!(beside(node("a", None, [])), ["linux/amd64"]);
    assert_eq!(
        beside(node("a", None, [arm.clone()])),
        ["linux/amd64", "linux/arm64"]
    );
    assert_eq!(
        beside(down(node("a", None, [arm.clone()]))),
        ["linux/amd64"]
    );
    assert!(beside(node("a", None, [with_blobs(arm, [true, false], [true; 2])])).is_empty());
}

#[test]
fn a_node_that_is_down_keeps_its_images_in_the_list_and_covers_nothing() {
    let holder = |id| node(id, None, [holding(APP, Public, 1)]);
    for other in [
        node("b", None, []),
        node("seed", None, [record(1)]),
        holder("b"),
    ] {
        assert_eq!(cause([down(holder("a")), other]), Some(HolderDown));
    }
    assert_eq!(cause([down(holder("a")), holder("seed")]), None);

    let unheard = forecast(&question([down(silent("a")), holder("seed")]));
    assert_eq!(
        (unheard.pullable, unheard.verdict),
        (1, OutageVerdict::Unknown)
    );
}

#[test]
fn an_image_that_has_bypassed_the_mirrors_counts_unless_they_hold_it() {
    let bypassed = [APP, "r.test/team/other:v1"].map(|name| BypassedImage {
        name: name.parse().unwrap(),
        is_private: true,
    });
    let forecast = forecast(&ForecastQuestion {
        bypassed: bypassed.into(),
        ..question([node("seed", None, [holding(APP, Public, 1)])])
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
fn a_public_tag_needs_a_seed_if_only_seeds_are_trusted() {
    let strict = |id, standing| {
        reporting(node(id, None, [standing]), |it| {
            it.takes_tags_from_mirrors = false
        })
    };
    let (held, seed) = (|| holding(APP, Public, 1), || node("seed", None, []));
    assert_eq!(
        cause([strict("a", held()), strict("b", held()), seed()]),
        Some(Unconfirmed)
    );
    assert_eq!(
        cause([strict("a", held()), node("b", None, [held()]), seed()]),
        Some(PartlyListed)
    );
    assert_eq!(
        cause([strict("a", record(2)), node("seed", None, [held()])]),
        None
    );
    let declined = RepositoryStanding {
        seeds_decline: true,
        ..held()
    };
    assert_eq!(
        cause([strict("a", declined), strict("b", held()), seed()]),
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
    let mut renewed = holding(APP, Public, 5);
    renewed.tags[0].renewed_ms = 7;
    assert_eq!(
        cause([
            node("seed", None, [renewed]),
            node("b", None, [withdrawal(Public, 6)])
        ]),
        None
    );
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
fn a_silent_node_or_one_of_0_6_0_makes_the_verdict_unknown() {
    let public = |id| node(id, None, [holding(APP, Public, 1)]);
    let truncated = |node| reporting(node, |it| it.is_truncated = true);
    let old = reporting(public("b"), |it| it.answers_claims = false);
    for other in [silent("b"), truncated(node("b", None, [])), old] {
        assert_eq!(cause([public("seed"), other.clone()]), Some(NodesSilent));
        let forecast = forecast(&question([public("a"), other]));
        assert_eq!(forecast.verdict, OutageVerdict::Unknown);
        assert_eq!(warning_kinds(&forecast), ["nodes_silent"]);
    }
    assert_eq!(cause([public("a"), truncated(public("b"))]), None);
}

#[test]
fn holders_are_found_by_a_scheduler_or_by_gossip() {
    let mut holder = node("seed", None, [holding(APP, Public, 1)]);
    holder.has_scheduler = false;
    assert_eq!(cause([holder.clone()]), Some(NoScheduler));
    assert_eq!(cause([reporting(holder, |it| it.has_gossip = true)]), None);
}

#[test]
fn an_image_that_all_nodes_have_from_no_registry_has_no_verdict() {
    const PAUSE: &str = "r.test/pause:v1";
    let mut pause = holding(PAUSE, Private, 1);
    pause.images[0].is_preloaded = true;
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
        ..node("seed-b", None, [holding(APP, Public, 1)])
    };
    assert_eq!(
        cause([node("seed-a", None, [evicted]), other]),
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
            ..question([node("seed", None, images.clone())])
        })
    };
    for (name, images) in [
        ("app:v1", 0),
        ("app:v10", 1),
        ("pp:v10", 0),
        ("team/app:", 1),
        ("s.test:5000/bank:v1", 1),
        ("test/te", 1),
        ("s.test:5000/*", 1),
        ("s.test:5000/bank/*", 0),
        (".test", 2),
        ("s.test:5000", 1),
        (&format!("team/app:x@{digest}"), 1),
        (&format!("app@{digest}"), 1),
        ("v10", 1),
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

#[test]
fn nodes_that_share_their_entries_count_one_by_one_with_their_own_times() {
    let mut shared = crate::images::shared_entries::SharedEntries::default();
    let mut sharing = |id: &str, version, confirmed_ms| {
        let mut standing = holding(APP, Public, version);
        standing.tags[0].confirmed_ms = confirmed_ms;
        let mut node = node(id, None, [standing]);
        let report = node.report.as_ref().unwrap().unpack();
        node.report = Some(Arc::new(KeptReport::new(report, &mut shared)));
        node
    };
    // Only the two newest records of the first image outrank those of the second.
    let of_first = [("a", 1), ("b", 9), ("c", 2), ("d", 8), ("e", 3)];
    let mut nodes = Vec::from(of_first.map(|(id, at_ms)| sharing(id, 1, at_ms)));
    nodes.extend([
        sharing("f", 2, 5),
        sharing("g", 2, 6),
        down(sharing("h", 1, 4)),
    ]);
    let items = forecast(&question(nodes)).items;
    let tagged = items.iter().find(|it| it.image == APP).unwrap();
    let first = holding(APP, Public, 1).images[0].digest.to_string();
    assert_eq!(
        (&tagged.digest, tagged.verdict, tagged.holders),
        (&first, OutageVerdict::Yes, 5)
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
