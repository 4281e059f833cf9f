//! Debian's Chromium without a window, controlled through its debugging pipe.
//!
//! It records all requests and errors of a page, so that tests can check that there were no
//! requests to other sites and no errors.

use std::process::Stdio;

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::time::timeout;

use crate::scene::Scene;
use crate::wait::{self, WAIT_LIMIT};
use crate::{machine, process};

/// The browser reads messages from descriptor 3, and writes its own to 4.
const START: &str = "exec \"$0\" \"$@\" 3<&0 4>&1 >/dev/null 2>\"$LOG\"";

/// A browser with one tab. Ends when dropped.
#[derive(Debug)]
pub struct Browser {
    child: Child,
    stdin: ChildStdin,
    stdout: BufReader<ChildStdout>,
    tab: Option<String>,
    calls: u64,
    /// The URLs of all requests.
    pub requests: Vec<String>,
    /// Errors that pages reported.
    pub errors: Vec<String>,
}

impl Drop for Browser {
    fn drop(&mut self) {
        // The child is only Debian's shell script.
        if let Some(script) = self.child.id() {
            process::kill_tree(script);
        }
    }
}

impl Browser {
    /// Starts a browser with an empty profile.
    pub async fn start(scene: &Scene) -> Result<Self> {
        let profile = scene.make_directory("browser")?;
        let mut command = Command::new("sh");
        command
            .args(["-c", START])
            .arg(machine::required_tool("chromium-headless-shell")?);
        command.args(["--remote-debugging-pipe", "--no-sandbox", "--disable-gpu"]);
        command.args(["--no-first-run", "--disable-background-networking"]);
        command.args(["--disable-dev-shm-usage", "--hide-scrollbars"]);
        command.arg(format!("--user-data-dir={}", profile.display()));
        command.env("LOG", scene.path("browser.log"));
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn()?;
        let stdin = child
            .stdin
            .take()
            .context("the browser has no stdin pipe")?;
        let stdout = child
            .stdout
            .take()
            .context("the browser has no stdout pipe")?;
        let mut browser = Self {
            child,
            stdin,
            stdout: BufReader::new(stdout),
            tab: None,
            calls: 0,
            requests: Vec::new(),
            errors: Vec::new(),
        };
        browser.open_tab().await?;
        Ok(browser)
    }

    async fn open_tab(&mut self) -> Result<()> {
        let created = self
            .call("Target.createTarget", json!({ "url": "about:blank" }))
            .await?;
        let attach = json!({ "targetId": created["targetId"], "flatten": true });
        let attached = self.call("Target.attachToTarget", attach).await?;
        let session = attached["sessionId"].as_str().context("no session")?;
        self.tab = Some(session.to_owned());
        for domain in ["Page", "Runtime", "Network", "Log"] {
            self.call(&format!("{domain}.enable"), json!({})).await?;
        }
        Ok(())
    }

    /// Sends a command to the browser, and waits for its answer.
    pub async fn call(&mut self, method: &str, parameters: Value) -> Result<Value> {
        self.calls += 1;
        let id = self.calls;
        let mut message = json!({ "id": id, "method": method, "params": parameters });
        if let Some(tab) = &self.tab {
            message["sessionId"] = json!(tab);
        }
        let mut bytes = message.to_string().into_bytes();
        bytes.push(0);
        self.stdin.write_all(&bytes).await?;
        loop {
            let reply = timeout(WAIT_LIMIT, self.receive()).await;
            let reply = reply.with_context(|| format!("no answer to {method}"))??;
            if reply["id"] != id {
                continue;
            }
            ensure!(reply["error"].is_null(), "{method}: {}", reply["error"]);
            return Ok(reply["result"].clone());
        }
    }

