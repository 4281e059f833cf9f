//! While the hub answers a client, a cached revision that the hub contradicts does not.

use darner_e2e::origins::hub::{HubRequest, MockFile, OLD_SUFFIX};
use serde_json::Value;

use super::like_the_hub::default_node;
use super::*;

const CONFIG: &str = "config.json";

/// The status and the body of a response, after redirects.
async fn ask(node: &Darner, path: &str, token: Option<&str>) -> Result<(u16, String)> {
    let client = reqwest::Client::builder().no_proxy().build()?;
    let mut request = client.get(format!("{}{PATH}/{path}", node.url("registry")?));
    if let Some(token) = token {
        request = request.bearer_auth(token);
    }
    let response = request.send().await?;
    Ok((response.status().as_u16(), response.text().await?))
}

async fn commit_of_main(node: &Darner, name: &str, token: Option<&str>) -> Result<String> {
    let (_, info) = ask(node, &format!("api/models/{name}/revision/main"), token).await?;
    let commit = serde_json::from_str::<Value>(&info)?["sha"].take();
    Ok(commit.as_str().context(info)?.to_owned())
}

/// Two files that differ from those of every other version.
fn version(text: &str) -> Vec<MockFile> {
    let file = |path| MockFile::new(path, format!("{path} of {text}"));
    [CONFIG, VOCABULARY].map(file).into()
}

#[test]
fn the_attempt_after_a_rewritten_history_gets_the_new_commit() {
    scene::run("models_rewritten", async |scene| {
        let hub = ModelHub::start()?;
        let node = default_node(scene, &hub).await?;
        // What the node has cached, and the request that meets the missing commit.
        let old_file = format!("{{}}/resolve/{COMMIT}/{VOCABULARY}");
        let old_list = format!("api/models/{{}}/tree/{COMMIT}");
        let (branch, list) = ("api/models/{}/revision/main", "api/models/{}/tree/main");
        for (name, suffix, token, cached, failing) in [
            ("team/file", "", None, list, &old_file),
            ("team/list", "", None, branch, &old_list),
            ("team/renamed", OLD_SUFFIX, None, list, &old_file),
            ("team/Gated", "-b", Some(TOKEN), list, &old_file),
        ] {
            let asked = format!("{name}{suffix}");
            let name = asked.trim_end_matches(OLD_SUFFIX);
            let get = async |path: &str| ask(&node, &path.replace("{}", &asked), token).await;
            hub.add("models", name, version(name));
            ensure!(get(cached).await?.0 == 200, "{name}");
            let new = hub.push(name, version("new"))?;
            hub.delete_commit(name, COMMIT);
            let failed = get(failing).await?;
            ensure!(failed.0 == 404, "{name}: {failed:?}");
            ensure!(commit_of_main(&node, &asked, token).await? == new, "{name}");
            let config = get(&format!("{{}}/resolve/main/{CONFIG}")).await?;
            ensure!(
                config == (200, format!("{CONFIG} of new")),
                "{name}: {config:?}"
            );
            ensure!(get(&old_list).await?.0 == 404, "{name}");
        }
        Ok(())
    });
}

#[test]
fn a_file_of_a_rewritten_branch_is_read_at_the_first_attempt_and_shared() {
    scene::run("models_rewritten_file", async |scene| {
        let hub = ModelHub::start()?;
        let node = default_node(scene, &hub).await?;
        let get = async |path| ask(&node, &format!("{MODEL}/resolve/main/{path}"), None).await;
        ensure!(get(CONFIG).await?.0 == 200);
        hub.push(MODEL, version("new"))?;
        hub.delete_commit(MODEL, COMMIT);
        let expected = format!("{VOCABULARY} of new");
        for _ in 0..2 {
            let file = get(VOCABULARY).await?;
            ensure!(file == (200, expected.clone()), "{file:?}");
        }
        ensure!(hub.sent(VOCABULARY) == expected.len() as u64);
        // The old file is held, but the hub has denied its commit.
        hub.allow(0);
        ensure!(get(CONFIG).await?.0 == 429);
        Ok(())
    });
}

#[test]
fn a_stale_branch_answers_only_clients_that_the_hub_does_not() {
    scene::run("models_stale", async |scene| {
        let hub = ModelHub::start()?;
        let node = start_node(scene, &hub).await?;
        let get = async |name: &str, branch: &str, token| {
            ask(&node, &format!("{name}/resolve/{branch}/{CONFIG}"), token).await
        };
        let content = |text: &str| (200, format!("{CONFIG} of {text}"));
        for name in ["team/moved", "team/same"] {
            hub.add("models", name, version("old"));
            ensure!(get(name, "main", None).await? == content("old"));
        }
        ensure!(get(MODEL, BRANCH.0, None).await?.0 == 200);
        hub.limit(|request| !request.has_token, 0);
        let new = hub.push("team/moved", version("new"))?;
        hub.delete_branch();
        // Longer than `tag_ttl`, and than the hub's answers are reused.
        tokio::time::sleep(Duration::from_millis(2100)).await;
        ensure!(get("team/moved", "main", None).await? == content("old"));
        ensure!(commit_of_main(&node, "team/moved", Some(TOKEN)).await? == new);
        ensure!(get("team/moved", "main", Some(TOKEN)).await? == content("new"));
        ensure!(get(MODEL, BRANCH.0, Some(TOKEN)).await?.0 == 404);
        // The hub has named a newer commit, and denied the branch.
        for (name, branch) in [("team/moved", "main"), (MODEL, BRANCH.0)] {
            let refused = get(name, branch, None).await?;
            ensure!(refused.0 == 429, "{name}: {refused:?}");
        }
        ensure!(get("team/same", "main", None).await? == content("old"));

        // Files have a quota of their own.
        hub.limit(HubRequest::is_api_call, 0);
        ensure!(get("team/same", "main", None).await? == content("old"));
        hub.push("team/same", version("newer"))?;
        let file = get("team/same", "main", None).await?;
        ensure!(file == content("newer"), "{file:?}");
        Ok(())
    });
}

#[test]
fn a_wait_that_the_hub_names_holds_for_every_call_of_its_api() {
    scene::run("models_named_wait", async |scene| {
        let hub = ModelHub::start()?;
        let node = default_node(scene, &hub).await?;
        let file = |path| format!("{MODEL}/resolve/main/{path}");
        ensure!(ask(&node, &file(CONFIG), None).await?.0 == 200);
        hub.limit(|request| request.is_api_call() && !request.has_token, 0);
        let calls = || {
            hub.seen()
                .into_iter()
                .filter(HubRequest::is_api_call)
                .count()
        };
        let (before, refs) = (calls(), format!("api/models/{MODEL}/refs"));
        for (path, status) in [
            (refs.as_str(), 200),
            (&refs, 200),
            (&format!("api/models/{MODEL}"), 200),
            (&format!("api/models/{MODEL}/tree/main?expand=true"), 200),
            ("api/models/team/other/revision/main", 429),
            ("api/models?search=other", 429),
            (&file(VOCABULARY), 200),
        ] {
            let answer = ask(&node, path, None).await?;
            ensure!(
                answer.0 == status && calls() == before + 1,
                "{path}: {answer:?}"
            );
        }
        ensure!(ask(&node, &refs, Some(TOKEN)).await?.0 == 200 && calls() == before + 2);
        Ok(())
    });
}
