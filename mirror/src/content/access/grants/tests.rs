//! Compares the decisions with a separately written model, in simulations of tenants with changing
//! rights and a registry with outages.
//!
//! [`Grants`] stores current grants; the model stores the whole history and searches it.

use super::*;

const MINUTE: Duration = Duration::from_secs(60);
const TENANTS: usize = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Content,
    StaleContent,
    /// Upstream's response to this client.
    Upstreams,
    Aside,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Registry {
    Up,
    /// Available, but without the requested content.
    Empty,
    Down,
    Limiting,
}

/// The observed behaviour of clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Client {
    /// Sends a token.
    Containerd,
    /// Sends a password, from this machine.
    Podman,
    /// Sends a password from another machine.
    Distant,
    /// Sends no credentials to mirrors.
    Docker,
}

/// The tenant and the version of its credential. A new version replaces the earlier ones.
type Credential = (usize, u32);

#[derive(Debug, Clone, Copy)]
struct Request {
    client: Client,
    /// The number of its tenant.
    repository: usize,
    credential: Option<Credential>,
    target: AccessTarget,
}

struct World {
    registry: Registry,
    /// Whether the mirror knows that it was unavailable a moment ago.
    down_lately: bool,
    edition: [u32; TENANTS],
    /// Each tenant's access to its own repository.
    allowed: [bool; TENANTS],
}

impl World {
    fn new() -> Self {
        Self {
            registry: Registry::Up,
            down_lately: false,
            edition: [0; TENANTS],
            allowed: [true; TENANTS],
        }
    }

    fn admits(&self, repository: usize, (tenant, edition): Credential) -> bool {
        tenant == repository && edition == self.edition[tenant] && self.allowed[tenant]
    }

    fn proof(&self, request: &Request) -> UpstreamVerdict {
        let credential = request
            .credential
            .expect("only clients with a credential are checked");
        match self.registry {
            Registry::Down | Registry::Limiting => UpstreamVerdict::Unreachable,
            Registry::Empty => UpstreamVerdict::Absent,
            Registry::Up if self.admits(request.repository, credential) => {
                UpstreamVerdict::Granted {
                    life: GRANT_LIFETIME,
                }
            }
            Registry::Up => UpstreamVerdict::Refused,
        }
    }
}

fn key(request: &Request, (tenant, edition): Credential) -> GrantKey {
    let mut key = [0; 32];
    key[0] = request.repository as u8;
    key[1] = tenant as u8;
    key[2..6].copy_from_slice(&edition.to_be_bytes());
    GrantKey(key)
}

/// Uses [`Grants`] in the same way as the front end.
fn decide(grants: &mut Grants, world: &World, now: Duration, request: &Request) -> Outcome {
    let caller = match (request.client, request.credential) {
        (Client::Docker, _) | (_, None) => GrantCaller::Anonymous,
        (Client::Distant, Some(_)) => GrantCaller::Exposed,
        (_, Some(credential)) => GrantCaller::Authenticated(key(request, credential)),
    };
    let ask = AccessAttempt {
        caller,
        target: request.target,
    };
    let first = match world.down_lately {
        true => grants.without_upstream(now, &ask),
        false => grants.begin(now, &ask),
    };
    let step = match first {
        AccessStep::Prove => grants.proved(now, &ask, world.proof(request)),
        step => step,
    };
    match step {
        AccessStep::Serve { stale: false } => Outcome::Content,
        AccessStep::Serve { stale: true } => Outcome::StaleContent,
        AccessStep::Relay => Outcome::Upstreams,
        AccessStep::FallBackToRegistry => Outcome::Aside,
        AccessStep::Prove => panic!("asked twice"),
    }
}

/// All answers of upstream: time, credential, repository and result.
#[derive(Default)]
struct Model {
    said: Vec<(Duration, usize, Credential, bool)>,
}

impl Model {
    fn decide(&mut self, world: &World, now: Duration, request: &Request) -> Outcome {
        let Some(credential) = request.credential else {
            return Outcome::Upstreams;
        };
        match request.client {
            Client::Docker => return Outcome::Upstreams,
            Client::Distant => return Outcome::Aside,
            Client::Containerd | Client::Podman => {}
        }
        let repository = request.repository;
        let last_yes = self.last_yes(repository, credential);
        let within = |limit: Duration| last_yes.is_some_and(|when| now - when < limit);
        if request.target == AccessTarget::Linked && within(5 * MINUTE) {
            return Outcome::Content;
        }
        let known = [AccessTarget::Linked, AccessTarget::Tag { known: true }];
        let known = known.contains(&request.target);
        let is_up = matches!(world.registry, Registry::Up | Registry::Empty);
        if known && within(60 * MINUTE) && (world.down_lately || !is_up) {
            return Outcome::StaleContent;
        }
        if !is_up {
            return Outcome::Aside;
        }
        let is_empty = world.registry == Registry::Empty;
        if is_empty && !known {
            return Outcome::Upstreams;
        }
        let yes = !is_empty && world.admits(repository, credential);
        self.said.push((now, repository, credential, yes));
        if yes {
            Outcome::Content
        } else {
            Outcome::Upstreams
        }
    }
}

