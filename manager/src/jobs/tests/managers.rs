//! Jobs over each kind of database, which several managers may share.

use super::*;

pub(super) fn members() -> Members {
    let metrics = ManagerMetrics::default();
    let members = Members::new(
        MembershipSnapshot::default(),
        false,
        Timing::default(),
        metrics,
    );
    for (id, role, zone) in [
        ("seed", Role::Seed, "a"),
        ("m1", Role::Mirror, "a"),
        ("m2", Role::Mirror, "b"),
        ("scheduler", Role::Scheduler, "a"),
    ] {
        let host = Host {
            id: id.parse().unwrap(),
            address: "10.0.0.1:7421".into(),
            role,
            labels: [("zone".to_owned(), zone.to_owned())].into(),
            signing_key: None,
            upload_slots: 16,
        };
        members.register(host).unwrap();
    }
    members
}

pub(super) const ANN: Requester<'_> = Requester {
    actor: "ann",
    request: None,
    interactive: true,
};

pub(super) fn job_request(to: &str) -> JobRequest {
    JobRequest {
        images: vec!["r.test/a:b".parse().unwrap()],
        files: Vec::new(),
        platform: None,
        to: to.parse().unwrap(),
        limits: JobLimits::default(),
        unpack: false,
        pod: Default::default(),
    }
}

/// The keep-alive of a node that has been here for a while.
pub(super) async fn orders(jobs: &Jobs, key: &MemberKey) -> Vec<Order> {
    jobs.keep_alive(key, vec![]).await;
    jobs.step().await.unwrap();
    jobs.keep_alive(key, vec![]).await
}

pub(super) fn key(role: Role, id: &str) -> MemberKey {
    let id = id.parse().unwrap();
    MemberKey { role, id }
}

#[tokio::test]
async fn another_manager_resumes_a_job_and_both_see_its_end() {
    for test_db in TestDatabase::each() {
        let database = test_db.open().await;
        let one = Jobs::new(database.clone(), members());
        let job = one.create(job_request("zone=a"), ANN).await.unwrap().job();
        let nodes: Vec<_> = job.items.iter().map(|item| item.node.as_str()).collect();
        assert_eq!(nodes, ["m1", "seed"]);
        let given = orders(&one, &key(Role::Seed, "seed")).await;
        let done = report(&given[0].id, 10, OrderOutcome::Done);
        one.keep_alive(&key(Role::Seed, "seed"), vec![done]).await;
        one.step().await.unwrap();

        // The other manager has not read the database yet: a node that reports on the job continues
        // with it.
        let other = Jobs::new(database.clone(), members());
        let running_orders = orders(&one, &key(Role::Mirror, "m1")).await;
        let running = report(&running_orders[0].id, 4, OrderOutcome::Running);
        let given = other
            .keep_alive(&key(Role::Mirror, "m1"), vec![running])
            .await;
        assert_eq!(given, running_orders);
        other.step().await.unwrap();
        let given = other.keep_alive(&key(Role::Mirror, "m1"), vec![]).await;
        assert_eq!(given.len(), 1, "the seed is done");
        let done = report(&given[0].id, 10, OrderOutcome::Done);
        other.keep_alive(&key(Role::Mirror, "m1"), vec![done]).await;
        other.step().await.unwrap();
        let job = one.get(&job.id).await.unwrap().unwrap();
        assert_eq!(job.phase(), JobPhase::Done);
        if database.is_shared() {
            one.step().await.unwrap();
            assert_eq!(one.shared.board.lock().count(), 0, "it heard of the end");
        }
        assert_eq!(other.shared.board.lock().count(), 0);
        let listed = one.list(JobFilter::default(), None, 10).await.unwrap();
        assert_eq!((listed[0].done, listed[0].items), (2, 2));
    }
}

