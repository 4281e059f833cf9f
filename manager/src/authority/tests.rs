//! The certificate authority over both kinds of database: join tokens and certificates.

use darner_service_identity::{Peer, request};
use rcgen::{CertificateParams, DnType, KeyPair, SanType};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::*;
use crate::database::testing::TestDatabase;
use crate::testing::authority::*;

mod pods;

#[tokio::test]
async fn a_token_is_limited_to_its_role_and_uses() {
    for test_db in TestDatabase::each() {
        let authority = opened(&test_db).await;
        let once = authority
            .create_token_until(Role::Mirror, Some(1), in_an_hour(), "test")
            .await
            .unwrap();
        let (_, first) = request().unwrap();
        join_with(&authority, &once, "a", &first).await.unwrap();
        // After a lost response, a retry with the same key is no second use; another key or id is.
        join_with(&authority, &once, "a", &first).await.unwrap();
        for (name, key) in [("a", None), ("b", Some(&first))] {
            let refused = match key {
                Some(key) => join_with(&authority, &once, name, key).await,
                None => join(&authority, &once, name).await,
            };
            assert_eq!(refused.unwrap_err(), AuthorityRefusal::UsedUp, "{name}");
        }
        let twice = authority
            .create_token_until(Role::Seed, Some(2), in_an_hour(), "test")
            .await
            .unwrap();
        join(&authority, &twice, "a").await.unwrap();
        join(&authority, &twice, "b").await.unwrap();
        let refused = join(&authority, &twice, "c").await;
        assert_eq!(refused.unwrap_err(), AuthorityRefusal::UsedUp);
        let (_, key) = request().unwrap();
        let other_role = authority
            .join(&twice, &id("a"), Role::Scheduler, &key)
            .await;
        assert!(matches!(
            other_role,
            Err(ClusterAuthorityError::Refused(AuthorityRefusal::Role(_)))
        ));
        // The role in a token's text cannot be changed.
        let forged = once.reveal().replace(".mirror.", ".scheduler.");
        let forged: JoinToken = forged.parse().unwrap();
        let refused = join(&authority, &forged, "a").await;
        assert!(
            matches!(refused, Err(AuthorityRefusal::Role(_))),
            "{refused:?}"
        );
        // The right number with a wrong secret.
        let guess = JoinToken::generate(Role::Mirror).unwrap().reveal();
        let secret = guess.rsplit('.').next().unwrap();
        let guess = format!("darner-join.mirror.{}.{secret}", once.number());
        let refused = join(&authority, &guess.parse().unwrap(), "a").await;
        assert_eq!(refused.unwrap_err(), AuthorityRefusal::UnknownToken);
        assert!(authority.remove_token(once.number(), "test").await.unwrap());
        let refused = join(&authority, &once, "a").await;
        assert_eq!(refused.unwrap_err(), AuthorityRefusal::UnknownToken);
    }
}

#[tokio::test]
async fn concurrent_joins_do_not_exceed_the_uses_of_a_token() {
    for test_db in TestDatabase::each() {
        let authority = opened(&test_db).await;
        let token = authority
            .create_token_until(Role::Mirror, Some(3), in_an_hour(), "test")
            .await
            .unwrap();
        let joins = (0..8).map(|number| {
            let (authority, token) = (authority.clone(), token.clone());
            async move { join(&authority, &token, &format!("n{number}")).await }
        });
        let joined = futures_util::future::join_all(joins).await;
        let admitted = joined.iter().filter(|joined| joined.is_ok()).count();
        assert_eq!(admitted, 3, "{joined:?}");
    }
}

