//! Schedules over each kind of database.

use darner_api::plan::JobPlan;

use super::*;
use crate::database::named::{ChangeOutcome, NamedChange};
use crate::jobs::schedules::{ScheduleSettings, Schedules};

fn change(name: &Name) -> NamedChange<'_> {
    NamedChange {
        actor: "ann",
        name,
        expected: None,
    }
}

fn schedule_settings(cron: &str) -> ScheduleSettings {
    let plan = JobPlan {
        images: vec!["r.test/a:b".to_owned()],
        files: Vec::new(),
        platform: None,
        to: "seeds".to_owned(),
        at_once: None,
        bytes_per_second: None,
        unpack: false,
        pod: Default::default(),
    };
    ScheduleSettings {
        cron: cron.parse().unwrap(),
        plan,
    }
}

const DAY: i64 = 24 * 3_600_000;

#[tokio::test]
async fn the_database_is_read_only_until_nothing_is_due_in_this_minute() {
    let test_db = TestDatabase::file();
    let database = test_db.open().await;
    let schedules = Schedules::new(database.clone(), Jobs::new(database.clone(), members()));
    let name: Name = "often".parse().unwrap();
    let often = schedule_settings("* * * * *");
    schedules.create(change(&name), &often).await.unwrap();
    let stored = async || schedules.get(&name).await.unwrap().unwrap();
    let (due, finished) = (stored().await.next_ms, Default::default());
    for now in [due - 1, due + 500, due + 2500] {
        schedules.check(now, &finished).await.unwrap();
    }
    assert_eq!(stored().await.last_ms, Some(due));
    database.close().await;
    assert!(schedules.check(due + 59_999, &finished).await.is_ok());
    assert!(schedules.check(due + 60_000, &finished).await.is_err());
}

#[tokio::test]
async fn a_stored_expression_that_is_now_refused_shows_its_error() {
    let test_db = TestDatabase::file();
    let database = test_db.open().await;
    let schedules = Schedules::new(database.clone(), Jobs::new(database.clone(), members()));
    let name: Name = "old".parse().unwrap();
    let monthly = schedule_settings("0 0 5 * *");
    schedules.create(change(&name), &monthly).await.unwrap();
    let mut tx = database.begin().await.unwrap();
    let as_in_0_6 = sqlx::query("UPDATE schedule SET cron = '0 0 5, * *'");
    as_in_0_6.execute(&mut *tx).await.unwrap();
    tx.commit().await.unwrap();
    let stored = async || schedules.get(&name).await.unwrap().unwrap();
    schedules.fire(stored().await.next_ms).await.unwrap();
    let after = stored().await;
    assert!(after.last_job.is_some());
    assert!(after.trouble.unwrap().contains("is no schedule"));
}

