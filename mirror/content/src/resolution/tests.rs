//! Resolutions over random facts and answers, against the rule that the registry's answer to each client decides.

use darner_mirror_resolve::access::checker::{AccessRequest, KnownContent};
use darner_mirror_resolve::names::LookupRefusal;
use darner_mirror_resolve::served_from::ServedFrom;
use darner_mirror_store::LinkRecord;
use http::{HeaderMap, HeaderValue};
use proptest::prelude::*;

use super::*;

/// What the registry answers to one request; digests are numbered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Answer {
    Digest(u8),
    Status(u16),
    Challenge,
    Outage(FailureCause),
}

#[derive(Debug, Clone, Copy)]
struct World {
    anonymous: Answer,
    own: Answer,
    /// The last public digest, if any node has one.
    record: Option<u8>,
    /// What a grant gives the client in an outage.
    grant: Option<u8>,
    token_service_works: bool,
    failed_login: Option<LoginFailure>,
}

fn digest(number: u8) -> Digest {
    Digest::sha256(&[number])
}

fn public(number: u8, outage: Option<FailureCause>, unchallenged: bool) -> PublicContent {
    PublicContent {
        stale: outage.is_some(),
        outage,
        unchallenged,
        ..PublicContent::new(digest(number), 1, ServedFrom::Store, 0)
    }
}

fn granted(number: u8) -> Box<GrantedContent> {
    let request = AccessRequest {
        repository: darner_proto::name::Repository {
            registry: "a.test".parse().unwrap(),
            name: "a".parse().unwrap(),
        },
        target: darner_proto::peer::ResolveTarget::Manifest("v1".parse().unwrap()),
        headers: HeaderMap::new(),
        is_head: true,
    };
    let link = LinkRecord {
        manifest: true,
        media_type: String::new(),
        size: 1,
    };
    let known = KnownContent {
        digest: digest(number),
        link,
    };
    Box::new(GrantedContent {
        request,
        known,
        was_linked: false,
        hides_public: false,
        requested_ms: None,
        manifest: None,
    })
}

fn refusal(status: u16) -> UpstreamRefusal {
    UpstreamRefusal::of_status(StatusCode::from_u16(status).unwrap())
}

impl World {
    /// Every registry here challenges requests without credentials.
    fn shared(&self) -> SharedAnswer {
        let answer = match (self.anonymous, self.record) {
            (Answer::Digest(number), _) => LookupAnswer::Found(public(number, None, false)),
            (Answer::Challenge, _) => RefusalKind::Repository.into(),
            (Answer::Status(status), _) => {
                let kind = if status == 404 {
                    RefusalKind::NotFound
                } else {
                    RefusalKind::Target
                };
                LookupAnswer::Refused(LookupRefusal {
                    kind,
                    response: Some(refusal(status)),
                })
            }
            (Answer::Outage(cause), Some(number)) => {
                LookupAnswer::Found(public(number, Some(cause), false))
            }
            (Answer::Outage(cause), None) => cause.into(),
        };
        SharedAnswer {
            needed_token: matches!(self.anonymous, Answer::Digest(_)),
            answer,
            was_challenged: true,
            lacks_token_service: false,
        }
    }

    fn own(&self) -> OwnReply {
        if let Some(failure) = self.failed_login {
            return OwnReply::LoginFailed(failure);
        }
        OwnReply::Answer(match self.own {
            Answer::Digest(number) => OwnAnswer::Granted(granted(number)),
            Answer::Status(status) => OwnAnswer::Refused(refusal(status)),
            Answer::Challenge => {
                let challenges = vec![HeaderValue::from_static(
                    "Bearer realm=\"https://a.test/token\"",
                )];
                OwnAnswer::Refused(UpstreamRefusal {
                    challenges,
                    ..refusal(401)
                })
            }

            Answer::Outage(cause) => OwnAnswer::Outage(cause),
        })
    }

    fn resolve(&self, facts: ResolutionFacts) -> (Resolved, Vec<Need>) {
        let sources = WorldSources {
            world: *self,
            needs: Default::default(),
        };
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .unwrap();
        let resolved = runtime.block_on(async {
            let began_at = Instant::now();
            let budget = RequestBudget::until(began_at + DEADLINE);
            let (resolved, _) = Resolution::new(facts, &sources, &budget).run().await;
            assert!(matches!(resolved, Resolved::Failed(_)) || began_at.elapsed() < DEADLINE);
            resolved
        });
        (resolved, sources.needs.into_inner())
    }
}