#[tokio::test]
async fn a_token_expires_and_its_secret_is_stored_nowhere() {
    for test_db in TestDatabase::each() {
        let authority = opened(&test_db).await;
        let expired = authority
            .create_token_until(Role::Mirror, None, now_seconds(), "test")
            .await
            .unwrap();
        let refused = join(&authority, &expired, "a").await.unwrap_err();
        assert!(
            matches!(
                refused,
                AuthorityRefusal::Expired | AuthorityRefusal::UnknownToken
            ),
            "{refused}"
        );
        assert_eq!(authority.tokens().await.unwrap(), []);
        let token = authority
            .create_token_until(Role::Mirror, Some(5), in_an_hour(), "test")
            .await
            .unwrap();
        join(&authority, &token, "a").await.unwrap();
        let (_, document) = stored::read(&authority.shared.database).await.unwrap();
        let text = token.reveal();
        let secret = text.rsplit('.').next().unwrap();
        assert!(document.contains(token.number()) && !document.contains(secret));
        let listed = authority.tokens().await.unwrap();
        assert_eq!((listed.len(), listed[0].used), (1, 1));
        assert!(!format!("{listed:?}").contains(secret));
    }
}

#[tokio::test]
async fn only_the_key_of_a_request_is_used() {
    let test_db = TestDatabase::file();
    let authority = opened(&test_db).await;
    let token = authority
        .create_token_until(Role::Mirror, None, in_an_hour(), "test")
        .await
        .unwrap();
    let key = KeyPair::generate().unwrap();
    let mut greedy = CertificateParams::default();
    greedy
        .distinguished_name
        .push(DnType::CommonName, "manager");
    greedy.subject_alt_names = vec![
        SanType::URI("spiffe://cluster/darner/manager/m".try_into().unwrap()),
        SanType::DnsName("example.com".try_into().unwrap()),
    ];
    greedy.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::CodeSigning];
    let request = greedy.serialize_request(&key).unwrap();
    let issued = join_with(&authority, &token, "node-1", request.der())
        .await
        .unwrap();
    let (_, certificate) = X509Certificate::from_der(&issued.chain[0]).unwrap();
    assert_eq!(certificate.public_key().raw, {
        let (_, request) =
            x509_parser::prelude::X509CertificationRequest::from_der(request.der()).unwrap();
        request.certification_request_info.subject_pki.raw
    });
    assert_eq!(certificate.subject().to_string(), "CN=Darner mirror");
    assert!(!certificate.is_ca());
    let names = certificate.subject_alternative_name().unwrap().unwrap();
    assert_eq!(names.value.general_names.len(), 1);
    let peer = Peer::of(&issued.chain[0]).unwrap();
    assert_eq!(
        (peer.id.as_str(), peer.role),
        ("node-1", Role::Mirror.into())
    );
    let lifetime = peer.not_after - now_seconds();
    let week = 7 * 24 * 3600;
    assert!((week - 60..=week).contains(&lifetime), "{lifetime}");
    // A request signed with another key, and one that is not a request.
    let mut forged = request.der().to_vec();
    let last = forged.len() - 1;
    forged[last] ^= 1;
    for bad in [forged.as_slice(), b"", b"\x30\x03\x02\x01\x00"] {
        let refused = authority.join(&token, &id("n"), Role::Mirror, bad).await;
        assert!(matches!(refused, Err(ClusterAuthorityError::Issue(_))));
    }
}

#[tokio::test]
async fn only_certificates_issued_after_a_revocation_are_trusted() {
    for test_db in TestDatabase::each() {
        let authority = opened(&test_db).await;
        let token = authority
            .create_token_until(Role::Mirror, None, in_an_hour(), "test")
            .await
            .unwrap();
        let peer = async |token: &JoinToken, name: &str| {
            let issued = join(&authority, token, name).await.unwrap();
            Peer::of(&issued.chain[0]).unwrap()
        };
        let before = peer(&token, "node-1").await;
        let other = peer(&token, "node-2").await;
        authority.revoke(&id("node-1"), "test").await.unwrap();
        let trust = authority.trust().await.unwrap();
        let created = authority.create_token_until(Role::Mirror, Some(1), in_an_hour(), "test");
        let after = peer(&created.await.unwrap(), "node-1").await;
        assert!(trust.is_revoked(&before.id, before.not_before));
        assert!(!trust.is_revoked(&after.id, after.not_before));
        assert!(!trust.is_revoked(&other.id, other.not_before));
        // A revoked certificate cannot be renewed, even if the revocation has not arrived
        // everywhere.
        let (_, request) = request().unwrap();
        let key = issue::requested_key(&request).unwrap();
        let refused = authority.renew(&before, &key).await;
        assert!(matches!(
            refused,
            Err(ClusterAuthorityError::Refused(AuthorityRefusal::Revoked))
        ));
        authority.renew(&after, &key).await.unwrap();
    }
}