/// Two managers over one database, and one that died between its two steps.
#[tokio::test]
async fn a_schedule_fires_once_across_managers_and_missed_runs() {
    for test_db in TestDatabase::each() {
        let database = test_db.open().await;
        let open = || Jobs::new(database.clone(), members());
        let (one, other) = (open(), open());
        let managers = [&one, &other].map(|jobs| Schedules::new(database.clone(), jobs.clone()));
        let name: Name = "nightly".parse().unwrap();
        let created = managers[0]
            .create(change(&name), &schedule_settings("0 3 * * *"))
            .await;
        assert_eq!(created.unwrap(), ChangeOutcome::Applied);
        let created = managers[1]
            .create(change(&name), &schedule_settings("0 4 * * *"))
            .await;
        assert_eq!(created.unwrap(), ChangeOutcome::AlreadyExists);
        let due = managers[0].get(&name).await.unwrap().unwrap().next_ms;
        managers[0].fire(due - 1).await.unwrap();
        assert_eq!(
            one.list(JobFilter::default(), None, 10)
                .await
                .unwrap()
                .len(),
            0,
            "not yet"
        );

        // Five due times were missed.
        let now = due + 5 * DAY + 1;
        let fired = managers
            .iter()
            .chain(&managers)
            .map(|manager| manager.fire(now));
        for fired in futures_util::future::join_all(fired).await {
            fired.unwrap();
        }
        let jobs = one.list(JobFilter::default(), None, 10).await.unwrap();
        assert_eq!(jobs.len(), 1);
        assert_eq!(jobs[0].by, "schedule/nightly");
        let after = managers[1].get(&name).await.unwrap().unwrap();
        assert_eq!(after.next_ms, due + 6 * DAY);
        assert_eq!(after.last_ms, Some(due));
        assert_eq!(after.last_job.as_ref(), Some(&jobs[0].id));

        // While that job is running no other is created, and the schedule says so.
        managers[0].fire(after.next_ms).await.unwrap();
        let result = managers[0].get(&name).await.unwrap().unwrap();
        assert!(result.trouble.unwrap().contains("has not ended"));
        assert_eq!(result.next_ms, due + 7 * DAY);
        assert_eq!(
            one.list(JobFilter::default(), None, 10)
                .await
                .unwrap()
                .len(),
            1
        );
        one.cancel(&jobs[0].id, "ann").await.unwrap();
        managers[1].fire(result.next_ms).await.unwrap();
        assert_eq!(
            one.list(JobFilter::default(), None, 10)
                .await
                .unwrap()
                .len(),
            2
        );
    }
}

#[tokio::test]
async fn a_crash_before_setting_the_next_due_time_does_not_fire_twice() {
    for test_db in TestDatabase::each() {
        let database = test_db.open().await;
        let jobs = Jobs::new(database.clone(), members());
        let schedules = Schedules::new(database.clone(), jobs.clone());
        let name: Name = "a".parse().unwrap();
        let schedule_settings = schedule_settings("* * * * *");
        schedules
            .create(change(&name), &schedule_settings)
            .await
            .unwrap();
        let due = schedules.get(&name).await.unwrap().unwrap().next_ms;
        // The job was created, but the next due time was not set.
        let request = IdempotencyKey::of("schedule", "a", due);
        let by = Requester {
            actor: "schedule/a",
            request: Some(&request),
            interactive: false,
        };
        let created = jobs.create(job_request("seeds"), by).await.unwrap().job();
        schedules.fire(due).await.unwrap();
        let result = schedules.get(&name).await.unwrap().unwrap();
        assert_eq!(result.last_job, Some(created.id));
        assert_eq!(
            jobs.list(JobFilter::default(), None, 10)
                .await
                .unwrap()
                .len(),
            1
        );
    }
}

#[tokio::test]
async fn a_schedule_is_changed_by_its_version_and_audited() {
    for test_db in TestDatabase::each() {
        let database = test_db.open().await;
        let schedules = Schedules::new(database.clone(), Jobs::new(database.clone(), members()));
        let name: Name = "a".parse().unwrap();
        schedules
            .create(change(&name), &schedule_settings("* * * * *"))
            .await
            .unwrap();
        let version = schedules.get(&name).await.unwrap().unwrap().version;
        let expecting = |expected| NamedChange {
            expected: Some(expected),
            ..change(&name)
        };
        let later = schedule_settings("0 0 1 1 *");
        for (expected, outcome) in [
            (version, ChangeOutcome::Applied),
            (version, ChangeOutcome::Stale),
        ] {
            let changed = schedules.change(expecting(expected), &later).await;
            assert_eq!(changed.unwrap(), outcome);
        }
        let stale = schedules.remove(expecting(version)).await.unwrap();
        assert_eq!(stale, ChangeOutcome::Stale);
        let removed = schedules.remove(expecting(version + 1)).await.unwrap();
        assert_eq!(removed, ChangeOutcome::Applied);
        let absent = schedules.change(change(&name), &later).await.unwrap();
        assert_eq!(absent, ChangeOutcome::NotFound);
        let lines = audit::read(&database, audit::AuditFilter::default(), None, 10)
            .await
            .unwrap();
        let actions: Vec<_> = lines.iter().map(|line| line.action.as_str()).collect();
        assert_eq!(
            actions,
            ["schedule.remove", "schedule.change", "schedule.create"]
        );
    }
}

