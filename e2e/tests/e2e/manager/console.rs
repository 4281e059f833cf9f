//! The console in a real browser: from the first-start link to a preheat and a token, at every
//! width and in both colour schemes, with requests to the manager only; and what it shows when
//! registries and nodes fail.
//!
//! These tests make the pictures in the documentation:
//! `DARNER_WRITE_SCREENSHOTS=1 ./test e2e:console`.

mod forms;
mod pulls;
mod timed;

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use darner_e2e::clients::browser::Browser;
use darner_e2e::clients::http::TestClient;
use darner_e2e::cluster::{TestCluster, seeds};
use darner_e2e::commands::operator::{PASSWORD, setup_link};
use darner_e2e::data::image::TestImage;
use darner_e2e::machine;
use darner_e2e::registry::upstream::{InjectedFault, InjectionRule, NAME, TestUpstream};
use darner_e2e::scene::{self, Scene};
use darner_e2e::wait;
use serde_json::json;

/// Slow enough to observe the download.
const SLOW: u64 = 1 << 20;
/// With a seed, these are the nodes of the cluster with traffic.
const MIRRORS: usize = 4;
const NODES: usize = MIRRORS + 1;
/// Pictures in the documentation, with their heights.
const DOCUMENTED: &[(&str, u64)] = &[
    ("overview", 1280),
    ("image", 800),
    ("task", 720),
    ("registries", 760),
];
const PAGES: &[&str] = &[
    "/",
    "/nodes",
    "/nodes/seed-1",
    "/images",
    "/rollout?image=redis:7",
    "/removals",
    "/tasks",
    "/jobs",
    "/pins",
    "/search?q=seed",
    "/schedules",
    "/clusters",
    "/clusters/default",
    "/upstreams",
    "/account",
    "/tokens",
    "/join-tokens",
    "/users",
    "/users/ann",
    "/new/job",
    "/new/pin",
    "/new/schedule",
    "/new/webhook",
    "/new/cluster",
    "/new/token",
    "/new/join-token",
    "/new/user",
    "/audit",
    "/settings",
];

/// One of the numbers at the top of the overview.
fn figure(name: &str) -> String {
    format!(
        "[...document.querySelectorAll('.figures div')].find((one) => one.querySelector('dt').textContent === '{name}')?.querySelector('dd').textContent"
    )
}

/// The text of a cell in the table row whose head starts with `row`.
fn cell(row: &str, column: &str) -> String {
    format!(
        "[...document.querySelectorAll('tbody tr')].find((one) => one.firstChild.textContent.startsWith('{row}'))?.querySelector('[data-label=\"{column}\"]').textContent"
    )
}

/// The texts of the elements that `selector` finds.
async fn texts(browser: &mut Browser, selector: &str) -> Result<Vec<String>> {
    let all = format!("[...document.querySelectorAll({selector:?})].map((one) => one.textContent)");
    Ok(serde_json::from_value(browser.evaluate(&all).await?)?)
}

/// Fails unless the script's value is `true`.
async fn check(browser: &mut Browser, what: &str, script: &str) -> Result<()> {
    let value = browser.evaluate(script).await?;
    ensure!(value == true, "check failed: {what} ({value})");
    Ok(())
}

async fn resize(browser: &mut Browser, width: u64, height: u64) -> Result<()> {
    let screen =
        json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
    browser
        .call("Emulation.setDeviceMetricsOverride", screen)
        .await?;
    Ok(())
}

/// Waits until the health line on the overview says `state`, and `cause` after it.
async fn wait_for_health(
    browser: &mut Browser,
    site: &str,
    state: &str,
    cause: &str,
) -> Result<()> {
    browser.open(site).await?;
    let line = format!(
        "document.querySelector('.health strong').textContent === '{state}' && document.querySelector('.health span').textContent.includes('{cause}')"
    );
    let seen = browser.until(&format!("{state}: {cause}"), &line).await;
    let line = texts(browser, ".health").await?;
    seen.with_context(|| format!("it says {line:?}")).map(drop)
}

/// Waits until the page receives live updates, and marks it so that a reload can be detected.
async fn wait_until_live(browser: &mut Browser) -> Result<()> {
    let live =
        "document.getElementById('state')?.textContent === 'Live' && (window.loadedOnce = true)";
    browser.until("the page to be live", live).await.map(drop)
}