#[tokio::test]
async fn an_unknown_id_is_not_revoked_but_a_departed_node_is() {
    for test_db in TestDatabase::each() {
        let database = test_db.open().await;
        let authority = open_authority(database.clone()).await;
        let revoke = async |name: &str| authority.revoke(&id(name), "test").await;
        admit(&authority, "gone").await;
        let refused = revoke("gnoe").await;
        assert!(matches!(
            refused,
            Err(ClusterAuthorityError::Refused(
                AuthorityRefusal::NeverJoined(_)
            ))
        ));
        assert!(authority.trust().await.unwrap().revoked.is_empty());
        for _ in 0..2 {
            assert_eq!(revoke("gone").await.unwrap(), RevokeOutcome::Known);
        }
        // A process that joined without a token of the authority, and is a member.
        let mut tx = database.begin().await.unwrap();
        let sql = "INSERT INTO host (role, id, address, labels, upload_slots, last_seen, replica)
            VALUES ('mirror', 'there', 'a:1', '{}', 1, 1, '')";
        sqlx::query(sql).execute(&mut *tx).await.unwrap();
        tx.commit().await.unwrap();
        assert_eq!(revoke("there").await.unwrap(), RevokeOutcome::Known);
        // It joined after the backup that this database was restored from.
        let lost = authority.revoke_unlisted(&id("lost"), "test").await;
        assert_eq!(lost.unwrap(), RevokeOutcome::Unlisted);
    }
}

#[tokio::test]
async fn after_rotation_the_old_authority_is_trusted_until_its_certificates_expire() {
    for test_db in TestDatabase::each() {
        let authority = opened(&test_db).await;
        let first = authority.trust().await.unwrap().authorities;
        authority.rotate("test").await.unwrap();
        let both = authority.trust().await.unwrap().authorities;
        assert_eq!((first.len(), both.len()), (1, 2));
        assert_eq!(first[0], both[0]);
        let issued = authority
            .issue(Role::Mirror.into(), &id("node-1"), &{
                let (_, request) = request().unwrap();
                issue::requested_key(&request).unwrap()
            })
            .await
            .unwrap();
        // The certificate, and the new authority's cross-signed by the old one.
        assert_eq!(issued.chain.len(), 2);
        let parse = |der| X509Certificate::from_der(der).unwrap().1;
        let (leaf, cross) = (parse(&issued.chain[0]), parse(&issued.chain[1]));
        let (old, new) = (parse(&both[0]), parse(&both[1]));
        leaf.verify_signature(Some(new.public_key())).unwrap();
        cross.verify_signature(Some(old.public_key())).unwrap();
        assert_eq!(cross.public_key().raw, new.public_key().raw);
        // Only the signing authority keeps its key.
        let mut state = authority.state().await.unwrap();
        let keys = state.authorities.iter();
        let keys: Vec<_> = keys.map(|authority| authority.key.is_some()).collect();
        assert_eq!(keys, [false, true]);
        let week = 7 * 24 * 3600;
        state.prune(now_seconds() + week - 60);
        assert_eq!(state.trust().authorities.len(), 2);
        state.prune(now_seconds() + week + 60);
        assert_eq!(state.trust().authorities, [both[1].clone()]);
    }
}

