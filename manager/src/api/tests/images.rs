//! Images, and their visibility by role.

use darner_proto_reports::holdings::{HoldingsReport, MAX_HELD};

use super::*;
use crate::membership::{MemberRecord, RemoteMembers};
use crate::testing::images::{digest, facts, full_report, held, node};

/// Two nodes: one holds all public images and a private one, the other two thirds of the public
/// ones.
async fn fixture() -> ApiFixture {
    let fixture =
        ApiFixture::with(&[("m-1", MemberRole::Mirror), ("m-2", MemberRole::Mirror)]).await;
    let all = vec![
        held("open", "a/open", false, &[]),
        held("mine", "b/mine", true, &[]),
    ];
    let facts = vec![facts("open"), facts("mine")];
    fixture
        .api
        .images
        .report(&node("m-1"), full_report(all, facts));
    let part = vec![held("open", "a/open", false, &[true, true, false])];
    fixture
        .api
        .images
        .report(&node("m-2"), full_report(part, Vec::new()));
    fixture
}

async fn get(fixture: &ApiFixture, role: UserRole, uri: &str) -> Value {
    let (head, body) = fixture.request_as(role, "GET", uri, Value::Null).await;
    assert_eq!(head.status(), StatusCode::OK, "{uri}: {body}");
    body
}

#[tokio::test]
async fn images_are_shown_with_layers_and_holders() {
    let fixture = fixture().await;
    let list = get(&fixture, UserRole::Viewer, "/api/v1/images?limit=1").await;
    let open = digest("open").to_string();
    let expected = json!([{
        "repository": "docker.io/a/open", "tags": ["latest"], "digest": open, "private": false,
        "platform": "linux/amd64", "size_bytes": 600, "layers": 2, "nodes": 2, "complete_nodes": 1,
        "cluster_nodes": 2, "nodes_elsewhere": 0, "complete_seeds": 0, "cluster_seeds": 0,
    }]);
    assert_eq!(list["items"], expected);
    assert_eq!(
        (&list["next"], &list["reporting"]),
        (&Value::Null, &json!(2))
    );

    let image = get(
        &fixture,
        UserRole::Viewer,
        &format!("/api/v1/images/{open}"),
    )
    .await;
    assert_eq!(
        (&image["size_bytes"], &image["held_bytes"]),
        (&json!(600), &json!(900))
    );
    let nodes: Vec<_> = image["blobs"]
        .as_array()
        .unwrap()
        .iter()
        .map(|blob| &blob["nodes"])
        .collect();
    assert_eq!(nodes, [2, 2, 1]);
    assert_eq!(image["blobs"][0]["config"], true);

    let uri = format!("/api/v1/images/{open}/nodes");
    let first = get(&fixture, UserRole::Viewer, &format!("{uri}?limit=1")).await;
    assert_eq!(first["items"][0]["node"], "m-1");
    let after = first["next"].as_str().unwrap();
    let second = get(
        &fixture,
        UserRole::Viewer,
        &format!("{uri}?limit=1&after={after}"),
    )
    .await;
    let expected = json!({
        "node": "m-2", "seed": false, "complete": false, "held_bytes": 300,
        "blobs": [true, true, false],
    });
    assert_eq!(second["items"], json!([expected]));
    assert_eq!(second["next"], Value::Null);
}

#[tokio::test]
async fn requests_wait_for_the_whole_report_of_a_node_that_has_just_registered() {
    let fixture = ApiFixture::with(&[("m-1", MemberRole::Mirror)]).await;
    let names = Vec::from_iter((0..MAX_HELD).map(|it| format!("image-{it}")));
    let first = names.iter().map(|it| held(it, "a/first", false, &[]));
    let first = full_report(first.collect(), names.iter().map(|it| facts(it)).collect());
    fixture.api.images.report(&node("m-1"), first);
    let image = format!("/api/v1/images/{}", digest("last"));
    let send = async |method, uri: &str| {
        let response = fixture.request_as(UserRole::Operator, method, uri, Value::Null);
        response.await
    };
    let report_the_rest = async {
        for (sequence, held, facts) in [
            (2, vec![held("last", "a/last", false, &[])], Vec::new()),
            (3, Vec::new(), vec![facts("last")]),
        ] {
            tokio::time::sleep(Duration::from_millis(300)).await;
            let report = HoldingsReport {
                sequence,
                held,
                facts,
                ..HoldingsReport::default()
            };
            fixture.api.images.report(&node("m-1"), report);
        }
    };
    let ((_, list), (_, shown), (removal, _), ()) = tokio::join!(
        send("GET", "/api/v1/images?name=a/last"),
        send("GET", &image),
        send("DELETE", &image),
        report_the_rest
    );
    assert_eq!(list["items"][0]["size_bytes"], 600, "{list}");
    assert_eq!(shown["nodes"], 1, "{shown}");
    assert_eq!(removal.status(), StatusCode::ACCEPTED);
}