    async fn receive(&mut self) -> Result<Value> {
        let mut bytes = Vec::new();
        let read = self.stdout.read_until(0, &mut bytes).await?;
        if read == 0 {
            bail!("the browser ended: {:?}", self.child.try_wait()?);
        }
        bytes.pop();
        let reply: Value = serde_json::from_slice(&bytes)?;
        self.record_event(&reply);
        Ok(reply)
    }

    fn record_event(&mut self, reply: &Value) {
        let event_parameters = &reply["params"];
        match reply["method"].as_str() {
            Some("Network.requestWillBeSent") => {
                let url = event_parameters["request"]["url"]
                    .as_str()
                    .unwrap_or_default();
                self.requests.push(url.to_owned());
            }
            Some("Runtime.exceptionThrown") => self.errors.push(event_parameters.to_string()),
            Some("Runtime.consoleAPICalled")
                if event_parameters["type"] == "error" || event_parameters["type"] == "warning" =>
            {
                self.errors.push(event_parameters.to_string());
            }
            Some("Log.entryAdded") if event_parameters["entry"]["level"] == "error" => {
                self.errors.push(event_parameters["entry"].to_string());
            }
            _ => {}
        }
    }

    pub async fn open(&mut self, url: &str) -> Result<()> {
        // The browser would not load the same page again with another fragment.
        self.call("Page.navigate", json!({ "url": "about:blank" }))
            .await?;
        let navigation = self.call("Page.navigate", json!({ "url": url })).await?;
        ensure!(
            navigation["errorText"].is_null(),
            "{url}: {}",
            navigation["errorText"]
        );
        let loaded = "document.readyState === 'complete' && location.href !== 'about:blank'";
        self.until("the page", loaded).await.map(drop)
    }

    /// Runs a script and returns its value.
    pub async fn evaluate(&mut self, script: &str) -> Result<Value> {
        let parameters =
            json!({ "expression": script, "returnByValue": true, "awaitPromise": true });
        let reply = self.call("Runtime.evaluate", parameters).await?;
        let failed = &reply["exceptionDetails"];
        ensure!(failed.is_null(), "{script}: {failed}");
        Ok(reply["result"]["value"].clone())
    }

    /// Evaluates a script until its value is truthy, also on later pages.
    pub async fn until(&mut self, what: &str, script: &str) -> Result<Value> {
        wait::until(what, async || {
            let reply = self.evaluate(script).await.ok()?;
            let is_truthy =
                !matches!(reply, Value::Null | Value::Bool(false)) && reply != 0 && reply != "";
            is_truthy.then_some(reply)
        })
        .await
    }

    /// Types a value into the element that a selector finds.
    pub async fn fill(&mut self, selector: &str, value: &str) -> Result<()> {
        let focus = format!(
            "(() => {{ const one = document.querySelector({selector:?}); one.focus(); one.select?.(); return document.activeElement === one; }})()"
        );
        ensure!(
            self.evaluate(&focus).await? == true,
            "{selector} cannot be typed in"
        );
        self.call("Input.insertText", json!({ "text": value }))
            .await?;
        Ok(())
    }

    /// Finds a button by its text or name, presses it with the keyboard, and waits for the next
    /// page.
    pub async fn press(&mut self, words: &str) -> Result<()> {
        let find = format!(
            "(() => {{ const one = [...document.querySelectorAll('button')].find((one) => (one.ariaLabel ?? one.textContent) === {words:?}); one?.focus(); window.pressed = true; return document.activeElement === one; }})()"
        );
        ensure!(
            self.evaluate(&find).await? == true,
            "there is no button {words:?}"
        );
        for kind in ["keyDown", "keyUp"] {
            let key = json!({ "type": kind, "key": "Enter", "code": "Enter", "text": if kind == "keyDown" { "\r" } else { "" }, "windowsVirtualKeyCode": 13 });
            self.call("Input.dispatchKeyEvent", key).await?;
        }
        let next_page_loaded = "!window.pressed && document.readyState === 'complete'";
        self.until("the page that follows", next_page_loaded)
            .await
            .map(drop)
    }
}