#[tokio::test]
async fn two_managers_over_one_database_are_one_authority() {
    let Some(test_db) = TestDatabase::postgres() else {
        return;
    };
    let (one, two) = tokio::join!(opened(&test_db), opened(&test_db));
    let trust = one.trust().await.unwrap();
    assert_eq!(trust.authorities.len(), 1);
    assert_eq!(two.trust().await.unwrap(), trust);
    let token = one
        .create_token_until(Role::Seed, Some(1), in_an_hour(), "test")
        .await
        .unwrap();
    join(&two, &token, "a").await.unwrap();
    let refused = join(&one, &token, "b").await;
    assert_eq!(refused.unwrap_err(), AuthorityRefusal::UsedUp);
}

#[tokio::test]
async fn concurrently_starting_managers_create_one_authority() {
    for test_db in TestDatabase::each() {
        let authority = opened(&test_db).await;
        let first = authority.trust().await.unwrap();
        // A manager that read the document before there was a signing key, and then tries to add
        // one.
        authority
            .add_signing_key(Rotation::IfUnsigned)
            .await
            .unwrap();
        assert_eq!(authority.trust().await.unwrap(), first);
    }
}

#[tokio::test]
async fn a_sealed_signing_key_needs_its_seal_key() {
    let directory = tempfile::tempdir().unwrap();
    let seal = |name: &str, digits: &str| {
        let path = directory.path().join(name);
        std::fs::write(&path, digits.repeat(32)).unwrap();
        settings(&[&format!("manager.seal_key_file={}", path.display())])
    };
    let (mine, other) = (seal("mine", "0f"), seal("other", "f0"));
    for test_db in TestDatabase::each() {
        let plain = opened(&test_db).await;
        let before = plain.state().await.unwrap();
        let key = hex::encode(before.signing().unwrap().key.as_ref().unwrap());
        let document = async || stored::read(&plain.shared.database).await.unwrap().1;
        assert!(document().await.contains(&key));
        let open =
            async |settings: &Settings| Authority::open(test_db.open().await, settings).await;
        let sealed = open(&mine).await.unwrap();
        assert!(!document().await.contains(&key));
        assert_eq!(sealed.state().await.unwrap(), before);
        let token = sealed
            .create_token_until(Role::Mirror, None, in_an_hour(), "test")
            .await
            .unwrap();
        join(&sealed, &token, "a").await.unwrap();
        sealed.rotate("test").await.unwrap();
        let now = sealed.state().await.unwrap();
        let key = hex::encode(now.signing().unwrap().key.as_ref().unwrap());
        assert!(!document().await.contains(&key));
        let error = open(&settings(&[])).await.unwrap_err();
        assert!(matches!(
            error,
            ClusterAuthorityError::Seal(SealError::Sealed)
        ));
        let error = open(&other).await.unwrap_err();
        assert!(matches!(
            error,
            ClusterAuthorityError::Seal(SealError::WrongKey)
        ));
    }
}

#[test]
fn standing_tokens_come_from_a_file_that_has_nothing_else() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("tokens");
    let token = JoinToken::generate(Role::Mirror).unwrap();
    std::fs::write(&path, format!("{}\n\n", token.reveal())).unwrap();
    let settings = settings(&[&format!("manager.join_tokens_file={}", path.display())]);
    StandingTokens::open(&settings).unwrap();
    std::fs::write(&path, "hunter2").unwrap();
    let error = StandingTokens::open(&settings).unwrap_err().to_string();
    assert!(
        error.contains("line 1") && !error.contains("hunter2"),
        "{error}"
    );
}