const DEADLINE: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Need {
    LookUp,
    Own,
    TokenService,
    AnonymousRequest,
    Withdraw,
}

struct WorldSources {
    world: World,
    needs: parking_lot::Mutex<Vec<Need>>,
}

impl WorldSources {
    fn give<T: Send + 'static>(&self, need: Need, value: T) -> BoxFuture<'_, T> {
        let mut needs = self.needs.lock();
        assert!(!needs.contains(&need), "{need:?} after {needs:?}");
        needs.push(need);
        let silent = Answer::Outage(FailureCause::TimedOut);
        Box::pin(async move {
            if need == Need::AnonymousRequest && self.world.anonymous == silent {
                sleep(timeouts::SLOW_REGISTRY).await;
            }
            value
        })
    }
}

impl AnswerSources for WorldSources {
    fn look_up(&self, _: &ResolutionFacts, _: LookupPurpose) -> BoxFuture<'_, SharedAnswer> {
        self.give(Need::LookUp, self.world.shared())
    }

    fn ask(&self, budget: RequestBudget) -> BoxFuture<'_, OwnReply> {
        let (world, reply) = (self.world, self.give(Need::Own, self.world.own()));
        Box::pin(async move {
            if world.own == Answer::Outage(FailureCause::TimedOut) && world.failed_login.is_none() {
                sleep(timeouts::SLOW_REGISTRY).await;
                budget.report_overdue();
                sleep(DEADLINE - timeouts::SLOW_REGISTRY).await;
            }
            reply.await
        })
    }

    fn grant(&self) -> BoxFuture<'_, Option<Box<GrantedContent>>> {
        Box::pin(async { self.world.grant.map(granted) })
    }

    fn token_service_fails(&self) -> BoxFuture<'_, bool> {
        self.give(Need::TokenService, !self.world.token_service_works)
    }

    fn anonymous_request_fails(&self) -> BoxFuture<'_, bool> {
        self.give(
            Need::AnonymousRequest,
            matches!(self.world.anonymous, Answer::Outage(_)),
        )
    }

    fn unchecked_blob(&self) -> BoxFuture<'_, Option<Resolved>> {
        Box::pin(async { None })
    }

    fn health(&self) -> BoxFuture<'_, RegistryHealth> {
        Box::pin(async { RegistryHealth::Healthy })
    }

    fn withdraw(&self) -> BoxFuture<'_, ()> {
        self.give(Need::Withdraw, ())
    }
}

impl World {
    fn fails_anonymous_clients(&self) -> bool {
        !self.token_service_works || matches!(self.anonymous, Answer::Outage(_))
    }
}

/// What the client sees.
fn seen(resolved: &Resolved) -> Option<Answer> {
    let number = |found: Digest| {
        (0..3)
            .find(|number| digest(*number) == found)
            .map(Answer::Digest)
    };
    match resolved {
        Resolved::Public(found) | Resolved::Removed(found) => number(found.digest),
        Resolved::Private(granted) | Resolved::PrivateInOutage(granted) => {
            number(granted.known.digest)
        }
        Resolved::Failed(ResolveError::Refused(refusal)) if refusal.status == 401 => {
            Some(Answer::Challenge)
        }
        Resolved::Failed(ResolveError::Refused(refusal)) => {
            Some(Answer::Status(refusal.status.as_u16()))
        }
        Resolved::Failed(_) | Resolved::Unchecked(..) => None,
    }
}

fn of_tag(view: ClientView) -> ResolutionFacts {
    ResolutionFacts {
        view,
        resolves_name: true,
        is_tag: true,
        expects_challenge: true,
        ..ResolutionFacts::default()
    }
}

fn worlds() -> impl Strategy<Value = World> {
    let outages = [
        FailureCause::Unreachable,
        FailureCause::TimedOut,
        FailureCause::RateLimited,
    ]
    .map(Answer::Outage);
    let verdicts = [
        Answer::Digest(0),
        Answer::Digest(1),
        Answer::Status(403),
        Answer::Status(404),
        Answer::Status(412),
        Answer::Challenge,
    ];
    let answer = || prop::sample::select([&verdicts[..], &outages].concat());
    let number = || prop::option::of(0..3u8);
    (answer(), answer(), number(), number(), any::<bool>()).prop_map(
        |(anonymous, own, record, grant, token_service_works)| World {
            anonymous,
            own,
            record,
            grant,
            token_service_works,
            failed_login: None,
        },
    )
}

