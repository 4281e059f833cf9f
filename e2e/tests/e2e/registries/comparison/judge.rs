//! Decides whether a pull through Darner was right. Pure: it reads the registry's state and log,
//! and the times in them. It names each [`RuleException`] that a pull needs, and allows none beyond
//! the lifetime that the docs promise.
//!
//! - **Answers.** While the registry answers, a client gets what the registry gives that client for
//!   that request: the same digest, or the same refusal with its reason. Only silence, 5xx and 429
//!   are outages.
//! - **Requests.** A pull costs the registry no more requests than without Darner, apart from the
//!   cluster's one read of each layer. A check of a name costs one more at most. A refusal costs
//!   two more at most, and no `GET` of a manifest; [`unavoidable_requests`] come on top. A pull may
//!   exceed that by [`LEARNING_REQUESTS`] if the same pull keeps to it when it is repeated.

mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::time::Duration;

use darner_e2e::registry::comparison::registry::RegistryLogEntry;
use darner_e2e::registry::comparison::runtime::{
    DIRECT, HostAnswer, HostReply, RUNTIME, RuntimeStep,
};
use darner_e2e::registry::comparison::state::{
    ContentRequest, RegistryOutage, RegistryState, Requester, UsedQuota, Wanted, owner,
};
use darner_proto::digest::Digest;
use http::Method;
use tokio::time::Instant;

use super::exceptions::RuleException;

/// Of a grant, and of the confirmation of a public manifest.
pub(super) const GRANT_LIFETIME: Duration = Duration::from_secs(5 * 60);
/// Counted from the last public content that the registry has sent from the blob's repository.
const PUBLIC_BLOB_LIFETIME: Duration = Duration::from_secs(10 * 60);
const OUTAGE_GRANT_LIFETIME: Duration = Duration::from_secs(3600);
/// The default of `tag_stale`.
const OUTAGE_PUBLIC_LIFETIME: Duration = Duration::from_secs(24 * 3600);
/// How long a failure may send runtimes to the registry.
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// What the registry names with each 429.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// How long a node goes by a failed probe.
const DOWN_FOR: Duration = Duration::from_secs(1);
/// A lifetime begins when a node has the response, which is later than the registry's log says.
pub(super) const DELIVERY: Duration = Duration::from_secs(10);

/// What a node and the repository's owner may spend to learn its challenge and the anonymous
/// answer, after a start or a change.
const LEARNING_REQUESTS: usize = 10;

/// `/v2/` and a token, and then three manifests with a token each.
const PROBE_REQUESTS: usize = 8;

/// What nodes may ask anonymously about a refused name that could be public: three requests, each
/// with a new token. A refused token would be refused again after the repository has turned public.
const ANONYMOUS_CHECKS: usize = 6;
/// A manifest's digest may take four requests, each with a token. Without seeds the owner asks, and
/// the node verifies its refusal. That happens for the runtime's `HEAD` before the challenge, and
/// again for the one after it.
const ANONYMOUS_CHECKS_OF_DIGEST: usize = 8;

/// A request through the mirror, and the registry's answers to the same request.
#[derive(Debug)]
pub(super) struct ComparedStep {
    pub(super) step: RuntimeStep,
    /// For this client.
    pub(super) direct: HostReply,
    /// For a client without an account.
    pub(super) anonymous: HostReply,
}

#[derive(Debug)]
pub(super) struct ComparedPull<'a> {
    pub(super) node: &'a str,
    pub(super) account: Option<&'static str>,
    pub(super) repository: &'a str,
    pub(super) public_registry: bool,
    /// False if the client requests content that its name does not lead to.
    pub(super) is_ordinary: bool,
    /// The same pull has just cost more than the rule allows.
    pub(super) is_repeated: bool,
    pub(super) state: &'a RegistryState,
    pub(super) steps: &'a [ComparedStep],
    /// The registry's whole log, up to the end of this pull.
    pub(super) log: &'a [RegistryLogEntry],
    /// The position in `log` at which the pull through the mirror began.
    pub(super) start: usize,
    /// The time at which it began.
    pub(super) began: Instant,
    /// The requests of the direct pull.
    pub(super) direct: &'a [RegistryLogEntry],
}

/// A broken rule. `kind` has no names, so that a summary can count it over all seeds.
#[derive(Debug)]
pub(super) struct Violation {
    pub(super) kind: String,
    pub(super) detail: String,
}

#[derive(Debug, Default)]
pub(super) struct Judgement {
    pub(super) violations: Vec<Violation>,
    pub(super) exceptions: BTreeSet<RuleException>,
}

