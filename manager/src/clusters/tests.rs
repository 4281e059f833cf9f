//! Clusters over each kind of database.

use darner_api::clusters::{GivenPasswords, MemberRule, NodeRules, RegistryRule};
use darner_proto::id::{Host, Role};

use super::*;
use crate::database::audit;
use crate::database::testing::TestDatabase;
use crate::membership::{MembershipSnapshot, Timing};
use crate::metrics::ManagerMetrics;

fn members() -> Members {
    let metrics = ManagerMetrics::default();
    Members::new(
        MembershipSnapshot::default(),
        false,
        Timing::default(),
        metrics,
    )
}

fn host(zone: &str) -> Host {
    Host {
        id: "m".parse().unwrap(),
        address: "10.0.0.1:7421".into(),
        role: Role::Mirror,
        labels: [("zone".to_owned(), zone.to_owned())].into(),
        signing_key: None,
        upload_slots: 16,
    }
}

fn of_zone(zone: &str) -> ClusterSettings {
    ClusterSettings {
        position: 0,
        members: MemberRule {
            labels: host(zone).labels,
            ..MemberRule::default()
        },
        ..ClusterSettings::default()
    }
}

fn cluster_of(members: &Members, zone: &str) -> String {
    members.with_state(|members| members.clusters().of(&host(zone)).to_owned())
}

fn version(members: &Members) -> u64 {
    members.with_state(|members| members.published().version)
}

