//! The cases that run with every client: the rows of the table.

use darner_e2e::clients::runtime::PullUser;
use darner_e2e::data::image::{TestImage, TestImages};
use darner_e2e::registry::upstream::NAME;

/// A registry that asks for a password.
pub(super) const BASIC: &str = "basic.test";
/// A registry with token auth that gives anonymous tokens for some repositories. Docker daemons see
/// it as Docker Hub.
pub(super) const TOKEN: &str = "token.test";
/// A registry whose blobs are at another host.
pub(super) const ELSEWHERE: &str = "elsewhere.test";

/// The expected outcome of a pull.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Pulled,
    /// Pulled by clients that answer the mirror's challenge with credentials; refused for the rest.
    PulledFromMirror,
    Refused,
}

/// One row of the table.
pub(super) struct Case {
    pub(super) name: &'static str,
    pub(super) registry: &'static str,
    pub(super) image: fn(&TestImages) -> &TestImage,
    pub(super) by_digest: bool,
    pub(super) user: PullUser,
    pub(super) outcome: Outcome,
}

fn multi(images: &TestImages) -> &TestImage {
    &images.multi
}

fn tiny(images: &TestImages) -> &TestImage {
    &images.tiny
}

const fn public(name: &'static str, registry: &'static str, by_digest: bool) -> Case {
    Case {
        name,
        registry,
        image: multi,
        by_digest,
        user: PullUser::Anonymous,
        outcome: Outcome::Pulled,
    }
}

const fn private(
    name: &'static str,
    registry: &'static str,
    user: PullUser,
    outcome: Outcome,
) -> Case {
    Case {
        name,
        registry,
        image: tiny,
        by_digest: false,
        user,
        outcome,
    }
}

const fn by_digest(case: Case) -> Case {
    Case {
        by_digest: true,
        ..case
    }
}

/// With the mirror and the registries up.
pub(super) const ALL_UP: [Case; 11] = [
    public("public", NAME, false),
    public("public, by digest", NAME, true),
    public("public, blobs elsewhere", ELSEWHERE, false),
    public("public, by token", TOKEN, false),
    private(
        "private, anonymous",
        BASIC,
        PullUser::Anonymous,
        Outcome::Refused,
    ),
    private(
        "private, wrong password",
        BASIC,
        PullUser::Impostor,
        Outcome::Refused,
    ),
    private("private", BASIC, PullUser::Alice, Outcome::Pulled),
    private(
        "private, by token, anonymous",
        TOKEN,
        PullUser::Anonymous,
        Outcome::Refused,
    ),
    private(
        "private, by token, wrong",
        TOKEN,
        PullUser::Impostor,
        Outcome::Refused,
    ),
    private("private, by token", TOKEN, PullUser::Alice, Outcome::Pulled),
    by_digest(private(
        "private, by token, by digest",
        TOKEN,
        PullUser::Alice,
        Outcome::Pulled,
    )),
];
/// With the registries down, the mirror serves public content. It asks for a password itself, and
/// serves private content by digest to clients whose password the registry accepted earlier.
pub(super) const UPSTREAM_DOWN: [Case; 6] = [
    public("upstream down: public", NAME, false),
    public("upstream down: public, by digest", NAME, true),
    public("upstream down: public, by token", TOKEN, false),
    private(
        "upstream down: private, anonymous",
        BASIC,
        PullUser::Anonymous,
        Outcome::Refused,
    ),
    private(
        "upstream down: private, wrong password",
        BASIC,
        PullUser::Impostor,
        Outcome::Refused,
    ),
    by_digest(private(
        "upstream down: private, by digest",
        BASIC,
        PullUser::Alice,
        Outcome::PulledFromMirror,
    )),
];
/// With the mirror stopped for some seconds.
pub(super) const HANGING: Case = public("mirror hangs for a while", TOKEN, false);
/// With the mirror down, clients behave as if none were configured.
pub(super) const MIRROR_DOWN: [Case; 4] = [
    public("mirror down: public", TOKEN, false),
    public("mirror down: public, by digest", TOKEN, true),
    private(
        "mirror down: private, by token",
        TOKEN,
        PullUser::Alice,
        Outcome::Pulled,
    ),
    private(
        "mirror down: private, wrong",
        TOKEN,
        PullUser::Impostor,
        Outcome::Refused,
    ),
];
