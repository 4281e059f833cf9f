//! The pages as a browser without scripts sees them.

use axum::http::{StatusCode, header};
use darner_api::name::Name;
use darner_api::users::UserRole;
use darner_manager::removals::RemovalRequest;
use darner_manager::testing::api::{ApiFixture, PASSWORD};
use darner_proto::id::Role as MemberRole;
use serde_json::json;
use url::form_urlencoded;

mod access;
mod concealed;
mod pulls;

/// The API together with the pages.
async fn with_pages(hosts: &[(&str, MemberRole)]) -> ApiFixture {
    let mut fixture = ApiFixture::with(hosts).await;
    fixture.pages = crate::router(&fixture.api);
    fixture
}

/// The method and path of each route in the API's description.
fn described_routes() -> Vec<(String, String)> {
    let text = include_str!("../../../docs/reference/openapi.json");
    let document: serde_json::Value = serde_json::from_str(text).unwrap();
    let paths = document["paths"].as_object().unwrap().iter();
    let routes = paths.flat_map(|(path, methods)| {
        let methods = methods.as_object().unwrap().keys();
        methods.map(|method| (method.to_uppercase(), path.clone()))
    });
    routes.collect()
}

/// A page: its status, where it redirects to, and its text.
#[derive(Debug)]
struct RenderedPage {
    status: u16,
    to: String,
    cookie: String,
    policy: String,
    text: String,
}

async fn send(
    fixture: &ApiFixture,
    method: &str,
    uri: &str,
    headers: &[(&str, &str)],
    fields: &[(&str, &str)],
) -> RenderedPage {
    let mut form = form_urlencoded::Serializer::new(String::new());
    form.extend_pairs(fields);
    let (head, text) = fixture.send(method, uri, headers, form.finish()).await;
    let header_value = |name: header::HeaderName| {
        let value = head.headers().get(name);
        let value = value.and_then(|value| value.to_str().ok());
        value.unwrap_or_default().to_owned()
    };
    RenderedPage {
        status: head.status().as_u16(),
        to: header_value(header::LOCATION),
        cookie: header_value(header::SET_COOKIE),
        policy: header_value(header::CONTENT_SECURITY_POLICY),
        text,
    }
}

/// A browser with a session.
struct Browser<'a> {
    fixture: &'a ApiFixture,
    cookie: String,
}

impl<'a> Browser<'a> {
    async fn of(fixture: &'a ApiFixture, name: &str) -> Self {
        let fields = [("name", name), ("password", PASSWORD)];
        let reply = send(fixture, "POST", "/login", &[], &fields).await;
        assert_eq!(
            (reply.status, reply.to.as_str()),
            (303, "/login?begun=true")
        );
        for part in ["Path=/", "Secure", "HttpOnly", "SameSite=Strict"] {
            assert!(reply.cookie.split("; ").any(|has| has == part), "{reply:?}");
        }
        let cookie = reply.cookie.split(';').next().unwrap().to_owned();
        assert!(cookie.starts_with("__Host-"));
        let browser = Self { fixture, cookie };
        assert_eq!(browser.get("/login?begun=true").await.to, "/");
        browser
    }

    async fn get(&self, uri: &str) -> RenderedPage {
        send(self.fixture, "GET", uri, &[("cookie", &self.cookie)], &[]).await
    }

    async fn page(&self, uri: &str) -> String {
        let reply = self.get(uri).await;
        assert_eq!(reply.status, 200, "{uri}: {reply:?}");
        reply.text
    }

    /// Submits a form that asks whether to do it, and confirms it.
    async fn confirm(&self, page: &str, action: &str, fields: &[(&str, &str)]) -> RenderedPage {
        let confirmation = self.fill(page, action, fields).await;
        assert_eq!(confirmation.status, 200, "{confirmation:?}");
        let again = hidden(&confirmation.text, action);
        let fields: Vec<_> = again
            .iter()
            .map(|(name, value)| (&**name, &**value))
            .collect();
        send(
            self.fixture,
            "POST",
            action,
            &[("cookie", &self.cookie)],
            &fields,
        )
        .await
    }

    /// Submits a form on `page` with its hidden fields.
    async fn fill(&self, page: &str, action: &str, fields: &[(&str, &str)]) -> RenderedPage {
        let text = self.page(page).await;
        let hidden = hidden(&text, action);
        let mut all: Vec<_> = hidden
            .iter()
            .map(|(name, value)| (&**name, &**value))
            .collect();
        all.extend(fields);
        send(
            self.fixture,
            "POST",
            action,
            &[("cookie", &self.cookie)],
            &all,
        )
        .await
    }
}

/// The hidden fields of the form of `action`.
fn hidden(text: &str, action: &str) -> Vec<(String, String)> {
    let form = text
        .split("<form")
        .find(|form| form.contains(&format!("action=\"{action}\"")));
    let form = form.unwrap_or_else(|| panic!("no form for {action} in {text}"));
    let form = form.split("</form>").next().unwrap();
    let attribute = |tag: &str, name: &str| {
        let (_, rest) = tag.split_once(&format!(" {name}=\"")).unwrap();
        let value = rest.split('"').next().unwrap();
        let value = value.replace("&lt;", "<").replace("&gt;", ">");
        value.replace("&quot;", "\"").replace("&amp;", "&")
    };
    let tags = form
        .split('<')
        .filter(|tag| tag.starts_with("input type=\"hidden\""));
    tags.map(|tag| (attribute(tag, "name"), attribute(tag, "value")))
        .collect()
}