async fn check_not_reloaded(browser: &mut Browser) -> Result<()> {
    let same = browser.evaluate("window.loadedOnce === true").await?;
    ensure!(same == true, "the page was loaded again");
    Ok(())
}

/// Becomes the first administrator by the printed link. Returns the console's URL.
async fn log_in(browser: &mut Browser, cluster: &TestCluster) -> Result<String> {
    let link = setup_link(&cluster.manager)?;
    let (site, secret) = link.split_once("/setup#").context("not such a link")?;
    browser.open(&link).await?;
    let taken =
        format!("document.querySelector('#token').value === '{secret}' && location.hash === ''");
    browser.until("the secret to be taken over", &taken).await?;
    browser.fill("#name", "ann").await?;
    browser.fill("#password", PASSWORD.trim()).await?;
    browser.press("Create the first administrator").await?;
    let there = "document.querySelector('h1')?.textContent === 'Overview'";
    browser.until("the overview", there).await?;
    Ok(site.to_owned())
}

/// Before any traffic, lists say what to do next.
async fn check_empty_lists(browser: &mut Browser, site: &str) -> Result<()> {
    for page in [
        "/images",
        "/jobs",
        "/tasks",
        "/upstreams",
        "/tokens",
        "/schedules",
        "/removals",
    ] {
        browser.open(&format!("{site}{page}")).await?;
        let link = "document.querySelector('.nothing a') !== null";
        browser
            .until(&format!("a next step on {page}"), link)
            .await?;
    }
    take_screenshots(browser, "empty").await
}

/// The overview of a cluster that has preheated an image, while its nodes pull that one and
/// another.
async fn watch_a_pull(
    browser: &mut Browser,
    site: &str,
    cluster: &TestCluster,
    upstream: &TestUpstream,
) -> Result<()> {
    wait_for_health(browser, site, "OK", "").await?;
    wait_until_live(browser).await?;
    let up = format!("{} === '{MIRRORS} of {MIRRORS}'", figure("Nodes up"));
    browser.until("all nodes to be up", &up).await?;
    let nothing = format!("{} === '0 B'", figure("Bytes saved"));
    check(browser, "an unused preheat saves nothing", &nothing).await?;
    cluster.pull_everywhere(&upstream.images.middle).await?;
    let saved = format!("parseFloat({}) > 40", figure("Cache hit ratio"));
    browser
        .until("the pulls to have saved bytes", &saved)
        .await?;
    let agree = format!(
        "Math.abs(parseFloat({}) + parseFloat(document.querySelector('.glance .bar + ul li:has(rect.of-registry) strong').textContent) - 100) <= 1",
        figure("Cache hit ratio")
    );
    check(browser, "hits and registries add up to 100 %", &agree).await?;
    let figures = texts(browser, ".figures dt").await?;
    let expected = [
        "Bytes saved",
        "Cache hit ratio",
        "Sent to clients",
        "Nodes up",
    ];
    ensure!(figures == expected, "{figures:?}");
    upstream.throttle(Some(2 * SLOW));
    let still = format!("{} === '0 B/s'", figure("Sent to clients"));
    let moving = async {
        let moves = format!(
            "!({still}) && /[1-9] tasks?/.test(document.querySelector('.activity').textContent)"
        );
        browser.until("the pull to be seen", &moves).await?;
        let name = darner_e2e::commands::preheating::name(&upstream.images.big);
        let named = format!("/ \\d+ %$/.test({})", cell(&name, "Outcome"));
        browser.until("the pull to be listed", &named).await?;
        check_first_screen(browser).await?;
        take_screenshots(browser, "overview-busy").await?;
        upstream.throttle(None);
        anyhow::Ok(())
    };
    let (pulled, moved) = tokio::join!(cluster.pull_everywhere(&upstream.images.big), moving);
    moved?;
    pulled?;
    browser.until("the pull to be over", &still).await?;
    let name = darner_e2e::commands::preheating::name(&upstream.images.big);
    let kept = format!(
        "document.querySelector('.swarm .heading').textContent.startsWith('Last rollout {name}{MIRRORS} of {MIRRORS} done')"
    );
    browser.until("the rollout to stay in view", &kept).await?;
    check_not_reloaded(browser).await
}

/// On a laptop, the overview needs no scrolling for its figures, and for its first problem or else
/// the rollout.
async fn check_first_screen(browser: &mut Browser) -> Result<()> {
    resize(browser, 1280, 720).await?;
    let fits = "['.figures', '#attention li, .stage'].map((one) => document.querySelector(one)).every((one) => one.getBoundingClientRect().bottom + scrollY <= innerHeight)";
    check(browser, "the first screen has all that matters", fits).await
}