#[tokio::test]
async fn a_report_that_does_not_come_is_an_error_that_names_the_node() {
    let fixture = ApiFixture::with(&[("m-1", MemberRole::Mirror)]).await;
    tokio::time::pause();
    let waited = crate::operations::images::wait_for_reports(&fixture.api).await;
    let problem = waited.unwrap_err();
    assert_eq!(problem.status(), StatusCode::SERVICE_UNAVAILABLE);
    assert!(problem.detail().contains("(m-1)"), "{problem:?}");
}

#[tokio::test]
async fn image_lists_are_filtered_and_paged() {
    let fixture = fixture().await;
    let layer = digest("mine-2");
    for (query, expected) in [
        ("name=a/open:la".to_owned(), 1),
        ("name=docker.io".to_owned(), 2),
        ("name=index.docker.io/a/open".to_owned(), 1),
        ("name=docker://a/open:latest".to_owned(), 1),
        ("name=docker://a/open:other".to_owned(), 0),
        ("name=nothing".to_owned(), 0),
        ("node=m-2".to_owned(), 1),
        ("node=M-2".to_owned(), 1),
        (format!("digest={layer}"), 1),
        (format!("digest={layer}&node=m-2"), 0),
    ] {
        let list = get(
            &fixture,
            UserRole::Operator,
            &format!("/api/v1/images?{query}"),
        )
        .await;
        assert_eq!(list["items"].as_array().unwrap().len(), expected, "{query}");
    }
    let first = get(&fixture, UserRole::Operator, "/api/v1/images?limit=1").await;
    let after = first["next"].as_str().unwrap();
    let second = get(
        &fixture,
        UserRole::Operator,
        &format!("/api/v1/images?limit=1&after={after}"),
    )
    .await;
    assert_eq!(second["items"][0]["repository"], "docker.io/b/mine");
    assert_eq!(second["next"], Value::Null);
    for bad in ["limit=0", "after=x", "digest=x", "node=%20", "other=x"] {
        let uri = format!("/api/v1/images?{bad}");
        let (head, _) = fixture
            .request_as(UserRole::Viewer, "GET", &uri, Value::Null)
            .await;
        assert_eq!(head.status(), StatusCode::BAD_REQUEST, "{bad}");
    }
}

/// `kubectl` and `crictl` show the digest of the index, with a tag that may have moved.
#[tokio::test]
async fn an_image_is_found_by_its_index_digest() {
    let fixture = fixture().await;
    let index = digest("an index");
    let listed = |image: &str| {
        let mut held = (*held(image, "a/many", false, &[])).clone();
        held.names[0].indexes = vec![index];
        std::sync::Arc::new(held)
    };
    let amd = full_report(vec![listed("amd")], vec![facts("amd")]);
    fixture.api.images.report(&node("m-1"), amd);
    for (name, expected) in [
        (format!("docker.io/a/many@{index}"), 1),
        (format!("docker.io/a/many:of-before@{index}"), 1),
        (format!("docker.io/a/other@{index}"), 0),
        (format!("docker.io/a/many@{}", digest("another")), 0),
    ] {
        let uri = format!("/api/v1/images?name={name}");
        let list = get(&fixture, UserRole::Viewer, &uri).await;
        assert_eq!(list["items"].as_array().unwrap().len(), expected, "{name}");
    }
    let uri = format!("/api/v1/images/{index}");
    let image = get(&fixture, UserRole::Viewer, &uri).await;
    assert_eq!(image["digest"], digest("amd").to_string());
    let nodes = get(&fixture, UserRole::Viewer, &format!("{uri}/nodes")).await;
    assert_eq!(nodes["items"][0]["node"], "m-1");

    // An index with several images on nodes is ambiguous.
    let arm = full_report(vec![listed("arm")], vec![facts("arm")]);
    fixture.api.images.report(&node("m-2"), arm);
    for uri in [uri.clone(), format!("{uri}/nodes")] {
        let (head, body) = fixture
            .request_as(UserRole::Viewer, "GET", &uri, Value::Null)
            .await;
        assert_eq!(head.status(), StatusCode::CONFLICT, "{body}");
        let detail = body["detail"].as_str().unwrap();
        for image in ["amd", "arm"] {
            let named = format!("{} (linux/amd64)", digest(image));
            assert!(detail.contains(&named), "{detail}");
        }
    }
}