#[tokio::test]
async fn anonymous_visitors_get_the_security_policy_and_no_text_with_the_redirect() {
    let fixture = with_pages(&[("node", MemberRole::Seed)]).await;
    for (method, path) in super::pages() {
        let method = method.as_str();
        let uri = path
            .replace("{id}", "node")
            .replace("{name}", "nobody")
            .replace("{digest}", "none")
            .replace("{number}", "none");
        let anonymous = send(&fixture, method, &uri, &[], &[]).await;
        let is_open = !anonymous.to.starts_with("/login");
        assert_eq!(anonymous.text.is_empty(), !is_open, "{method} {uri}");
        assert!(
            anonymous.policy.starts_with("default-src 'none'"),
            "{method} {uri}: {anonymous:?}"
        );
    }
    for (method, uri, status) in [("GET", "/nothing", 404), ("DELETE", "/", 405)] {
        assert_eq!(
            send(&fixture, method, uri, &[], &[]).await.status,
            status,
            "{uri}"
        );
    }
}

#[tokio::test]
async fn a_token_is_made_and_revoked_with_forms() {
    let fixture = with_pages(&[]).await;
    let browser = Browser::of(&fixture, "operator").await;
    let fields = [
        ("label", "<ci> & co"),
        ("role", "operator"),
        ("life", "86400"),
    ];
    let created = browser.fill("/new/token", "/tokens", &fields).await;
    assert_eq!(created.status, 201, "{created:?}");
    assert!(created.text.contains("darner_pat_"));
    let listed = browser.page("/tokens").await;
    assert!(listed.contains("&lt;ci&gt; &amp; co") && !listed.contains("<ci>"));
    assert!(!listed.contains("darner_pat_"), "it is shown once");
    let (_, rest) = listed.split_once("&lt;ci&gt;").unwrap();
    let (_, rest) = rest.split_once("action=\"").unwrap();
    let action = rest.split('"').next().unwrap();
    let confirmation = browser.fill("/tokens", action, &[]).await;
    assert!(
        confirmation
            .text
            .contains("Revoke the token &lt;ci&gt; &amp; co?"),
        "{confirmation:?}"
    );
    assert!(
        browser.page("/tokens").await.contains("&lt;ci&gt;"),
        "one click changes nothing"
    );
    let revoked = browser.confirm("/tokens", action, &[]).await;
    assert_eq!((revoked.status, revoked.to.as_str()), (303, "/tokens"));
    assert!(!browser.page("/tokens").await.contains("&lt;ci&gt;"));
    let admin = Browser::of(&fixture, "admin").await;
    let audit = admin.page("/audit?action=token.revoke").await;
    assert!(audit.contains("co of operator"), "{audit}");
}

#[tokio::test]
async fn a_form_that_is_sent_twice_creates_one_token_and_shows_it_both_times() {
    let fixture = with_pages(&[]).await;
    let browser = Browser::of(&fixture, "operator").await;
    let hidden = hidden(&browser.page("/new/token").await, "/tokens");
    let typed = [("label", "twice"), ("role", "viewer"), ("life", "86400")];
    let fields = hidden.iter().map(|(name, value)| (&**name, &**value));
    let fields = Vec::from_iter(fields.chain(typed));
    let headers = [("cookie", browser.cookie.as_str())];
    let submit = || send(&fixture, "POST", "/tokens", &headers, &fields);
    let (first, second) = tokio::join!(submit(), submit());
    assert!(first.text.contains("darner_pat_"), "{first:?}");
    assert_eq!([&second.text, &submit().await.text], [&first.text; 2]);
    let count = async || browser.page("/tokens").await.matches(">twice<").count();
    assert_eq!(count().await, 1);
    browser.fill("/new/token", "/tokens", &typed).await;
    assert_eq!(count().await, 2, "a new form creates another token");
}

#[tokio::test]
async fn the_certificates_of_an_absent_node_are_revoked_by_its_id() {
    let mut fixture = with_pages(&[("node", MemberRole::Seed)]).await;
    let authority =
        darner_manager::testing::authority::open_authority(fixture.api.database.clone()).await;
    darner_manager::testing::authority::admit(&authority, "away").await;
    fixture.api.authority = Some(authority);
    let browser = Browser::of(&fixture, "admin").await;
    let revoke = async |id| {
        browser
            .confirm("/nodes", "/revocations", &[("id", id)])
            .await
    };
    let mistyped = revoke("awya").await;
    assert_eq!(mistyped.status, 404);
    assert!(mistyped.text.contains("awya"), "{mistyped:?}");
    let revoked = revoke("away").await;
    assert_eq!(revoked.status, 201, "{revoked:?}");
    assert!(
        revoked
            .text
            .contains("Every process refuses <strong>away</strong>")
    );
    let page = browser.page("/nodes/node").await;
    assert!(page.contains("value=\"node\""), "{page}");
}

