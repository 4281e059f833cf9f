//! Pulls on all the pages that show them.

use darner_api::users::UserRole;
use darner_manager::membership::MemberKey;
use darner_manager::pulls::writer::PullReportWriter;
use darner_manager::testing::api::ApiFixture;
use darner_manager::testing::pulls::{record, report};
use darner_proto_reports::pulls::{PullOutcome, PullProblem, PullRecord, PullsReport};
use darner_service::clock::now_ms;

use super::with_pages;

async fn store(fixture: &ApiFixture, report: (MemberKey, PullsReport)) {
    let database = fixture.api.database.clone();
    let mut writer = PullReportWriter::new(database, Default::default(), Default::default());
    writer.store(&[report], now_ms()).await.unwrap();
}

#[tokio::test]
async fn pages_show_why_a_pull_failed_behind_a_flood_of_checks() {
    let fixture = with_pages(&[]).await;
    let mut records = vec![PullRecord {
        outcome: PullOutcome::Failed,
        problem: Some(PullProblem::Unavailable),
        detail: "answered <503>".to_owned(),
        ..record(1, "r.test/app")
    }];
    records.extend((2..200).map(|id| PullRecord {
        outcome: PullOutcome::Checked,
        ..record(id, "r.test/app")
    }));
    store(&fixture, report("a", 1, records)).await;
    let token = format!("Bearer {}", fixture.token(UserRole::Viewer));
    for uri in [
        "/",
        "/pulls",
        "/pulls?sort=duration",
        "/tasks",
        "/search?q=app",
    ] {
        let (_, text) = fixture
            .send("GET", uri, &[("authorization", &token)], String::new())
            .await;
        assert!(
            text.contains("no source delivered (answered &lt;503&gt;)"),
            "{uri}: {text}"
        );
    }
}

#[tokio::test]
async fn viewers_get_the_sums_but_no_private_name() {
    let fixture = with_pages(&[]).await;
    let private = PullRecord {
        private: true,
        ..record(1, "r.test/merger")
    };
    let records = vec![private, record(2, "r.test/app")];
    store(&fixture, report("a", 1, records)).await;
    for role in UserRole::ALL {
        let token = format!("Bearer {}", fixture.token(role));
        for uri in ["/", "/tasks", "/search?q=merg"] {
            let (_, text) = fixture
                .send("GET", uri, &[("authorization", &token)], String::new())
                .await;
            assert_eq!(text.contains("merger"), role != UserRole::Viewer, "{uri}");
        }
        for (path, for_all) in [
            ("/pulls", "r.test/app"),
            ("/pulls?name=merg", ""),
            ("/pulls/000000000001", ""),
            ("/savings", "Saved 16.0 MiB"),
            ("/nodes/a/disk", "16.0 MiB of images"),
        ] {
            for uri in [path.to_owned(), format!("/api/v1{path}")] {
                let (_, text) = fixture
                    .send("GET", &uri, &[("authorization", &token)], String::new())
                    .await;
                let text = text.replace("<wbr>", "");
                assert_eq!(
                    text.contains("merger"),
                    role != UserRole::Viewer,
                    "{uri}: {text}"
                );
                assert!(text.contains(for_all), "{uri}: {text}");
            }
        }
    }
}

#[tokio::test]
async fn the_search_finds_a_pull_by_its_node_and_by_the_start_of_its_id() {
    let fixture = with_pages(&[]).await;
    let pulled = report("worker-7", 1, vec![record(0xabcd_ef12_3456, "r.test/app")]);
    store(&fixture, pulled).await;
    let token = format!("Bearer {}", fixture.token(UserRole::Viewer));
    for (wanted, is_found) in [("Worker-7", true), ("ABCDEF1", true), ("abcdef2", false)] {
        let (uri, headers) = (format!("/search?q={wanted}"), [("authorization", &*token)]);
        let (_, text) = fixture.send("GET", &uri, &headers, String::new()).await;
        assert_eq!(text.contains("/pulls/abcdef123456"), is_found, "{wanted}");
    }
}