#[tokio::test]
async fn viewers_do_not_see_private_images() {
    let fixture = fixture().await;
    let mine = digest("mine");
    for (role, seen) in [
        (UserRole::Viewer, false),
        (UserRole::Operator, true),
        (UserRole::Admin, true),
    ] {
        let list = get(&fixture, role, "/api/v1/images").await;
        assert_eq!(list.to_string().contains("mine"), seen, "{role:?}");
        for path in [format!("{mine}"), format!("{mine}/nodes")] {
            let uri = format!("/api/v1/images/{path}");
            let (head, body) = fixture.request_as(role, "GET", &uri, Value::Null).await;
            assert_eq!(head.status() == StatusCode::OK, seen, "{role:?} {path}");
            assert!(seen || head.status() == StatusCode::NOT_FOUND, "{body}");
        }
    }
}

#[tokio::test]
async fn an_operator_has_an_image_removed_and_follows_it() {
    let fixture = fixture().await;
    let open = digest("open").to_string();
    let uri = format!("/api/v1/images/{open}");
    let (head, removal) = fixture
        .request_as(UserRole::Operator, "DELETE", &uri, Value::Null)
        .await;
    assert_eq!(head.status(), StatusCode::ACCEPTED, "{removal}");
    let location = head.headers()[header::LOCATION]
        .to_str()
        .unwrap()
        .to_owned();
    assert_eq!(
        (&removal["digest"], &removal["name"]),
        (&json!(open), &json!("docker.io/a/open:latest"))
    );
    assert_eq!(
        (&removal["nodes"], &removal["done"]),
        (&json!(2), &json!(0))
    );
    let number = removal["number"].as_u64().unwrap();
    for id in ["m-1", "m-2"] {
        assert_eq!(
            fixture.api.removals.keep_alive(&node(id), 0)[0].number,
            number
        );
        fixture.api.removals.keep_alive(&node(id), number);
    }
    let removal = get(&fixture, UserRole::Operator, &location).await;
    assert_eq!(
        (&removal["done"], &removal["waiting"]),
        (&json!(2), &json!([]))
    );
    let list = get(&fixture, UserRole::Operator, "/api/v1/removals?limit=1").await;
    assert_eq!((&list["items"][0], &list["next"]), (&removal, &Value::Null));
    let audit = get(&fixture, UserRole::Admin, "/api/v1/audit?limit=1").await;
    assert_eq!(audit["items"][0]["action"], "image.remove");
    let layer = digest("a layer").to_string();
    let uri = format!("/api/v1/tasks/{layer}");
    let (head, removal) = fixture
        .request_as(UserRole::Operator, "DELETE", &uri, Value::Null)
        .await;
    assert_eq!(head.status(), StatusCode::ACCEPTED, "{removal}");
    let ordered = fixture.api.removals.keep_alive(&node("m-1"), number);
    assert_eq!(ordered[0].key.to_string(), layer);
    let (head, _) = fixture
        .request_as(
            UserRole::Operator,
            "DELETE",
            "/api/v1/tasks/none",
            Value::Null,
        )
        .await;
    assert_eq!(head.status(), StatusCode::NOT_FOUND);
    let absent = format!("/api/v1/images/{}", digest("nothing"));
    let (head, _) = fixture
        .request_as(UserRole::Operator, "DELETE", &absent, Value::Null)
        .await;
    assert_eq!(head.status(), StatusCode::NOT_FOUND);
    let (head, _) = fixture
        .request_as(
            UserRole::Operator,
            "GET",
            "/api/v1/removals?after=x",
            Value::Null,
        )
        .await;
    assert_eq!(head.status(), StatusCode::BAD_REQUEST);
}