#[tokio::test]
async fn a_degraded_node_is_marked_with_what_to_do() {
    let fixture = with_pages(&[("node", MemberRole::Mirror)]).await;
    let key = darner_manager::membership::MemberKey {
        role: MemberRole::Mirror,
        id: "node".parse().unwrap(),
    };
    let lacking = darner_proto_reports::shortcoming::Shortcoming {
        part: "runtime".to_owned(),
        reason: "containerd reads no hosts.toml files".to_owned(),
    };
    fixture.api.counters.report_shortcomings(key, vec![lacking]);
    let browser = Browser::of(&fixture, "viewer").await;
    for uri in ["/nodes", "/nodes/node", "/"] {
        let page = browser.page(uri).await;
        assert!(
            page.contains("containerd reads no hosts.toml files"),
            "{page}"
        );
    }
}

#[tokio::test]
async fn forms_are_accepted_only_from_pages_of_this_session() {
    let fixture = with_pages(&[]).await;
    let browser = Browser::of(&fixture, "admin").await;
    let other = Browser::of(&fixture, "admin").await;
    let fields = [("label", "x"), ("role", "viewer"), ("life", "86400")];
    let theirs = hidden(&other.page("/new/token").await, "/tokens");
    let (_, theirs) = &theirs[0];
    let site = |site: &'static str| {
        [
            ("cookie", browser.cookie.as_str()),
            ("sec-fetch-site", site),
        ]
    };
    let mut with_theirs = fields.to_vec();
    with_theirs.push(("csrf", theirs));
    let mine = hidden(&browser.page("/new/token").await, "/tokens");
    let mut with_mine = fields.to_vec();
    with_mine.push(("csrf", &mine[0].1));
    for (fields, site, status) in [
        (&fields[..], site("same-origin"), 403),
        (&with_theirs[..], site("same-origin"), 403),
        (&with_mine[..], site("cross-site"), 403),
        (&with_mine[..], site("same-origin"), 201),
    ] {
        let reply = send(&fixture, "POST", "/tokens", &site, fields).await;
        assert_eq!(reply.status, status, "{fields:?}");
    }
    let log_in = [("name", "admin"), ("password", PASSWORD)];
    let elsewhere = send(
        &fixture,
        "POST",
        "/login",
        &[("sec-fetch-site", "cross-site")],
        &log_in,
    )
    .await;
    assert_eq!(elsewhere.status, 403, "another site logs nobody in");
    let out = browser.fill("/", "/logout", &[]).await;
    assert_eq!(out.to, "/login");
    assert!(out.cookie.contains("Max-Age=0"));
    assert_eq!(browser.get("/").await.to, "/login");
}

#[tokio::test]
async fn a_resubmitted_form_creates_one_job() {
    let fixture = with_pages(&[("seed", MemberRole::Seed)]).await;
    let browser = Browser::of(&fixture, "operator").await;
    let key = hidden(&browser.page("/new/job").await, "/jobs");
    let mut fields: Vec<_> = key
        .iter()
        .map(|(name, value)| (&**name, &**value))
        .collect();
    fields.extend([
        ("images", "r.test/a:1\r\nr.test/b:2\r\n"),
        ("to", "seeds"),
        ("platform", ""),
    ]);
    let headers = [("cookie", browser.cookie.as_str())];
    let created = send(&fixture, "POST", "/jobs", &headers, &fields).await;
    assert_eq!(created.status, 303, "{created:?}");
    let again = send(&fixture, "POST", "/jobs", &headers, &fields).await;
    assert_eq!(again.to, created.to);
    let page = browser.page(&created.to).await;
    for part in ["r.test/a:1", "r.test/b:2", "waiting", "Cancel"] {
        assert!(page.contains(part), "{part}: {page}");
    }
    let action = format!("{}/cancel", created.to);
    let cancelled = browser.fill(&created.to, &action, &[]).await;
    assert_eq!((cancelled.status, &cancelled.to), (303, &created.to));
    let page = browser.page(&created.to).await;
    assert!(
        page.contains("Retry") && !page.contains("<progress"),
        "{page}"
    );
    let search = created.to.replace("/jobs/", "/search?q=");
    assert_eq!(browser.get(&search).await.to, created.to);
    let wrong = browser
        .fill(
            "/new/job",
            "/jobs",
            &[("images", "a b c:"), ("to", "seeds")],
        )
        .await;
    assert_eq!(wrong.status, 400);
    assert!(wrong.text.contains("role=\"alert\""));
    for typed in [">a b c:</textarea>", "value=\"seeds\""] {
        assert!(wrong.text.contains(typed), "{typed}: {wrong:?}");
    }
    let absent = browser.get("/jobs/none").await;
    assert_eq!(absent.status, 404);
}