/// What a node may remember of earlier requests.
fn memories(view: ClientView) -> impl Strategy<Value = ResolutionFacts> {
    (any::<[bool; 6]>(), prop::option::of(0..3u8)).prop_map(move |(flags, private)| {
        ResolutionFacts {
            expects_challenge: flags[0],
            issues_tokens: flags[1],
            has_public_record: flags[2],
            is_known_private: flags[3],
            has_private_record: flags[4],
            may_send_passwords: flags[5],
            private_digest: private.map(digest),
            ..of_tag(view)
        }
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4000))]

    #[test]
    fn a_client_with_credentials_gets_the_registrys_answer_to_it(world in worlds(), facts in memories(ClientView::Credentials)) {
        let (resolved, needs) = world.resolve(facts);
        match (world.own, &resolved) {
            (Answer::Outage(_), Resolved::Public(found)) => prop_assert!(world.fails_anonymous_clients() && facts.private_digest.is_none_or(|own| own == found.digest)),
            (Answer::Outage(_), resolved) => prop_assert_eq!(seen(resolved), world.grant.map(Answer::Digest)),
            (own, resolved) => prop_assert_eq!(seen(resolved), Some(own)),
        }
        // A refusal costs a look-up only if the content may be public.
        let is_private = facts.is_known_private || facts.has_private_record;
        if matches!(world.own, Answer::Status(status) if is_private || !matches!(status, 401 | 403)) && !facts.has_public_record {
            prop_assert_eq!(needs, [Need::Own]);
        }
    }

    #[test]
    fn a_runtime_is_challenged_while_it_can_get_a_token(world in worlds(), facts in memories(ClientView::BeforeChallenge)) {
        let world = World { own: Answer::Challenge, ..world };
        let (resolved, _) = world.resolve(facts);
        let is_down = matches!(world.anonymous, Answer::Outage(cause) if cause != FailureCause::RateLimited);
        if world.token_service_works && !is_down {
            prop_assert_eq!(seen(&resolved), Some(Answer::Challenge));
        }
        if let Resolved::Public(found) = resolved {
            prop_assert!(facts.private_digest.is_none_or(|own| own == found.digest));
        }
    }

    #[test]
    fn a_failed_login_gets_a_public_image_only_if_anonymous_clients_fail_too(
        world in worlds(),
        facts in memories(ClientView::Credentials),
        failure in prop::sample::select(vec![
            LoginFailure::Slow,
            LoginFailure::Refused(StatusCode::UNAUTHORIZED),
            LoginFailure::TokenService(FailureCause::Status(500)),
        ]),
    ) {
        let (resolved, needs) = World { failed_login: Some(failure), ..world }.resolve(facts);
        let is_refused = matches!(failure, LoginFailure::Refused(_));
        prop_assert!(is_refused || world.fails_anonymous_clients() || !needs.contains(&Need::LookUp));
        match resolved {
            Resolved::Failed(_) => {}
            _ if !matches!(failure, LoginFailure::TokenService(_)) => prop_assert!(false, "{resolved:?}"),
            Resolved::Public(_) => prop_assert!(world.fails_anonymous_clients()),
            _ => prop_assert_eq!(seen(&resolved), world.grant.map(Answer::Digest)),
        }
    }

    #[test]
    fn a_client_without_a_login_gets_the_anonymous_answer(world in worlds(), facts in memories(ClientView::WithoutLogin)) {
        let (resolved, _) = World { own: world.anonymous, ..world }.resolve(facts);
        prop_assert!(!matches!(resolved, Resolved::Private(_) | Resolved::PrivateInOutage(_)));
        if !matches!(world.anonymous, Answer::Outage(_)) {
            prop_assert_eq!(seen(&resolved), Some(world.anonymous));
        }
    }

    #[test]
    fn every_resolution_ends(
        world in worlds(),
        view in prop::sample::select(vec![ClientView::Anonymous, ClientView::BeforeChallenge, ClientView::WithoutLogin, ClientView::Credentials, ClientView::Operator]),
        memory in memories(ClientView::Anonymous),
        flags: [bool; 6],
    ) {
        let [resolves_name, is_same_for_all, confirms_stale, avoids_challenges, keeps_removed, is_cached_tag] = flags;
        let facts = ResolutionFacts { view, resolves_name, is_same_for_all, confirms_stale, avoids_challenges, keeps_removed, is_cached_tag, ..memory };
        let (resolved, _) = world.resolve(facts);
        let is_private = matches!(resolved, Resolved::Private(_) | Resolved::PrivateInOutage(_));
        prop_assert!(!is_private || matches!(view, ClientView::WithoutLogin | ClientView::Credentials | ClientView::Operator));
    }
}