#[tokio::test]
async fn without_schedulers_no_downloads_are_listed() {
    let fixture = fixture().await;
    let list = get(&fixture, UserRole::Viewer, "/api/v1/tasks").await;
    let expected =
        json!({ "items": [], "next": null, "tasks": 0, "schedulers": 0, "answering": 0 });
    assert_eq!(list, expected);
    let swarm = get(&fixture, UserRole::Viewer, "/api/v1/swarm").await;
    assert_eq!(swarm, json!({ "nodes": [], "links": [] }));
    let uri = format!("/api/v1/tasks/{}", digest("x"));
    let (head, _) = fixture
        .request_as(UserRole::Viewer, "GET", &uri, Value::Null)
        .await;
    assert_eq!(head.status(), StatusCode::NOT_FOUND);
}

#[tokio::test]
async fn a_rollout_takes_short_names_and_hides_private_images_from_viewers() {
    let fixture = fixture().await;
    let by_digest = format!("a/open@{}", digest("open"));
    let hidden = "2 missing (m-1, m-2); viewers see no private images";
    for (role, image, end) in [
        (UserRole::Viewer, "a/open", "1 of 2 nodes; 1 partial (m-2)"),
        (
            UserRole::Viewer,
            &by_digest,
            "1 of 2 nodes; 1 partial (m-2)",
        ),
        (UserRole::Viewer, "a/open:late", hidden),
        (UserRole::Viewer, "a/open&label=zone=b", "0 of 0 nodes"),
        (UserRole::Viewer, "b/mine", hidden),
        (
            UserRole::Operator,
            "b/mine",
            "1 of 2 nodes; 1 missing (m-2)",
        ),
    ] {
        let rollout = get(&fixture, role, &format!("/api/v1/rollout?image={image}")).await;
        assert!(
            rollout["summary"].as_str().unwrap().contains(end),
            "{rollout}"
        );
        assert_eq!(rollout["done"], false);
        assert_eq!(rollout["certain"], end != hidden, "{rollout}");
    }
}

#[tokio::test]
async fn answers_name_the_nodes_that_this_manager_does_not_hear() {
    let fixture = fixture().await;
    let (api, role) = (&fixture.api, UserRole::Operator);
    let pin = json!({ "name": "base", "job": { "images": ["a/open", "b/mine"], "to": "nodes" } });
    fixture.request_as(role, "POST", "/api/v1/pins", pin).await;
    api.pins.reload().await.unwrap();
    for id in ["m-1", "m-2"] {
        api.jobs.keep_alive(&node(id), Vec::new()).await;
    }
    api.members.deregister(node("m-2"));
    let far = MemberRecord {
        host: crate::membership::tests::host("far", MemberRole::Mirror).into(),
        last_seen: 0,
    };
    api.members.update_remote(RemoteMembers {
        version: 0,
        hosts: std::sync::Arc::new([(node("far"), far)].into()),
    });
    let unconfirmed = "1 away (m-2); 1 at another manager (far)";

    let pin = get(&fixture, role, "/api/v1/pins/base").await;
    assert_eq!(
        json!([pin["total"], pin["unconfirmed"]]),
        json!([6, unconfirmed])
    );
    assert_eq!(pin["items"].as_array().unwrap().len(), 2);

    let image = format!("/api/v1/images/{}", digest("mine"));
    let (_, removal) = fixture
        .request_as(role, "DELETE", &image, Value::Null)
        .await;
    // Clients wait until `nodes` are done.
    assert_eq!(
        json!([
            removal["nodes"],
            removal["cluster_nodes"],
            removal["unconfirmed"]
        ]),
        json!([1, 3, unconfirmed])
    );

    let images = get(&fixture, role, "/api/v1/images").await;
    assert_eq!(images["items"][0]["nodes_elsewhere"], 1);
    let overview = get(&fixture, role, "/api/v1/overview").await;
    assert!(
        overview["remarks"]
            .to_string()
            .contains("images of 1 of 2 mirrors and seeds"),
        "{overview}"
    );

    let uri = "/api/v1/rollout?image=a/open";
    let rollout = get(&fixture, role, uri).await;
    assert!(
        rollout["summary"].to_string().contains(unconfirmed),
        "{rollout}"
    );
    assert_eq!(rollout["certain"], true);
    api.members.leave(node("m-2").id, "test");
    let rollout = get(&fixture, role, uri).await;
    assert_eq!(
        json!([rollout["done"], rollout["certain"]]),
        json!([false, false])
    );
}