#[tokio::test]
async fn accounts_are_managed_by_administrators() {
    let fixture = with_pages(&[]).await;
    let browser = Browser::of(&fixture, "admin").await;
    let new = [
        ("name", "bob"),
        ("role", "viewer"),
        ("password", "long enough for all"),
    ];
    assert_eq!(browser.fill("/new/user", "/users", &new).await.to, "/users");
    let changed = browser
        .fill("/users/bob", "/users/bob", &[("role", "operator")])
        .await;
    assert_eq!(changed.to, "/users", "{changed:?}");
    // Another administrator opened the form before that, and sets only a password.
    let old = |password| {
        [
            ("was-role", "viewer"),
            ("role", "viewer"),
            ("password", password),
        ]
    };
    let refused = browser
        .fill("/users/bob", "/users/bob", &old("short"))
        .await;
    assert!(
        refused.text.contains("type=\"password\" required"),
        "{refused:?}"
    );
    let changed = browser
        .fill("/users/bob", "/users/bob", &old(PASSWORD))
        .await;
    assert_eq!(changed.to, "/users", "{changed:?}");
    assert!(browser.page("/users?role=operator").await.contains("bob"));
    let removed = browser
        .confirm("/users/bob", "/users/bob/remove", &[])
        .await;
    assert_eq!(removed.to, "/users");
    assert!(!browser.page("/users").await.contains("bob"));
    let today = &darner_api::pulls::views::utc_text(darner_service::clock::now_ms())[..10];
    let audit = browser.page(&format!("/audit?until={today}")).await;
    for action in ["user.create", "role viewer → operator", "user.remove"] {
        assert!(audit.contains(action), "{action}");
    }
    let short = [("name", "eve"), ("role", "viewer"), ("password", "short")];
    let refused = browser.fill("/new/user", "/users", &short).await;
    assert_eq!(refused.status, 400);
    assert!(refused.text.contains("value=\"eve\""), "{refused:?}");
    assert!(
        !refused.text.contains("value=\"short\""),
        "a password is not sent back"
    );
}

#[tokio::test]
async fn pages_name_what_they_show_and_load_nothing_from_elsewhere() {
    let fixture = with_pages(&[("seed", MemberRole::Seed), ("m", MemberRole::Mirror)]).await;
    let browser = Browser::of(&fixture, "admin").await;
    let pages = super::pages().filter(|(method, ..)| method == "GET");
    for (_, path) in pages.filter(|(_, path)| !path.contains('.')) {
        let uri = path
            .replace("{id}", "seed")
            .replace("/users/{name}", "/users/admin")
            .replace("{digest}", "none")
            .replace("{number}", "none");
        let reply = browser.get(&uri).await;
        let text = &reply.text;
        for elsewhere in ["http:", "//", "style=", "onclick", "javascript:"] {
            // The only absolute URL on a page is in its text.
            let inside = text.split('<').any(|tag| {
                let tag = tag.split('>').next().unwrap_or_default();
                tag.contains(elsewhere)
            });
            assert!(!inside, "{uri}: {elsewhere} in {text}");
        }
        assert_eq!(text.matches("<h1>").count(), 1, "{uri}");
        assert!(
            text.starts_with("<!DOCTYPE html><html lang=\"en\">"),
            "{uri}"
        );
        for input in text
            .split("<input ")
            .skip(1)
            .filter(|tag| !tag.starts_with("type=\"hidden\""))
        {
            let id = input
                .split("id=\"")
                .nth(1)
                .unwrap()
                .split('"')
                .next()
                .unwrap();
            assert!(
                text.contains(&format!("for=\"{id}\"")),
                "{uri}: {id} has no label"
            );
        }
        for picture in text.split("<svg ").skip(1) {
            let tag = picture.split('>').next().unwrap();
            let is_named = tag.contains("aria-label=") || tag.contains("aria-hidden=");
            assert!(is_named, "{uri}: {tag}");
        }
    }
}

#[tokio::test]
async fn password_guesses_are_throttled_as_in_the_api() {
    let fixture = with_pages(&[]).await;
    let guess = [("name", "viewer"), ("password", "wrong")];
    let mut guesses = 0;
    loop {
        let reply = send(&fixture, "POST", "/login", &[], &guess).await;
        if reply.status == StatusCode::TOO_MANY_REQUESTS {
            break;
        }
        assert_eq!(reply.status, StatusCode::UNAUTHORIZED);
        guesses += 1;
        assert!(guesses < 16, "it can be guessed as fast as one likes");
    }
}