/// The cluster, a node and a registry each have a chart, whose time axis spans the chosen range.
async fn check_charts(browser: &mut Browser, site: &str) -> Result<()> {
    for page in ["/", "/nodes/seed-1", "/upstreams"] {
        browser.open(&format!("{site}{page}")).await?;
        for (range, step) in [("24 hours", 480), ("6 hours", 120), ("30 minutes", 10)] {
            let link = format!(
                "[...document.querySelectorAll('.spans a')].find((one) => one.textContent === '{range}').href"
            );
            let link = browser.evaluate(&link).await?;
            browser.open(link.as_str().context("no link")?).await?;
            ensure!(texts(browser, ".spans [aria-current]").await? == [range]);
            let times = texts(browser, ".times li").await?;
            let minutes = times.iter().filter_map(|time| {
                let (hour, minute) = time.split_once(':')?;
                Some(hour.parse::<i64>().ok()? * 60 + minute.parse::<i64>().ok()?)
            });
            let minutes: Vec<_> = minutes.collect();
            let steps = minutes
                .windows(2)
                .map(|pair| (pair[1] - pair[0]).rem_euclid(24 * 60));
            ensure!(steps.eq([step; 3]), "{page}, {range}: {times:?}");
        }
        let marks = texts(browser, ".marks li").await?;
        ensure!(
            marks[0].ends_with("iB/s") && marks[marks.len() - 1] == "0",
            "{page}: {marks:?}"
        );
        let data = texts(browser, ".chart td").await?;
        ensure!(
            data.iter().any(|rate| rate.ends_with("iB/s")),
            "{page}: {data:?}"
        );
    }
    Ok(())
}

/// The list of nodes stands for all tables: they have one frame.
async fn check_table(browser: &mut Browser, site: &str) -> Result<()> {
    resize(browser, 1280, 900).await?;
    browser.open(&format!("{site}/nodes")).await?;
    let one_row = "new Set([...document.querySelectorAll('.filters :is(input, select, button)')].map((one) => Math.round(one.getBoundingClientRect().bottom))).size === 1";
    check(browser, "the filters are in one row", one_row).await?;
    let right = "getComputedStyle(document.querySelector('td.number')).textAlign === 'right'";
    check(browser, "numbers are aligned to the right", right).await?;
    let time = format!(
        "/^(\\d+ s ago|in 0 s)$/.test({}) && document.querySelector('td time').getClientRects().length === 1",
        cell("seed-1", "Last seen")
    );
    check(browser, "times are relative and take one line", &time).await?;
    for seed_row in [MIRRORS, 0] {
        let link = browser.evaluate("[...document.querySelectorAll('a.sort')].find((one) => one.textContent === 'To clients').href").await?;
        browser.open(link.as_str().context("no link")?).await?;
        let rows = texts(browser, "tbody th a").await?;
        ensure!(rows[seed_row] == "seed-1", "it has no clients: {rows:?}");
    }
    let disk = format!("/MiB of /.test({})", cell("seed-1", "Disk"));
    check(browser, "nodes show their disks", &disk).await?;
    browser.fill("#id", "seed").await?;
    browser.press("Filter").await?;
    let rows = texts(browser, "tbody th a").await?;
    ensure!(rows == ["seed-1"], "{rows:?}");
    resize(browser, 375, 900).await?;
    let cards = "getComputedStyle(document.querySelector('tbody tr')).display === 'grid' && getComputedStyle(document.querySelector('td'), '::before').content === '\"State\"'";
    check(browser, "rows are cards with labels on a phone", cards).await
}

async fn preheat(
    browser: &mut Browser,
    site: &str,
    image: &TestImage,
    upstream: &TestUpstream,
) -> Result<()> {
    upstream.throttle(Some(SLOW));
    browser.open(&format!("{site}/new/job")).await?;
    let name = format!("{NAME}/{}:{}", image.repository, image.tag);
    browser.fill("#images", &name).await?;
    browser.press("Create the job").await?;
    wait_until_live(browser).await?;
    let some = "(() => { const bar = document.querySelector('progress'); return bar.value > 0 && bar.value < 100 && bar.value; })()";
    browser.until("progress", some).await?;
    upstream.throttle(None);
    let done = format!(
        "document.getElementById('state').textContent === 'Live' && document.querySelectorAll('g.done').length === {NODES}"
    );
    browser.until("all nodes to hold the image", &done).await?;
    let phase = browser
        .evaluate("document.querySelector('.facts dd').textContent")
        .await?;
    ensure!(phase == "done", "{phase}");
    check_not_reloaded(browser).await
}