#[test]
fn common_requests_take_these_steps() {
    use ClientView::{Anonymous, BeforeChallenge, Credentials, WithoutLogin};
    use Need::{LookUp, Own, TokenService};
    let public = World {
        anonymous: Answer::Digest(0),
        own: Answer::Digest(0),
        record: Some(0),
        grant: None,
        token_service_works: true,
        failed_login: None,
    };
    let challenging = World {
        own: Answer::Challenge,
        ..public
    };
    let limited = World {
        anonymous: Answer::Outage(FailureCause::RateLimited),
        ..challenging
    };
    let same_for_all = ResolutionFacts {
        is_same_for_all: true,
        ..of_tag(BeforeChallenge)
    };
    let local = |expects_challenge| ResolutionFacts {
        issues_tokens: true,
        expects_challenge,
        ..of_tag(BeforeChallenge)
    };
    let private = |view| ResolutionFacts {
        is_known_private: true,
        ..of_tag(view)
    };
    for (facts, world, expected, steps) in [
        (of_tag(Anonymous), public, Answer::Digest(0), &[LookUp][..]),
        (same_for_all, challenging, Answer::Digest(0), &[LookUp]),
        // The client's own account may have a higher quota.
        (
            same_for_all,
            limited,
            Answer::Challenge,
            &[LookUp, Own, TokenService],
        ),
        (
            of_tag(BeforeChallenge),
            challenging,
            Answer::Challenge,
            &[Own, TokenService],
        ),
        (local(true), challenging, Answer::Challenge, &[Own]),
        (local(false), challenging, Answer::Challenge, &[LookUp]),
        (of_tag(WithoutLogin), public, Answer::Digest(0), &[LookUp]),
        (
            of_tag(BeforeChallenge),
            World {
                token_service_works: false,
                ..challenging
            },
            Answer::Digest(0),
            &[Own, TokenService, LookUp],
        ),
        (
            of_tag(Credentials),
            public,
            Answer::Digest(0),
            &[Own, LookUp],
        ),
        (
            private(BeforeChallenge),
            challenging,
            Answer::Challenge,
            &[Own],
        ),
        (private(Credentials), public, Answer::Digest(0), &[Own]),
    ] {
        let (resolved, needs) = world.resolve(facts);
        assert_eq!(
            (seen(&resolved), &needs[..]),
            (Some(expected), steps),
            "{facts:?}"
        );
    }
}

#[test]
fn a_private_tag_hides_only_a_public_image_that_the_registry_has_just_named() {
    let hides = |anonymous| {
        let world = World {
            anonymous,
            own: Answer::Digest(1),
            record: Some(0),
            grant: None,
            token_service_works: true,
            failed_login: None,
        };
        let (resolved, _) = world.resolve(of_tag(ClientView::Credentials));
        matches!(resolved, Resolved::Private(granted) if granted.hides_public)
    };
    assert!(hides(Answer::Digest(0)));
    assert!(!hides(Answer::Digest(1)));
    assert!(!hides(Answer::Challenge));
    assert!(!hides(Answer::Outage(FailureCause::RateLimited)));
}

#[test]
fn an_anonymous_refusal_of_the_content_contradicts_a_record() {
    let contradicts = |view, status| {
        let world = World {
            anonymous: Answer::Digest(0),
            own: Answer::Status(status),
            record: None,
            grant: None,
            token_service_works: true,
            failed_login: None,
        };
        world
            .resolve(ResolutionFacts {
                has_public_record: true,
                ..of_tag(view)
            })
            .1
            .contains(&Need::Withdraw)
    };
    assert!(contradicts(ClientView::BeforeChallenge, 412));
    assert!(contradicts(ClientView::BeforeChallenge, 404));
    assert!(!contradicts(ClientView::BeforeChallenge, 401));
    assert!(!contradicts(ClientView::Credentials, 412));
}

#[test]
fn a_runtime_gets_no_stale_image_after_its_own_request_has_named_another() {
    let seen_with = |record| {
        let world = World {
            anonymous: Answer::Outage(FailureCause::RateLimited),
            own: Answer::Digest(1),
            record: Some(record),
            grant: None,
            token_service_works: true,
            failed_login: None,
        };
        let facts = ResolutionFacts {
            has_public_record: true,
            ..of_tag(ClientView::BeforeChallenge)
        };
        seen(&world.resolve(facts).0)
    };
    assert_eq!(seen_with(0), None);
    assert_eq!(seen_with(1), Some(Answer::Digest(1)));
}