#[tokio::test]
async fn cluster_settings_are_changed_part_by_part() {
    let fixture = with_pages(&[("m", MemberRole::Mirror)]).await;
    let browser = Browser::of(&fixture, "admin").await;
    let page = "/clusters/default";
    let fill = async |part: &str, fields: &[(&str, &str)]| {
        browser.fill(page, &format!("{page}/{part}"), fields).await
    };
    let set = fill("limits", &[("upload", "1.5MiB/s"), ("download", "")]).await;
    assert_eq!((set.status, set.to.as_str()), (303, page));
    fill("blocked", &[("blocked", "docker.io/evil/*\r\nquay.io/*")]).await;
    let registry = [
        ("registry", "r.example"),
        ("url", "https://r.example"),
        ("tag_ttl", "7m"),
    ];
    fill("registries", &registry).await;
    let reply = browser.page(page).await;
    for part in [
        "1.5 MiB/s",
        "docker.io/evil/*",
        "https://r.example",
        "fresh for 7m",
        "no limit",
    ] {
        assert!(reply.contains(part), "{part}: {reply}");
    }
    // An unchanged rate stays the same to the byte.
    let name: Name = "default".parse().unwrap();
    let stored = async || fixture.api.clusters.get(&name).await.unwrap().unwrap();
    assert_eq!(stored().await.settings.rules.limits.upload, Some(3 << 19));

    // Passwords need a key to encrypt them; an error is shown and changes nothing.
    let user = [
        ("registry", "s.example"),
        ("username", "ann"),
        ("password", "canary"),
    ];
    for (part, fields) in [
        ("registries", &user[..]),
        ("blocked", &[("blocked", "r.example/a/")]),
        ("limits", &[("upload", "0")]),
        ("limits", &[("upload", "NaN")]),
        ("limits", &[("upload", "50")]),
        ("limits", &[("upload", "100Mb/s")]),
    ] {
        let refused = fill(part, fields).await;
        assert_eq!(refused.status, 400, "{part} {fields:?}");
        assert!(refused.text.contains("role=\"alert\"") && !refused.text.contains("canary"));
    }
    let before = stored().await;
    assert_eq!(before.settings.rules.blocked.len(), 2);
    // A form from a page that was loaded before the upload was limited leaves that limit alone.
    let old = [("was-upload", ""), ("upload", ""), ("download", "7 MB/s")];
    assert_eq!(fill("limits", &old).await.status, 303);
    let limits = stored().await.settings.rules.limits;
    assert_eq!(
        (limits.upload, limits.download),
        (Some(3 << 19), Some(7_000_000))
    );
    // Blocks from such a page are merged with those of the other administrator.
    let old = [
        ("was-blocked", "quay.io/*"),
        ("blocked", "# new\r\nghcr.io/bad/* # why"),
    ];
    assert_eq!(fill("blocked", &old).await.status, 303);
    assert_eq!(
        stored().await.settings.rules.blocked,
        ["docker.io/evil/*", "ghcr.io/bad/*"]
    );

    // The blank form replaces no registry, and that of a registry has its settings.
    assert_eq!(
        fill("registries", &[("registry", "R.example")])
            .await
            .status,
        409
    );
    let (own, action) = (
        format!("{page}/registry?registry=r.example"),
        format!("{page}/registries"),
    );
    let private = [&registry[..], &[("keep_private_on_node", "on")]].concat();
    assert_eq!(browser.fill(&own, &action, &private).await.status, 303);
    let form = browser.page(&own).await;
    for part in [
        "value=\"https://r.example\"",
        "value=\"7m\"",
        "type=\"checkbox\" checked",
    ] {
        assert!(form.contains(part), "{part}: {form}");
    }
    // A new name moves the other settings, and an unchecked box clears its setting.
    let renamed = browser
        .fill(&own, &action, &[("registry", "q.example")])
        .await;
    assert_eq!(renamed.status, 303, "{renamed:?}");
    let [rule] = &stored().await.settings.rules.upstreams[..] else {
        panic!("the old name has stayed");
    };
    assert_eq!(
        (
            &*rule.registry,
            rule.tag_ttl_seconds,
            rule.keep_private_on_node
        ),
        ("q.example", Some(420), false)
    );
    let confirm = async |part: &str| browser.confirm(page, &format!("{page}/{part}"), &[]).await;
    confirm("registries/remove").await;
    assert!(!browser.page(page).await.contains("r.example"));
    assert_eq!(confirm("remove").await.to, "/clusters");
    assert!(!browser.page(page).await.contains("docker.io/evil/*"));

    let created = [("name", "west"), ("labels", "zone=a"), ("position", "3")];
    let created = browser.fill("/new/cluster", "/clusters", &created).await;
    assert_eq!(created.to, "/clusters/west");
    assert!(browser.page("/clusters").await.contains("zone=a"));
    let viewer = Browser::of(&fixture, "viewer").await;
    let reply = viewer.page("/clusters/west").await;
    assert!(!reply.contains("<form class=\"fields\""));
}

#[tokio::test]
async fn lists_are_filtered_by_forms_and_keep_filters_across_pages() {
    let names: Vec<_> = (0..=100).map(|at| format!("m-{at:03}")).collect();
    let mut hosts: Vec<_> = names
        .iter()
        .map(|name| (name.as_str(), MemberRole::Mirror))
        .collect();
    hosts.extend([
        ("other", MemberRole::Mirror),
        ("m-seed", MemberRole::Seed),
        ("m-sched", MemberRole::Scheduler),
    ]);
    let fixture = with_pages(&hosts).await;
    let browser = Browser::of(&fixture, "admin").await;
    // As a browser sends it, with empty fields.
    let uri = "/nodes?id=m-&role=mirror&cluster=&label=zone%3Da";
    let page = browser.page(uri).await;
    let has = |page: &str, node: &str| page.contains(&format!(">{node}<"));
    assert!(has(&page, "m-099") && !has(&page, "m-100"), "{page}");
    for out in ["other", "m-seed", "m-sched"] {
        assert!(!has(&page, out), "{out}: {page}");
    }
    assert!(
        page.contains("<option value=\"mirror\" selected>"),
        "{page}"
    );
    assert!(page.contains("value=\"zone=a\""), "{page}");
    let (_, next_query) = page.split_once("<a href=\"/nodes?").unwrap();
    let next_query = next_query.split('"').next().unwrap().replace("&amp;", "&");
    let next = browser.page(&format!("/nodes?{next_query}")).await;
    assert!(has(&next, "m-100") && !has(&next, "m-099"), "{next}");
    assert!(
        !has(&next, "m-seed") && !next.contains("rel=\"next\""),
        "{next}"
    );
    let all = browser.page("/nodes?id=m-s&role=").await;
    assert!(has(&all, "m-seed") && has(&all, "m-sched") && !has(&all, "m-000"));

    let since = "/audit?actor=nobody&action=&object=&since=2000-01-01T00%3A00&until=";
    let audit = browser.page(since).await;
    assert!(audit.contains("value=\"2000-01-01T00:00\"") && audit.contains("No change matches"));
    let audit = browser.page("/audit?actor=test&action=user.create").await;
    assert!(audit.contains("user.create") && !audit.contains("token.create"));
    let jobs = browser.page("/jobs?phase=done&by=").await;
    assert!(jobs.contains("No job matches"), "{jobs}");
    let viewers = browser.page("/users?role=viewer").await;
    assert!(viewers.contains("/users/viewer") && !viewers.contains("/users/operator"));
    for bad in ["/audit?since=x", "/nodes?role=king", "/jobs?phase=x"] {
        let reply = browser.get(bad).await;
        assert_eq!(reply.status, 400, "{bad}");
        assert!(reply.text.contains("role=\"alert\""), "{bad}");
    }
}