/// What earlier pulls allow or demand.
#[derive(Debug, Default)]
pub(super) struct PullJudge {
    /// The position in the log at which content of a repository was last public during a pull.
    public: HashMap<(String, Digest), usize>,
    /// The layers of each repository that a node has read.
    read_layers: HashSet<(String, Digest)>,
    /// The images that a client has got whole.
    pulled: HashSet<Digest>,
    /// The positions in the log of requests for other repositories than their pull's. They are a
    /// probe's, which withdraws nothing.
    probes: HashSet<usize>,
    /// The node, repository and name of each public image that was pulled since the registry's
    /// content last changed.
    held: Vec<(String, String, Wanted)>,
}

fn is_of_node(entry: &RegistryLogEntry) -> bool {
    entry.sender != DIRECT && entry.sender != RUNTIME
}

fn is_same_client(one: Requester, other: Requester) -> bool {
    one == other || one.is_anonymous() && other.is_anonymous()
}

fn is_for(entry: &RegistryLogEntry, request: &ContentRequest) -> bool {
    let wanted = entry.request.as_ref().map(|sent| &sent.wanted);
    entry.repository == request.repository && wanted == Some(&request.wanted)
}

fn method(entry: &RegistryLogEntry) -> Option<&Method> {
    entry.request.as_ref().map(|request| &request.method)
}

/// Whether the answer in `later` shows that the outage in `failure` has ended.
fn ends(later: &RegistryLogEntry, failure: &RegistryLogEntry) -> bool {
    let is_same_quota = || {
        is_same_client(later.requester, failure.requester)
            && owner(&later.repository) == owner(&failure.repository)
            && later.is_manifest_get() == failure.is_manifest_get()
            && !later.is_challenge()
    };
    !later.is_outage()
        && later.is_for_token == failure.is_for_token
        && (failure.status != Some(429) || is_same_quota())
}