#[tokio::test]
async fn a_job_shown_as_ended_is_listed_so_at_every_manager() {
    for test_db in TestDatabase::each() {
        let database = test_db.open().await;
        let jobs = Jobs::new(database.clone(), members());
        let job = jobs.create(job_request("seeds"), ANN).await.unwrap().job();
        let given = orders(&jobs, &key(Role::Seed, "seed")).await;
        let done = report(&given[0].id, 10, OrderOutcome::Done);
        jobs.keep_alive(&key(Role::Seed, "seed"), vec![done]).await;
        // No time passes in between.
        let result = jobs.get(&job.id).await.unwrap().unwrap();
        assert_eq!(result.phase(), JobPhase::Done);
        let other = Jobs::new(database, members());
        for manager in [&jobs, &other] {
            let done = JobFilter {
                phase: Some(JobPhase::Done),
                by: None,
            };
            let listed = manager.list(done, None, 10).await.unwrap();
            assert_eq!(listed, [result.summary()]);
        }
        // The node need not report on its order any more.
        assert_eq!(jobs.keep_alive(&key(Role::Seed, "seed"), vec![]).await, []);
    }
}

/// Otherwise the same one might be too late every second.
#[tokio::test]
async fn concurrent_writes_of_a_job_are_both_stored() {
    let Some(test_db) = TestDatabase::postgres() else {
        return;
    };
    let database = test_db.open().await;
    let jobs = Jobs::new(database.clone(), members());
    let mut job = jobs.create(job_request("seeds"), ANN).await.unwrap().job();
    let mut tx = database.begin().await.unwrap();
    let sql = "UPDATE job SET version = version + 1";
    sqlx::query(sql).execute(&mut *tx).await.unwrap();
    job.items[0].state = ItemState::Done;
    let writing = rows::write(&database, &job.id, Some(&job), None);
    let letting_it_wait = async {
        wait_for_blocked_statement(&mut database.read().await.unwrap()).await;
        tx.commit().await.unwrap();
    };
    let (written, ()) = tokio::join!(writing, letting_it_wait);
    assert_eq!(written.unwrap().unwrap().phase(), JobPhase::Done);
}

/// As after a restored backup, or a failover to a replica that lagged behind.
#[tokio::test]
async fn a_job_lost_from_the_database_is_dropped() {
    for test_db in TestDatabase::each() {
        let database = test_db.open().await;
        let jobs = Jobs::new(database.clone(), members());
        jobs.create(job_request("seeds"), ANN).await.unwrap();
        assert_eq!(orders(&jobs, &key(Role::Seed, "seed")).await.len(), 1);
        let mut tx = database.begin().await.unwrap();
        let lost = sqlx::query("DELETE FROM job").execute(&mut *tx).await;
        assert_eq!(lost.unwrap().rows_affected(), 1);
        tx.commit().await.unwrap();
        jobs.step().await.unwrap();
        assert_eq!(jobs.running(), 0);
        assert_eq!(jobs.keep_alive(&key(Role::Seed, "seed"), vec![]).await, []);
    }
}

#[tokio::test]
async fn cancel_and_retry_are_remembered_and_audited() {
    for test_db in TestDatabase::each() {
        let database = test_db.open().await;
        let jobs = Jobs::new(database.clone(), members());
        let job = jobs.create(job_request("seeds"), ANN).await.unwrap().job();
        assert_eq!(orders(&jobs, &key(Role::Seed, "seed")).await.len(), 1);
        let job = jobs.cancel(&job.id, "bob").await.unwrap();
        assert_eq!(job.phase(), JobPhase::Cancelled);
        assert_eq!(jobs.keep_alive(&key(Role::Seed, "seed"), vec![]).await, []);
        jobs.step().await.unwrap();
        let job = jobs.retry(&job.id, "bob").await.unwrap();
        assert_eq!(job.phase(), JobPhase::Running);
        let given = jobs.keep_alive(&key(Role::Seed, "seed"), vec![]).await;
        assert_eq!(given[0].id.attempt, 2);
        let lines = audit::read(&database, audit::AuditFilter::default(), None, 10)
            .await
            .unwrap();
        let lines: Vec<_> = lines
            .iter()
            .map(|line| (line.actor.as_str(), line.action.as_str()))
            .collect();
        let expected = [
            ("bob", "job.retry"),
            ("bob", "job.cancel"),
            ("ann", "job.create"),
        ];
        assert_eq!(lines, expected);
        let absent = jobs.cancel("none", "bob").await;
        assert!(matches!(absent, Err(JobError::NotFound)));
    }
}