#[tokio::test]
async fn people_change_their_own_passwords_and_stay_logged_in() {
    let fixture = with_pages(&[]).await;
    let mut browser = Browser::of(&fixture, "viewer").await;
    let new = "another good password";
    let wrong = [("current", "a wrong guess"), ("new", new)];
    let refused = browser.fill("/account", "/account", &wrong).await;
    assert_eq!(refused.status, 403);
    assert!(refused.text.contains("the current password is wrong"));
    let right = [("current", PASSWORD), ("new", new)];
    let changed = browser.fill("/account", "/account", &right).await;
    assert_eq!((changed.status, changed.to.as_str()), (303, "/account"));
    assert_eq!(
        browser.get("/").await.to,
        "/login",
        "the old session has ended"
    );
    browser.cookie = changed.cookie.split(';').next().unwrap().to_owned();
    browser.page("/account").await;
}

#[tokio::test]
async fn a_page_without_a_scheduler_says_that_it_does_not_know() {
    let fixture = with_pages(&[("m", MemberRole::Mirror)]).await;
    let browser = Browser::of(&fixture, "viewer").await;
    for page in ["/", "/tasks"] {
        let text = browser.page(page).await;
        assert!(
            text.contains("Not known: no scheduler is up"),
            "{page}: {text}"
        );
    }
}

#[tokio::test]
async fn an_absent_node_stays_in_the_list_until_it_is_removed() {
    let fixture = with_pages(&[("m", MemberRole::Mirror), ("n", MemberRole::Mirror)]).await;
    let key = |id: &str| darner_manager::membership::MemberKey {
        role: MemberRole::Mirror,
        id: id.parse().unwrap(),
    };
    for node in ["m", "n"] {
        fixture.api.counters.report(key(node), Default::default());
    }
    fixture.api.members.deregister(key("m"));
    fixture
        .api
        .counters
        .step(darner_manager::time::now(), &fixture.api.members);
    let browser = Browser::of(&fixture, "viewer").await;
    for (page, expected) in [
        ("/nodes", "/nodes/m"),
        ("/nodes", "badge calm"),
        ("/nodes/m", "It does not report to the manager"),
        ("/", "1 of 2"),
        ("/", "m is away"),
    ] {
        let text = browser.page(page).await;
        assert!(text.contains(expected), "{expected}: {text}");
    }
    assert!(!browser.page("/nodes?id=n").await.contains("badge calm"));
    let operator = Browser::of(&fixture, "operator").await;
    assert_eq!(
        operator.fill("/nodes/m", "/nodes/m/remove", &[]).await.to,
        "/nodes"
    );
    assert!(browser.page("/").await.contains("1 of 1"));
}

/// The address of the link with this text.
fn link(page: &str, text: &str) -> String {
    let (before, _) = page.split_once(&format!(">{text}</a>")).expect(page);
    let (_, href) = before.rsplit_once("href=\"").unwrap();
    href.split('"').next().unwrap().replace("&amp;", "&")
}

#[tokio::test]
async fn a_list_is_sorted_across_its_own_pages_and_those_of_the_api() {
    let names: Vec<_> = (0..=1100).map(|at| format!("m-{at}")).collect();
    let names = names.iter().map(String::as_str).chain(["other"]);
    let hosts: Vec<_> = names.map(|name| (name, MemberRole::Mirror)).collect();
    let fixture = with_pages(&hosts).await;
    let browser = Browser::of(&fixture, "viewer").await;
    let mut page = browser.page("/nodes?id=m-").await;
    for (click, first) in [
        ("Node", [0, 1]),
        ("Node", [1100, 1099]),
        ("Next page", [1000, 999]),
    ] {
        page = browser.page(&link(&page, click)).await;
        let rows = page.split("href=\"/nodes/").skip(1).take(2);
        let rows: Vec<_> = rows.filter_map(|row| row.split('"').next()).collect();
        assert_eq!(rows, first.map(|number| format!("m-{number}")));
    }
    for list in ["nodes", "images", "tasks", "jobs", "upstreams"] {
        assert_eq!(
            browser.get(&format!("/{list}?order=luck")).await.status,
            400
        );
    }
}

