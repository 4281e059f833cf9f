//! Forms, while another administrator changes the same settings, and after mistakes.

use darner_e2e::commands::operator::{run_darner, run_json};

use super::*;

/// Opens the folded form with this field, so that it can be filled in. Other forms have the same
/// button.
async fn unfold(browser: &mut Browser, field: &str) -> Result<()> {
    let only = format!(
        "document.querySelectorAll('details').forEach((one) => one.querySelector('{field}') ? one.open = true : one.remove())"
    );
    browser.evaluate(&only).await.map(drop)
}

#[test]
#[ignore = "./test extended: needs Chromium"]
fn forms_send_only_what_has_changed_and_do_it_once() {
    scene::run("console_forms", async |scene: &Scene| {
        let upstream = TestUpstream::start(scene).await?;
        let cluster = TestCluster::start(scene, &upstream, seeds(0).mirrors(1)).await?;
        let browser = &mut Browser::start(scene).await?;
        let site = log_in(browser, &cluster).await?;
        let login = ["login", &site, "--user", "ann"];
        let logged_in = run_darner(scene, &login, PASSWORD)?;
        ensure!(logged_in.status.success(), "{logged_in:?}");
        let run = |line: &str| run_json(scene, &Vec::from_iter(line.split(' ')));

        browser.open(&format!("{site}/clusters/default")).await?;
        run("cluster limit default --upload 5MB/s")?;
        unfold(browser, "#download").await?;
        browser.fill("#download", "7 MB/s").await?;
        browser.press("Save").await?;
        let limits = &run("cluster show default")?["rules"]["limits"];
        ensure!(
            limits["upload"] == 5_000_000 && limits["download"] == 7_000_000,
            "{limits}"
        );

        unfold(browser, "#registry").await?;
        for (field, text) in [
            ("#registry", "registry.example"),
            ("#username", "robot"),
            ("#password", "a new password"),
            ("#tag_ttl", "soon"),
        ] {
            browser.fill(field, text).await?;
        }
        browser.press("Save").await?;
        browser.fill("#tag_ttl", "5m").await?;
        let asks = "!document.querySelector('form.fields').checkValidity() && document.querySelector('#password-hint').textContent.includes('again')";
        check(browser, "the dropped password is asked for again", asks).await?;

        browser.open(&format!("{site}/new/token")).await?;
        browser.fill("#label", "twice").await?;
        let twice = "(async (form) => { await fetch(form.action, { method: 'POST', body: new URLSearchParams(new FormData(form)) }); })(document.querySelector('form.fields'))";
        browser.evaluate(twice).await?;
        browser.press("Create the token").await?;
        let has_secret = "document.querySelector('#secret').value.startsWith('darner_pat_')";
        check(browser, "the second response has the secret", has_secret).await?;
        let tokens = run("token list")?.to_string();
        ensure!(tokens.matches("twice").count() == 1, "{tokens}");
        Ok(())
    });
}
