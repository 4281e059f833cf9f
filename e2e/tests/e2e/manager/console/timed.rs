//! A rollout on the overview, in the cluster of `darner demo --keep`, which goes at its own pace.

use darner_e2e::darner;
use darner_e2e::process::TestProcess;

use super::*;

/// The demo rolls out one version after the other, so a slow browser sees each of these in a later
/// one.
const SIGHTS: [(&str, &str); 4] = [
    (
        "two zones",
        "[...document.querySelectorAll('.zone h3')].map((one) => one.firstChild.data).join() === 'Zone east ,Zone west '",
    ),
    (
        "a rate between peers",
        "document.querySelector('.peers text')?.textContent.endsWith('iB/s')",
    ),
    (
        "peer traffic in the chart",
        "[...document.querySelectorAll('.hover .of-peer + b')].some((one) => one.textContent.endsWith('MiB/s'))",
    ),
    (
        "a pull with its progress and whole size",
        "[...document.querySelectorAll('tr:has(progress)')].some((one) => /[1-9]\\d %.*16.0 MiB/.test(one.textContent))",
    ),
];

#[test]
fn the_demo_keeps_a_console_that_shows_its_rollouts() {
    scene::run("console_demo", async |scene: &Scene| {
        let browser = &mut Browser::start(scene).await?;
        let temporary = scene.make_directory("tmp")?;
        let mut command = darner::command()?;
        command.args([
            "demo",
            "--keep",
            "--nodes=4",
            "--size=16MiB",
            "--upstream-rate=1MB",
            "--link-rate=1.2MB",
        ]);
        command.env("TMPDIR", &temporary);
        let mut demo = TestProcess::start("demo", command, &scene.path("demo.log"))?;
        let login = demo.wait_output("the console's address", |output| {
            let (line, _) = output.split_once("Watch at ")?.1.split_once('\n')?;
            let (site, password) = line.split_once(" as admin, with the password ")?;
            Some((site.to_owned(), password.to_owned()))
        });
        let (site, password) = login.await?;
        browser.open(&site).await?;
        browser.fill("#name", "admin").await?;
        browser.fill("#password", &password).await?;
        browser.press("Log in").await?;
        wait_until_live(browser).await?;
        for (what, script) in SIGHTS {
            browser.until(what, script).await?;
        }
        take_screenshots(browser, "overview").await?;
        check_no_overflow(browser, "a rollout").await?;
        check_accessibility(browser, &axe()?, "a rollout").await?;
        check_hover(browser).await?;
        check_not_reloaded(browser).await?;
        ensure!(browser.errors.is_empty(), "{:#?}", browser.errors);
        demo.signal(rustix::process::Signal::INT)?;
        ensure!(demo.wait().await?.code() == Some(130));
        ensure!(std::fs::read_dir(&temporary)?.count() == 0, "data is left");
        Ok(())
    });
}

async fn check_hover(browser: &mut Browser) -> Result<()> {
    resize(browser, 1280, 1600).await?;
    let middle = "(({ x, y }) => ({ type: 'mouseMoved', x: x + 80, y: y + 80 }))(document.querySelector('.hover').getBoundingClientRect())";
    let middle = browser.evaluate(middle).await?;
    for (event, count) in [
        (middle, 1),
        (json!({ "type": "mouseMoved", "x": 0, "y": 0 }), 0),
    ] {
        browser.call("Input.dispatchMouseEvent", event).await?;
        let shown = format!(
            "[...document.querySelectorAll('.hover p')].filter((one) => one.checkVisibility()).length === {count}"
        );
        browser
            .until("values only under the pointer", &shown)
            .await?;
    }
    Ok(())
}
