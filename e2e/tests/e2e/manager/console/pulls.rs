//! The pages about pulls, savings and disks.

use super::*;

/// Loads a page until the first element that `selector` finds has `part`: nodes report every few
/// seconds.
async fn open_until(browser: &mut Browser, url: &str, selector: &str, part: &str) -> Result<()> {
    let shown = wait::until(part, async || {
        tokio::time::sleep(std::time::Duration::from_millis(300)).await;
        browser.open(url).await.ok()?;
        texts(browser, selector)
            .await
            .ok()?
            .first()?
            .contains(part)
            .then_some(())
    });
    let shown = shown.await;
    shown.context(texts(browser, "main").await?.concat())
}

async fn follow_link(browser: &mut Browser, words: &str) -> Result<()> {
    let find = format!(
        "[...document.querySelectorAll('main a')].find((one) => one.textContent === {words:?})?.href"
    );
    let url = browser.until(words, &find).await?;
    browser.open(url.as_str().context("no link")?).await
}

async fn check_looks(browser: &mut Browser, name: &str) -> Result<()> {
    take_screenshots(browser, name).await?;
    check_no_overflow(browser, name).await?;
    for colours in ["dark", "light"] {
        set_colour_scheme(browser, colours).await?;
        check_accessibility(browser, &axe()?, name).await?;
    }
    Ok(())
}

#[test]
#[ignore = "./test extended: needs Chromium"]
fn the_console_explains_pulls_bypasses_savings_and_disks() {
    scene::run("console_pulls", async |scene: &Scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(1).mirrors(2)).await?;
        let browser = &mut Browser::start(scene).await?;
        let site = log_in(browser, &cluster).await?;
        let (large, small) = (&upstream.images.middle, &upstream.images.tiny);
        open_until(
            browser,
            &format!("{site}/savings"),
            ".answer",
            "Saved nothing",
        )
        .await?;
        open_until(
            browser,
            &format!("{site}/pulls"),
            ".nothing",
            "No node has reported",
        )
        .await?;
        wait_until_live(browser).await?;
        TestClient::new(&cluster.mirrors[0], "registry.example")?
            .pull_past()
            .await?;
        upstream.throttle(Some(8 * SLOW));
        cluster.pull_everywhere(large).await?;
        cluster.pull_everywhere(small).await?;
        let listed = "document.querySelectorAll('tbody .badge.good').length === 4";
        browser.until("the pulls to appear", listed).await?;
        check_not_reloaded(browser).await?;
        ensure!(texts(browser, "tbody th").await?[0] == small.reference(NAME));
        check_looks(browser, "pulls").await?;

        browser.fill("#node", "mirror-2").await?;
        browser.press("Filter").await?;
        follow_link(browser, "Download").await?;
        follow_link(browser, "Size").await?;
        let (rows, by_size) = (
            texts(browser, "tbody th").await?,
            [large.reference(NAME), small.reference(NAME)],
        );
        ensure!(rows == by_size, "{rows:?}");
        follow_link(browser, &by_size[0]).await?;
        ensure!(
            texts(browser, ".answer")
                .await?
                .concat()
                .contains("of it waiting for")
        );
        let bars = "[...document.querySelectorAll('td .span .part')].filter((one) => one.getBoundingClientRect().width > 0).length";
        ensure!(browser.evaluate(bars).await? == large.blobs.len());
        check_looks(browser, "pull").await?;

        open_until(
            browser,
            &format!("{site}/bypasses"),
            ".pasted",
            "darner cluster registry default 'registry.example'",
        )
        .await?;
        check_looks(browser, "bypasses").await?;
        follow_link(browser, "registry.example").await?;
        ensure!(texts(browser, "tbody th a").await? == ["registry.example/team/app:v1"]);
        let reason = texts(browser, "tbody .reason").await?.concat();
        ensure!(reason.starts_with("the mirror does not serve"), "{reason}");

        open_until(
            browser,
            &format!("{site}/savings"),
            ".figures",
            "in 4 pulls",
        )
        .await?;
        ensure!(texts(browser, ".scroll tbody th").await?[0].ends_with(&large.repository));
        check_looks(browser, "savings").await?;
        follow_link(browser, "24 hours").await?;
        ensure!(texts(browser, ".chart tbody tr").await?.len() == 25);

        let saved = texts(browser, ".figures dd").await?;
        open_until(browser, &site, ".figures dd", &saved[4]).await?;
        let problems = texts(browser, "#attention li").await?.concat();
        ensure!(problems.contains("1 pull bypassed"), "{problems}");
        check_first_screen(browser).await?;
        check_looks(browser, "overview-pulls").await?;
        for (wanted, found) in [("mirror-2", "Names"), (large.repository.as_str(), "Images")] {
            browser.fill(".find input", wanted).await?;
            browser
                .evaluate("document.querySelector('.find').requestSubmit()")
                .await?;
            browser.until(found, &format!("location.pathname === '/search' && document.readyState === 'complete' && document.querySelector('caption')?.textContent === '{found}'")).await?;
        }
        check_looks(browser, "search").await?;

        browser.open(&format!("{site}/new/pin")).await?;
        browser.fill("#name", "base").await?;
        browser
            .fill(
                "#images",
                &format!("images: [{}] # a comment", small.reference(NAME)),
            )
            .await?;
        browser.press("Create the pin").await?;
        open_until(browser, &format!("{site}/pins"), "tbody", "3 of 3").await?;
        check_looks(browser, "pins").await?;
        browser
            .evaluate("document.querySelector('form[action=\"/pins/base/remove\"]').submit()")
            .await?;
        browser
            .until(
                "the question",
                "document.title.startsWith('Remove the pin')",
            )
            .await?;
        browser.press("Remove the pin base").await?;
        browser
            .until(
                "the pin to be removed",
                "document.querySelector('.nothing') !== null",
            )
            .await?;

        open_until(
            browser,
            &format!("{site}/nodes/mirror-1/disk"),
            "tbody",
            &by_size[1],
        )
        .await?;
        ensure!(texts(browser, "tbody th").await? == by_size);
        check_looks(browser, "disk").await?;
        follow_link(browser, "Size").await?;
        follow_link(browser, "Size").await?;
        ensure!(texts(browser, "tbody th").await?[0] == by_size[1]);
        ensure!(browser.errors.is_empty(), "{:#?}", browser.errors);
        Ok(())
    });
}
