//! Draws a registry and a history from a seed.

use std::fmt;
use std::sync::Arc;

use darner_e2e::data::random::SeededRandom;
use darner_e2e::registry::comparison::image::{SimulatedImage, layer};
use darner_e2e::registry::comparison::registry::ACCOUNTS;
use darner_e2e::registry::comparison::runtime::RuntimeStyle;
use darner_e2e::registry::comparison::state::{
    AuthScheme, HeadVerdict, RegistryOutage, RegistryState, UsedQuota, Wanted, owner,
};

/// No event changes it, so that the registry always has public content.
pub(super) const STABLE: &str = "library/base";
const PUBLIC: &str = "public/app";
const VIRTUAL: &str = "all/app";
const TEAM: &str = "team/app";
const OTHER_TEAM: &str = "other/app";
/// In a project that does not exist.
const UNKNOWN: &str = "unknown/app";
/// This seed and all later ones draw a Harbor.
pub(super) const FIRST_HARBOR_SEED: u64 = 1_000_000;
/// A node restarts between two parts of a history.
pub(super) const PARTS: usize = 3;
/// Large enough to be shared if it is private.
const LAYER_SIZE: usize = 40 << 10;

/// A fault needs several events that meet, which even chances seldom bring together. So each
/// history prefers one subject.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HistorySubject {
    Views,
    Tenants,
    Deletions,
    Blocks,
    AnonymousQuota,
    OwnerQuota,
    Outages,
    Anything,
}

/// Their number has no common factor with the number of shapes, so that seeds in a row meet all
/// pairs.
const SUBJECTS: [HistorySubject; 8] = [
    HistorySubject::Views,
    HistorySubject::Tenants,
    HistorySubject::Deletions,
    HistorySubject::Blocks,
    HistorySubject::AnonymousQuota,
    HistorySubject::OwnerQuota,
    HistorySubject::Outages,
    HistorySubject::Anything,
];

#[derive(Debug)]
pub(super) struct DrawnPull {
    pub(super) mirror: usize,
    pub(super) account: Option<&'static str>,
    pub(super) style: RuntimeStyle,
    pub(super) repository: &'static str,
    pub(super) name: Wanted,
    /// Requested in place of the image's content, with the credential that resolving the name has
    /// earned.
    pub(super) instead: Option<Wanted>,
}