/// Opens the page of a cached image from the list. Returns the page's path.
async fn check_image_page(browser: &mut Browser, site: &str, image: &TestImage) -> Result<String> {
    browser.open(&format!("{site}/images")).await?;
    wait_until_live(browser).await?;
    let link = format!(
        "[...document.querySelectorAll('th a')].find((one) => one.textContent.includes('{}'))?.getAttribute('href')",
        image.repository
    );
    let link = browser.until("the image to be listed", &link).await?;
    let page = link.as_str().context("no link")?.to_owned();
    browser.open(&format!("{site}{page}")).await?;
    wait_until_live(browser).await?;
    let whole = format!(
        "document.querySelector('svg.heat').getAttribute('aria-label').includes('{NODES} of {NODES} have all of it')"
    );
    browser
        .until("all nodes to have all layers", &whole)
        .await?;
    let done = "document.querySelector('.health strong').textContent === 'Rolled out'";
    browser.until("the rollout to be done", done).await?;
    let digest = browser
        .evaluate("document.querySelector('.facts code').textContent")
        .await?;
    ensure!(digest == image.digest.to_string(), "{digest}");
    Ok(page)
}

/// Removes the image from its page, after confirming. Returns the page that tracks the removal.
async fn remove_it_everywhere(
    browser: &mut Browser,
    site: &str,
    page: &str,
    image: &TestImage,
) -> Result<String> {
    browser.open(&format!("{site}{page}")).await?;
    let name = format!("{NAME}/{}:{}", image.repository, image.tag);
    browser.press(&format!("Remove everywhere {name}")).await?;
    let red = "(([red, green, blue]) => red > 2 * green && red > 2 * blue)(getComputedStyle(document.querySelector('main button')).backgroundColor.match(/\\d+/g))";
    check(browser, "the button that confirms it is red", red).await?;
    take_screenshots(browser, "question").await?;
    browser
        .press(&format!("Remove the image {name} from every node"))
        .await?;
    wait_until_live(browser).await?;
    let all = format!("document.querySelector('.facts progress')?.value === {NODES}");
    browser.until("all nodes to have removed it", &all).await?;
    let page = browser.evaluate("location.pathname").await?;
    Ok(page.as_str().context("no page")?.to_owned())
}

/// The task page shows a pull's pieces, parents and children.
async fn watch_a_task(
    browser: &mut Browser,
    site: &str,
    cluster: &TestCluster,
    upstream: &TestUpstream,
) -> Result<()> {
    let axe = axe()?;
    upstream.throttle(Some(SLOW / 2));
    let watching = async {
        browser.open(&format!("{site}/tasks")).await?;
        let link = "[...document.querySelectorAll('tbody tr:has(progress)')].find((one) => parseFloat(one.querySelector('[data-label=Size]').textContent) > 3 && one.querySelector('[data-label=Size]').textContent.endsWith('MiB'))?.querySelector('a').getAttribute('href')";
        let link = browser.until("a task", link).await?;
        let link = link.as_str().context("no link")?;
        browser.open(&format!("{site}{link}")).await?;
        wait_until_live(browser).await?;
        let some = "[...document.querySelectorAll('svg.pieces')].filter((one) => /has [1-9][0-9] %/.test(one.getAttribute('aria-label'))).length > 1";
        browser.until("some of the pieces on nodes", some).await?;
        take_screenshots(browser, "task").await?;
        check_accessibility(browser, &axe, "the page of a task").await?;
        browser.open(&format!("{site}/tasks")).await?;
        wait_until_live(browser).await?;
        let fed = "[...document.querySelectorAll('[aria-label=Links] tbody th')].some((one) => one.textContent === 'seed-1')";
        browser.until("a node that feeds another", fed).await?;
        let name = darner_e2e::commands::preheating::name(&upstream.images.middle);
        let named = format!("{} !== undefined", cell(&name, "Layer"));
        browser.until("downloads named by image", &named).await?;
        take_screenshots(browser, "tasks").await?;
        check_accessibility(browser, &axe, "the tasks").await?;
        upstream.throttle(None);
        anyhow::Ok(())
    };
    let (pulled, watched) =
        tokio::join!(cluster.pull_everywhere(&upstream.images.middle), watching);
    watched?;
    pulled.map(drop)
}

