//! Each exception ends with its lifetime. The pulls and their times are made up.

use std::sync::Arc;

use darner_e2e::registry::comparison::image::{SimulatedImage, layer};

use super::*;

const NODE: &str = "mirror-1";
const REPOSITORY: &str = "team/app";
const MINUTE: Duration = Duration::from_secs(60);
const PUBLIC: Option<&str> = None;
const PRIVATE: Option<&str> = Some("alice");
const MISSING: HostAnswer = HostAnswer::Refusal(404);

fn outage() -> HostAnswer {
    HostAnswer::Outage("503".to_owned())
}

fn image() -> Arc<SimulatedImage> {
    SimulatedImage::new("image", &[layer(1, 2048)])
}

/// One client repeats one request. The registry has answered the node once, and has then deleted
/// the image.
struct MadeUpHistory {
    judge: PullJudge,
    state: RegistryState,
    log: Vec<RegistryLogEntry>,
    account: Option<&'static str>,
    request: ContentRequest,
    /// What the mirror answers each time.
    served: HostAnswer,
}

impl MadeUpHistory {
    fn new(account: Option<&'static str>, wanted: Wanted) -> Self {
        let image = image();
        let mut state = RegistryState::default();
        match account {
            Some(account) => state.push_private(REPOSITORY, "v1", &image, &[account]),
            None => state.push_public(REPOSITORY, "v1", &image),
        }
        let digest = wanted.digest().unwrap_or(image.digest);
        let request = ContentRequest::new(Method::GET, REPOSITORY, wanted);
        let entry = RegistryLogEntry {
            time: Instant::now(),
            sender: NODE.to_owned(),
            repository: REPOSITORY.to_owned(),
            request: Some(request.clone()),
            is_for_token: false,
            requester: state.requester(account, REPOSITORY),
            authorization: account.map(str::to_owned),
            range: None,
            status: Some(200),
            digest: Some(digest),
            is_public: account.is_none(),
            is_layer: request.wanted.is_blob(),
        };
        let mut history = Self {
            judge: PullJudge::default(),
            state,
            log: vec![entry],
            account,
            request,
            served: HostAnswer::Content(digest),
        };
        let first = history.pull(Duration::ZERO, &HostAnswer::Content(digest));
        assert!(
            first.violations.is_empty() && first.exceptions.is_empty(),
            "{first:?}"
        );
        history.state.repository(REPOSITORY).delete(&image);
        history
    }

    fn pull(&mut self, after: Duration, direct: &HostAnswer) -> Judgement {
        let reply = |answer: &HostAnswer| HostReply {
            answer: answer.clone(),
            has_warning: answer != direct,
            authorization: self.account.map(str::to_owned),
            body: bytes::Bytes::new(),
            statuses: Vec::new(),
        };
        let step = ComparedStep {
            step: RuntimeStep {
                request: self.request.clone(),
                reply: reply(&self.served),
                replied_at: Instant::now() + after,
                fallback: None,
            },
            direct: reply(direct),
            anonymous: reply(direct),
        };
        self.judge.judge(&ComparedPull {
            node: NODE,
            account: self.account,
            repository: REPOSITORY,
            public_registry: false,
            is_ordinary: true,
            is_repeated: false,
            state: &self.state,
            steps: &[step],
            log: &self.log,
            start: self.log.len(),
            began: self.log[0].time + after,
            direct: &[],
        })
    }

    /// The pull at the end of the lifetime must not renew it.
    #[track_caller]
    fn assert_ends(mut self, exception: RuleException, minutes: u32, direct: &HostAnswer) {
        let last = self.pull(minutes * MINUTE, direct);
        assert!(
            last.violations.is_empty() && last.exceptions.contains(&exception),
            "{last:?}"
        );
        let late = self.pull(minutes * MINUTE + MINUTE / 4, direct);
        assert!(
            late.violations.len() == 1 && !late.exceptions.contains(&exception),
            "{late:?}"
        );
    }
}

#[test]
fn a_grant_ends_after_five_minutes_or_an_hour_of_outage() {
    let history = || MadeUpHistory::new(PRIVATE, Wanted::Manifest(image().digest));
    history().assert_ends(RuleException::Grant, 5, &MISSING);
    history().assert_ends(RuleException::Grant, 60, &outage());
}

#[test]
fn a_grant_covers_its_repository_for_an_hour_of_outage() {
    let mut history = MadeUpHistory::new(PRIVATE, Wanted::Manifest(image().digest));
    history.log.push(RegistryLogEntry {
        digest: Some(image().layers[0]),
        request: None,
        ..history.log[0].clone()
    });
    history.log[0].authorization = Some("carol".to_owned());
    history.assert_ends(RuleException::OutageGrant, 60, &outage());
}

#[test]
fn a_public_manifest_expires_after_five_minutes_or_a_day_of_outage() {
    let history = || MadeUpHistory::new(PUBLIC, Wanted::Manifest(image().digest));
    history().assert_ends(RuleException::FormerlyPublic, 5, &MISSING);
    history().assert_ends(RuleException::FormerlyPublic, 24 * 60, &outage());
}

#[test]
fn other_content_of_the_repository_renews_a_public_blob_but_no_manifest() {
    let image = image();
    for (wanted, minutes) in [
        (Wanted::Blob(image.layers[0]), 13),
        (Wanted::Manifest(image.digest), 5),
    ] {
        let mut history = MadeUpHistory::new(PUBLIC, wanted);
        history.log.push(RegistryLogEntry {
            time: history.log[0].time + 3 * MINUTE,
            digest: Some(SimulatedImage::new("other", &[layer(2, 2048)]).digest),
            request: None,
            ..history.log[0].clone()
        });
        history.assert_ends(RuleException::FormerlyPublic, minutes, &MISSING);
    }
}

#[test]
fn a_stale_tag_must_be_public_and_expires_after_a_day() {
    let history = |account| MadeUpHistory::new(account, Wanted::tag("v1"));
    history(PUBLIC).assert_ends(RuleException::StaleTagInOutage, 24 * 60, &outage());
    assert_eq!(history(PRIVATE).pull(MINUTE, &outage()).violations.len(), 1);
}

#[test]
fn an_earlier_failure_excuses_an_error_for_a_minute_and_a_stale_tag_only_for_its_retry_after() {
    let after = |status| {
        let mut history = MadeUpHistory::new(PUBLIC, Wanted::tag("v1"));
        history.log.push(RegistryLogEntry {
            status: Some(status),
            digest: None,
            is_public: false,
            ..history.log[0].clone()
        });
        history
    };
    MadeUpHistory {
        served: outage(),
        ..after(503)
    }
    .assert_ends(RuleException::ErrorInBackoff, 1, &MISSING);
    after(429).assert_ends(RuleException::StaleTagInBackoff, 0, &MISSING);
    assert_eq!(
        after(503)
            .pull(Duration::from_millis(1), &MISSING)
            .violations
            .len(),
        1
    );
}