impl ComparedPull<'_> {
    fn requester(&self) -> Requester {
        self.state.requester(self.account, self.repository)
    }

    /// The status with which the registry refuses this client a `GET` of that manifest.
    fn refusal_of_get(&self, request: &ContentRequest) -> Option<u16> {
        let get = ContentRequest::new(Method::GET, self.repository, request.wanted.clone());
        let refusal = self.state.verdict(self.requester(), &get).err()?;
        (!request.wanted.is_blob()).then_some(refusal.status)
    }

    /// Whether a lifetime that began with `entry` had not ended when this pull began.
    fn is_within(&self, lifetime: Duration, entry: &RegistryLogEntry) -> bool {
        self.began < entry.time + lifetime + DELIVERY
    }

    fn window(&self) -> &[RegistryLogEntry] {
        &self.log[self.start..]
    }

    /// The recent failures of any node whose end this node has not seen before this pull. It may
    /// back off for them.
    fn open_failures(&self) -> impl Iterator<Item = &RegistryLogEntry> {
        let entries = self.log.iter().enumerate();
        let failures = entries.filter(|(_, entry)| {
            is_of_node(entry) && entry.is_outage() && self.is_within(MAX_BACKOFF, entry)
        });
        let open = failures.filter(|(at, failure)| {
            let mut later = self.log.get(*at..self.start).unwrap_or_default().iter();
            !later.any(|later| later.sender == self.node && ends(later, failure))
        });
        open.map(|(_, failure)| failure)
    }

    /// Whether a failure may stand in for the answer to `requester`: one of this pull, or a
    /// `Retry-After` that still holds.
    fn may_back_off(&self, requester: Requester) -> bool {
        self.open_failures().any(|failure| match failure.status {
            Some(429) => {
                is_same_client(failure.requester, requester)
                    && failure.repository == self.repository
                    && self.is_within(RETRY_AFTER, failure)
            }
            _ => {
                failure.time >= self.began
                    && (failure.is_for_token || is_same_client(failure.requester, requester))
            }
        })
    }

    /// Whether this node may still count the registry as down, although it is back.
    fn has_probe_just_failed(&self) -> bool {
        self.log.iter().any(|entry| {
            entry.sender == self.node
                && is_ping(entry)
                && entry.is_outage()
                && self.is_within(DOWN_FOR, entry)
        })
    }

    /// Whether the registry has failed the step's credential in this pull. The direct pull sends
    /// none to a repository that has just turned public, while a node still repeats its challenge.
    fn has_credential_failed(&self, step: &RuntimeStep) -> bool {
        self.open_failures().any(|failure| {
            failure.time >= self.began
                && is_for(failure, &step.request)
                && self.has_credential_of(failure, step)
        })
    }

    /// Whether the entry is a verdict on content, and not a demand for a valid credential.
    fn is_verdict(&self, entry: &RegistryLogEntry) -> bool {
        let demands_credential = entry.is_challenge() && self.state.challenges_all;
        !entry.is_outage() && !demands_credential && entry.requester != Requester::Invalid
    }

    /// The registry's answers for the request's name, with their positions.
    fn verdicts<'a>(
        &'a self,
        request: &'a ContentRequest,
    ) -> impl DoubleEndedIterator<Item = (usize, &'a RegistryLogEntry)> {
        let entries = self.log.iter().enumerate();
        entries.filter(|(_, entry)| {
            is_of_node(entry) && is_for(entry, request) && self.is_verdict(entry)
        })
    }

    /// What the registry has given to the credential of this step within `lifetime`, in its
    /// repository.
    fn given<'a>(
        &'a self,
        step: &'a RuntimeStep,
        lifetime: Duration,
    ) -> impl Iterator<Item = &'a RegistryLogEntry> {
        self.log.iter().filter(move |entry| {
            entry.digest.is_some()
                && self.is_within(lifetime, entry)
                && entry.sender != DIRECT
                && entry.repository == self.repository
                && self.has_credential_of(entry, step)
        })
    }

    /// A node exchanges its own token for one of the registry, for the same account.
    fn has_credential_of(&self, entry: &RegistryLogEntry, step: &RuntimeStep) -> bool {
        match &step.reply.authorization {
            Some(token) if token.starts_with("Bearer darner-") => {
                let account = self
                    .account
                    .map_or(Requester::AnonymousToken, Requester::Account);
                entry.sender == self.node
                    && entry.requester == account
                    && (self.account.is_some() || !entry.is_public)
            }
            sent => sent.is_some() && entry.authorization == *sent,
        }
    }

    /// The circumstance that tells one wrong digest from another in a summary.
    fn circumstance(&self, digest: Digest, request: &ContentRequest) -> &'static str {
        let is_limited = self.open_failures().any(|one| one.status == Some(429));
        match &self.state.quota {
            _ if self
                .state
                .is_public(self.repository, &request.wanted, digest) =>
            {
                "the anonymous view"
            }
            Some(UsedQuota::Owner(_)) if is_limited => "an old one, after another owner's 429",
            Some(_) if is_limited => "an old one, after another client's 429",
            _ if is_limited => "an old one, after a 429 that concerned another owner or client",
            _ => "an old one",
        }
    }
}

impl PullJudge {
    pub(super) fn content_changed(&mut self) {
        self.held.clear();
    }

    pub(super) fn judge(&mut self, pull: &ComparedPull<'_>) -> Judgement {
        let mut violations = Vec::new();
        let mut exceptions = BTreeSet::new();
        for compared in pull.steps {
            match self.check_answer(pull, compared) {
                Ok(exception) => exceptions.extend(exception),
                Err(kind) => violations.push(Violation {
                    kind: format!("answer: {kind}"),
                    detail: compared.step.request.to_string(),
                }),
            }
        }
        match self.check_availability(pull) {
            Some(_) if has_other_view(pull) => exceptions.extend([RuleException::WithheldInOutage]),
            violation => violations.extend(violation),
        }
        let was_public = self
            .public
            .keys()
            .any(|(repository, _)| repository == pull.repository);
        let mut counted = self.count_requests(pull);
        if violations.is_empty() && is_comparable(pull) {
            let is_above_rule = |counted| !check_cost(pull, counted, false).is_empty();
            for (exception, requests) in unavoidable_requests(pull, was_public) {
                if requests > 0 && is_above_rule(counted) {
                    exceptions.insert(exception);
                    counted = counted.saturating_sub(requests);
                }
            }
            if is_above_rule(counted) {
                exceptions.insert(RuleException::Learning);
                counted = counted.saturating_sub(requests_of_recovery(pull));
                if !pull.is_repeated {
                    let probes = usize::from(was_public) * probing_nodes(pull);
                    let pings = requests_after_refusals(pull);
                    counted = counted.saturating_sub(pings.max(probes * PROBE_REQUESTS));
                }
                violations.extend(check_cost(pull, counted, !pull.is_repeated));
            }
        } else {
            exceptions.insert(RuleException::UncountedRequests);
        }
        let window = pull.log.iter().enumerate().skip(pull.start);
        let probes = window.filter(|(_, entry)| entry.repository != pull.repository);
        self.probes.extend(probes.map(|(at, _)| at));
        for digest in pull.state.public_digests(pull.repository) {
            let key = (pull.repository.to_owned(), digest);
            self.public.insert(key, pull.log.len());
        }
        let is_served = |one: &ComparedStep| one.step.digest().is_some();
        if pull.is_ordinary && pull.steps.iter().all(is_served) {
            self.pulled
                .extend(pull.steps.first().and_then(|one| one.step.digest()));
        }
        Judgement {
            violations,
            exceptions,
        }
    }