fn axe() -> Result<String> {
    let axe = std::fs::read_to_string(machine::required_tool("axe.min.js")?)?;
    Ok(format!("{axe}; true"))
}

/// Takes screenshots on request: one for the docs, and both colour schemes on desktop and phone in
/// `target/console`.
async fn take_screenshots(browser: &mut Browser, name: &str) -> Result<()> {
    if std::env::var_os("DARNER_WRITE_SCREENSHOTS").is_none() {
        return Ok(());
    }
    if let Some((_, height)) = DOCUMENTED.iter().find(|(known, _)| *known == name) {
        let file = machine::workspace().join(format!("docs/how-to/console/{name}.png"));
        save_screenshot(browser, 1280, *height, "light", &file).await?;
    }
    let design = machine::workspace().join("target/console");
    for colours in ["dark", "light"] {
        for width in [375, 1280] {
            let file = design.join(format!("{name}-{width}-{colours}.png"));
            save_screenshot(browser, width, 1200, colours, &file).await?;
        }
    }
    Ok(())
}

async fn save_screenshot(
    browser: &mut Browser,
    width: u64,
    height: u64,
    colours: &str,
    file: &Path,
) -> Result<()> {
    set_colour_scheme(browser, colours).await?;
    resize(browser, width, height).await?;
    let shot = browser
        .call("Page.captureScreenshot", json!({ "format": "png" }))
        .await?;
    let png = shot["data"].as_str().context("no picture")?;
    let png = base64::engine::general_purpose::STANDARD.decode(png)?;
    std::fs::create_dir_all(file.parent().context("no directory")?)?;
    Ok(std::fs::write(file, png)?)
}

async fn set_colour_scheme(browser: &mut Browser, colours: &str) -> Result<()> {
    let prefers = json!([{ "name": "prefers-color-scheme", "value": colours }]);
    let media = json!({ "features": prefers });
    browser.call("Emulation.setEmulatedMedia", media).await?;
    Ok(())
}

async fn make_and_revoke_a_token(browser: &mut Browser, site: &str) -> Result<()> {
    browser.open(&format!("{site}/new/token")).await?;
    browser.fill("#label", "nightly build").await?;
    browser.press("Create the token").await?;
    let secret = browser
        .evaluate("document.querySelector('#secret').value")
        .await?;
    let secret = secret.as_str().context("no token")?;
    let nodes = async || {
        let send_request = reqwest::Client::new().get(format!("{site}/api/v1/nodes"));
        let answer = send_request.bearer_auth(secret).send().await.ok()?;
        Some(answer.status().as_u16())
    };
    ensure!(nodes().await == Some(200), "the token does not work");
    browser.open(&format!("{site}/tokens")).await?;
    browser.press("Revoke nightly build").await?;
    ensure!(nodes().await == Some(200), "one click revokes the token");
    browser.press("Revoke the token nightly build").await?;
    ensure!(nodes().await == Some(401), "the token still works");
    Ok(())
}

/// Fails on any finding of axe-core.
async fn check_accessibility(browser: &mut Browser, axe: &str, page: &str) -> Result<()> {
    browser.evaluate(axe).await?;
    let run = "axe.run(document).then((result) => [result.passes.length, result.violations.map((one) => `${one.id}: ${one.nodes.map((node) => node.html + ' ' + node.failureSummary).join(' | ')}`)])";
    let found = browser.evaluate(run).await?;
    ensure!(
        found[0].as_u64() > Some(10),
        "{page}: axe ran too few checks"
    );
    let found = &found[1];
    ensure!(*found == json!([]), "{page}: {found:#}");
    Ok(())
}

/// Neither the page nor a table scrolls sideways, on a phone or on a laptop.
async fn check_no_overflow(browser: &mut Browser, page: &str) -> Result<()> {
    for width in [320, 375, 1280] {
        resize(browser, width, 900).await?;
        let too_wide = "[document.documentElement, ...document.querySelectorAll('.scroll')].filter((one) => one.scrollWidth > one.clientWidth).map((one) => one.ariaLabel ?? 'the page').join()";
        let too_wide = browser.evaluate(too_wide).await?;
        ensure!(
            too_wide == "",
            "{page} at {width} px: {too_wide} is too wide"
        );
    }
    Ok(())
}