/// Second by second: a token's validity depends on what happened after its creation.
#[test]
fn a_token_older_than_a_revocation_or_join_cannot_claim_that_id() {
    let mut state = AuthorityState::default();
    let [old, new, newer] = [(); 3].map(|()| JoinToken::generate(Role::Mirror).unwrap());
    state.add_token(&old, Some(100), 10, 1000).unwrap();
    let join = |state: &mut AuthorityState, now, token: &JoinToken, name: &str, key: &str| {
        state.redeem(now, token, &id(name), Role::Mirror, key)
    };
    join(&mut state, 20, &old, "a", "k1").unwrap();
    join(&mut state, 21, &old, "a", "k1").expect("its answer was lost");
    // The node is down, and another process with the same token tries to take its id.
    assert_eq!(
        join(&mut state, 30, &old, "a", "k2"),
        Err(AuthorityRefusal::IdTaken)
    );
    join(&mut state, 30, &old, "b", "k2").unwrap();

    // The node lost its disk, and an operator created a new token for it.
    state.add_token(&new, Some(100), 40, 1000).unwrap();
    join(&mut state, 41, &new, "a", "k3").unwrap();
    assert_eq!(
        join(&mut state, 42, &new, "a", "k4"),
        Err(AuthorityRefusal::IdTaken)
    );
    assert_eq!(
        join(&mut state, 42, &old, "a", "k1"),
        Ok(()),
        "the same key is the same process"
    );

    // The node is revoked: no token from before the revocation lets it join.
    state.revoke(50, &id("a")).unwrap();
    for token in [&old, &new] {
        for key in ["k1", "k3", "k5"] {
            assert_eq!(
                join(&mut state, 60, token, "a", key),
                Err(AuthorityRefusal::NodeRevoked)
            );
        }
    }
    join(&mut state, 60, &old, "c", "k6").expect("others come in");
    state.add_token(&newer, Some(1), 70, 1000).unwrap();
    join(&mut state, 71, &newer, "a", "k5").unwrap();
}

#[tokio::test]
async fn a_revoked_node_cannot_rejoin_with_a_standing_token() {
    let test_db = TestDatabase::file();
    let tokens = tempfile::NamedTempFile::new().unwrap();
    let token = JoinToken::generate(Role::Mirror).unwrap();
    std::fs::write(tokens.path(), token.reveal()).unwrap();
    let file = format!("manager.join_tokens_file={}", tokens.path().display());
    let settings = settings(&[&file]);
    let authority = Authority::open(test_db.open().await, &settings)
        .await
        .unwrap();
    for _ in 0..2 {
        join(&authority, &token, "a").await.unwrap();
    }
    // Processes that joined with these tokens are not listed, also once the file is gone.
    let revoked = authority.revoke(&id("a"), "test").await.unwrap();
    assert_eq!(revoked, RevokeOutcome::Unlisted);
    let refused = join(&authority, &token, "a").await;
    assert_eq!(refused.unwrap_err(), AuthorityRefusal::NodeRevoked);
    join(&authority, &token, "b").await.unwrap();
    let later = opened(&test_db).await;
    let revoked = later.revoke(&id("b"), "test").await.unwrap();
    assert_eq!(revoked, RevokeOutcome::Unlisted);
}

#[test]
fn a_node_that_joined_while_the_clock_was_ahead_joins_again_once() {
    let mut state = AuthorityState::default();
    let token = JoinToken::generate(Role::Mirror).unwrap();
    state.add_token(&token, None, 90_000, 99_000).unwrap();
    let mut join = |now, key| state.redeem(now, &token, &id("a"), Role::Mirror, key);
    join(90_001, "k1").unwrap();
    join(10, "k2").unwrap();
    assert_eq!(join(11, "k3"), Err(AuthorityRefusal::IdTaken));
}

/// The clock of the starting manager may be wrong.
#[tokio::test]
async fn a_start_drops_no_expired_entry() {
    let test_db = TestDatabase::file();
    let authority = opened(&test_db).await;
    let token = authority.create_token_until(Role::Mirror, None, 1, "test");
    let token = token.await.unwrap();
    let state = opened(&test_db).await.state().await.unwrap();
    assert!(state.tokens.contains_key(token.number()));
}