    fn check_answer(
        &self,
        pull: &ComparedPull<'_>,
        compared: &ComparedStep,
    ) -> Result<Option<RuleException>, String> {
        let ComparedStep { step, direct, .. } = compared;
        let (request, reply) = (&step.request, &step.reply);
        // A runtime sends its credentials only after a challenge. It must get one for a `HEAD` of a
        // manifest, unless the registry is known to show all clients the same.
        let may_be_anonymous = reply.authorization.is_none()
            && (pull.public_registry || request.method == Method::GET);
        let is_anonymous_view = may_be_anonymous && reply.answer == compared.anonymous.answer;
        let verdict = pull.state.verdict(pull.requester(), request);
        match (&reply.answer, &direct.answer) {
            (HostAnswer::WrongBytes, _) => Err("wrong bytes".to_owned()),
            (HostAnswer::Refusal(got), HostAnswer::Refusal(given)) if got == given => match verdict
            {
                // 401 and 404 need no reason, and the response to a `HEAD` has none.
                Err(refusal)
                    if ![401, 404].contains(got)
                        && direct.says(refusal.reason)
                        && !reply.says(refusal.reason) =>
                {
                    Err(format!("a {got} lacks the registry's reason"))
                }
                _ => Ok(None),
            },
            (got, given) if got == given => Ok(None),
            _ if is_anonymous_view => Ok(Some(RuleException::AnonymousView)),
            (HostAnswer::Content(digest), given) => {
                let is_down = matches!(given, HostAnswer::Outage(_));
                let is_outage = is_down
                    || pull.may_back_off(pull.requester())
                    || pull.has_credential_failed(step)
                    // While the registry is down, a refused login counts as a failure.
                    || pull.requester() == Requester::Invalid
                        && (is_registry_down(&compared.anonymous) || pull.has_probe_just_failed());
                match (&request.wanted, verdict) {
                    (Wanted::Tag(_), verdict) if is_outage => {
                        let current = verdict.ok().map(|(digest, _)| digest);
                        // While the registry is down, an image that no node holds does not outdate
                        // an earlier one.
                        let is_passed_over = |newer| {
                            is_registry_down(&compared.anonymous) && !self.is_held_for(pull, newer)
                        };
                        check_tag_in_outage(pull, step, (*digest, current), is_passed_over)?;
                        let was_shown = pull
                            .given(step, OUTAGE_GRANT_LIFETIME)
                            .any(|entry| entry.digest == Some(*digest) && !entry.is_public);
                        // A refused login has no view of its own that the anonymous one could
                        // replace.
                        let is_refused =
                            pull.requester() == Requester::Invalid && pull.has_probe_just_failed();
                        if current != Some(*digest)
                            && reply.answer == compared.anonymous.answer
                            && !is_refused
                            && !was_shown
                            && !pull.public_registry
                            && !pull.may_back_off(Requester::AnonymousToken)
                        {
                            return Err(
                                "one account's failure gives it the anonymous view".to_owned()
                            );
                        }
                        Ok(if is_down {
                            (current != Some(*digest)).then_some(RuleException::StaleTagInOutage)
                        } else {
                            Some(RuleException::StaleTagInBackoff)
                        })
                    }
                    (Wanted::Tag(_), Ok(_)) => {
                        let which = pull.circumstance(*digest, request);
                        Err(format!(
                            "a tag has another digest than at the registry: {which}"
                        ))
                    }
                    (Wanted::Tag(_), Err(_)) if self.may_serve_named(pull, step, *digest) => {
                        Ok(Some(RuleException::FormerlyPublic))
                    }
                    (Wanted::Tag(_), Err(refusal)) => {
                        Err(format!("a refused tag is served: {}", refusal.reason))
                    }
                    (_, Ok(_)) => Ok(None),
                    (_, Err(refusal)) => self
                        .exception_for_refused(pull, step, *digest, is_outage)
                        .map(Some)
                        .ok_or_else(|| format!("a refused digest is served: {}", refusal.reason)),
                }
            }
            // A node reads the manifest to answer a `HEAD`. The client's own `GET` would get the
            // same refusal.
            (HostAnswer::Refusal(got), HostAnswer::Content(_))
                if pull.refusal_of_get(request) == Some(*got) =>
            {
                Ok(Some(RuleException::RefusalOfGet))
            }
            // After an error the runtime asks the registry, so an outage excuses any error.
            (_, HostAnswer::Outage(_)) => Ok(Some(RuleException::OtherErrorInOutage)),
            _ if pull.open_failures().next().is_some() => Ok(Some(RuleException::ErrorInBackoff)),
            (got, given) => {
                let what = if request.wanted.is_blob() {
                    "blob"
                } else {
                    "manifest"
                };
                let (got, given) = (short(got), short(given));
                Err(format!(
                    "{got} for a {what} for which the registry gives {given}"
                ))
            }
        }
    }