async fn check_every_page(browser: &mut Browser, site: &str, others: &[&str]) -> Result<()> {
    let axe = axe()?;
    let mut too_wide = Vec::new();
    for colours in ["light", "dark"] {
        set_colour_scheme(browser, colours).await?;
        for page in PAGES.iter().chain(others) {
            browser.open(&format!("{site}{page}")).await?;
            too_wide.extend(
                check_no_overflow(browser, page)
                    .await
                    .err()
                    .map(|why| why.to_string()),
            );
            check_accessibility(browser, &axe, &format!("{page} ({colours})")).await?;
            if colours == "light" {
                let name = page.trim_matches('/').replace('/', "-");
                take_screenshots(browser, &format!("page-{name}")).await?;
            }
        }
    }
    ensure!(too_wide.is_empty(), "{too_wide:#?}");
    Ok(())
}

/// On a phone the menu is behind a button, which works without scripts of the page.
async fn open_the_menu(browser: &mut Browser, site: &str) -> Result<()> {
    resize(browser, 375, 800).await?;
    browser.open(&format!("{site}/nodes")).await?;
    let visible = "document.getElementById('menu').checkVisibility()";
    ensure!(
        browser.evaluate(visible).await? == false,
        "it is always open"
    );
    browser
        .evaluate("document.querySelector('button.menu').click()")
        .await?;
    browser.until("the menu", visible).await?;
    let first = texts(browser, "#menu ul:first-of-type a").await?;
    ensure!(
        first
            == [
                "Overview",
                "Nodes",
                "Images",
                "Pulls",
                "Savings",
                "Preheating"
            ],
        "{first:?}"
    );
    ensure!(texts(browser, "#menu .group").await? == ["Configuration", "Access"]);
    check_accessibility(browser, &axe()?, "the menu").await?;
    take_screenshots(browser, "menu").await
}

/// Checks that pages are complete without scripts.
async fn without_scripts(browser: &mut Browser, site: &str) -> Result<()> {
    browser
        .call(
            "Emulation.setScriptExecutionDisabled",
            json!({ "value": true }),
        )
        .await?;
    let text = text_of(browser, &format!("{site}/nodes"), "seed-1").await?;
    ensure!(text.contains("mirror-1"), "{text}");
    let state = "As of when the page was loaded";
    ensure!(text.contains(state), "{text}");
    browser
        .call(
            "Emulation.setScriptExecutionDisabled",
            json!({ "value": false }),
        )
        .await?;
    Ok(())
}

/// The text of a page on which no script runs, not even the test's. The browser closes the tags of
/// a page that is still loading, so this waits for `last`, a text near its end.
async fn text_of(browser: &mut Browser, url: &str, last: &str) -> Result<String> {
    browser.call("Page.navigate", json!({ "url": url })).await?;
    let text = wait::until("the page without scripts", async || {
        let tree = browser.call("DOM.getDocument", json!({})).await.ok()?;
        let outer = json!({ "nodeId": tree["root"]["nodeId"] });
        let html = browser.call("DOM.getOuterHTML", outer).await.ok()?;
        let html = html["outerHTML"].as_str()?;
        html.contains(last).then(|| html.to_owned())
    });
    text.await
}

#[test]
#[ignore = "./test extended: needs Chromium"]
fn the_console_works_end_to_end_in_a_browser() {
    // The browser keeps all CPUs busy.
    scene::run_alone("console", async |scene: &Scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(1).mirrors(MIRRORS)).await?;
        let mut browser = Browser::start(scene).await?;
        let site = log_in(&mut browser, &cluster).await?;
        check_empty_lists(&mut browser, &site).await?;
        preheat(&mut browser, &site, &upstream.images.middle, &upstream).await?;
        let job = browser.evaluate("location.pathname").await?;
        let job = job.as_str().context("no job")?.to_owned();
        watch_a_pull(&mut browser, &site, &cluster, &upstream).await?;
        check_charts(&mut browser, &site).await?;
        check_table(&mut browser, &site).await?;
        let image = check_image_page(&mut browser, &site, &upstream.images.middle).await?;
        take_screenshots(&mut browser, "image").await?;
        let removal =
            remove_it_everywhere(&mut browser, &site, &image, &upstream.images.middle).await?;
        watch_a_task(&mut browser, &site, &cluster, &upstream).await?;
        check_image_page(&mut browser, &site, &upstream.images.middle).await?;
        make_and_revoke_a_token(&mut browser, &site).await?;
        let others = [&*job, &*image, &*removal];
        check_every_page(&mut browser, &site, &others).await?;
        open_the_menu(&mut browser, &site).await?;
        without_scripts(&mut browser, &site).await?;
        let elsewhere: Vec<_> = browser
            .requests
            .iter()
            .filter(|url| !url.starts_with(&site) && *url != "about:blank")
            .collect();
        ensure!(
            browser.requests.len() > PAGES.len(),
            "the browser recorded too few requests"
        );
        ensure!(
            elsewhere.is_empty(),
            "requests to other sites: {elsewhere:?}"
        );
        ensure!(browser.errors.is_empty(), "{:#?}", browser.errors);
        Ok(())
    });
}