/// A URL's query, which may hold a signature, is sent to nodes but never shown.
#[tokio::test]
async fn file_urls_of_a_schedule_are_sent_in_full_and_shown_without_queries() {
    let test_db = TestDatabase::file();
    let database = test_db.open().await;
    let jobs = Jobs::new(database.clone(), members());
    let schedules = Schedules::new(database.clone(), jobs.clone());
    let mut schedule_settings = schedule_settings("0 3 * * *");
    let url = "https://f.test/model.bin?sig=secret";
    schedule_settings.plan.files.push(url.to_owned());
    let name: Name = "nightly".parse().unwrap();
    schedules
        .create(change(&name), &schedule_settings)
        .await
        .unwrap();
    let stored = schedules.get(&name).await.unwrap().unwrap();
    assert_eq!(stored.job.files, ["https://f.test/model.bin"]);
    assert_eq!(schedules.list("", 10).await.unwrap()[0], stored);
    schedules.fire(stored.next_ms).await.unwrap();
    let created = jobs.list(JobFilter::default(), None, 10).await.unwrap();
    let job = jobs.get(&created[0].id).await.unwrap().unwrap();
    assert_eq!(job.files, [url]);
    let lines = audit::read(&database, audit::AuditFilter::default(), None, 10)
        .await
        .unwrap();
    assert!(!format!("{lines:?}").contains("secret"), "{lines:?}");
}

#[tokio::test]
async fn a_schedule_warns_of_an_unknown_label() {
    for test_db in TestDatabase::each() {
        let database = test_db.open().await;
        let schedules = Schedules::new(database.clone(), Jobs::new(database.clone(), members()));
        let name: Name = "a".parse().unwrap();
        let mut schedule_settings = schedule_settings("* * * * *");
        schedule_settings.plan.to = "zone=z".to_owned();
        schedules
            .create(change(&name), &schedule_settings)
            .await
            .unwrap();
        let created = schedules.get(&name).await.unwrap().unwrap();
        assert!(created.trouble.unwrap().contains("zone=z"));
        // The seeds hold it for nodes that join with that label.
        schedules.fire(created.next_ms).await.unwrap();
        let fired = schedules.get(&name).await.unwrap().unwrap();
        assert!(fired.last_job.is_some() && fired.trouble.unwrap().contains("zone=z"));
        schedule_settings.plan.to = "zone=a".to_owned();
        schedules
            .change(change(&name), &schedule_settings)
            .await
            .unwrap();
        assert_eq!(schedules.get(&name).await.unwrap().unwrap().trouble, None);
    }
}

#[tokio::test]
async fn a_schedule_shows_why_its_last_job_has_failed() {
    let test_db = TestDatabase::file();
    let database = test_db.open().await;
    let jobs = Jobs::new(database.clone(), members());
    let (schedules, name) = (Schedules::new(database, jobs.clone()), "a".parse().unwrap());
    let settings = schedule_settings("* * * * *");
    schedules.create(change(&name), &settings).await.unwrap();
    let read = async || schedules.get(&name).await.unwrap().unwrap();
    schedules.fire(read().await.next_ms).await.unwrap();
    assert_eq!(read().await.trouble, None);
    let seed = key(Role::Seed, "seed");
    let given = orders(&jobs, &seed).await;
    jobs.keep_alive(&seed, vec![failed(&given[0].id, true)])
        .await;
    let trouble = read().await.trouble.unwrap();
    assert!(trouble.contains("it rains"), "{trouble}");
}