    /// Under a quota for anonymous clients, only an account can read a new image. Nodes then hold
    /// it as a private one, which is of no use to other clients in an outage.
    fn is_held_for(&self, pull: &ComparedPull<'_>, image: Digest) -> bool {
        let is_read_anonymously = |entry: &RegistryLogEntry| {
            is_of_node(entry)
                && entry.is_manifest_get()
                && entry.digest == Some(image)
                && entry.requester.is_anonymous()
        };
        let is_shown_to_account = |entry: &RegistryLogEntry| {
            is_of_node(entry)
                && entry.digest == Some(image)
                && entry.requester == pull.requester()
                && !entry.requester.is_anonymous()
        };
        let is_usable = |entry| is_read_anonymously(entry) || is_shown_to_account(entry);
        self.pulled.contains(&image) && pull.log.iter().any(is_usable)
    }

    /// A `GET` of a tag counts as a `HEAD` of it and a `GET` by digest, which is what containerd
    /// sends.
    fn may_serve_named(&self, pull: &ComparedPull<'_>, step: &RuntimeStep, digest: Digest) -> bool {
        let is_named = pull.verdicts(&step.request).any(|(at, entry)| {
            at >= pull.start && entry.requester.is_anonymous() && entry.digest == Some(digest)
        });
        let by_digest = ContentRequest::new(Method::GET, pull.repository, Wanted::Manifest(digest));
        step.request.method == Method::GET
            && is_named
            && self.was_public(pull, &by_digest, digest, false)
    }

    /// The exception under which content that the registry refuses now may be served by its digest.
    fn exception_for_refused(
        &self,
        pull: &ComparedPull<'_>,
        step: &RuntimeStep,
        digest: Digest,
        is_outage: bool,
    ) -> Option<RuleException> {
        let request = &step.request;
        let has_content = |entry: &RegistryLogEntry| {
            entry.digest == Some(digest)
                && (request.method == Method::HEAD || method(entry) == Some(&Method::GET))
        };
        let lifetime = if is_outage {
            OUTAGE_GRANT_LIFETIME
        } else {
            GRANT_LIFETIME
        };
        let has_grant = pull.given(step, lifetime).any(has_content);
        // In an outage, a grant covers all that nodes have got from its repository.
        let has_outage_grant = is_outage
            && pull.given(step, lifetime).next().is_some()
            && pull.verdicts(request).any(|(_, entry)| has_content(entry));
        if self.was_public(pull, request, digest, is_outage) {
            Some(RuleException::FormerlyPublic)
        } else if has_grant {
            Some(RuleException::Grant)
        } else {
            has_outage_grant.then_some(RuleException::OutageGrant)
        }
    }

    /// Whether the content was public recently, and this node has not been refused it since.
    fn was_public(
        &self,
        pull: &ComparedPull<'_>,
        request: &ContentRequest,
        digest: Digest,
        is_outage: bool,
    ) -> bool {
        let lifetime = match request.wanted {
            // Nodes confirm public content anonymously, whatever account the client has.
            _ if is_outage || pull.may_back_off(Requester::AnonymousToken) => {
                OUTAGE_PUBLIC_LIFETIME
            }
            Wanted::Blob(_) => PUBLIC_BLOB_LIFETIME,
            _ => GRANT_LIFETIME,
        };
        let is_confirmed = pull.log.iter().any(|entry| {
            is_of_node(entry)
                && entry.is_public
                && entry.repository == request.repository
                && (request.wanted.is_blob() || entry.digest == Some(digest))
                && pull.is_within(lifetime, entry)
        });
        let since = self.public.get(&(request.repository.clone(), digest));
        since.filter(|_| is_confirmed).is_some_and(|since| {
            !pull.verdicts(request).any(|(at, entry)| {
                // A refusal of this pull's `GET` comes after its `HEAD`.
                let is_earlier = at < pull.start || method(entry) == Some(&request.method);
                let is_like_get = method(entry) == Some(&Method::GET) || !request.wanted.is_blob();
                at >= *since
                    && is_earlier
                    && is_like_get
                    && !self.probes.contains(&at)
                    && entry.sender == pull.node
                    && entry.digest.is_none()
            })
        })
    }