/// What is left of the registry's rate limit, and when it resets.
async fn watch_a_rate_limit(
    browser: &mut Browser,
    site: &str,
    client: &TestClient,
    upstream: &TestUpstream,
) -> Result<()> {
    upstream.rule(InjectionRule::new("/v2/", InjectedFault::Quota(76)));
    client.pull(&upstream.images.middle).await?;
    wait_for_health(browser, site, "OK", "").await?;
    browser.open(&format!("{site}/upstreams")).await?;
    let left = format!("{} === '76 of 100'", cell(NAME, "Rate limit left"));
    browser.until("the rest of the limit", &left).await?;
    let resets = format!("/^in 5\\d min$/.test({})", cell(NAME, "Resets"));
    browser.until("the time of the reset", &resets).await?;
    let reachable = format!("{} === 'reachable'", cell(NAME, "State"));
    browser.until("a reachable registry", &reachable).await?;
    Ok(())
}

/// The health line names a registry that refuses connections, and leads to the error, which stays
/// when it is back.
async fn watch_an_outage(
    browser: &mut Browser,
    site: &str,
    client: &TestClient,
    upstream: &mut TestUpstream,
) -> Result<()> {
    upstream.off();
    let mut number = 0;
    let mut send_request = async || {
        number += 1;
        client.get(&format!("test/tiny/manifests/v{number}")).await
    };
    browser.open(site).await?;
    let failing = wait::until("the registry to be named", async || {
        send_request().await.ok()?;
        let line = texts(browser, ".health").await.ok()?.concat();
        (line.starts_with("Degraded") && line.contains(&format!("{NAME}: the last"))).then_some(())
    });
    failing.await?;
    check_first_screen(browser).await?;
    take_screenshots(browser, "degraded").await?;
    let link = browser
        .evaluate("document.querySelector('.health a').href")
        .await?;
    browser.open(link.as_str().context("no link")?).await?;
    let state = format!("{}.startsWith('reads fail')", cell(NAME, "State"));
    check(browser, "the registry is marked", &state).await?;
    let error = format!(
        "/s ago on (seed|mirror)-1.*Connection refused/.test({})",
        cell(NAME, "Last error")
    );
    browser.until("the last error", &error).await?;
    check_no_overflow(browser, "a registry's error").await?;
    check_accessibility(browser, &axe()?, "a registry's error").await?;
    take_screenshots(browser, "registries").await?;
    check_lists_in_an_outage(browser, site).await?;
    browser.open(&format!("{site}/upstreams")).await?;
    upstream.on().await?;
    let reachable = format!("{} === 'reachable'", cell(NAME, "State"));
    let back = wait::until("the registry to be back", async || {
        let _ = client.pull(&upstream.images.tiny).await;
        (browser.evaluate(&reachable).await.ok()? == true).then_some(())
    });
    back.await?;
    let error = format!(
        "{}.includes('Connection refused')",
        cell(NAME, "Last error")
    );
    check(browser, "the last error stays", &error).await
}