#[derive(Debug)]
pub(super) enum RegistryChange {
    Push {
        repository: &'static str,
        tag: &'static str,
        image: Arc<SimulatedImage>,
        to_private_member: bool,
    },
    DeleteImage(&'static str, Arc<SimulatedImage>),
    DeleteTag(&'static str, &'static str),
    Block(Arc<SimulatedImage>, u16),
    EndBlocks,
    Revoke(&'static str),
    SetReader(&'static str, &'static str, bool),
    SetPublic(&'static str, bool),
    Quota(UsedQuota),
    Outage(RegistryOutage),
    /// Ends the outage and renews the quota.
    Recover,
}

#[derive(Debug)]
pub(super) enum HistoryEvent {
    Pull(DrawnPull),
    Change(RegistryChange),
}

impl RegistryChange {
    pub(super) fn apply(&self, state: &mut RegistryState) {
        match self {
            Self::Push {
                repository,
                tag,
                image,
                to_private_member,
            } => {
                let repository = state.repository(repository);
                if *to_private_member {
                    repository.private_member.push(tag, image)
                } else {
                    repository.main.push(tag, image)
                }
            }
            Self::DeleteImage(repository, image) => state.repository(repository).delete(image),
            Self::DeleteTag(repository, tag) => state.repository(repository).delete_tag(tag),
            Self::Block(image, status) => drop(state.blocks.insert(image.digest, *status)),
            Self::EndBlocks => state.blocks.clear(),
            Self::Revoke(account) => drop(state.revoked.insert(account)),
            Self::SetReader(repository, account, is_reader) => {
                let readers = &mut state.repository(repository).readers;
                readers.remove(account);
                readers.extend(is_reader.then_some(*account));
            }
            Self::SetPublic(repository, is_public) => {
                state.repository(repository).is_public = *is_public;
            }
            Self::Quota(quota) => state.quota = Some(quota.clone()),
            Self::Outage(outage) => state.outage = Some(*outage),
            Self::Recover => (state.quota, state.outage) = (None, None),
        }
    }
}

impl fmt::Display for RegistryChange {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Push {
                repository,
                tag,
                image,
                to_private_member,
            } => {
                write!(out, "push {} as {repository}:{tag}", image.label)?;
                if *to_private_member {
                    write!(out, " to the private member")
                } else {
                    Ok(())
                }
            }
            Self::DeleteImage(name, image) => write!(out, "delete {} from {name}", image.label),
            Self::DeleteTag(repository, tag) => write!(out, "delete the tag {repository}:{tag}"),
            Self::Block(image, status) => write!(out, "block {} with {status}", image.label),
            Self::EndBlocks => write!(out, "end all blocks"),
            Self::Revoke(account) => write!(out, "revoke the credentials of {account}"),
            Self::SetReader(name, account, true) => write!(out, "{account} may read {name}"),
            Self::SetReader(name, account, false) => write!(out, "{account} may not read {name}"),
            Self::SetPublic(repository, true) => write!(out, "{repository} turns public"),
            Self::SetPublic(repository, false) => write!(out, "{repository} turns private"),
            Self::Quota(quota) => write!(out, "a quota is used up: {quota:?}"),
            Self::Outage(outage) => write!(out, "an outage begins: {outage:?}"),
            Self::Recover => write!(out, "outage and quota end"),
        }
    }
}

impl fmt::Display for DrawnPull {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let account = self.account.unwrap_or("an anonymous client");
        let (style, mirror) = (self.style, self.mirror + 1);
        write!(out, "{account} ({style:?}) at mirror-{mirror} ")?;
        let (repository, name) = (self.repository, &self.name);
        match &self.instead {
            Some(wanted) => write!(out, "resolves {repository}/{name} and gets {wanted}"),
            None => write!(out, "pulls {repository}/{name}"),
        }
    }
}

#[derive(Debug)]
pub(super) struct DrawnHistory {
    pub(super) seed: u64,
    /// Before the first event.
    pub(super) state: RegistryState,
    pub(super) public_registry: bool,
    /// [`PARTS`] lists. The first begins with a push to each repository.
    pub(super) parts: Vec<Vec<HistoryEvent>>,
    pub(super) images: Vec<Arc<SimulatedImage>>,
}

impl DrawnHistory {
    pub(super) fn draw(seed: u64, mirrors: usize) -> Self {
        let mut random = SeededRandom::new("comparison", seed);
        let is_harbor = seed >= FIRST_HARBOR_SEED;
        let subject = match SUBJECTS[seed as usize % SUBJECTS.len()] {
            // Harbor has no virtual repositories.
            HistorySubject::Views if is_harbor => HistorySubject::Anything,
            subject => subject,
        };
        let (state, public_registry) = draw_registry(&mut random, subject, is_harbor);
        let mut repositories = vec![PUBLIC, TEAM, TEAM, OTHER_TEAM];
        if state.repositories.contains_key(VIRTUAL) {
            repositories.extend([VIRTUAL, PUBLIC]);
        }
        let mut drawing = HistoryDrawing {
            seed,
            subject,
            focus: match subject {
                HistorySubject::Views => VIRTUAL,
                HistorySubject::Tenants | HistorySubject::Deletions => TEAM,
                HistorySubject::AnonymousQuota | HistorySubject::OwnerQuota => PUBLIC,
                _ => random.pick(&repositories),
            },
            repositories,
            random,
            mirrors,
            scheme: state.scheme,
            pushed: Vec::new(),
            is_failing: false,
        };
        let mut parts = vec![drawing.first_pushes()];
        parts.resize_with(PARTS, Vec::new);
        for (part, events) in parts.iter_mut().zip([12, 6, 6]) {
            let sequence_at = drawing.random.below(events);
            for number in 0..events {
                if number == sequence_at {
                    part.extend(drawing.sequence());
                    if is_harbor {
                        part.push(drawing.pull_from_unknown_project());
                    }
                }
                part.push(drawing.event());
            }
        }
        parts[PARTS - 1].extend(drawing.failure_that_ends());
        Self {
            seed,
            state,
            public_registry,
            parts,
            images: drawing.pushed.into_iter().map(|(_, image)| image).collect(),
        }
    }