    /// In an outage, a node still serves the public images that it holds.
    fn check_availability(&mut self, pull: &ComparedPull<'_>) -> Option<Violation> {
        let first = &pull.steps.first()?.step;
        let name = &first.request.wanted;
        let key = (
            pull.node.to_owned(),
            pull.repository.to_owned(),
            name.clone(),
        );
        let is_served =
            |one: &ComparedStep| matches!(one.step.reply.answer, HostAnswer::Content(_));
        let failed = pull.steps.iter().find(|one| !is_served(one));
        let is_whole_pull = first.request.method == Method::GET || pull.steps.len() > 2;
        let mut verdicts = pull.window().iter().filter(|entry| pull.is_verdict(entry));
        if verdicts.any(|entry| entry.request.is_some() && !entry.is_public) {
            // A refusal or a private image in the repository may end what was known of it.
            self.held
                .retain(|(_, repository, _)| repository != pull.repository);
            return None;
        }
        let Some(failed) = failed else {
            let digest = first.digest()?;
            let is_confirmed = !first.reply.has_warning && pull.open_failures().next().is_none();
            if is_whole_pull && is_confirmed && pull.state.is_public(pull.repository, name, digest)
            {
                self.held.push(key);
            }
            return None;
        };
        let is_down = pull
            .state
            .outage
            .is_some_and(|outage| !matches!(outage, RegistryOutage::Account(_)))
            && matches!(failed.direct.answer, HostAnswer::Outage(_));
        let is_of_image = is_whole_pull || failed.step.request == first.request;
        (is_down && is_of_image && self.held.contains(&key)).then(|| Violation {
            kind: "answer: a held public image is not served in an outage".to_owned(),
            detail: failed.step.request.to_string(),
        })
    }

    /// The requests of the pull, without the first read of each layer.
    fn count_requests(&mut self, pull: &ComparedPull<'_>) -> usize {
        let mut is_free = |entry: &RegistryLogEntry| {
            let is_read = method(entry) == Some(&Method::GET) && entry.is_layer;
            let layer = entry.digest.filter(|_| is_read);
            layer.is_some_and(|layer| self.read_layers.insert((entry.repository.clone(), layer)))
        };
        let window = pull.window().iter();
        window
            .filter(|entry| !(is_of_node(entry) && is_free(entry)))
            .count()
    }
}

/// Whether the node has seen a private image under the pull's name. The public one may then be
/// wrong for this client.
fn has_other_view(pull: &ComparedPull<'_>) -> bool {
    let mut verdicts = pull.verdicts(&pull.steps[0].step.request);
    verdicts
        .any(|(_, entry)| entry.sender == pull.node && entry.digest.is_some() && !entry.is_public)
}

/// A rate limit is a failure, but does not count as down.
fn is_registry_down(reply: &HostReply) -> bool {
    matches!(reply.answer, HostAnswer::Outage(_)) && !reply.statuses.contains(&429)
}

fn short(answer: &HostAnswer) -> String {
    match answer {
        HostAnswer::Content(_) | HostAnswer::WrongBytes => "200".to_owned(),
        HostAnswer::Refusal(status) => status.to_string(),
        HostAnswer::Outage(_) => "an outage".to_owned(),
    }
}