/// Reasons take one line, and long names push no button out of view.
async fn check_lists_in_an_outage(browser: &mut Browser, site: &str) -> Result<()> {
    let one_line = "[...document.querySelectorAll('.brief')].every((one) => one.clientHeight < 25)";
    for page in ["pulls", "nodes"] {
        browser.open(&format!("{site}/{page}")).await?;
        let has_reason = "document.querySelector('.brief') !== null";
        browser.until("a reason", has_reason).await?;
        take_screenshots(browser, &format!("failing-{page}")).await?;
        check_no_overflow(browser, page).await?;
        check(browser, "a reason takes one line", one_line).await?;
    }
    browser.open(&format!("{site}/new/pin")).await?;
    browser.fill("#name", "exact").await?;
    let image = format!("{NAME}/test/tiny@sha256:{}", "0123abcd".repeat(8));
    browser.fill("#images", &image).await?;
    browser.press("Create the pin").await?;
    let has_failed = "document.querySelector('td .reason') !== null";
    browser.until("the pin's error", has_failed).await?;
    take_screenshots(browser, "failing-pins").await?;
    check_no_overflow(browser, "a pin by digest").await?;
    resize(browser, 375, 800).await?;
    let is_wide = "document.querySelector('.find input').clientWidth > 300";
    check(browser, "a phone has room for a search", is_wide).await?;
    browser.press("Remove exact").await?;
    browser.press("Remove the pin exact").await
}

#[test]
#[ignore = "./test extended: needs Chromium"]
fn the_console_shows_registries_and_nodes_that_fail() {
    scene::run("console_failures", async |scene: &Scene| {
        let mut upstream = TestUpstream::start(scene).await?;
        let mut cluster = TestCluster::start(scene, &upstream, seeds(1).mirrors(1)).await?;
        let mut browser = Browser::start(scene).await?;
        let site = log_in(&mut browser, &cluster).await?;
        let client = TestClient::new(&cluster.mirrors[0], NAME)?;
        watch_a_rate_limit(&mut browser, &site, &client, &upstream).await?;
        watch_an_outage(&mut browser, &site, &client, &mut upstream).await?;

        // Last of what needs the registry: its quota now counts as used up for a minute.
        upstream.clear_rules();
        upstream.rule(InjectionRule::new("/v2/", InjectedFault::Quota(0)));
        client.get("test/tiny/manifests/missing").await?;
        wait_for_health(&mut browser, &site, "Degraded", "limits requests").await?;

        cluster.mirrors[0].kill()?;
        wait_for_health(&mut browser, &site, "Degraded", "mirror-1 is down").await?;
        browser.open(&format!("{site}/nodes")).await?;
        ensure!(texts(&mut browser, "tbody .badge.bad").await? == ["down"]);
        let dead = format!("{} === 'down'", cell("mirror-1", "State"));
        check(&mut browser, "the dead node is kept and marked", &dead).await?;
        take_screenshots(&mut browser, "dead-node").await?;

        cluster.seeds[0].kill()?;
        cluster.scheduler.kill()?;
        wait_for_health(&mut browser, &site, "Down", "no node is up").await?;
        let unknown = "document.querySelector('.activity').textContent.includes('Not known')";
        browser.until("downloads to be unknown", unknown).await?;
        check_accessibility(&mut browser, &axe()?, "a cluster that is down").await?;
        check_no_overflow(&mut browser, "a cluster that is down").await?;
        check_first_screen(&mut browser).await?;
        take_screenshots(&mut browser, "down").await
    });
}

#[test]
#[ignore = "./test extended: needs Chromium"]
fn a_page_says_when_it_hears_nothing_from_the_manager() {
    use rustix::process::Signal;
    scene::run("console_silence", async |scene: &Scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(0).mirrors(1)).await?;
        let browser = &mut Browser::start(scene).await?;
        let site = log_in(browser, &cluster).await?;
        // This page does not change, which is no silence.
        browser.open(&format!("{site}/pins")).await?;
        wait_until_live(browser).await?;
        let watch = "new MutationObserver(() => window.warned ||= !!document.getElementById('stale')).observe(document.body, { childList: true, subtree: true }); true";
        browser.evaluate(watch).await?;
        tokio::time::sleep(std::time::Duration::from_secs(17)).await;
        check(browser, "a quiet page stays live", "!window.warned").await?;

        wait_for_health(browser, &site, "OK", "").await?;
        wait_until_live(browser).await?;
        cluster.manager.signal(Signal::STOP)?;
        let warns = "document.getElementById('stale') !== null && document.getElementById('state').textContent === 'Not live' && !document.querySelector('.health.good')";
        let warned = browser.until("the warning", warns).await;
        let shot = take_screenshots(browser, "silent-manager").await;
        cluster.manager.signal(Signal::CONT)?;
        warned.and(shot)?;
        let is_back = "!document.getElementById('stale') && document.querySelector('.health strong')?.textContent === 'OK'";
        browser.until("the page to be live again", is_back).await?;
        check_not_reloaded(browser).await
    });
}