impl Model {
    /// The last time at which upstream accepted this credential, unless it has refused it since.
    fn last_yes(&self, repository: usize, credential: Credential) -> Option<Duration> {
        let about = |said: &&(Duration, usize, Credential, bool)| {
            said.1 == repository && said.2 == credential
        };
        match self.said.iter().rev().find(about) {
            Some((when, _, _, true)) => Some(*when),
            _ => None,
        }
    }

    fn left(&self, now: Duration, request: &Request) -> Duration {
        let credential = request
            .credential
            .expect("only clients with a credential have a grant");
        let yes = self.last_yes(request.repository, credential);
        yes.map_or(Duration::ZERO, |when| {
            (when + 5 * MINUTE).saturating_sub(now)
        })
    }
}

const CLIENTS: [Client; 4] = [
    Client::Containerd,
    Client::Podman,
    Client::Distant,
    Client::Docker,
];
const TARGETS: [AccessTarget; 4] = [
    AccessTarget::Linked,
    AccessTarget::Unlinked,
    AccessTarget::Tag { known: true },
    AccessTarget::Tag { known: false },
];
const REGISTRIES: [Registry; 4] = [
    Registry::Up,
    Registry::Empty,
    Registry::Down,
    Registry::Limiting,
];

/// The history of a credential.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Story {
    None,
    Right,
    RightAndUsed(Duration),
    OtherTenants,
    Replaced,
    /// Used, then revoked.
    Revoked(Duration),
}

/// Applies a history to [`Grants`] and the model. Returns the credential for the next request, and
/// the time.
fn play(
    story: Story,
    repository: usize,
    grants: &mut Grants,
    model: &mut Model,
    world: &mut World,
) -> (Option<Credential>, Duration) {
    let own = (repository, 0);
    let mut use_it = |world: &World| {
        let request = Request {
            client: Client::Containerd,
            repository,
            credential: Some(own),
            target: AccessTarget::Unlinked,
        };
        let outcomes = (
            decide(grants, world, MINUTE, &request),
            model.decide(world, MINUTE, &request),
        );
        assert_eq!(outcomes, (Outcome::Content, Outcome::Content));
    };
    match story {
        Story::None => (None, MINUTE),
        Story::Right => (Some(own), MINUTE),
        Story::OtherTenants => (Some((1 - repository, 0)), MINUTE),
        Story::Replaced => {
            world.edition[repository] = 1;
            (Some(own), MINUTE)
        }
        Story::RightAndUsed(ago) => {
            use_it(world);
            (Some(own), MINUTE + ago)
        }
        Story::Revoked(ago) => {
            use_it(world);
            world.allowed[repository] = false;
            (Some(own), MINUTE + ago)
        }
    }
}

#[test]
fn every_combination_matches_the_model() {
    let ages = [1, 299, 300, 301, 3599, 3600, 4000].map(Duration::from_secs);
    let mut stories = vec![
        Story::None,
        Story::Right,
        Story::OtherTenants,
        Story::Replaced,
    ];
    stories.extend(ages.map(Story::RightAndUsed));
    stories.extend(ages.map(Story::Revoked));
    let mut combinations = 0;
    for (story, client, target) in triples(&stories) {
        for (repository, registry, down_lately) in places() {
            let (mut grants, mut model) = (Grants::default(), Model::default());
            let mut world = World::new();
            let (credential, now) = play(story, repository, &mut grants, &mut model, &mut world);
            (world.registry, world.down_lately) = (registry, down_lately);
            let request = Request {
                client,
                repository,
                credential,
                target,
            };
            let expected = model.decide(&world, now, &request);
            let found = decide(&mut grants, &world, now, &request);
            let where_it_was = (registry, down_lately);
            assert_eq!(found, expected, "{story:?} {where_it_was:?} {request:?}");
            check_safety(story, &request, found);
            combinations += 1;
        }
    }
    assert_eq!(combinations, 2 * 18 * 4 * 4 * 4 * 2);
}

/// Each repository with the present and the last known state of its registry.
fn places() -> impl Iterator<Item = (usize, Registry, bool)> {
    let of_registry = |registry| [(registry, false), (registry, true)];
    let registries = REGISTRIES.into_iter().flat_map(of_registry);
    registries.flat_map(|(registry, lately)| [0, 1].map(|tenant| (tenant, registry, lately)))
}

fn triples(stories: &[Story]) -> impl Iterator<Item = (Story, Client, AccessTarget)> {
    let of_client = |story| CLIENTS.map(|client| (story, client));
    let pairs = stories.iter().copied().flat_map(of_client);
    pairs.flat_map(|(story, client)| TARGETS.map(|target| (story, client, target)))
}