/// `current` is what the registry would give this client without the outage.
fn check_tag_in_outage(
    pull: &ComparedPull<'_>,
    step: &RuntimeStep,
    (digest, current): (Digest, Option<Digest>),
    is_passed_over: impl Fn(Digest) -> bool,
) -> Result<(), String> {
    let fail = |what: &str| Err(format!("a tag is served in an outage {what}"));
    let verdicts = || pull.verdicts(&step.request);
    let is_own = |entry: &RegistryLogEntry| {
        entry.requester == pull.requester() || pull.has_credential_of(entry, step)
    };
    let named = verdicts().rfind(|(_, entry)| entry.digest == Some(digest));
    let is_confirmed = named.is_some_and(|(at, _)| at >= pull.start);
    if !step.reply.has_warning && !is_confirmed {
        return fail("without a Warning");
    }
    if current == Some(digest) {
        return Ok(());
    }
    let known = verdicts().rfind(|(_, entry)| entry.digest == Some(digest) && entry.is_public);
    let Some((known_at, known)) = known else {
        return fail("with a digest that was not public");
    };
    if !pull.is_within(OUTAGE_PUBLIC_LIFETIME, known) {
        return fail("after its lifetime");
    }
    let seen_here = || verdicts().filter(|(_, entry)| entry.sender == pull.node);
    let is_outdated = seen_here().any(|(at, entry)| {
        let concerns_client = is_own(entry) || entry.requester.is_anonymous();
        // A look-up goes on after a stale reply, and may still get an answer during the pull.
        at > known_at
            && entry.time <= step.replied_at
            && concerns_client
            && entry
                .digest
                .is_none_or(|named| named != digest && !is_passed_over(named))
    });
    if is_outdated {
        return fail("although the registry has since named another digest or refused it");
    }
    let last_of_accounts: BTreeMap<_, _> = seen_here()
        .filter(|(_, entry)| !entry.requester.is_anonymous())
        .map(|(_, entry)| (entry.requester, entry))
        .collect();
    let mut private = last_of_accounts.values().filter(|entry| !entry.is_public);
    let has_other_view = private.any(|entry| entry.digest.is_some_and(|shown| shown != digest));
    // An account's private image may be from a time when the whole repository was private.
    let sees_public_image = current.is_some_and(|it| {
        pull.state
            .is_public(pull.repository, &step.request.wanted, it)
    });
    if !pull.requester().is_anonymous() && has_other_view && !sees_public_image {
        return fail("with the anonymous view, although it has shown credentials another digest");
    }
    Ok(())
}

/// Whether both pulls got the same from a registry that answered.
fn is_comparable(pull: &ComparedPull<'_>) -> bool {
    let is_regular = |ComparedStep { step, direct, .. }: &ComparedStep| {
        let is_excused = step.fallback.is_some() && pull.open_failures().next().is_some();
        step.reply.answer == direct.answer && !step.reply.has_warning && !is_excused
    };
    let mut requests = pull.window().iter().chain(pull.direct);
    pull.is_ordinary
        && pull.steps.iter().all(is_regular)
        && !requests.any(RegistryLogEntry::is_outage)
}

/// A node's request for `/v2/`.
fn is_ping(entry: &RegistryLogEntry) -> bool {
    is_of_node(entry) && entry.request.is_none() && !entry.is_for_token
}

/// A node learns of the end of an outage by a probe. That has its own timer, so it may fall into
/// any of the next pulls.
fn requests_of_recovery(pull: &ComparedPull<'_>) -> usize {
    let Some(failed) = pull
        .log
        .iter()
        .rposition(|it| is_of_node(it) && it.is_outage())
    else {
        return 0;
    };
    let Some(ping) = (failed..pull.log.len())
        .skip(1)
        .find(|at| is_ping(&pull.log[*at]))
    else {
        return 0;
    };
    let anonymous = (ping..pull.log.len())
        .filter(|at| is_of_node(&pull.log[*at]) && pull.log[*at].requester.is_anonymous());
    anonymous
        .take(PROBE_REQUESTS)
        .filter(|at| *at >= pull.start)
        .count()
}

/// A 403 may be a firewall's, so each one allows its node a ping. Harbor's empty challenge for an
/// unknown project may be a lost database, and a public registry may be refusing everyone. Those
/// allow a whole probe: at a public registry each 403, and each 401 for a token or a password if a
/// node has got content of the repository.
fn requests_after_refusals(pull: &ComparedPull<'_>) -> usize {
    let is_known = pull.state.repositories.contains_key(pull.repository);
    let is_held = pull.log.iter().any(|entry| {
        is_of_node(entry) && entry.repository == pull.repository && entry.digest.is_some()
    });
    let allowed_after = |entry: &RegistryLogEntry| {
        let is_anonymous = entry.requester.is_anonymous();
        match entry.status? {
            401 if !is_known && is_anonymous => Some(PROBE_REQUESTS),
            401 if pull.public_registry && is_held && !entry.is_challenge() => Some(PROBE_REQUESTS),
            403 if pull.public_registry => Some(PROBE_REQUESTS),
            403 if is_known && is_anonymous => Some(1),
            _ => None,
        }
    };
    let of_nodes = || pull.window().iter().filter(|entry| is_of_node(entry));
    let pings = of_nodes().filter(|entry| is_ping(entry)).count();
    of_nodes().filter_map(allowed_after).take(pings).sum()
}

