//! The console in a real browser: from the first-start link to a preheat and a token, at every width and in both colour
//! schemes, with requests to the manager only.
//!
//! The pictures in the documentation are made by it: `DARNER_WRITE_SCREENSHOTS=1 cargo test -p darner-e2e
//! --test e2e console::`.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use darner_e2e::browser::Browser;
use darner_e2e::client::TestClient;
use darner_e2e::cluster::{TestCluster, seeds};
use darner_e2e::image::TestImage;
use darner_e2e::operator::{PASSWORD, setup_link};
use darner_e2e::place;
use darner_e2e::scene::{self, Scene};
use darner_e2e::upstream::{NAME, TestUpstream};
use darner_e2e::wait;
use serde_json::json;

/// Slow enough to observe the download.
const SLOW: u64 = 1 << 20;
/// Pictures in the documentation.
const DOCUMENTED: &[&str] = &["overview", "image", "task", "swarm"];
const PAGES: &[&str] = &[
    "/",
    "/nodes",
    "/nodes/seed-1",
    "/images",
    "/removals",
    "/tasks",
    "/swarm",
    "/jobs",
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

/// A page that has been loaded once and lives.
async fn is_live(browser: &mut Browser) -> Result<()> {
    let live =
        "document.getElementById('state')?.textContent === 'Live' && (window.loadedOnce = true)";
    browser.until("the page to be live", live).await.map(drop)
}

async fn was_not_loaded_again(browser: &mut Browser) -> Result<()> {
    let same = browser.evaluate("window.loadedOnce === true").await?;
    ensure!(same == true, "the page was loaded again");
    Ok(())
}

/// Becomes the first administrator by the printed link; says where the console is.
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

async fn watch_a_pull(
    browser: &mut Browser,
    cluster: &TestCluster,
    upstream: &TestUpstream,
) -> Result<()> {
    let image = &upstream.images.big;
    is_live(browser).await?;
    let up = format!("{} === '2 of 2'", figure("Nodes up"));
    browser.until("both nodes to be up", &up).await?;
    let health = "document.querySelector('.health strong').textContent === 'OK'";
    browser.until("the cluster to be well", health).await?;
    upstream.throttle(Some(SLOW));
    let client = TestClient::new(&cluster.mirrors[0], NAME)?;
    let still = format!("{} === '0 B/s'", figure("Throughput now"));
    let moving = async {
        let moves =
            format!("!({still}) && document.querySelector('th a[href^=\"/tasks/\"]') && true");
        browser.until("the pull to be seen", &moves).await?;
        shoot(browser, "overview").await?;
        upstream.throttle(None);
        anyhow::Ok(())
    };
    let (pulled, moved) = tokio::join!(client.pull(image), moving);
    pulled?;
    moved?;
    browser.until("the pull to be over", &still).await?;
    was_not_loaded_again(browser).await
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
    is_live(browser).await?;
    let some = "(() => { const bar = document.querySelector('progress'); return bar.value > 0 && bar.value < 100 && bar.value; })()";
    browser.until("progress", some).await?;
    upstream.throttle(None);
    let done = "document.getElementById('state').textContent === 'Live' && document.querySelectorAll('g.done').length === 2";
    browser.until("both nodes to hold the image", done).await?;
    let phase = browser
        .evaluate("document.querySelector('.facts dd').textContent")
        .await?;
    ensure!(phase == "done", "{phase}");
    was_not_loaded_again(browser).await
}

/// The page of an image that nodes hold, by way of the list; says where it is.
async fn look_at_an_image(browser: &mut Browser, site: &str, image: &TestImage) -> Result<String> {
    browser.open(&format!("{site}/images")).await?;
    is_live(browser).await?;
    let link = format!(
        "[...document.querySelectorAll('th a')].find((one) => one.textContent.includes('{}'))?.getAttribute('href')",
        image.repository
    );
    let link = browser.until("the image to be listed", &link).await?;
    let page = link.as_str().context("no link")?.to_owned();
    browser.open(&format!("{site}{page}")).await?;
    is_live(browser).await?;
    let whole = "document.querySelector('svg.heat').getAttribute('aria-label').includes('2 of 2 have all of it')";
    browser
        .until("both nodes to have all layers", whole)
        .await?;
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
    (page, image): (&str, &TestImage),
) -> Result<String> {
    browser.open(&format!("{site}{page}")).await?;
    let name = format!("{NAME}/{}:{}", image.repository, image.tag);
    browser.press(&format!("Remove everywhere {name}")).await?;
    shoot(browser, "question").await?;
    browser
        .press(&format!("Remove the image {name} from every node"))
        .await?;
    is_live(browser).await?;
    let all = "document.querySelector('.facts progress')?.value === 2";
    browser.until("both nodes to have removed it", all).await?;
    let page = browser.evaluate("location.pathname").await?;
    Ok(page.as_str().context("no page")?.to_owned())
}

/// The task page shows a pull's pieces, parents and children.
async fn watch_a_task(
    browser: &mut Browser,
    site: &str,
    (cluster, upstream): (&TestCluster, &TestUpstream),
) -> Result<()> {
    let axe = axe()?;
    upstream.throttle(Some(SLOW));
    let client = TestClient::new(&cluster.mirrors[0], NAME)?;
    let watching = async {
        browser.open(&format!("{site}/tasks")).await?;
        let link = "document.querySelector('th a[href^=\"/tasks/\"]')?.getAttribute('href')";
        let link = browser.until("a task", link).await?;
        let link = link.as_str().context("no link")?;
        browser.open(&format!("{site}{link}")).await?;
        is_live(browser).await?;
        let some = "[...document.querySelectorAll('svg.pieces')].some((one) => /has [1-9][0-9]? %/.test(one.getAttribute('aria-label')))";
        browser.until("some of the pieces on a node", some).await?;
        accessible(browser, &axe, "the page of a task").await?;
        shoot(browser, "task").await?;
        browser.open(&format!("{site}/swarm")).await?;
        is_live(browser).await?;
        let fed = "document.querySelector('svg.topology .seed') && document.querySelector('svg.topology .mirror') && true";
        browser.until("a node that feeds another", fed).await?;
        accessible(browser, &axe, "the swarm").await?;
        shoot(browser, "swarm").await?;
        upstream.throttle(None);
        anyhow::Ok(())
    };
    let (pulled, watched) = tokio::join!(client.pull(&upstream.images.middle), watching);
    pulled?;
    watched
}

fn axe() -> Result<String> {
    let axe = std::fs::read_to_string(place::required_tool("axe.min.js")?)?;
    Ok(format!("{axe}; true"))
}

/// Takes screenshots on request: one for the docs, and both colour schemes on desktop and phone in `target/console`.
async fn shoot(browser: &mut Browser, name: &str) -> Result<()> {
    if std::env::var_os("DARNER_WRITE_SCREENSHOTS").is_none() {
        return Ok(());
    }
    let documented = place::workspace().join("docs/how-to/console");
    if DOCUMENTED.contains(&name) {
        picture(
            browser,
            (1280, 800, "light"),
            &documented.join(format!("{name}.png")),
        )
        .await?;
    }
    let design = place::workspace().join("target/console");
    for colours in ["light", "dark"] {
        for (width, height) in [(1280, 1600), (375, 1600)] {
            let file = design.join(format!("{name}-{width}-{colours}.png"));
            picture(browser, (width, height, colours), &file).await?;
        }
    }
    prefer(browser, "light").await
}

async fn picture(
    browser: &mut Browser,
    (width, height, colours): (u64, u64, &str),
    file: &Path,
) -> Result<()> {
    prefer(browser, colours).await?;
    let screen =
        json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
    browser
        .call("Emulation.setDeviceMetricsOverride", screen)
        .await?;
    let shot = browser
        .call("Page.captureScreenshot", json!({ "format": "png" }))
        .await?;
    let png = shot["data"].as_str().context("no picture")?;
    let png = base64::engine::general_purpose::STANDARD.decode(png)?;
    std::fs::create_dir_all(file.parent().context("no directory")?)?;
    Ok(std::fs::write(file, png)?)
}

async fn prefer(browser: &mut Browser, colours: &str) -> Result<()> {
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
        let ask = reqwest::Client::new().get(format!("{site}/api/v1/nodes"));
        let answer = ask.bearer_auth(secret).send().await.ok()?;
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
async fn accessible(browser: &mut Browser, axe: &str, page: &str) -> Result<()> {
    browser.evaluate(axe).await?;
    let run = "axe.run(document).then((told) => [told.passes.length, told.violations.map((one) => `${one.id}: ${one.nodes.map((node) => node.html + ' ' + node.failureSummary).join(' | ')}`)])";
    let found = browser.evaluate(run).await?;
    ensure!(found[0].as_u64() > Some(10), "{page}: it looked at nothing");
    let found = &found[1];
    ensure!(*found == json!([]), "{page}: {found:#}");
    Ok(())
}

async fn look_at_every_page(browser: &mut Browser, site: &str, others: &[&str]) -> Result<()> {
    let axe = axe()?;
    for colours in ["light", "dark"] {
        prefer(browser, colours).await?;
        for page in PAGES.iter().chain(others) {
            browser.open(&format!("{site}{page}")).await?;
            for width in [320, 1280] {
                let screen = json!({ "width": width, "height": 900, "deviceScaleFactor": 1, "mobile": false });
                browser
                    .call("Emulation.setDeviceMetricsOverride", screen)
                    .await?;
                let wide = browser
                    .evaluate("document.documentElement.scrollWidth")
                    .await?;
                ensure!(
                    wide.as_u64() <= Some(width),
                    "{page}: {wide} wide at {width}"
                );
            }
            accessible(browser, &axe, &format!("{page} ({colours})")).await?;
            if colours == "light" {
                let name = page.trim_matches('/').replace('/', "-");
                shoot(browser, &format!("page-{name}")).await?;
            }
        }
    }
    Ok(())
}

/// On a phone the menu is behind a button, which works without scripts of the page.
async fn open_the_menu(browser: &mut Browser, site: &str) -> Result<()> {
    let phone = json!({ "width": 375, "height": 800, "deviceScaleFactor": 1, "mobile": false });
    browser
        .call("Emulation.setDeviceMetricsOverride", phone)
        .await?;
    browser.open(&format!("{site}/nodes")).await?;
    let shown = "document.getElementById('menu').checkVisibility()";
    ensure!(browser.evaluate(shown).await? == false, "it is always open");
    browser
        .evaluate("document.querySelector('button.menu').click()")
        .await?;
    browser.until("the menu", shown).await?;
    accessible(browser, &axe()?, "the menu").await?;
    shoot(browser, "menu").await
}

/// Pages are whole without scripts.
async fn without_scripts(browser: &mut Browser, site: &str) -> Result<()> {
    browser
        .call(
            "Emulation.setScriptExecutionDisabled",
            json!({ "value": true }),
        )
        .await?;
    let told = text_of(browser, &format!("{site}/nodes")).await?;
    ensure!(
        told.contains("seed-1") && told.contains("mirror-1"),
        "{told}"
    );
    let state = "As of when the page was loaded";
    ensure!(told.contains(state), "{told}");
    browser
        .call(
            "Emulation.setScriptExecutionDisabled",
            json!({ "value": false }),
        )
        .await?;
    Ok(())
}

/// The text of a page on which no script runs, not even the test's.
async fn text_of(browser: &mut Browser, url: &str) -> Result<String> {
    browser.call("Page.navigate", json!({ "url": url })).await?;
    let text = wait::until("the page without scripts", async || {
        let tree = browser.call("DOM.getDocument", json!({})).await.ok()?;
        let outer = json!({ "nodeId": tree["root"]["nodeId"] });
        let html = browser.call("DOM.getOuterHTML", outer).await.ok()?;
        let html = html["outerHTML"].as_str()?;
        html.contains("</main>").then(|| html.to_owned())
    });
    text.await
}

#[test]
fn the_console_works_end_to_end_in_a_browser() {
    scene::run("console", async |scene: &Scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(1).mirrors(1)).await?;
        let mut browser = Browser::start(scene).await?;
        let site = log_in(&mut browser, &cluster).await?;
        watch_a_pull(&mut browser, &cluster, &upstream).await?;
        preheat(&mut browser, &site, &upstream.images.middle, &upstream).await?;
        let job = browser.evaluate("location.pathname").await?;
        let job = job.as_str().context("no job")?.to_owned();
        let image = look_at_an_image(&mut browser, &site, &upstream.images.middle).await?;
        shoot(&mut browser, "image").await?;
        let removed = (&*image, &upstream.images.middle);
        let removal = remove_it_everywhere(&mut browser, &site, removed).await?;
        watch_a_task(&mut browser, &site, (&cluster, &upstream)).await?;
        look_at_an_image(&mut browser, &site, &upstream.images.middle).await?;
        make_and_revoke_a_token(&mut browser, &site).await?;
        let others = [&*job, &*image, &*removal];
        look_at_every_page(&mut browser, &site, &others).await?;
        open_the_menu(&mut browser, &site).await?;
        without_scripts(&mut browser, &site).await?;
        let elsewhere: Vec<_> = browser
            .requests
            .iter()
            .filter(|url| !url.starts_with(&site) && *url != "about:blank")
            .collect();
        ensure!(
            browser.requests.len() > PAGES.len(),
            "requests are not noted"
        );
        ensure!(elsewhere.is_empty(), "asked of others: {elsewhere:?}");
        ensure!(browser.complaints.is_empty(), "{:#?}", browser.complaints);
        Ok(())
    });
}