/// The rules that hold regardless of the model.
fn check_safety(story: Story, request: &Request, found: Outcome) {
    let served = matches!(found, Outcome::Content | Outcome::StaleContent);
    let sends_credentials = matches!(request.client, Client::Containerd | Client::Podman);
    assert!(sends_credentials || !served, "{request:?}");
    match story {
        Story::None | Story::OtherTenants | Story::Replaced => assert!(!served, "{request:?}"),
        Story::Revoked(ago) => assert!(ago < 60 * MINUTE || !served, "{request:?}"),
        Story::Right | Story::RightAndUsed(_) => {}
    }
}

/// A generator with the same numbers in every run.
struct Random(u64);

impl Random {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % limit
    }

    fn of<T: Copy>(&mut self, list: &[T]) -> T {
        list[self.below(list.len() as u64) as usize]
    }
}

/// Sometimes changes the state of the registry.
fn turn(world: &mut World, random: &mut Random) {
    match random.below(40) {
        0..6 => world.registry = random.of(&REGISTRIES),
        6 => world.edition[random.below(2) as usize] += 1,
        7 => {
            let tenant = random.below(2) as usize;
            world.allowed[tenant] = !world.allowed[tenant];
        }
        12..15 => world.down_lately = !world.down_lately,
        8..12 => {
            world.registry = Registry::Up;
            world.allowed = [true; 2];
        }
        _ => {}
    }
}

/// Runs this many decisions in sequences of five hundred. Returns how many had each outcome.
fn run(decisions: u64, seed: u64) -> [u64; 4] {
    let mut random = Random(seed);
    let mut counts = [0; 4];
    for _ in 0..decisions / 500 {
        let (mut grants, mut model, mut world) =
            (Grants::default(), Model::default(), World::new());
        let mut now = Duration::ZERO;
        for _ in 0..500 {
            now += Duration::from_secs(random.of(&[0, 1, 20, 299, 300, 301, 3000, 3600]));
            turn(&mut world, &mut random);
            let tenant = random.below(2) as usize;
            let edition = world.edition[tenant].saturating_sub(random.of(&[0, 0, 0, 1]));
            let request = Request {
                client: random.of(&CLIENTS),
                repository: random.below(2) as usize,
                credential: random.of(&[None, Some((tenant, edition)), Some((tenant, edition))]),
                target: random.of(&TARGETS),
            };
            let expected = model.decide(&world, now, &request);
            let found = decide(&mut grants, &world, now, &request);
            assert_eq!(found, expected, "seed {seed}, at {now:?}: {request:?}");
            if let Some(credential) = request.credential {
                let left = grants.left(&key(&request, credential), now);
                assert_eq!(left, model.left(now, &request), "seed {seed}, at {now:?}");
            }
            counts[found as usize] += 1;
        }
    }
    counts
}

/// A hundred thousand decisions, or the number in `DARNER_ACCESS_DECISIONS`.
#[test]
#[allow(
    clippy::disallowed_methods,
    reason = "the length of a test's run is no setting of a process"
)]
fn random_histories_are_decided_as_the_model_says() {
    let configured = std::env::var("DARNER_ACCESS_DECISIONS").ok();
    let decisions = configured.map_or(100_000, |text| text.parse().expect("a number"));
    let counts = run(decisions, 0x9e37_79b9_7f4a_7c15);
    println!("content, stale content, upstream's, aside: {counts:?}");
    // Every outcome must be frequent for a meaningful comparison.
    let mut all = counts.iter();
    assert!(all.all(|count| *count > decisions / 1000), "{counts:?}");
}

#[test]
fn grants_are_bounded_and_the_oldest_are_dropped() {
    let mut grants = Grants::default();
    let key = |number: u32| {
        let mut key = [0; 32];
        key[..4].copy_from_slice(&number.to_be_bytes());
        GrantKey(key)
    };
    let now = Duration::from_secs(1);
    for number in 0..MAX_GRANTS as u32 + 10 {
        grants.give(key(number), now, GRANT_LIFETIME);
    }
    assert_eq!(grants.len(), MAX_GRANTS);
    assert!(!grants.is_live(&key(9), now) && grants.is_live(&key(10), now));
    // Repeated grants for one client take no additional space.
    for second in 0..3 * MAX_GRANTS as u64 {
        grants.give(key(7), now + Duration::from_micros(second), GRANT_LIFETIME);
    }
    assert!(grants.order.len() <= 2 * MAX_GRANTS);
    assert!(grants.is_live(&key(7), now + Duration::from_secs(1)));
    // Expired grants are removed when the next one is added.
    grants.give(key(1), now + OUTAGE_GRANT_LIFETIME + MINUTE, GRANT_LIFETIME);
    assert_eq!(grants.len(), 1);
}