/// The nodes that probe the registry, because it has refused them a repository that was public.
fn probing_nodes(pull: &ComparedPull<'_>) -> usize {
    let is_refused = |node: &str| {
        pull.window().iter().any(|entry| {
            entry.sender == node
                && entry.repository == pull.repository
                && entry.requester.is_anonymous()
                && matches!(entry.status, Some(401 | 403))
        })
    };
    let pings = pull.window().iter().filter(|entry| is_ping(entry));
    let nodes = BTreeSet::from_iter(pings.map(|entry| &entry.sender));
    nodes.into_iter().filter(|node| is_refused(node)).count()
}

/// The requests of a refused pull that the rule about answers needs.
fn unavoidable_requests(pull: &ComparedPull<'_>, was_public: bool) -> Vec<(RuleException, usize)> {
    let Some(last) = pull
        .steps
        .last()
        .filter(|last| last.step.digest().is_none())
    else {
        return Vec::new();
    };
    // A runtime repeats a request that gets 401, and the registry decides each time.
    let repeats = last.step.reply.statuses.len().saturating_sub(2);
    // Whether other clients still get the name decides what an outage may serve.
    let is_anonymous_check =
        |entry: &&RegistryLogEntry| is_of_node(entry) && entry.requester.is_anonymous();
    let checks = pull.window().iter().filter(is_anonymous_check).count();
    // A node that cannot find out in time whether the cluster holds the name asks `/v2/` whether
    // the 404 is a gateway's.
    let has_checked_route =
        last.step.reply.answer == HostAnswer::Refusal(404) && pull.window().iter().any(is_ping);
    // A 403 may be a firewall's, and Harbor's empty challenge may be a lost database. So a node
    // probes the registry after both. A login may be refused because the registry is down, and a
    // public image is then served.
    let is_probed = last.step.reply.answer == HostAnswer::Refusal(403)
        || pull.requester() == Requester::Invalid
        || !pull.state.repositories.contains_key(pull.repository);
    let allowed = match last.step.request.wanted {
        _ if !was_public && !pull.public_registry && !is_probed => usize::from(has_checked_route),
        Wanted::Manifest(_) => ANONYMOUS_CHECKS_OF_DIGEST,
        Wanted::Tag(_) | Wanted::Blob(_) => ANONYMOUS_CHECKS,
    };
    vec![
        (RuleException::RepeatsAfter401, repeats),
        (
            RuleException::AnonymousChecks,
            checks.min(allowed + requests_after_refusals(pull)),
        ),
    ]
}

fn check_cost(pull: &ComparedPull<'_>, counted: usize, may_learn: bool) -> Vec<Violation> {
    let (Some(first), Some(last)) = (pull.steps.first(), pull.steps.last()) else {
        return Vec::new();
    };
    let (what, more) = match (first.step.digest(), last.step.digest()) {
        // A plain `GET` needs the anonymous answer before a challenge, and the refusal's reason.
        (None, _) if first.step.request.method == Method::GET => ("a refused GET of a name", 4),
        (None, _) => ("a refused or missing name", 2),
        (Some(_), None) => ("a refusal after the check of a name", 3),
        (Some(digest), Some(_)) => {
            if pull
                .state
                .is_public(pull.repository, &Wanted::Manifest(digest), digest)
            {
                ("a public image", 1)
            } else {
                ("a private image", 1)
            }
        }
    };
    let mut violations = Vec::new();
    let direct = pull.direct.len();
    let more = if may_learn {
        more + LEARNING_REQUESTS
    } else {
        more
    };
    if counted > direct + more {
        violations.push(Violation {
            kind: format!("requests: {what} costs too many"),
            detail: format!("{counted} requests count, and {direct} + {more} are allowed"),
        });
    }
    let is_refused_head =
        first.step.digest().is_none() && first.step.request.method == Method::HEAD;
    let get = pull.window().iter().find(|entry| entry.is_manifest_get());
    if let Some(get) = get
        .filter(|_| is_refused_head && first.step.request.wanted.digest().is_none() && !may_learn)
    {
        violations.push(Violation {
            kind: format!("requests: {what} costs a GET of a manifest"),
            detail: get.to_string(),
        });
    }
    violations
}