    pub(super) fn describe_registry(&self) -> String {
        let state = &self.state;
        let repositories = state.repositories.iter().map(|(name, repository)| {
            let kind = if !repository.is_public {
                "private"
            } else if name == VIRTUAL {
                "virtual"
            } else {
                "public"
            };
            format!("\n  {name}: {kind}, readers {:?}", repository.readers)
        });
        format!(
            "{:?}, public repositories challenge too: {}, status without access: {}, HEAD: {:?}, public_registry = {}{}",
            state.scheme,
            state.challenges_all,
            state.denial,
            state.head,
            self.public_registry,
            repositories.collect::<String>(),
        )
    }

    /// Replaces each digest in `text` with its name.
    pub(super) fn with_labels(&self, mut text: String) -> String {
        for image in &self.images {
            for digest in image.contents.keys() {
                let name = image.name_of(*digest).unwrap_or_default();
                text = text.replace(&digest.to_string(), &format!("<{name}>"));
            }
        }
        text
    }
}

/// Also returns whether the nodes have `public_registry`.
fn draw_registry(
    random: &mut SeededRandom,
    subject: HistorySubject,
    is_harbor: bool,
) -> (RegistryState, bool) {
    use AuthScheme::{Passwords, Tokens};
    let scheme = match subject {
        _ if is_harbor => AuthScheme::Harbor,
        HistorySubject::Views | HistorySubject::AnonymousQuota => Tokens,
        HistorySubject::Tenants => random.pick(&[Tokens, Passwords]),
        HistorySubject::Deletions => random.pick(&[Tokens, Passwords, Passwords, Passwords]),
        _ => random.pick(&[
            AuthScheme::None,
            Tokens,
            Tokens,
            Tokens,
            Tokens,
            Passwords,
            Passwords,
        ]),
    };
    let mut state = RegistryState {
        scheme,
        challenges_all: random.percent(if scheme == Tokens { 85 } else { 40 }),
        denial: random.pick(&[401, 401, 403, 404]),
        head: random.pick(&[
            HeadVerdict::AsGet,
            HeadVerdict::AsGet,
            HeadVerdict::FindsAnyBlob,
            HeadVerdict::FindsAnyBlob,
            HeadVerdict::AcceptsAnyAccount,
            HeadVerdict::MissesBlobs,
            HeadVerdict::IgnoresBlocks,
        ]),
        ..RegistryState::default()
    };
    if subject == HistorySubject::Tenants {
        state.head = random.pick(&[
            HeadVerdict::FindsAnyBlob,
            HeadVerdict::FindsAnyBlob,
            HeadVerdict::AcceptsAnyAccount,
        ]);
    }
    if is_harbor {
        state = RegistryState {
            scheme,
            head: random.pick(&[
                HeadVerdict::AsGet,
                HeadVerdict::AsGet,
                HeadVerdict::MissesBlobs,
            ]),
            ..RegistryState::default()
        };
    }
    // The operator must not set it for a registry that has a virtual repository, or nothing for
    // anonymous clients.
    let public_registry = subject != HistorySubject::Views
        && !(scheme == Passwords && state.challenges_all)
        && random.percent(25);
    for name in [STABLE, PUBLIC, TEAM, OTHER_TEAM] {
        state.repository(name).is_public =
            scheme == AuthScheme::None || [STABLE, PUBLIC].contains(&name);
    }
    state.repository(PUBLIC).readers.insert("alice");
    state.repository(TEAM).readers.extend(["alice", "carol"]);
    state.repository(OTHER_TEAM).readers.insert("bob");
    if scheme != AuthScheme::None && !public_registry && !is_harbor {
        state.repository(VIRTUAL).is_public = true;
        state.repository(VIRTUAL).readers.extend(["alice", "carol"]);
    }
    (state, public_registry)
}