#[tokio::test]
async fn lists_of_tokens_schedules_clusters_and_removals_sort_both_ways() {
    let mut fixture = with_pages(&[]).await;
    let authority =
        darner_manager::testing::authority::open_authority(fixture.api.database.clone()).await;
    fixture.api.authority = Some(authority);
    let browser = Browser::of(&fixture, "admin").await;
    for (name, role) in [("x-9", "mirror"), ("x-10", "seed")] {
        let token = [("label", name), ("role", "viewer"), ("life", "86400")];
        browser.fill("/new/token", "/tokens", &token).await;
        let job = json!({ "images": ["a"], "to": "nodes" });
        for (list, body) in [
            (
                "join-tokens",
                json!({ "role": role, "uses": 1, "expires_in_seconds": 3600 }),
            ),
            (
                "schedules",
                json!({ "name": name, "cron": "0 3 * * *", "job": job }),
            ),
            ("pins", json!({ "name": format!("pin-{name}"), "job": job })),
            (
                "clusters",
                json!({ "name": name, "members": { "hosts": [name] } }),
            ),
        ] {
            let uri = format!("/api/v1/{list}");
            let (head, body) = fixture
                .request_as(UserRole::Admin, "POST", &uri, body)
                .await;
            assert!(head.status().is_success(), "{list}: {body}");
        }
        let removal = RemovalRequest {
            key: darner_manager::testing::images::digest(name),
            name: name.to_owned(),
        };
        fixture.api.removals.create(&removal, "ann").await.unwrap();
    }
    for (list, column, cells) in [
        ("/tokens", "Token", ["x-9", "x-10"]),
        ("/join-tokens", "Role", ["mirror", "seed"]),
        ("/schedules", "Name", ["x-9", "x-10"]),
        ("/pins", "Name", ["pin-x-9", "pin-x-10"]),
        ("/clusters", "Name", ["x-9", "x-10"]),
        ("/removals", "Image", ["x-9", "x-10"]),
    ] {
        let mut page = browser.page(list).await;
        for ascends in [true, false] {
            page = browser.page(&link(&page, column)).await;
            let positions = cells.map(|cell| page.find(&format!(">{cell}<")).expect(list));
            assert_eq!(positions.is_sorted(), ascends, "{page}");
        }
    }
}

#[tokio::test]
async fn an_images_page_names_the_nodes_that_lack_it_and_preheats_it() {
    use darner_manager::testing::images::{facts, full_report, held, node};
    let fixture = with_pages(&[("m", MemberRole::Mirror), ("n", MemberRole::Mirror)]).await;
    let report = full_report(vec![held("x", "a/x", true, &[])], vec![facts("x")]);
    fixture.api.images.report(&node("m"), report);
    fixture
        .api
        .images
        .report(&node("n"), full_report(vec![], vec![]));
    let (browser, name) = (
        Browser::of(&fixture, "operator").await,
        "docker.io/a/x:latest",
    );
    let list = browser.page("/images?order=-size").await;
    assert!(list.contains("1 of 2 nodes"), "{list}");
    let page = browser.page(&link(&list, name)).await;
    assert!(page.contains("is on 1 of 2 nodes; 1 missing (n)"), "{page}");
    let form = link(&page, "Preheat");
    assert!(
        browser
            .page(&form)
            .await
            .contains(&format!(">{name}</textarea>"))
    );
    let created = browser
        .fill(&form, "/jobs", &[("images", name), ("to", "nodes")])
        .await;
    assert!(browser.page(&created.to).await.contains(name));
}

#[test]
fn a_model_has_the_name_that_users_type() {
    let typed = format!("hf://team/model@{}", "1a".repeat(20));
    let name: darner_proto::oci::ImageName = typed.parse().unwrap();
    let shown = super::images::display_name(&name.repository.to_string(), &["latest".to_owned()]);
    assert_eq!(shown, typed);
}

#[tokio::test]
async fn a_pattern_of_registries_is_not_called_reachable() {
    use darner_proto_reports::figures::{Figures, UpstreamFigures};
    let fixture = with_pages(&[("m", MemberRole::Mirror)]).await;
    let upstreams = ["*", "*.r.test", "r.test"].map(|it| UpstreamFigures::new(it.parse().unwrap()));
    let figures = Figures {
        upstreams: upstreams.to_vec(),
        ..Figures::default()
    };
    fixture
        .api
        .counters
        .report(darner_manager::testing::images::node("m"), figures);
    let page = Browser::of(&fixture, "viewer")
        .await
        .page("/upstreams")
        .await;
    // No read has succeeded yet, so the one registry is not called reachable either.
    assert_eq!(page.matches(">not known<").count(), 1, "{page}");
    assert!(!page.contains(">reachable<"), "{page}");
    assert_eq!(page.matches("Other hosts that match").count(), 2, "{page}");
}

