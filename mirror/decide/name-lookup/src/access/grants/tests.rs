//! Compares the grants with a separately written model: [`Grants`] stores current grants, while the
//! model keeps the whole history and searches it.

use proptest::prelude::*;

use super::*;
use crate::lifetimes::GRANT_LIFETIME;

#[derive(Debug, Clone, Copy)]
enum Response {
    /// To a `HEAD`.
    Named(u8),
    Sent(u8),
    Refused,
}

/// A response of upstream to a credential, with the credential's remaining life.
#[derive(Debug, Clone, Copy)]
struct Exchange {
    at: Duration,
    credential: u8,
    response: Response,
    life: Duration,
}

fn key(credential: u8) -> GrantKey {
    GrantKey([credential; 32])
}

fn digest(content: u8) -> Digest {
    Digest::sha256(&[content])
}

/// The last success that `counts`, since the credential was last refused.
fn last(
    history: &[Exchange],
    credential: u8,
    counts: impl Fn(Response) -> bool,
) -> Option<&Exchange> {
    let own = history
        .iter()
        .rev()
        .filter(|one| one.credential == credential);
    let mut unrefused = own.take_while(|one| !matches!(one.response, Response::Refused));
    unrefused.find(|one| counts(one.response))
}

fn compare(grants: &Grants, history: &[Exchange], now: Duration, credential: u8, content: u8) {
    let of_content = last(
        history,
        credential,
        |one| matches!(one, Response::Sent(sent) if sent == content),
    );
    let ends = of_content.map(|one| one.at + one.life.min(GRANT_LIFETIME));
    let left = ends.filter(|ends| now < *ends).map(|ends| ends - now);
    assert_eq!(grants.left(now, key(credential), digest(content)), left);
    let is_recent = |success: Option<&Exchange>| {
        success.is_some_and(|one| now < one.at + OUTAGE_GRANT_LIFETIME)
    };
    let was_resolved = is_recent(last(
        history,
        credential,
        |one| matches!(one, Response::Named(it) | Response::Sent(it) if it == content),
    ));
    let has_read = is_recent(last(history, credential, |one| {
        matches!(one, Response::Sent(_))
    }));
    for (is_head, has_public_content, expected) in [
        (true, false, was_resolved),
        (false, false, was_resolved && has_read),
        (true, true, is_recent(of_content)),
        (false, true, is_recent(of_content)),
    ] {
        let request = OutageRequest {
            digest: digest(content),
            is_head,
            has_public_content,
        };
        assert_eq!(
            grants.allows_in_outage(now, key(credential), request),
            expected,
            "{request:?}"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]

    #[test]
    fn random_histories_are_decided_as_the_model_says(
        steps in prop::collection::vec((prop_oneof![1..60u64, 1..4000u64], 0..2u8, 0..9u8, 0..600u64), 1..40),
    ) {
        let (mut grants, mut history, mut now) = (Grants::default(), Vec::new(), Duration::ZERO);
        for (pause, credential, choice, life) in steps {
            now += Duration::from_secs(pause);
            for (credential, content) in (0..2).flat_map(|credential| (0..4).map(move |content| (credential, content))) {
                compare(&grants, &history, now, credential, content);
            }
            let life = Duration::from_secs(life);
            let response = match choice {
                4..8 => Response::Named(choice - 4),
                8 => Response::Refused,
                content => Response::Sent(content),
            };
            match response {
                Response::Named(content) => grants.give(now, key(credential), (digest(content), false), life),
                Response::Sent(content) => grants.give(now, key(credential), (digest(content), true), life),
                Response::Refused => grants.revoke(key(credential)),
            }
            history.push(Exchange { at: now, credential, response, life });
        }
    }
}

#[test]
fn grants_are_bounded_and_the_oldest_are_dropped() {
    let numbered = |number: usize| {
        let mut key = [0; 32];
        key[..8].copy_from_slice(&(number as u64).to_be_bytes());
        GrantKey(key)
    };
    let mut grants = Grants::default();
    // A `HEAD` gives two grants.
    for number in 0..MAX_GRANTS / 2 + 10 {
        grants.give(
            Duration::ZERO,
            numbered(number),
            (digest(0), false),
            GRANT_LIFETIME,
        );
    }
    assert_eq!(grants.live.len(), MAX_GRANTS);
    assert!(!grants.holds(numbered(9)) && grants.holds(numbered(10)));
    // Renewals of one grant take no more room either.
    for millisecond in 1..=2 * MAX_GRANTS as u64 {
        grants.give(
            Duration::from_millis(millisecond),
            numbered(0),
            (digest(0), false),
            GRANT_LIFETIME,
        );
    }
    assert!(grants.order.len() <= 2 * MAX_GRANTS);
    grants.give(
        2 * OUTAGE_GRANT_LIFETIME,
        numbered(1),
        (digest(0), false),
        GRANT_LIFETIME,
    );
    assert_eq!((grants.live.len(), grants.order.len()), (2, 2));
}

#[test]
fn what_a_resolved_manifest_lists_is_covered_for_the_rest_of_its_hour() {
    let (mut grants, half) = (Grants::default(), OUTAGE_GRANT_LIFETIME / 2);
    grants.give(Duration::ZERO, key(0), (digest(0), true), GRANT_LIFETIME);
    grants.extend(half, key(0), digest(0), [digest(1)].into_iter());
    grants.extend(half, key(0), digest(2), [digest(3)].into_iter());
    let allows = |now, content| {
        let request = OutageRequest {
            digest: digest(content),
            is_head: true,
            has_public_content: false,
        };
        grants.allows_in_outage(now, key(0), request)
    };
    assert!(allows(half, 1) && !allows(half, 3) && !allows(2 * half, 1));
}