#[tokio::test]
async fn a_stored_block_without_effect_is_named_and_hinders_no_change() {
    for test_db in TestDatabase::each() {
        let database = test_db.open().await;
        let sql = "UPDATE cluster SET document = $1 WHERE name = $2";
        let query = sqlx::query(sql)
            .bind(r#"{"rules": {"blocked": ["https://r.test/a", "docker.io/nginx:1.27"]}}"#)
            .bind(DEFAULT);
        let mut tx = database.begin().await.unwrap();
        query.execute(&mut *tx).await.unwrap();
        tx.commit().await.unwrap();
        let (members, name) = (members(), DEFAULT.parse().unwrap());
        let clusters = Clusters::new(database, members.clone(), None);
        let change = NamedChange {
            actor: "ann",
            name: &name,
            expected: None,
        };
        let mut settings = clusters.get(&name).await.unwrap().unwrap().settings;
        settings.rules.limits.upload = Some(1);
        let changed = clusters.change(change, &settings, RegistryPasswords::default());
        changed.await.unwrap();
        let named = members.with_state(|it| it.clusters().ineffective_rules().to_vec());
        assert!(matches!(&named[..], [(_, rule)] if rule.why.contains("https://r.test/a")));
        let stored = clusters.get(&name).await.unwrap().unwrap().settings.rules;
        assert_eq!(stored.blocked[1], "docker.io/library/nginx:1.27");

        settings.rules.blocked.push("https://r.test/b".to_owned());
        let refused = clusters.change(change, &settings, RegistryPasswords::default());
        assert!(matches!(refused.await, Err(ClusterError::Invalid(_))));
    }
}

/// As written by a later version before a downgrade.
#[tokio::test]
async fn a_row_of_a_later_version_is_reported_as_such() {
    for test_db in TestDatabase::each() {
        let database = test_db.open().await;
        let sql = "UPDATE cluster SET document = $1 WHERE name = $2";
        let query = sqlx::query(sql)
            .bind(r#"{"members": {"of_later": 1}}"#)
            .bind(DEFAULT);
        let mut tx = database.begin().await.unwrap();
        query.execute(&mut *tx).await.unwrap();
        tx.commit().await.unwrap();
        let refused = Clusters::new(database, members(), None).reload().await;
        let message = darner_service::telemetry::with_causes(&refused.unwrap_err());
        assert!(message.contains("unknown field `of_later`"), "{message}");
        assert!(message.contains("run the one that wrote it"), "{message}");
        assert_eq!(message.matches("of_later").count(), 1, "{message}");
    }
}

#[tokio::test]
async fn a_change_applies_locally_at_once_and_elsewhere_after_a_reload() {
    for test_db in TestDatabase::each() {
        let database = test_db.open().await;
        let one = Clusters::new(database.clone(), members(), None);
        let other = Clusters::new(database.clone(), members(), None);
        let name: Name = "west".parse().unwrap();
        let change = |expected| NamedChange {
            actor: "ann",
            name: &name,
            expected,
        };
        let before = version(&one.members);
        let outcome = one
            .create(change(None), &of_zone("w"), RegistryPasswords::default())
            .await
            .unwrap();
        assert_eq!(outcome, ChangeOutcome::Applied);
        assert!(version(&one.members) > before, "a new version is published");
        assert_eq!(cluster_of(&one.members, "w"), "west");
        assert_eq!(cluster_of(&other.members, "w"), "default");
        other.reload().await.unwrap();
        assert_eq!(cluster_of(&other.members, "w"), "west");
        let same = version(&other.members);
        other.reload().await.unwrap();
        assert_eq!(version(&other.members), same, "nothing is new");

        let stale = other
            .change(change(Some(7)), &of_zone("v"), RegistryPasswords::default())
            .await
            .unwrap();
        assert_eq!(stale, ChangeOutcome::Stale);
        let empty = ClusterSettings::default();
        let bad = other
            .change(change(None), &empty, RegistryPasswords::default())
            .await;
        assert!(matches!(bad, Err(ClusterError::Invalid(_))));
        assert_eq!(cluster_of(&other.members, "w"), "west");
        other
            .change(change(Some(1)), &of_zone("v"), RegistryPasswords::default())
            .await
            .unwrap();
        assert_eq!(cluster_of(&other.members, "w"), "default");
        let stored = one.get(&name).await.unwrap().unwrap();
        assert_eq!((stored.settings, stored.version), (of_zone("v"), 2));

        assert_eq!(
            one.remove(change(None)).await.unwrap(),
            ChangeOutcome::Applied
        );
        assert_eq!(cluster_of(&one.members, "v"), "default");
        let lines = audit::read(&database, audit::AuditFilter::default(), None, 10)
            .await
            .unwrap();
        let lines: Vec<_> = lines.iter().map(|line| line.action.as_str()).collect();
        assert_eq!(
            lines,
            ["cluster.remove", "cluster.change", "cluster.create"]
        );
    }
}

fn with_registry(url: &str) -> ClusterSettings {
    ClusterSettings {
        rules: NodeRules {
            upstreams: vec![RegistryRule {
                registry: "r.example".into(),
                url: Some(url.into()),
                username: Some("ann".into()),
                ..RegistryRule::default()
            }],
            ..NodeRules::default()
        },
        ..of_zone("w")
    }
}

fn given(password: &str) -> RegistryPasswords {
    let given = format!(r#"{{"r.example": "{password}"}}"#);
    let given: GivenPasswords = serde_json::from_str(&given).unwrap();
    given.into()
}

fn seal(digit: &str) -> Option<Arc<Seal>> {
    let digits = darner_service::secret::Secret::new(digit.repeat(64));
    Some(Arc::new(Seal::new(&digits).unwrap()))
}

fn published_password(members: &Members) -> Option<String> {
    members.with_state(|members| {
        let output =
            members
                .clusters()
                .configuration_for(members.published(), Some(&host("w")), true);
        let login = output.rules.upstreams.first()?.login.clone();
        login.map(|login| login.password)
    })
}

#[tokio::test]
async fn passwords_are_sealed_survive_changes_and_are_never_shown() {
    for test_db in TestDatabase::each() {
        let database = test_db.open().await;
        let one = Clusters::new(database.clone(), members(), seal("7"));
        let name: Name = "west".parse().unwrap();
        let change = NamedChange {
            actor: "ann",
            name: &name,
            expected: None,
        };
        let at = with_registry("https://r.example");
        let unsealed = Clusters::new(database.clone(), members(), None);
        let refused = unsealed.create(change, &at, given("canary")).await;
        assert!(matches!(refused, Err(ClusterError::NoSeal)), "{refused:?}");
        let outcome = one.create(change, &at, given("canary")).await.unwrap();
        assert_eq!(outcome, ChangeOutcome::Applied);
        assert_eq!(published_password(&one.members), Some("canary".into()));

        let stored = one.get(&name).await.unwrap().unwrap();
        let serialized = serde_json::to_string(&stored).unwrap();
        let lines = audit::read(&database, audit::AuditFilter::default(), None, 10)
            .await
            .unwrap();
        for output in [
            serialized,
            stored.passwords.clone(),
            format!("{lines:?} {stored:?}"),
        ] {
            assert!(!output.contains("canary"), "{output}");
        }

        let mut other = at.clone();
        other.position = 7;
        let none = RegistryPasswords::default();
        one.change(change, &other, none.clone()).await.unwrap();
        assert_eq!(published_password(&one.members), Some("canary".into()));
        let moved = with_registry("https://thief.example");
        let refused = one.change(change, &moved, none).await;
        assert!(
            matches!(refused, Err(ClusterError::Invalid(_))),
            "{refused:?}"
        );
        one.change(change, &moved, given("new")).await.unwrap();
        assert_eq!(published_password(&one.members), Some("new".into()));

        // Another manager with the same key, and with another.
        let same = Clusters::new(database.clone(), members(), seal("7"));
        same.reload().await.unwrap();
        assert_eq!(published_password(&same.members), Some("new".into()));
        let another = Clusters::new(database.clone(), members(), seal("8"));
        let error = another.reload().await.unwrap_err();
        assert!(error.to_string().contains("r.example"), "{error}");
    }
}

#[tokio::test]
async fn the_audit_log_names_each_new_destination_of_credentials() {
    let test_database = TestDatabase::file();
    let database = test_database.open().await;
    let clusters = Clusters::new(database.clone(), members(), None);
    let name = DEFAULT.parse().unwrap();
    let change = NamedChange {
        actor: "ann",
        name: &name,
        expected: None,
    };
    let hub = |url: Option<&str>, token_service: Option<&str>| {
        let mut settings = ClusterSettings::default();
        settings.rules.upstreams.push(RegistryRule {
            registry: "docker.io".into(),
            url: url.map(Into::into),
            token_service: token_service.map(Into::into),
            ..RegistryRule::default()
        });
        settings
    };
    for settings in [
        hub(None, None),
        hub(Some("https://new.test"), None),
        hub(Some("https://new.test/"), None),
        hub(Some("https://new.test"), Some("https://t.test")),
    ] {
        let changed = clusters.change(change, &settings, RegistryPasswords::default());
        assert_eq!(changed.await.unwrap(), ChangeOutcome::Applied);
    }
    clusters.remove(change).await.unwrap();
    let filter = audit::AuditFilter {
        action: Some("cluster.credentials"),
        ..Default::default()
    };
    let lines = audit::read(&database, filter, None, 10).await.unwrap();
    let lines = lines.iter().rev();
    let lines = lines.filter_map(|line| {
        line.detail
            .strip_prefix("clients' credentials for docker.io go to ")
    });
    assert_eq!(
        lines.collect::<Vec<_>>(),
        [
            "https://new.test, instead of https://registry-1.docker.io",
            "https://new.test and https://t.test, instead of https://new.test",
            "https://registry-1.docker.io, instead of https://new.test and https://t.test",
        ]
    );
}