/// Most events concern one repository, one tag and one mirror.
struct HistoryDrawing {
    seed: u64,
    random: SeededRandom,
    mirrors: usize,
    scheme: AuthScheme,
    repositories: Vec<&'static str>,
    subject: HistorySubject,
    focus: &'static str,
    pushed: Vec<(&'static str, Arc<SimulatedImage>)>,
    is_failing: bool,
}

impl HistoryDrawing {
    fn first_pushes(&mut self) -> Vec<HistoryEvent> {
        let mut pushes: Vec<_> = [STABLE, PUBLIC, TEAM, OTHER_TEAM]
            .map(|repository| self.push(repository, "v1", false))
            .into();
        if self.repositories.contains(&VIRTUAL) {
            // Anonymous clients see another image, nothing, or the same until a later push.
            for to_private_member in self.random.pick(&[&[false, true][..], &[true], &[false]]) {
                pushes.push(self.push(VIRTUAL, "v1", *to_private_member));
            }
        }
        pushes.into_iter().map(HistoryEvent::Change).collect()
    }

    fn push(
        &mut self,
        repository: &'static str,
        tag: &'static str,
        to_private_member: bool,
    ) -> RegistryChange {
        let number = self.pushed.len() as u64;
        // A rollback, or a promotion from another repository.
        let image = if number > 5 && self.random.percent(15) {
            self.random.pick(&self.pushed).1
        } else {
            let own = |number: u64| layer(self.seed << 16 | number, LAYER_SIZE);
            let mut layers = vec![own(number + 1)];
            if self.random.percent(40) {
                layers.insert(0, own(0));
            }
            SimulatedImage::new(&format!("image-{}.{number}", self.seed), &layers)
        };
        self.pushed.push((repository, image.clone()));
        RegistryChange::Push {
            repository,
            tag,
            image,
            to_private_member,
        }
    }

    fn repository(&mut self, focus_percent: usize) -> &'static str {
        if self.random.percent(focus_percent) {
            self.focus
        } else {
            self.random.pick(&self.repositories)
        }
    }