#[tokio::test]
async fn an_unknown_label_is_refused_for_users_and_targets_seeds_for_automatic_jobs() {
    let jobs = Jobs::new(TestDatabase::file().open().await, members());
    let mistyped = jobs.create(job_request("zone=z"), ANN).await;
    let result = mistyped.unwrap_err().to_string();
    assert!(
        result.contains("zone=z") && result.contains("seeds"),
        "{result}"
    );
    let automatic = Requester {
        interactive: false,
        ..ANN
    };
    let created = jobs.create(job_request("zone=z"), automatic).await.unwrap();
    let nodes: Vec<_> = created
        .job()
        .items
        .into_iter()
        .map(|item| item.node)
        .collect();
    assert_eq!(nodes, ["seed"]);
}

#[tokio::test]
async fn a_repeated_request_returns_the_same_job() {
    for test_db in TestDatabase::each() {
        let database = test_db.open().await;
        let jobs = Jobs::new(database.clone(), members());
        let (ann, bob): (Name, Name) = ("ann".parse().unwrap(), "bob".parse().unwrap());
        let key = IdempotencyKey::new(&ann, "deploy 7");
        let by = Requester {
            actor: "ann",
            request: Some(&key),
            interactive: true,
        };
        let many = (0..8).map(|_| jobs.create(job_request("seeds"), by));
        let created = futures_util::future::join_all(many).await;
        let mut new = 0;
        let mut ids = std::collections::BTreeSet::new();
        for created in created {
            let created = created.unwrap();
            new += usize::from(matches!(created, CreatedJob::New(_)));
            ids.insert(created.job().id);
        }
        assert_eq!((new, ids.len()), (1, 1), "{ids:?}");
        let other = jobs.create(job_request("nodes"), by).await;
        assert!(matches!(other, Err(JobError::OtherRequest)));
        let key = IdempotencyKey::new(&bob, "deploy 7");
        let by = Requester {
            actor: "bob",
            request: Some(&key),
            interactive: true,
        };
        let bobs = jobs.create(job_request("seeds"), by).await.unwrap();
        assert!(
            matches!(bobs, CreatedJob::New(_)),
            "keys are each account's own"
        );
        assert_eq!(rows::running(&database).await.unwrap().len(), 2);
    }
}

#[tokio::test]
async fn files_come_after_images_and_url_signatures_are_hidden() {
    let test_db = TestDatabase::file();
    let jobs = Jobs::new(test_db.open().await, members());
    let url = "https://f.test/model.bin?sig=secret";
    let job_request = JobRequest {
        files: vec![url.parse().unwrap()],
        ..job_request("seeds")
    };
    let job = jobs.create(job_request, ANN).await.unwrap().job();
    let given = orders(&jobs, &key(Role::Seed, "seed")).await;
    let targets: Vec<_> = given.iter().map(|order| &order.target).collect();
    let [OrderTarget::Image { .. }, OrderTarget::File(file)] = targets[..] else {
        panic!("{targets:?}")
    };
    assert_eq!(file.url().as_str(), url, "a node needs all of it");
    let redacted = "https://f.test/model.bin";
    assert_eq!((job.name(0), job.name(1)), ("r.test/a:b", redacted));
    assert_eq!(job.summary().files, [redacted]);
    assert_eq!(job.without_secrets().files, [redacted]);
    let lines = audit::read(
        &jobs.shared.database,
        audit::AuditFilter::default(),
        None,
        10,
    )
    .await
    .unwrap();
    let result = format!("{lines:?}");
    assert!(
        result.contains(redacted) && !result.contains("secret"),
        "{result}"
    );
}