#[tokio::test]
async fn the_search_finds_what_pages_print_and_hides_private_images_from_viewers() {
    use darner_manager::testing::images::{digest, facts, full_report, held, node};
    let fixture = with_pages(&[("s-1", MemberRole::Seed)]).await;
    let images = vec![held("x", "a/x", true, &[]), held("y", "a/y", false, &[])];
    let report = full_report(images, vec![facts("x"), facts("y")]);
    fixture.api.images.report(&node("m"), report);
    let operator = Browser::of(&fixture, "operator").await;
    let viewer = Browser::of(&fixture, "viewer").await;
    let search = |typed: &str| super::search::link("/search", "q", typed);
    let whole = digest("x").to_string();
    let short = super::text::short(&whole);
    for typed in [
        &whole,
        short,
        &digest("x-2").hex()[..12],
        &format!("docker.io/a/x@{short}"),
        " docker.io/a/x:latest, 1.0 (private)",
        "docker.io/a/x (no tag)",
    ] {
        let page = operator.page(&search(typed)).await;
        assert!(
            page.contains(&format!("/images/{whole}")),
            "{typed}: {page}"
        );
        assert_eq!(page.matches("/images/").count(), 1, "{typed}");
        assert!(
            viewer
                .page(&search(typed))
                .await
                .contains("Nothing matches"),
            "{typed}"
        );
    }
    for (typed, path) in [
        ("s-1 (seed)", "/nodes/s-1"),
        ("default", "/clusters/default"),
    ] {
        assert!(viewer.page(&search(typed)).await.contains(path), "{typed}");
    }
}

#[tokio::test]
async fn the_audit_log_shows_what_a_change_replaced() {
    let fixture = with_pages(&[]).await;
    let browser = Browser::of(&fixture, "admin").await;
    let token = format!("Bearer {}", fixture.token(UserRole::Admin));
    let headers = [
        ("authorization", &*token),
        ("content-type", "application/json"),
        ("if-match", "*"),
    ];
    // A schedule may have a cluster's name.
    let job = json!({ "images": ["a"], "to": "nodes" });
    for (upload, method, path, schedule) in [
        (
            "50MB/s",
            "POST",
            "",
            json!({ "name": "default", "cron": "0 3 * * *", "job": job }),
        ),
        (
            "",
            "PUT",
            "/default",
            json!({ "cron": "0 4 * * *", "job": job }),
        ),
    ] {
        browser
            .fill(
                "/clusters/default",
                "/clusters/default/limits",
                &[("upload", upload)],
            )
            .await;
        let uri = format!("/api/v1/schedules{path}");
        let (head, body) = fixture
            .send(method, &uri, &headers, schedule.to_string())
            .await;
        assert!(head.status().is_success(), "{body}");
    }
    let page = browser.page("/audit").await;
    for part in [
        "upload: added 50 MB/s",
        "upload: removed 50 MB/s",
        "before: 0 3",
        "after: 0 4",
    ] {
        assert!(page.contains(part), "{part}: {page}");
    }
    assert!(!page.contains("position"), "{page}");
}

#[tokio::test]
async fn a_new_join_token_comes_with_its_command() {
    let mut fixture = with_pages(&[]).await;
    let authority =
        darner_manager::testing::authority::open_authority(fixture.api.database.clone()).await;
    fixture.api.authority = Some(authority);
    let browser = Browser::of(&fixture, "admin").await;
    let fields = [("role", "seed"), ("uses", "1"), ("life", "3600")];
    let page = browser
        .fill("/new/join-token", "/join-tokens", &fields)
        .await
        .text;
    let command = fixture.api.join_address.command("TOKEN");
    let (before, after) = command.split_once("TOKEN").unwrap();
    assert!(
        page.contains(&format!("{before}darner-join.seed.")) && page.contains(after),
        "{page}"
    );
}

#[tokio::test]
async fn a_wrong_filter_comes_back_in_its_form() {
    let fixture = with_pages(&[]).await;
    let browser = Browser::of(&fixture, "admin").await;
    for list in ["/pulls?since", "/audit?since", "/nodes?label"] {
        let page = browser.get(&format!("{list}=+soon+")).await;
        assert_eq!(page.status, 400, "{list}");
        assert!(
            page.text.contains("value=\"soon\"") && page.text.contains("role=\"alert\""),
            "{page:?}"
        );
    }
}

#[tokio::test]
async fn the_forecast_waits_for_the_reports_of_new_nodes() {
    use darner_manager::testing::images::{full_report, node};
    let fixture = with_pages(&[("m", MemberRole::Mirror)]).await;
    let browser = Browser::of(&fixture, "operator").await;
    let page = browser.page("/outage").await;
    assert!(page.contains("reports are missing"), "{page}");
    assert!(!page.contains("In a registry outage"), "{page}");
    let report = full_report(Vec::new(), Vec::new());
    fixture.api.images.report(&node("m"), report);
    assert!(
        browser
            .page("/outage")
            .await
            .contains("In a registry outage")
    );
}

#[tokio::test]
async fn the_overview_is_degraded_while_the_database_does_not_answer() {
    use darner_manager::operations::overview::overview;
    use darner_manager::operations::roles::Authorized;
    let hosts = [("m", MemberRole::Mirror), ("s", MemberRole::Scheduler)];
    let fixture = with_pages(&hosts).await;
    let api = &fixture.api;
    let caller = darner_manager::users::credentials::ApiCaller::of_local_socket().unwrap();
    let health = async || {
        let now = overview(api, Authorized::new(&caller).unwrap())
            .await
            .unwrap();
        (json!(now.health), now.remarks.concat().contains("database"))
    };
    let mut taken = Vec::new();
    for _ in 0..darner_manager::database::CONNECTIONS {
        taken.push(api.database.read().await.unwrap());
    }
    assert_eq!(health().await, (json!("degraded"), true));
    drop(taken);
    assert_eq!(health().await, (json!("ok"), false));
}