    fn tag(&mut self) -> &'static str {
        if self.random.percent(88) { "v1" } else { "v2" }
    }

    /// An image that was pushed to the repository, and may be deleted.
    fn image_of(&mut self, repository: &str) -> Arc<SimulatedImage> {
        let mut own = self.pushed.clone();
        own.retain(|(name, _)| *name == repository);
        self.random.pick(&own).1
    }

    /// Events of the subject at one mirror: a client pulls a new image, the registry changes, and a
    /// client comes back.
    fn sequence(&mut self) -> Vec<HistoryEvent> {
        use HistoryEvent::{Change, Pull};
        let DrawnPull {
            mirror,
            account,
            style,
            ..
        } = self.pull();
        let pull = |account, repository| DrawnPull {
            mirror,
            account,
            style,
            repository,
            name: Wanted::tag("v1"),
            instead: None,
        };
        let focus = self.focus;
        let push = self.push(focus, "v1", false);
        let image = self.pushed[self.pushed.len() - 1].1.clone();
        let reader = (style != RuntimeStyle::GetsName).then_some("alice");
        let mut events = vec![Change(push), Pull(pull(reader, focus))];
        match self.subject {
            HistorySubject::Deletions => {
                let wanted = [
                    Wanted::Manifest(image.digest),
                    Wanted::Blob(image.layers[0]),
                ];
                events.push(Change(RegistryChange::DeleteImage(focus, image)));
                events.push(Change(self.push(focus, "v1", false)));
                events.push(Pull(DrawnPull {
                    instead: Some(self.random.pick(&wanted)),
                    style: RuntimeStyle::KeepsCredential,
                    ..pull(Some("carol"), focus)
                }));
                return events;
            }
            HistorySubject::AnonymousQuota => events.extend([
                Change(RegistryChange::Quota(UsedQuota::AnonymousPulls)),
                Change(self.push(focus, "v1", false)),
            ]),
            HistorySubject::OwnerQuota => events.extend([
                Change(RegistryChange::Quota(UsedQuota::Owner(owner(STABLE)))),
                Change(self.push(focus, "v1", false)),
                Pull(pull(account, STABLE)),
            ]),
            HistorySubject::Blocks => {
                let status = self.random.pick(&[403, 412, 412, 451]);
                events.push(Change(RegistryChange::Block(image, status)));
            }
            HistorySubject::Outages => events.push(Change(self.outage())),
            _ => events.push(Change(self.change())),
        }
        self.is_failing |= matches!(
            self.subject,
            HistorySubject::AnonymousQuota | HistorySubject::OwnerQuota | HistorySubject::Outages
        );
        events.push(Pull(pull(account, focus)));
        events
    }

    /// The registry or a part of it fails. A tag moves meanwhile, and again just after the failure
    /// has ended.
    fn failure_that_ends(&mut self) -> Vec<HistoryEvent> {
        use HistoryEvent::{Change, Pull};
        let (
            DrawnPull {
                mirror,
                account,
                style,
                ..
            },
            focus,
        ) = (self.pull(), self.focus);
        let pull = |repository| {
            Pull(DrawnPull {
                mirror,
                account,
                style,
                repository,
                name: Wanted::tag("v1"),
                instead: None,
            })
        };
        let failure = self.random.pick(&[
            RegistryOutage::Repository(STABLE),
            RegistryOutage::Repository(focus),
            RegistryOutage::Account(account.unwrap_or("alice")),
            RegistryOutage::Storage,
            RegistryOutage::Status(503),
            RegistryOutage::Disconnects,
        ]);
        vec![
            Change(RegistryChange::Recover),
            pull(focus),
            Change(RegistryChange::Outage(failure)),
            pull(STABLE),
            Change(self.push(focus, "v1", focus == VIRTUAL)),
            pull(focus),
            Change(RegistryChange::Recover),
            Change(self.push(focus, "v1", false)),
            pull(focus),
        ]
    }

    fn event(&mut self) -> HistoryEvent {
        if self.is_failing && self.random.percent(15) {
            self.is_failing = false;
            return HistoryEvent::Change(RegistryChange::Recover);
        }
        if self.random.percent(66) {
            HistoryEvent::Pull(self.pull())
        } else {
            HistoryEvent::Change(self.change())
        }
    }

    fn pull(&mut self) -> DrawnPull {
        use RuntimeStyle::{Containerd, GetsName, KeepsCredential};
        let mut pull = DrawnPull {
            mirror: if self.random.percent(40) {
                0
            } else {
                self.random.below(self.mirrors)
            },
            account: self.random.pick(&[
                None,
                Some("alice"),
                Some("alice"),
                Some("bob"),
                Some("carol"),
            ]),
            style: self.random.pick(&[Containerd, Containerd, KeepsCredential]),
            repository: self.repository(70),
            name: Wanted::tag(self.tag()),
            instead: None,
        };
        let is_preferred = self.random.percent(40);
        match self.random.below(100) {
            _ if is_preferred && self.subject == HistorySubject::OwnerQuota => {
                pull.repository = STABLE
            }
            _ if is_preferred && self.subject == HistorySubject::Deletions => {
                pull.account = Some(self.random.pick(&["alice", "carol"]));
                self.ask_instead(&mut pull);
            }
            _ if is_preferred && self.subject == HistorySubject::Tenants => {
                (pull.account, pull.repository) = (Some("bob"), OTHER_TEAM);
                self.ask_instead(&mut pull);
            }
            0..4 => pull.repository = STABLE,
            // Podman gives a mirror no credentials.
            4..12 => (pull.account, pull.style) = (None, GetsName),
            12..28 => pull.name = Wanted::Manifest(self.image_of(pull.repository).digest),
            28..42 => {
                self.ask_instead(&mut pull);
                if self.random.percent(50) {
                    (pull.account, pull.repository) = (Some("bob"), OTHER_TEAM);
                }
            }
            _ => {}
        }
        pull
    }

    /// Harbor refuses this pull as it refuses all pulls when its database is down. A node must not
    /// take it for an outage.
    fn pull_from_unknown_project(&mut self) -> HistoryEvent {
        HistoryEvent::Pull(DrawnPull {
            repository: UNKNOWN,
            name: Wanted::tag("v1"),
            instead: None,
            ..self.pull()
        })
    }

    /// Makes the client ask for a part of any image of the preferred repository.
    fn ask_instead(&mut self, pull: &mut DrawnPull) {
        let image = self.image_of(self.focus);
        let wanted = image.blobs().map(Wanted::Blob);
        let wanted: Vec<_> = wanted.chain([Wanted::Manifest(image.digest)]).collect();
        pull.instead = Some(self.random.pick(&wanted));
        pull.style = RuntimeStyle::KeepsCredential;
    }

    /// A change that belongs to the subject, or a push, which shows whether an answer is old.
    fn preferred_change(&mut self) -> Option<RegistryChange> {
        let focus = self.focus;
        if self.random.percent(50) {
            let to_private_member = focus == VIRTUAL && self.random.percent(50);
            return Some(self.push(focus, "v1", to_private_member));
        }
        Some(match self.subject {
            HistorySubject::Deletions => RegistryChange::DeleteImage(focus, self.image_of(focus)),
            HistorySubject::Blocks => self.block(focus),
            HistorySubject::AnonymousQuota => RegistryChange::Quota(UsedQuota::AnonymousPulls),
            HistorySubject::OwnerQuota => RegistryChange::Quota(UsedQuota::Owner(owner(STABLE))),
            HistorySubject::Outages => self.outage(),
            HistorySubject::Views | HistorySubject::Tenants | HistorySubject::Anything => {
                return None;
            }
        })
    }

    fn block(&mut self, repository: &str) -> RegistryChange {
        RegistryChange::Block(
            self.image_of(repository),
            self.random.pick(&[403, 412, 412, 451]),
        )
    }

    fn outage(&mut self) -> RegistryChange {
        RegistryChange::Outage(self.random.pick(&[
            RegistryOutage::Status(500),
            RegistryOutage::Status(503),
            RegistryOutage::Disconnects,
            RegistryOutage::TokenService,
        ]))
    }

    fn change(&mut self) -> RegistryChange {
        let preferred = self.random.percent(60).then(|| self.preferred_change());
        let change = preferred.flatten().unwrap_or_else(|| self.any_change());
        self.is_failing |= matches!(change, RegistryChange::Quota(_) | RegistryChange::Outage(_));
        change
    }

    fn any_change(&mut self) -> RegistryChange {
        let repository = self.repository(85);
        let account = self.random.pick(&ACCOUNTS);
        let has_accounts = self.scheme != AuthScheme::None;
        match self.random.below(100) {
            0..10 => RegistryChange::DeleteImage(repository, self.image_of(repository)),
            10..13 => RegistryChange::DeleteTag(repository, self.tag()),
            13..22 => self.block(repository),
            22..25 => RegistryChange::EndBlocks,
            25..29 if has_accounts => RegistryChange::Revoke(account),
            29..35 if has_accounts => {
                RegistryChange::SetReader(repository, account, self.random.percent(35))
            }
            35..40 if has_accounts && repository != VIRTUAL => {
                RegistryChange::SetPublic(repository, self.random.percent(35))
            }
            40..57 => {
                let limited = owner(self.repository(0));
                RegistryChange::Quota(self.random.pick(&[
                    UsedQuota::AnonymousPulls,
                    UsedQuota::AnonymousPulls,
                    UsedQuota::AnonymousRequests,
                    UsedQuota::Account(account),
                    UsedQuota::Owner(limited),
                    UsedQuota::Owner(limited),
                ]))
            }
            57..66 => self.outage(),
            _ => {
                let to_private_member = repository == VIRTUAL && self.random.percent(50);
                let tag = self.tag();
                self.push(repository, tag, to_private_member)
            }
        }
    }
}
